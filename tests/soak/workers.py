"""Runs each part in its own process, so that even a crash of the interpreter is a failure with a seed."""

from __future__ import annotations

import contextlib
import itertools
import math
import multiprocessing
import os
import signal
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from typing import NamedTuple

from tests.soak.finding import Finding, Gap, Undecided
from tests.soak.parts import PARTS

FAILURES_MAX = 5
"""A job gives up after this many, which mostly have one cause."""
PROGRESS_S = 300
NICENESS = 5
"""The real clusters have timeouts to keep. At the lowest priority, a job would get almost nothing of a busy machine."""
OVERTIME_SHARE, OVERTIME_S_MIN = 0.1, 30.0
"""How long a job may take to finish its last case, as a fraction of the run."""
CLEANUP_S = 30.0
FAILED, GAP, UNDECIDED = "FAILED", "found a gap", "is undecided"


@dataclass
class Job:
    """Consecutive seeds of one part, until `seconds` have passed or `cases` are played."""

    part: str
    seed: int
    """Of the case that is being played."""
    seconds: float
    cases: int | None = None

    def replay(self, cases: int = 1) -> str:
        length = f" --minutes {self.seconds / 60:g}" if PARTS[self.part].open_ended else f" --cases {cases}"
        return f"scripts/soak --only {self.part} --seed {self.seed}{length}"


class Note(NamedTuple):
    reason: str
    replay: str


@dataclass
class Totals:
    cases: int = 0
    counts: Counter[str] = field(default_factory=Counter)
    cpu_s: float = 0
    failures: list[Note] = field(default_factory=list)
    gaps: list[Note] = field(default_factory=list)
    undecided: list[Note] = field(default_factory=list)


@dataclass(frozen=True)
class Outcome:
    counts: Counter[str] = field(default_factory=Counter)
    cpu_s: float = 0
    reason: str = ""
    traceback: str = ""
    replay: str = ""
    verdict: str = FAILED
    """Applies only if there is a reason."""


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__context__


def _failure(error: BaseException) -> Outcome:
    cause = error
    while isinstance(cause, BaseExceptionGroup):
        cause = cause.exceptions[0]
    # A bare `assert` has no message, so its line is the reason.
    lines = traceback.format_exception_only(cause) if str(cause) else traceback.format_exception(cause, limit=-1)[-2:]
    reason, replay = (str(error), error.replay) if isinstance(error, Finding) else ("".join(lines).strip(), "")
    return Outcome(reason=reason, traceback="".join(traceback.format_exception(error)), replay=replay)


def play(job: Job, parent: Connection) -> None:
    # The parent alone gets Ctrl-C, and passes it on once. Linux may also divide the CPU among sessions.
    os.setsid()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    part = PARTS[job.part]
    if part.share:
        os.nice(NICENESS)
    end = time.monotonic() + job.seconds
    failures = 0
    with contextlib.suppress(KeyboardInterrupt):
        for seed in itertools.islice(itertools.count(job.seed), 1 if part.open_ended else job.cases):
            began = sum(os.times()[:4])
            try:
                outcome = Outcome(part.run(seed, job.seconds if part.open_ended else end - time.monotonic()))
            except Gap as gap:
                outcome = Outcome(reason=str(gap), verdict=GAP)
            except Undecided as doubt:
                outcome = Outcome(reason=str(doubt), verdict=UNDECIDED)
            except (Exception, KeyboardInterrupt) as error:  # noqa: BLE001
                if stop := next((each for each in _chain(error) if isinstance(each, KeyboardInterrupt)), None):
                    # The case may have been shrinking a failure, or cleaning up after one.
                    if found := next((each for each in _chain(stop) if isinstance(each, AssertionError)), None):
                        parent.send(_failure(found))
                    break
                outcome = _failure(error)
                failures += 1
            parent.send(replace(outcome, cpu_s=sum(os.times()[:4]) - began))
            if failures == FAILURES_MAX or (job.cases is None and time.monotonic() >= end):
                break


@dataclass
class Worker:
    job: Job
    process: BaseProcess
    stop_at: float
    case_began: float = field(default_factory=time.monotonic)
    is_stopped: bool = False


