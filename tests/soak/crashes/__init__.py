"""Storage under every crash and error.

The real stores play a scenario while a preloaded library records their file operations. After each operation, images
that a power cut can leave (`disk.py`) are opened as a node opens its directory. The node must start, and have all that
it has acknowledged. Some of those starts crash in turn, and the scenario is repeated with EIO, ENOSPC or a short write
at one call after another. No node process runs, and the power cuts exist only in the model of the file system. This
needs Linux and a C compiler.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import closing
from pathlib import Path

from tests.soak.finding import Finding
from tests.soak.scratch import scratch_folder
from tests.support import ROOT, released

SCENARIOS = (
    "first_start", "joining", "starting_anew", "appending", "compacting", "defragmenting", "taking_a_snapshot",
    "installing_a_snapshot", "setting_aside", "restore", "recover", "migrating",
)  # fmt: skip


class Player:
    """A process with the recorder, which plays one case after another."""

    def __init__(self) -> None:
        self._scratch = scratch_folder("crashes")
        self._directory = directory = Path(self._scratch.name).resolve()
        self._build = tempfile.TemporaryDirectory()  # /dev/shm may forbid programs
        library = Path(self._build.name, "recorder.so")
        (directory / "cases").mkdir()
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("recorder.c")], check=True)
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.soak.crashes.case", directory],
            cwd=ROOT,
            env=os.environ | {"LD_PRELOAD": str(library)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def play(self, scenario: str, seed: int, **settings: object) -> Counter[str]:
        """Play a `case.Case`, and return what it has covered."""
        if scenario == "migrating" and not (self._directory / "release").exists():
            released.unpack(released.FIRST, self._directory / "release")
        assert self._process.stdout
        print(json.dumps({"scenario": scenario, "seed": seed, **settings}), file=self._process.stdin, flush=True)
        answer = json.loads(self._process.stdout.readline() or "null")
        if answer is None:
            raise RuntimeError(f"{scenario} has ended the process with status {self._process.wait()}")
        if answer["failure"]:
            raise Finding(answer["failure"])
        return Counter(answer["covered"])

    def hunt(self, mutant: str, scenario: str, error_step: int = 0) -> None:
        """Play cases with one of `mutants` until one fails. LevelDB's thread makes each a little different."""
        for seed in range(2, 12):
            self.play(
                scenario, seed, images=0 if error_step else 8, second_crashes=0, error_step=error_step, mutant=mutant
            )

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()
        self._scratch.cleanup()
        self._build.cleanup()


def run(seed: int, seconds: float) -> Counter[str]:
    with closing(Player()) as player:
        return player.play(SCENARIOS[seed % len(SCENARIOS)], seed, images=4, second_crashes=6, error_step=1)
