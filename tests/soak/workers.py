"""Runs each part in its own process, so that even a crash of the interpreter is a failure with a seed."""

from __future__ import annotations

import contextlib
import itertools
import multiprocessing
import os
import signal
import time
import traceback
from collections import Counter
from dataclasses import dataclass, field, replace
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess

from tests.soak.finding import Finding, Gap
from tests.soak.parts import PARTS

FAILURES_MAX = 5
"""A job gives up after this many, which mostly have one cause."""
PROGRESS_S = 300


@dataclass
class Job:
    """Consecutive seeds of one part, until `seconds` have passed or `cases` are played."""

    part: str
    seed: int
    """Of the case that is being played."""
    seconds: float
    cases: int | None = None

    def replay(self) -> str:
        length = f" --minutes {self.seconds / 60:g}" if PARTS[self.part].open_ended else " --cases 1"
        return f"scripts/soak --only {self.part} --seed {self.seed}{length}"


@dataclass
class Totals:
    cases: int = 0
    counts: Counter[str] = field(default_factory=Counter)
    cpu_s: float = 0
    replays: list[str] = field(default_factory=list)
    """For each failure, the command that replays it."""
    gaps: list[str] = field(default_factory=list)
    """The same for each `Gap`."""


@dataclass(frozen=True)
class Outcome:
    counts: Counter[str] = field(default_factory=Counter)
    cpu_s: float = 0
    error: str = ""
    replay: str = ""
    is_gap: bool = False


def play(job: Job, parent: Connection) -> None:
    os.setpgrp()  # the parent alone gets Ctrl-C, and passes it on once
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    part = PARTS[job.part]
    if part.share:
        os.nice(19)  # the real cluster has timeouts to keep
    end = time.monotonic() + job.seconds
    failures = 0
    with contextlib.suppress(KeyboardInterrupt):
        for seed in itertools.islice(itertools.count(job.seed), 1 if part.open_ended else job.cases):
            began = sum(os.times()[:4])
            try:
                outcome = Outcome(part.run(seed, job.seconds if part.open_ended else end - time.monotonic()))
            except Gap as gap:
                outcome = Outcome(error=str(gap), is_gap=True)
            except Exception as error:  # noqa: BLE001
                outcome = Outcome(
                    error=traceback.format_exc(), replay=error.replay if isinstance(error, Finding) else ""
                )
                failures += 1
            parent.send(replace(outcome, cpu_s=sum(os.times()[:4]) - began))
            if failures == FAILURES_MAX or (job.cases is None and time.monotonic() >= end):
                break


class Workers:
    """Runs the jobs in order, `count` at a time, and prints each failure at once."""

    def __init__(self, jobs: list[Job], count: int) -> None:
        self.totals = {job.part: Totals() for job in jobs}
        self._waiting = list(jobs)
        self._count = count
        self._running: dict[Connection, tuple[Job, BaseProcess]] = {}

    def run(self) -> None:
        began = reported = time.monotonic()
        try:
            while self._waiting or self._running:
                while (
                    self._waiting and sum(PARTS[job.part].share > 0 for job, _ in self._running.values()) < self._count
                ):
                    self._start(self._waiting.pop(0))
                for connection in wait(self._running):
                    assert isinstance(connection, Connection)
                    self._receive(connection)
                if time.monotonic() >= reported + PROGRESS_S:
                    reported = time.monotonic()
                    cases = ", ".join(f"{name} {part.cases:,}" for name, part in self.totals.items() if part.cases)
                    print(f"== cases after {(reported - began) / 60:.0f} min: {cases}", flush=True)
        finally:
            for _, process in self._running.values():
                process.terminate()
            for _, process in self._running.values():
                process.join()

    def _start(self, job: Job) -> None:
        print(f"== {job.part}, from seed {job.seed}", flush=True)
        ours, theirs = multiprocessing.Pipe(duplex=False)
        process = multiprocessing.get_context("spawn").Process(target=play, args=(job, theirs))
        process.start()
        theirs.close()
        self._running[ours] = job, process

    def _receive(self, connection: Connection) -> None:
        job, process = self._running[connection]
        try:
            outcome: Outcome = connection.recv()
        except EOFError:
            process.join()
            del self._running[connection]
            connection.close()
            if not process.exitcode:
                return
            outcome = Outcome(error=f"the process ended with exit code {process.exitcode}")
        totals = self.totals[job.part]
        totals.cases += 1
        totals.counts.update(outcome.counts)
        totals.cpu_s += outcome.cpu_s
        if outcome.error:
            replays, verdict = (totals.gaps, "found a gap") if outcome.is_gap else (totals.replays, "FAILED")
            replays.append(outcome.replay or job.replay())
            print(f"== {job.part} {verdict}\n{outcome.error}\nReplay it with: {replays[-1]}", flush=True)
        job.seed += 1
