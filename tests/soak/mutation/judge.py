"""Finds the tests that run a mutant's statement, and tries them against it, cheapest first."""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
import tempfile
from array import array
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from tests.soak.mutation.mutants import SDK, Mutant, files
from tests.support import ROOT

# These use no clock, thread or disk, so that a busy machine cannot make them fail.
DETERMINISTIC = ("tests/unit/raft/", "tests/unit/replica/", "tests/sim/", "tests/soak/")
UNIT_TESTS = (
    *(f"tests/unit/{folder}/**/test_*.py" for folder in ("raft", "replica", "state", "storage")),
    *(f"tests/unit/server/{folder}/test_*.py" for folder in ("disk", "recovery", "runtime", "services")),
    "tests/unit/common/test_file_sync.py",
)
SDK_TESTS = ("tests/unit/client/test_*.py", "tests/unit/rpc/test_*.py")
SIMULATIONS = ("tests/soak/mutation/seeds.py", "tests/sim/test_replica_property.py", "tests/sim/test_transcripts.py")
UNIT_SECONDS = 2.0
SDK_SECONDS = 5.0
SIMULATION_SECONDS = 3.0
"""CPU time for one mutant. One that only a longer run would kill counts as a survivor."""
SDK_TIMEOUT_S = 60.0
"""Real time for one trial. A hanging client keeps polling, so it neither looks stuck nor uses up its CPU time."""
FILES_PER_TRIAL = 20
"""A run that is stopped keeps the measurements of the trials that it has finished."""
CACHE = ROOT / ".pytest_cache" / "mutation"


@dataclass(frozen=True)
class Measured:
    """A test that passes without mutants."""

    test: str
    seconds: float
    ran: dict[str, array[int]]
    """The first lines of the statements that it runs, by file."""


class TrialAborted(RuntimeError):
    """The process has died or timed out, in `test` or before the first one."""

    def __init__(self, test: str | None, details: str) -> None:
        super().__init__(f"the tests ended at {test}: {details}")
        self.test = test


def _trial(timeout_s: float | None = None, **orders: object) -> list[dict[str, Any]]:
    with tempfile.TemporaryDirectory(prefix="raftkv-mutation-") as folder:
        report, file = Path(folder, "report"), Path(folder, "orders")
        file.write_text(
            json.dumps({"probed": [], "mutated": {}, "report": str(report), "scratch": f"{folder}/tmp", **orders})
        )
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "RAFTKV_"))}
        command = [sys.executable, "-m", "tests.soak.mutation.trial", str(file)]
        try:
            done = subprocess.run(
                command, cwd=ROOT, env=environment, input="", capture_output=True, text=True, timeout=timeout_s
            )
            details = f"status {done.returncode}\n{done.stdout}{done.stderr}"
        except subprocess.TimeoutExpired as error:
            details = str(error)
        lines = [json.loads(line) for line in report.read_text().splitlines()] if report.exists() else []
    if not lines or lines[-1].keys() == {"test"}:
        raise TrialAborted(lines[-1]["test"] if lines else None, details)
    return lines


@cache
def _shared_digest() -> str:
    """Hash all that a test depends on, apart from its own file."""
    folders = ("raftkv", "tests/support", "tests/unit", "tests/sim", "tests/simulator")
    shared = sorted(file for folder in folders for file in (ROOT / folder).rglob("*.py") if file.name[:5] != "test_")
    return hashlib.sha256(b"".join([sys.version.encode(), *map(Path.read_bytes, shared)])).hexdigest()


def _cached(file: str) -> Path:
    digest = hashlib.sha256(_shared_digest().encode() + (ROOT / file).read_bytes()).hexdigest()[:16]
    return CACHE / file / f"{digest}.json"


def _store(file: str, lines: list[dict[str, Any]]) -> None:
    target = _cached(file)
    target.parent.mkdir(parents=True, exist_ok=True)
    for outdated in set(target.parent.glob("*.json")) - {target}:
        outdated.unlink(missing_ok=True)
    draft = target.with_suffix(f".{os.getpid()}")
    draft.write_text(json.dumps([line for line in lines if "ran" in line and line["test"].startswith(f"{file}::")]))
    draft.replace(target)


