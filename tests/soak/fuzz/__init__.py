"""Coverage-guided fuzzing of the parsers that raftkv has written itself, with atheris, in process.

A parser may raise only its documented errors, within a limit of CPU time and of memory. Each module in `targets` adds
its own oracles, and builds its seeds with raftkv's encoders. Checksums are recomputed, so that mutations reach the code
behind them.
"""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from tests.soak.finding import Finding, evidence
from tests.soak.fuzz.inputs import scratch

TARGETS = ("http2", "peers", "commands", "log", "backups", "etcd-snapshots", "txn")
_ROOT = Path(__file__).parents[3]
_PROGRAM = ("-m", "tests.soak.fuzz")


def run(target: str, seed: int, seconds: float) -> Counter[str]:
    return fuzz(target, seed, f"--seconds={max(1, round(seconds))}")


def fuzz(target: str, seed: int, limit: str, program: Sequence[str] = _PROGRAM) -> Counter[str]:
    """Run atheris up to `limit`, in a process of its own, because it never returns."""
    command = [sys.executable, *program, target]
    with scratch() as folder:
        done = subprocess.run(
            [*command, f"--seed={seed}", limit, f"--folder={folder}"],
            cwd=_ROOT,
            input="",
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            check=False,
        )
        totals = re.search(r"^#(\d+)\s+DONE\s+cov: (\d+)", done.stdout, re.MULTILINE)
        if done.returncode == 0 and totals:
            return Counter({f"{target} inputs": int(totals[1]), f"{target} edges": int(totals[2])})
        message, replay = f"{target} ended with code {done.returncode}", ""
        if failing := next(folder.glob("input-*"), None):
            saved = shutil.copy(failing, evidence(f"fuzz-{target}"))
            message, replay = f"{message} on {saved}", shlex.join([*command, f"--replay={saved}"])
    report = [line for line in done.stdout.splitlines() if not line.startswith("#")]
    raise Finding("\n".join([message, *report[-60:]]), replay)
