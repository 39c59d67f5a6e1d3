"""A worker's process: `python -m tests.soak.blocking_applications.worker JOURNAL PREFIX MUTANT GUARDS PROGRAM...`.

It runs its programs until SIGTERM, closes its client, and reports what is left. It finds the cluster through the
`RAFTKV_` variables. If GUARDS is `omitted`, its programs rely on their blocks to guard their writes.
"""

from __future__ import annotations

import asyncio
import faulthandler
import gc
import logging
import signal
import sys
import threading
import time
import traceback
from collections.abc import Collection
from contextlib import ExitStack
from pathlib import Path

import raftkv
from tests.soak.blocking_applications.journal import Journal, Kind
from tests.soak.blocking_applications.mutants import MUTANTS
from tests.soak.blocking_applications.programs import PROGRAMS, App

LOOKS_MAX = 200
"""How often a worker looks for leftovers before it reports them. A time limit could pass while it is frozen."""
LASTING_THREADS = ("MainThread", "raftkv-client")
"""host-process.md lists the daemon thread that all blocking clients share."""


def leaves_sigterm_to_raftkv(programs: Collection[str]) -> bool:
    """Return whether a worker has no handler of its own. raftkv then stops its tasks, and it dies of the signal."""
    return set(programs) <= {"leader", "schedule", "shards"}


class JournalHandler(logging.Handler):
    def __init__(self, journal: Journal) -> None:
        super().__init__(logging.WARNING)
        self._journal = journal

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        if record.levelno < logging.ERROR:
            kind = Kind.WARNING
        # asyncio logs the exceptions that nobody has retrieved. The programs raise only errors of raftkv, and
        # `ShardedTask` logs an outage as ConnectionError. Any other class means a crash, which no fault excuses.
        elif record.name == "asyncio" or not isinstance(error, raftkv.RaftkvError | ConnectionError | None):
            kind = Kind.LEFTOVER
        else:
            kind = Kind.ERROR
        self._journal.add(kind, text=self.format(record))


class UnexpectedEventHandler(logging.Handler):
    def __init__(self, journal: Journal) -> None:
        super().__init__()
        self._journal = journal

    def emit(self, record: logging.LogRecord) -> None:
        self._journal.add(Kind.LEFTOVER, text=self.format(record))


def report_leftovers(journal: Journal, loop: asyncio.AbstractEventLoop) -> None:
    for _ in range(LOOKS_MAX):
        left = [repr(thread) for thread in threading.enumerate() if thread.name not in LASTING_THREADS]
        left += [repr(task) for task in asyncio.all_tasks(loop)]
        if not left:
            break
        time.sleep(0.05)
    else:
        faulthandler.dump_traceback()
        journal.add(Kind.LEFTOVER, text=f"after close: {left}")
    # A task reports an exception that nobody has retrieved only when it is freed.
    gc.collect()


def main() -> None:
    path, prefix, mutant, guards, *programs = sys.argv[1:]
    journal = Journal(Path(path))

    def on_uncaught(arguments: threading.ExceptHookArgs | sys.UnraisableHookArgs) -> None:
        journal.add(Kind.LEFTOVER, text="".join(traceback.format_exception(arguments.exc_value)))

    threading.excepthook = on_uncaught
    sys.unraisablehook = on_uncaught
    logging.getLogger().addHandler(JournalHandler(journal))
    # An event that a client's lifecycle does not expect is only a debug record, but it is a bug.
    logging.getLogger("raftkv.lifecycle").setLevel(logging.DEBUG)
    logging.getLogger("raftkv.lifecycle").addHandler(UnexpectedEventHandler(journal))
    faulthandler.register(signal.SIGUSR1)
    if mutant:
        MUTANTS[mutant]()
    stopping = threading.Event()
    threads: list[threading.Thread] = []
    if not leaves_sigterm_to_raftkv(programs):
        signal.signal(signal.SIGTERM, lambda *_: stopping.set())

    with raftkv.Client() as client, ExitStack() as stack:
        loop = client.loop_thread.loop
        for name in programs:
            PROGRAMS[name].start(App(client, prefix, name, journal, stack, stopping, threads, guards == "omitted"))
        journal.add(Kind.STARTED)
        # The signal's handler could deadlock if it interrupted a `wait` for the same event.
        while not stopping.is_set():
            time.sleep(0.1)
    for thread in threads:
        thread.join()
    report_leftovers(journal, loop)


if __name__ == "__main__":
    main()
