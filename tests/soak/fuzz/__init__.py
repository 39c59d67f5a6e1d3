"""Coverage-guided fuzzing of the parsers that raftkv has written itself, with atheris, in process.

A parser may raise only its documented errors, within a limit of CPU time and of memory. Each module in `targets` adds
its own oracles, and builds its seeds with raftkv's encoders.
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

TARGETS = ("http2", "peers", "commands", "log", "backups", "etcd-snapshots", "txn")
_ROOT = Path(__file__).parents[3]
_PROGRAM = ("-m", "tests.soak.fuzz")


def run(target: str, seed: int, seconds: float) -> Counter[str]:
    return fuzz(target, seed, f"--seconds={max(1, round(seconds))}")


def fuzz(target: str, seed: int, limit: str, program: Sequence[str] = _PROGRAM) -> Counter[str]:
    """Run atheris up to `limit`, in a process of its own, because it never returns."""
    folder = evidence(f"fuzz-{target}")
    command = [sys.executable, *program, target]
    with (folder / "output").open("wb") as file:
        arguments = [f"--seed={seed}", limit, f"--folder={folder}"]
        code = subprocess.call([*command, *arguments], cwd=_ROOT, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
    output = (folder / "output").read_text(errors="replace")
    totals = re.search(r"^#(\d+)\s+DONE\s+cov: (\d+)", output, re.MULTILINE)
    if code or totals is None:
        saved = next(folder.glob("input-*"), None)
        report = "\n".join([line for line in output.splitlines() if not line.startswith("#")][-60:])
        replay = shlex.join([*command, f"--replay={saved}"]) if saved else ""
        raise Finding(f"{target} ended with code {code}; see {saved or folder}\n{report}", replay)
    shutil.rmtree(folder)
    return Counter({f"{target} inputs": int(totals[1]), f"{target} edges": int(totals[2])})
