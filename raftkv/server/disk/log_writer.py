"""Writes the Raft log: in a thread, or on the event loop if a change of threads would cost more than the write.

A `Persist` is one write that the replica requests: hard state, entries, or a received snapshot. The loop hands it over
and continues. All writes that gather during one fsync go into the next synced batch (group commit). The loop is told of
completed writes in order.

    a small write, none in progress, the disk fast recently  -> made at once on the loop (`can_write_now`, `write`)
    any other                                                -> handed to the thread (`persist`)

A failed write is fatal (rule Z1 in docs/invariants.md): the log is not used again, no request is answered, and
`on_fatal` ends the process. The log is closed only after the thread has ended.
"""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar

from raftkv.raft.types import Entry, HardState
from raftkv.replica.effects import Persist
from raftkv.server.measures import Histogram
from raftkv.storage.log_store import LogStore

T = TypeVar("T")

QUICK_S = 0.0005
"""While writes take less than this on average, the loop makes them itself. A write by the thread needs two changes of
threads, which cost about as much. One slow write raises the average so far that the thread makes the next ones."""
AVERAGE_WEIGHT = 1 / 8
"""The weight of the latest write in the moving average."""
STALL_S = 0.1
"""A write that takes longer is a stall. During a stall on the loop, a leader is silent for almost as long as its
followers tolerate."""
AFTER_STALL_S = 60.0
"""After a stall, the thread makes all writes for this long."""
LATE_FACTOR = 3
"""A write is late when it takes this many times the average."""
SMALL_BYTES = 64 << 10
"""The thread makes all writes with more bytes of commands than this."""


@dataclass(frozen=True, slots=True)
class _Install:
    """The job of `RaftLogWriter.install`."""

    persist: Persist
    state_name: str


@dataclass(frozen=True, slots=True)
class _Run:
    """The job of `RaftLogWriter.run`."""

    call: Callable[[], None]


_Job = Persist | _Install | _Run | None
"""What the thread does next; None ends it."""