class Workers:
    """Runs the jobs in order, `count` at a time, and prints each failure at once.

    To end after about `seconds`, it stops a job whose overtime is used up, and shortens those that start late.
    The real clusters are never stopped: they limit each wait themselves, and their last checks come at the end.
    """

    def __init__(self, jobs: list[Job], count: int, seconds: float = math.inf) -> None:
        self.totals = {job.part: Totals() for job in jobs}
        self._waiting = list(jobs)
        self._count = count
        self._seconds = seconds
        self._began = time.monotonic()
        self._running: dict[Connection, Worker] = {}

    def run(self) -> None:
        reported = self._began
        try:
            while self._waiting or self._running:
                while self._waiting and self._has_room():
                    self._start_next()
                for connection in wait(self._running, timeout=1):
                    assert isinstance(connection, Connection)
                    self._receive(connection)
                for worker in self._running.values():
                    if time.monotonic() >= worker.stop_at:
                        self._stop(worker)
                if time.monotonic() >= reported + PROGRESS_S:
                    reported = time.monotonic()
                    cases = ", ".join(f"{name} {part.cases:,}" for name, part in self.totals.items() if part.cases)
                    print(f"== cases after {(reported - self._began) / 60:.0f} min: {cases}", flush=True)
        finally:
            for worker in self._running.values():
                if not worker.is_stopped:
                    self._stop(worker)
            for worker in self._running.values():
                worker.process.join()

    def _has_room(self) -> bool:
        return sum(PARTS[each.job.part].share > 0 for each in self._running.values()) < self._count

    def _start_next(self) -> None:
        wanted_s = sum(each.seconds for each in self._waiting) / self._count
        job, now, limit_s = self._waiting.pop(0), time.monotonic(), math.inf
        if PARTS[job.part].share:
            left_s = self._began + self._seconds - now
            job.seconds = max(1, job.seconds * min(1, left_s / wanted_s))
            overtime_s = max(OVERTIME_S_MIN, OVERTIME_SHARE * self._seconds)
            limit_s = job.seconds + overtime_s
        print(f"== {job.part}, from seed {job.seed}", flush=True)
        ours, theirs = multiprocessing.Pipe(duplex=False)
        process = multiprocessing.get_context("spawn").Process(target=play, args=(job, theirs))
        process.start()
        theirs.close()
        self._running[ours] = Worker(job, process, now + limit_s)

    def _stop(self, worker: Worker) -> None:
        job, now = worker.job, time.monotonic()
        if worker.is_stopped:
            assert worker.process.pid
            with contextlib.suppress(ProcessLookupError):
                os.killpg(worker.process.pid, signal.SIGKILL)
            return
        worker.is_stopped, worker.stop_at = True, now + CLEANUP_S
        worker.process.terminate()
        reason = f"seed {job.seed} was stopped after {now - worker.case_began:.0f} s"
        self.totals[job.part].undecided.append(Note(reason, job.replay(job.cases or 1)))

    def _receive(self, connection: Connection) -> None:
        worker = self._running[connection]
        job, process = worker.job, worker.process
        try:
            outcome: Outcome = connection.recv()
        except EOFError:
            process.join()
            del self._running[connection]
            connection.close()
            if not process.exitcode or worker.is_stopped:
                return
            outcome = Outcome(reason=f"the process ended with exit code {process.exitcode}")
        totals = self.totals[job.part]
        totals.cases += 1
        totals.counts.update(outcome.counts)
        totals.cpu_s += outcome.cpu_s
        if details := outcome.traceback or outcome.reason:
            notes = {FAILED: totals.failures, GAP: totals.gaps, UNDECIDED: totals.undecided}[outcome.verdict]
            notes.append(Note(outcome.reason, outcome.replay or job.replay()))
            print(f"== {job.part} {outcome.verdict}\n{details}\nReplay it with: {notes[-1].replay}", flush=True)
        worker.case_began = time.monotonic()
        job.seed += 1
        if job.cases:
            job.cases -= 1