@cache
def measure(globs: tuple[str, ...]) -> list[Measured]:
    """Run these tests without a mutant, unless that was done for the same code."""
    wanted = [file.relative_to(ROOT).as_posix() for glob in globs for file in sorted(ROOT.glob(glob))]
    while missing := [file for file in wanted if not _cached(file).exists()][:FILES_PER_TRIAL]:
        lines: list[dict[str, Any]] = []
        probed = [path for path in files() if path.startswith(SDK) == (globs == SDK_TESTS)]
        while not lines or "finished" not in lines[-1]:  # a test that takes too long ends the process
            lines += _trial(files=missing, tried=[line["test"] for line in lines], probed=probed)
        for file in missing:
            _store(file, lines)
    return [
        Measured(line["test"], line["seconds"], _by_file(line["ran"]))
        for file in wanted
        for line in json.loads(_cached(file).read_text())
    ]


def _by_file(statements: list[str]) -> dict[str, array[int]]:
    lines: dict[str, array[int]] = defaultdict(lambda: array("H"))
    for statement in statements:
        path, _, line = statement.partition(":")
        lines[path].append(int(line))
    return dict(lines)


def candidates(mutant: Mutant, globs: tuple[str, ...], seconds: float) -> list[Measured]:
    """Choose among the tests that run the mutant's statement, and order them: its own package first, then by cost."""
    path, own = mutant.path, f"tests/unit/{mutant.area}/"
    if statement := mutant.statement:
        tests = [each for each in measure(globs) if statement in each.ran.get(path, ())]
    else:  # a constant or a default, which any test of the package may depend on
        tests = [each for each in measure(globs) if path in each.ran or each.test.startswith(own)]
    # The damage often shows elsewhere in the file, so a test that alone gets there is worth more than its cost says.
    reached: set[int] = set()
    distinct, alike = [], []
    for each in sorted(tests, key=lambda each: each.seconds):
        (alike if reached.issuperset(each.ran.get(path, ())) else distinct).append(each)
        reached.update(each.ran.get(path, ()))
    chosen = []
    for each in distinct + alike:
        if each.seconds <= seconds:
            seconds -= each.seconds
            chosen.append(each)
    return sorted(chosen, key=lambda each: (not each.test.startswith(own), each.seconds))


def first_failure(tests: Sequence[Measured], mutant: Mutant, *, is_applied: bool = True) -> str | None:
    """A run without the mutant has the same timeout, or a starved machine would seem to kill it."""
    mutated = {mutant.path: mutant.source} if is_applied else {}
    is_sdk = mutant.path.startswith(SDK)
    costs = [(each.test, each.seconds) for each in tests]
    try:
        last = _trial(SDK_TIMEOUT_S if is_sdk else None, tests=costs, mutated=mutated)[-1]
    except TrialAborted as error:
        if not is_sdk:
            raise
        return error.test or tests[0].test  # conftest.py imports the SDK, so a mutant can keep pytest from starting
    return last["test"] if "failure" in last else None


def killer_among(tests: list[Measured], mutant: Mutant) -> str | None:
    """Return a test that fails because of the mutant. One that could have other reasons is run again both ways."""
    while tests and (failed := first_failure(tests, mutant)):
        suspect, *tests = tests[[each.test for each in tests].index(failed) :]
        if failed.startswith(DETERMINISTIC) or (
            not first_failure([suspect], mutant, is_applied=False) and first_failure([suspect], mutant)
        ):
            return failed
    return None


def killer_of(mutant: Mutant) -> str | None:
    if mutant.path.startswith(SDK):
        return killer_among(candidates(mutant, SDK_TESTS, SDK_SECONDS), mutant)
    unit_test = killer_among(candidates(mutant, UNIT_TESTS, UNIT_SECONDS), mutant)
    return unit_test or killer_among(candidates(mutant, SIMULATIONS, SIMULATION_SECONDS), mutant)
