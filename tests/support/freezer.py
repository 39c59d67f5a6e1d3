"""Freezes a process and some of its descendants at random, until that process ends: `freezer.py PID SEED LOG`.

A process is frozen only while its parent is, and resumes before it. So a test or a supervisor never sees a child
frozen, and cannot stop it on purpose during a freeze, which SIGCONT would undo. What is already stopped is left alone.

Each freeze is a line of JSON in LOG, written before the processes resume.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TextIO

import psutil

CALM_S = (0.5, 2.5)
LONG_S = (0.3, 1.5)
SHORT_S, BETWEEN_SHORT_S, SHORT_COUNT = (0.12, 0.25), (0.005, 0.05), 8
ACTIVITY_WAIT_S = 0.1
SETTLE_S = 0.05
"""The time for a process to stop, and for any SIGSTOP that it has just sent to take effect."""


class Freezer:
    """Stops and resumes processes. It reports each to the guard process, which resumes them if the freezer dies."""

    def __init__(self, guard: TextIO) -> None:
        self.guard = guard
        self.frozen: list[psutil.Process] = []

    def freeze(self, root: psutil.Process, seconds: float, share: float, choices: random.Random) -> dict[str, object]:
        """Stop `root`, and each child of a stopped process with the probability `share`. Describe the freeze."""
        began, generation, names = time.time(), [root], []
        while generation := [process for process in generation if self._stop(process)]:
            time.sleep(SETTLE_S)
            children = []
            for process in generation:
                with contextlib.suppress(psutil.Error):
                    names.append(f"{process.pid} {' '.join(process.cmdline()[1:])[:120]}")
                    children += process.children() if share else []
            generation = [child for child in children if choices.random() < share]
        time.sleep(max(0, began + seconds - time.time()))
        return {"began": began, "ended": time.time(), "processes": names}

    def _stop(self, process: psutil.Process) -> bool:
        with contextlib.suppress(psutil.Error):
            # A process that waits for the disk may have a test's SIGSTOP pending.
            if process.status() in (psutil.STATUS_RUNNING, psutil.STATUS_SLEEPING):
                self.frozen.append(process)
                print(process.pid, file=self.guard, flush=True)
                process.suspend()
                return True
        return False

    def thaw(self) -> None:
        while self.frozen:
            with contextlib.suppress(psutil.Error):
                self.frozen[-1].resume()  # psutil checks that the pid has not been reused
            self.frozen.pop()
        print(file=self.guard, flush=True)


def schedule(choices: random.Random) -> Iterator[tuple[float, float, float]]:
    """Yield the pause before each freeze, its length, and its share of the children.

    A long freeze outlasts a time limit. A burst of short ones is more likely to hit a window of a few milliseconds.
    """
    while True:
        calm_s = choices.uniform(*CALM_S)
        if choices.random() < 0.6:
            yield calm_s, choices.uniform(*LONG_S), choices.choice([0, 0.5, 0.5, 1])
        else:
            for number in range(SHORT_COUNT):
                yield choices.uniform(*BETWEEN_SHORT_S) if number else calm_s, choices.uniform(*SHORT_S), 0


def wait_for_activity(process: psutil.Process, choices: random.Random) -> None:
    """Wait briefly until the process is busy, since a freeze does the most harm amid an exchange of messages."""
    deadline = time.monotonic() + ACTIVITY_WAIT_S
    while process.status() == psutil.STATUS_SLEEPING and time.monotonic() < deadline:
        time.sleep(0.0002)
    time.sleep(choices.uniform(0, 0.002))


def freeze_at_random(root: psutil.Process, seed: str, log: Path, guard: TextIO) -> None:
    freezer, choices = Freezer(guard), random.Random(f"{seed}/children")
    for pause_s, seconds, share in schedule(random.Random(seed)):
        time.sleep(pause_s)
        if not root.is_running() or root.status() == psutil.STATUS_ZOMBIE:
            return
        wait_for_activity(root, choices)
        try:
            freeze = freezer.freeze(root, seconds, share, choices)
            with log.open("a") as file:
                print(json.dumps(freeze), file=file)
        finally:
            freezer.thaw()


def thaw_after_freezer(messages: TextIO) -> None:
    """Act as the guard: wait until the freezer has ended, even by SIGKILL, and resume what it has left stopped."""
    frozen: list[psutil.Process] = []
    for line in messages:
        with contextlib.suppress(psutil.Error):
            frozen = [*frozen, psutil.Process(int(line))] if line.strip() else []
    for process in reversed(frozen):
        with contextlib.suppress(psutil.Error):
            process.resume()


def main() -> None:
    """Print the pids of the freezer and its guard, and leave both running outside of the tree that they freeze."""
    pid, seed, log = sys.argv[1:]
    root, (read_end, write_end) = psutil.Process(int(pid)), os.pipe()
    for is_freezer in (True, False):
        if child := os.fork():
            print(child, flush=True)
            continue
        # In a session of its own, the process gets neither Ctrl-C, Ctrl-Z nor a signal to the other one's group.
        os.setsid()
        os.close(sys.stdout.fileno())
        with contextlib.suppress(psutil.NoSuchProcess, BrokenPipeError):
            if is_freezer:
                os.close(read_end)
                signal.signal(signal.SIGTERM, lambda *_: sys.exit())
                freeze_at_random(root, seed, Path(log), os.fdopen(write_end, "w"))
            else:
                os.close(write_end)
                signal.signal(signal.SIGTERM, signal.SIG_IGN)
                thaw_after_freezer(os.fdopen(read_end))
        os._exit(0)


if __name__ == "__main__":
    main()