class RaftLogWriter:
    """Makes all writes to the log."""

    def __init__(
        self,
        log: LogStore,
        loop: asyncio.AbstractEventLoop,
        on_persisted: Callable[[int], None],
        on_fatal: Callable[[BaseException], None],
        durations: Histogram,
    ) -> None:
        """
        Args:
            log: the log; used only here while the thread runs.
            loop: the node's event loop.
            on_persisted: called on the loop with the number of the last `Persist` that is durable.
            on_fatal: called in the thread when a write has failed.
            durations: gets the time of each synced write.
        """
        self._durations = durations
        self._log = log
        self._loop = loop
        self._on_persisted = on_persisted
        self._on_fatal = on_fatal
        self._unfinished = 0  # jobs that were handed over, and not reported to the loop as finished
        self._average_s = QUICK_S  # time of a synced write; the disk is not known to be fast yet
        self._thread_only_until = 0.0
        self._slowest_s = 0.0  # time of the slowest write since the last `take_slowest`
        self._jobs: queue.SimpleQueue[_Job] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._work, name="raftkv-disk", daemon=True)
        self.busy_since: float | None = None
        """When the current write began, by the monotonic clock; None while idle."""

    @property
    def late_since(self) -> float | None:
        """From when on the current write is late, by the monotonic clock; None while idle. It may be in the future."""
        began = self.busy_since
        return None if began is None else began + LATE_FACTOR * self._average_s

    def take_slowest(self) -> float:
        """How many seconds the slowest write since the last call of this method took."""
        slowest_s, self._slowest_s = self._slowest_s, 0.0
        return slowest_s

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def can_write_now(self, persist: Persist) -> bool:
        """Whether the loop should make this write with `write`. Otherwise use `persist` or `install`."""
        return (
            not self._unfinished
            and persist.install is None
            and self._average_s < QUICK_S
            and time.perf_counter() >= self._thread_only_until
            and sum([len(entry.data) for entry in persist.entries]) <= SMALL_BYTES
        )

    def write(self, persist: Persist) -> None:
        """Write hard state and entries on the loop; they are durable on return.

        Raises:
            NodeFatal: the write failed.
        """
        self.busy_since = time.monotonic()
        self._write([persist])
        self.busy_since = None

    def persist(self, persist: Persist) -> None:
        """Have the thread write hard state and entries; `on_persisted` is called when they are durable."""
        self._hand_over(persist)

    def install(self, persist: Persist, state_name: str) -> None:
        """Have the thread make a received snapshot the current state, in one batch with the log's new beginning.

        Args:
            persist: names the snapshot, and has hard state and entries to write with it.
            state_name: the directory of the received state.
        """
        self._hand_over(_Install(persist, state_name))

    def _hand_over(self, job: _Job) -> None:
        self._unfinished += 1
        self._jobs.put(job)

    def run(self, call: Callable[[], T]) -> asyncio.Future[T]:
        """Have the thread do other work on the log, such as compaction, between two writes."""
        future: asyncio.Future[T] = self._loop.create_future()

        def run() -> None:
            result = call()
            self._post(lambda: finish(result))

        def finish(result: T) -> None:
            self._unfinished -= 1
            if not future.done():
                future.set_result(result)

        self._hand_over(_Run(run))
        return future

    def close(self) -> None:
        """Finish all jobs, end the thread, and close the log."""
        self._jobs.put(None)
        self._thread.join()
        self._log.close()

    # In the thread.

    def _work(self) -> None:
        try:
            while (job := self._jobs.get()) is not None:
                self.busy_since = time.monotonic()
                if isinstance(job, Persist):
                    group, job = self._take_group(job)
                    self._write(group)
                    self._report(group[-1].number, len(group))
                if isinstance(job, _Install):
                    self._install(job)
                elif isinstance(job, _Run):
                    job.call()
                elif job is None:
                    return
                self.busy_since = None
        except BaseException as fault:  # noqa: BLE001 - after any error here the node must not continue
            self._on_fatal(fault)

    def _take_group(self, first: Persist) -> tuple[list[Persist], _Job]:
        """Take further queued writes, up to the first job of another kind.

        Returns:
            All writes, beginning with `first`, and the last job taken: the one of another kind, or the last write.
        """
        group = [first]
        while True:
            try:
                job = self._jobs.get_nowait()
            except queue.Empty:
                return group, group[-1]
            if not isinstance(job, Persist):
                return group, job
            group.append(job)

    def _write(self, group: list[Persist]) -> None:
        """Write all of `group` as one synced batch."""
        hard_state: HardState | None = None
        entries: list[Entry] = []
        for persist in group:
            hard_state = persist.hard_state or hard_state
            if persist.entries:
                # Later entries may replace the end of those that are not written yet.
                while entries and entries[-1].index >= persist.entries[0].index:
                    entries.pop()
                entries.extend(persist.entries)
        began = time.perf_counter()
        self._log.append(hard_state, entries)
        took_s = time.perf_counter() - began
        self._durations.observe(took_s)
        if took_s > self._slowest_s:
            self._slowest_s = took_s
        self._average_s += (took_s - self._average_s) * AVERAGE_WEIGHT
        if took_s > STALL_S:
            self._thread_only_until = began + took_s + AFTER_STALL_S

    def _install(self, job: _Install) -> None:
        meta = job.persist.install
        assert meta is not None, "an install names its snapshot"
        self._log.install(meta, job.persist.hard_state, job.state_name)
        if job.persist.entries:
            self._log.append(job.persist.hard_state, job.persist.entries)
        self._report(job.persist.number, 1)

    def _report(self, number: int, jobs: int) -> None:
        """Tell the loop that these jobs are finished, up to the `Persist` with this number."""

        def finish() -> None:
            self._unfinished -= jobs
            self._on_persisted(number)

        self._post(finish)

    def _post(self, call: Callable[[], object]) -> None:
        with contextlib.suppress(RuntimeError):  # the loop has ended: the process is stopping
            self._loop.call_soon_threadsafe(call)
