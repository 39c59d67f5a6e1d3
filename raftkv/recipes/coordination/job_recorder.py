"""`Recorder`: writes a job's run records while this process is the job's leader. `job_records` describes the keys."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Final, TypeVar

from raftkv.client import (
    AsyncClient,
    Branches,
    Closed,
    Delete,
    Guard,
    Key,
    LockLost,
    Op,
    OutcomeUnknown,
    Put,
    QuotaExceeded,
    RaftkvError,
    Unavailable,
)
from raftkv.recipes.coordination import job_records
from raftkv.recipes.coordination.job_records import RUNS_MAX, JobKeys, JobRun, Outcome, Record
from raftkv.recipes.support.background import BackgroundTasks, wait_until_set
from raftkv.recipes.support.transactions import commit_with_retries, overwrite
from raftkv.recipes.support.worker import Worker

T = TypeVar("T")
LOG: Final = logging.getLogger("raftkv")
# The longest time for which a job waits for its run records to be written.
WAIT_MAX_S: Final = 2.0
RETRY_AFTER_REFUSAL_S: Final = 10.0


async def make_room(client: AsyncClient, keys: JobKeys) -> bool:
    """Delete some of a job's records to free space for a write that a quota has rejected.

    The first call deletes the older run records, the next call the newest run record, and the last call the `record`
    key. Return False if nothing is left to delete, or if the cluster rejects the deletion.
    """
    try:
        runs = (await client.range(keys.runs, prefix=True, keys_only=True, serializable=False)).items
        if len(runs) > 1:
            delete = Delete(keys.runs, end=runs[-1].key)
        elif runs or await client.get(keys.record, serializable=False):
            delete = Delete(runs[0].key if runs else keys.record)
        else:
            return False
        await client.commit(Branches(then=(delete,)), guards=())
    except Unavailable, OutcomeUnknown:
        # It is not known whether space was freed, so let the caller try its write again.
        return True
    except RaftkvError:
        return False
    LOG.warning("raftkv job %r: part of its history was deleted, because a quota is full", keys.name)
    return True


async def until_answered(call: Callable[[], Awaitable[T]], log: Callable[[Exception], object] | None = None) -> T:
    """Return the result of `call`, and retry it for as long as the cluster is unreachable or full.

    Without `log`, the trouble is left to the job's `LeaderTask` to log.
    """
    return await Worker(log, has_caller=True).persist(call)


async def with_room(client: AsyncClient, keys: JobKeys, write: Callable[[], Awaitable[T]]) -> T:
    """Return the result of `write`. After `QuotaExceeded`, delete some of the job's records and try again.

    Raise the error once `make_room` cannot delete any more.
    """
    while True:
        try:
            return await write()
        except QuotaExceeded:
            if not await make_room(client, keys):
                raise


class Recorder:
    """Writes the run records of one job during one leadership. Use it in the client's event loop, and `close` it.

    No method raises an error of the cluster. What cannot be written at once is written in the background.

    Args:
        turns: a semaphore that several recorders share. It limits how many of them write at the same time.
    Attributes:
        record: the value for the job's `record` key. Change it with `update`.
    """

    def __init__(
        self,
        client: AsyncClient,
        keys: JobKeys,
        guard: Guard,
        runner: bytes,
        record: Record | None = None,
        turns: asyncio.Semaphore | None = None,
    ) -> None:
        self.record = record or Record(guard.token)
        self._client = client
        self._keys = keys
        self._guard = guard
        self._turns = turns or contextlib.nullcontext()
        self._runner = job_records.runner_text(runner)
        self._written_record: Record | None = None
        # The run records that have yet to be written, by their position among the run records of this leadership.
        self._unwritten: dict[int, JobRun] = {}
        self._entries = 0
        # The number in the key of this leadership's first run record. It is None until the existing keys have been
        # read.
        self._first_number: int | None = None
        # The approximate number of this job's run records that the cluster stores.
        self._stored = 0
        self._keep = RUNS_MAX
        # The run that was started last, and the event loop's time at its start.
        self._running: tuple[JobRun, float] | None = None
        # This is True from a call of `start` until the matching call of `end`.
        self._is_run_open = False
        self._is_refused = False
        # `save` waits for this event. It is set when the writer task has ended, or when the cluster rejects its writes.
        self._settled = asyncio.Event()
        self._writer: asyncio.Task[None] | None = None
        self._background = BackgroundTasks(f"raftkv job history {keys.name!r}")

    @property
    def is_writing(self) -> bool:
        """Whether the background task that writes the run records is still running."""
        return self._writer is not None and not self._writer.done()

    def key_of(self, position: int) -> bytes | None:
        """Return the key of the run record at `position`, or None until a write has chosen the first key's number."""
        return None if self._first_number is None else self._keys.run(self._first_number + position)

    def add(self, run: JobRun) -> int:
        """Append a run record, and return its position. The next `save` writes the run record."""
        self._unwritten[self._entries] = run
        self._unwritten.pop(self._entries - RUNS_MAX, None)
        self._entries += 1
        return self._entries - 1

    def amend(self, position: int, run: JobRun) -> None:
        """Replace the run record at `position`. The next `save` writes the new run record."""
        self._unwritten[position] = run

    async def update(self, done: datetime) -> None:
        """Store in the `record` key that the scheduled times up to `done` need no further run record."""
        self.record = replace(self.record, done=done)
        await self.save()

    async def start(self, scheduled: datetime | None = None, *, manual: bool = False) -> None:
        """Record that a run starts now."""
        run = JobRun("running", scheduled, datetime.now(UTC), self._runner, manual=manual)
        self.add(run)
        self._running = run, asyncio.get_running_loop().time()
        self._is_run_open = True
        await self.save()

    def end(self, outcome: Outcome, error: str = "") -> None:
        """Set the outcome of the run that was started last. The next `save` writes it."""
        if self._running is not None:
            run, started_at = self._running
            self._is_run_open = False
            duration_s = round(asyncio.get_running_loop().time() - started_at, 3)
            self._unwritten[self._entries - 1] = replace(run, outcome=outcome, error=error, duration_s=duration_s)

    def removal_of_running(self) -> list[Op]:
        """Return the operations that delete the run record of the run in progress, or [] if there is none to delete."""
        key = self.key_of(self._entries - 1)
        return [Delete(key)] if self._is_run_open and key is not None and not self._is_refused else []

    def save_soon(self) -> None:
        """Start writing the pending changes in the background."""
        if not self.is_writing:
            if not self._is_refused:
                self._settled.clear()
            self._writer = self._background.start(self._write_until_done())
            # The callback wakes the callers of `save` even if the writer task is cancelled.
            self._writer.add_done_callback(lambda _: None if self.is_writing else self._settled.set())

    async def save(self) -> bool:
        """Write the pending changes, and wait for up to `WAIT_MAX_S`. Return whether all run records were written."""
        self.save_soon()
        await wait_until_set(self._settled, WAIT_MAX_S)
        return not self._unwritten

    async def close(self) -> None:
        """Stop the background writer, and drop the changes that it has not written."""
        await self._background.stop()

    async def _write_until_done(self) -> None:
        while self._unwritten or self.record != self._written_record:
            try:
                await until_answered(self._write_in_turn)
                self._is_refused = False
            except LockLost, Closed:
                break
            except RaftkvError as error:
                if not self._is_refused:
                    LOG.warning("raftkv job %r: its history cannot be written in full: %s", self._keys.name, error)
                self._is_refused = True
                self._settled.set()
                if isinstance(error, QuotaExceeded) and self._keep > 1:
                    # Keep half as many run records, which also leaves space in the quota for the election's keys.
                    self._keep = max(1, min(self._keep, self._stored) // 2)
                else:
                    await asyncio.sleep(RETRY_AFTER_REFUSAL_S)
        self._settled.set()

    async def _write_in_turn(self) -> None:
        async with self._turns:
            await self._write()

    async def _write(self) -> None:
        keys = self._keys
        if self._first_number is None and (self._entries or self._is_refused):
            found = await self._client.range(keys.runs, prefix=True, keys_only=True, serializable=False)
            numbers = [number for item in found.items if (number := keys.number_of(item.key)) is not None]
            self._first_number, self._stored = max(numbers, default=-1) + 1, len(numbers)
        record = self.record
        runs = dict(self._unwritten)
        oldest = self._entries - self._keep
        first = self._first_number or 0
        ops: list[Op] = [] if record == self._written_record else [Put(keys.record, job_records.encode(record))]
        if first + oldest > 0:
            ops.append(Delete(keys.runs, end=keys.run(first + oldest)))
        ops += [
            Put(keys.run(first + position), job_records.encode(run, fence=self._guard.token))
            for position, run in runs.items()
            if position >= oldest
        ]
        # Use `overwrite`, which keeps a delayed duplicate of this write from marking a finished run as running again.
        commit = partial(commit_with_retries, self._client, guards=[self._guard])
        await overwrite(self._client, [Key(keys.record), Key(keys.runs, prefix=True)], ops, commit)
        self._written_record = record
        self._stored = min(self._keep, first + self._entries)
        self._unwritten = {position: run for position, run in self._unwritten.items() if runs.get(position) is not run}
