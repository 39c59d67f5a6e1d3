"""`RaftLogWriter`, which writes the Raft log either in a dedicated *log thread* or directly on the event loop.

A `Persist` is a numbered write request that contains hard state, entries or a received snapshot. Normally the event
loop queues it for the thread with `persist`. All writes that are queued during one fsync form the next batch (group
commit), and completions are reported to the loop in order.

On a fast disk, switching threads costs more than a small write. So if the thread is idle and recent writes were fast,
the loop performs a small write itself; see `can_write_now` and `write`.

A failed write is fatal: the log is not used again, the node sends no more responses, and the process exits (invariant
Z1 in docs/internals/invariants.md). In the thread, a failure calls `on_fatal`. On the loop, `write` raises `NodeFatal`.

The log is closed only after the thread has exited.
"""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar

from raftkv.raft.types import Entry, HardState
from raftkv.replica.effects import Persist
from raftkv.server.observe.measures import Histogram
from raftkv.server.tasks import Clock
from raftkv.storage.log.store import LogStore

T = TypeVar("T")

FAST_WRITE_S = 0.0005
"""The loop writes directly only while the average write is faster than this. The value is roughly the cost of switching
to the thread and back. A single slow write raises the average enough to move later writes to the thread."""
AVERAGE_WEIGHT = 1 / 8
"""The weight of the latest write in the moving average."""
STALL_S = 0.1
"""A write that takes longer than this is a stall. A stall on a leader's event loop delays heartbeats and risks an
election."""
AFTER_STALL_S = 60.0
"""After a write has taken longer than `STALL_S`, all log writes run in the writer thread for this long, and none runs
on the event loop.
"""
LATE_FACTOR = 3
"""A write is *late* once it has taken this many times the average duration. The health check uses late writes to detect
a stalled disk."""
SMALL_BYTES = 64 << 10
"""A write with more entry data than this always goes through the thread."""


@dataclass(frozen=True, slots=True)
class _InstallJob:
    """A job that switches to a received snapshot. See `RaftLogWriter.install`."""

    persist: Persist
    state_name: str


@dataclass(frozen=True, slots=True)
class _CallJob:
    """A function to call in the log thread."""

    call: Callable[[], None]


_Job = Persist | _InstallJob | _CallJob | None
"""An item in the thread's queue. None makes the thread exit."""


class RaftLogWriter:
    """Performs all writes to the Raft log."""

    def __init__(
        self,
        log: LogStore,
        loop: asyncio.AbstractEventLoop,
        on_persisted: Callable[[int], None],
        on_fatal: Callable[[BaseException], None],
        durations: Histogram,
        clock: Clock,
    ) -> None:
        """
        Args:
            log: the Raft log on disk. Only this writer uses it while the thread runs.
            loop: the node's event loop.
            on_persisted: called on the loop with the number of the last `Persist` that is durable.
            on_fatal: called in the thread when a write has failed.
            durations: records the duration of each synced write.
        """
        self._clock = clock
        self._durations = durations
        self._log = log
        self._loop = loop
        self._on_persisted = on_persisted
        self._on_fatal = on_fatal
        # The number of queued jobs whose completion has not yet been reported to the loop.
        self._unfinished_jobs = 0
        # The average write duration. The initial value does not count as fast, so the first write uses the thread.
        self._average_s = FAST_WRITE_S
        # After a stall, all writes go through the thread until this time; see `AFTER_STALL_S`.
        self._thread_only_until = 0.0
        # The duration of the slowest write since the last `pop_slowest_write_s`.
        self._slowest_s = 0.0
        self._jobs: queue.SimpleQueue[_Job] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._process_jobs, name="raftkv-disk", daemon=True)
        self.busy_since: float | None = None
        """The monotonic time at which the current write started, or None while idle."""

    @property
    def late_since(self) -> float | None:
        """The monotonic time, possibly in the future, at which the current write becomes late. None while idle."""
        started_at = self.busy_since
        return None if started_at is None else started_at + LATE_FACTOR * self._average_s

    def pop_slowest_write_s(self) -> float:
        """Return the duration of the slowest write since the previous call."""
        slowest_s, self._slowest_s = self._slowest_s, 0.0
        return slowest_s

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def can_write_now(self, persist: Persist) -> bool:
        """Return whether the caller should write directly with `write`, instead of queuing the write for the thread."""
        return (
            not self._unfinished_jobs
            and persist.snapshot_to_install is None
            and self._average_s < FAST_WRITE_S
            and self._clock() >= self._thread_only_until
            and sum([len(entry.data) for entry in persist.entries]) <= SMALL_BYTES
        )

    def write(self, persist: Persist) -> None:
        """Write hard state and entries on the loop; they are durable on return.

        Raises:
            NodeFatal: the write failed.
        """
        self.busy_since = self._clock()
        self._write([persist])
        self.busy_since = None

    def persist(self, persist: Persist) -> None:
        """Queue hard state and entries for the thread. `on_persisted` is called when they are durable."""
        self._enqueue(persist)

    def install(self, persist: Persist, state_name: str) -> None:
        """Queue a job that atomically switches to a received snapshot and makes the log start after it.

        Args:
            persist: the snapshot's metadata, and any hard state and entries to write with it.
            state_name: the name of the directory that holds the snapshot's data.
        """
        self._enqueue(_InstallJob(persist, state_name))

    def _enqueue(self, job: _Job) -> None:
        self._unfinished_jobs += 1
        self._jobs.put(job)

    def run(self, call: Callable[[], T]) -> asyncio.Future[T]:
        """Run `call` in the thread between two writes. This is for other work on the log, such as compaction."""
        future: asyncio.Future[T] = self._loop.create_future()

        def run_in_thread() -> None:
            result = call()
            self._complete_job(lambda: finish(result))

        def finish(result: T) -> None:
            self._unfinished_jobs -= 1
            if not future.done():
                future.set_result(result)

        self._enqueue(_CallJob(run_in_thread))
        return future

    def close(self) -> None:
        """Finish all jobs, stop the thread, and close the log."""
        self._jobs.put(None)
        self._thread.join()
        self._log.close()

    # The methods below run in the log thread. Only `_write` can also run on the event loop.

    def _process_jobs(self) -> None:
        try:
            while (job := self._jobs.get()) is not None:
                self.busy_since = self._clock()
                if isinstance(job, Persist):
                    batch, job = self._dequeue_batch(job)
                    self._write(batch)
                    self._report_persisted(batch[-1].number, len(batch))
                    if job is None:
                        return
                    if isinstance(job, Persist):
                        # This job was already written with the batch.
                        continue
                    self.busy_since = self._clock()
                if isinstance(job, _InstallJob):
                    self._install(job)
                else:
                    job.call()
        except BaseException as error:  # noqa: BLE001
            # The node must not continue after any error in the thread that writes the log.
            self._on_fatal(error)

    def _dequeue_batch(self, first: Persist) -> tuple[list[Persist], _Job]:
        """Dequeue consecutive writes until the queue is empty or a different kind of job comes up.

        Returns:
            (batch, last job dequeued). The batch starts with `first`. If the last job is a `Persist`, it is part of the
            batch. Otherwise, the caller must handle that job after the batch.
        """
        batch = [first]
        while True:
            try:
                job = self._jobs.get_nowait()
            except queue.Empty:
                return batch, batch[-1]
            if not isinstance(job, Persist):
                return batch, job
            batch.append(job)

    def _write(self, batch: list[Persist]) -> None:
        """Write all of `batch` with a single fsync."""
        hard_state: HardState | None = None
        entries: list[Entry] = []
        for persist in batch:
            hard_state = persist.hard_state or hard_state
            if persist.entries:
                # A later write may overwrite conflicting entries from earlier in the batch.
                while entries and entries[-1].index >= persist.entries[0].index:
                    entries.pop()
                entries.extend(persist.entries)
        started_at = self._clock()
        self._log.append(hard_state, entries)
        duration_s = self._clock() - started_at
        self._durations.observe(duration_s)
        if duration_s > self._slowest_s:
            self._slowest_s = duration_s
        self._average_s += (duration_s - self._average_s) * AVERAGE_WEIGHT
        if duration_s > STALL_S:
            self._thread_only_until = started_at + duration_s + AFTER_STALL_S

    def _install(self, job: _InstallJob) -> None:
        meta = job.persist.snapshot_to_install
        assert meta is not None, "an install job must include the snapshot's metadata"
        self._log.install(meta, job.persist.hard_state, job.state_name)
        if job.persist.entries:
            self._log.append(job.persist.hard_state, job.persist.entries)
        self._report_persisted(job.persist.number, job_count=1)

    def _report_persisted(self, persist_number: int, job_count: int) -> None:
        """Notify the loop that `job_count` jobs have finished and that writes up to `persist_number` are durable."""

        def finish() -> None:
            self._unfinished_jobs -= job_count
            self._on_persisted(persist_number)

        self._complete_job(finish)

    def _complete_job(self, on_completed: Callable[[], object]) -> None:
        """Run `on_completed` on the loop. Mark the thread as idle first, because the loop may start a write at once."""
        self.busy_since = None
        # A `RuntimeError` means that the loop is closed, because the process is stopping.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(on_completed)
