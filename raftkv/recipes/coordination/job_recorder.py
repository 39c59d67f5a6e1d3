"""`Recorder`: writes the history of a job while this process leads it. `job_records` describes the keys."""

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

T = TypeVar("T")
LOG: Final = logging.getLogger("raftkv")
WAIT_MAX_S: Final = 2.0  # how long a write of the history may hold up the job
RETRY_AFTER_OUTAGE_S: Final = 0.5
RETRY_AFTER_REFUSAL_S: Final = 10.0


async def make_room(client: AsyncClient, keys: JobKeys) -> bool:
    """Delete some of a job's records for a write that a quota has refused. Return False if none are left.

    The older entries go first, then the newest one, and the `record` last.
    """
    try:
        runs = (await client.range(keys.runs, prefix=True, keys_only=True, serializable=False)).items
        if len(runs) > 1:
            delete = Delete(keys.runs, runs[-1].key)
        elif runs or await client.get(keys.record, serializable=False):
            delete = Delete(runs[0].key if runs else keys.record)
        else:
            return False
        await client.commit(Branches(then=(delete,)))
    except (Unavailable, OutcomeUnknown):
        return True  # the caller's next attempt will tell
    except RaftkvError:
        return False
    LOG.warning("raftkv job %r: part of its history was deleted, because a quota is full", keys.name)
    return True


async def until_answered(call: Callable[[], Awaitable[T]]) -> T:
    """Repeat `call` for as long as an outage lasts."""
    while True:
        try:
            return await call()
        except (Unavailable, OutcomeUnknown):
            await asyncio.sleep(RETRY_AFTER_OUTAGE_S)


async def with_room(client: AsyncClient, keys: JobKeys, write: Callable[[], Awaitable[T]]) -> T:
    """Call `write`, and repeat it for as long as a quota refuses it and `make_room` helps."""
    while True:
        try:
            return await write()
        except QuotaExceeded:
            if not await make_room(client, keys):
                raise


class Recorder:
    """The history of one job during one leadership. Use it in the client's event loop, and `close` it.

    No method raises an error of the cluster. What cannot be written at once is written in the background.

    Args:
        turns: limits how many of the recorders that share it write at once.
    Attributes:
        record: change it with `update`.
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
        self._unwritten: dict[int, JobRun] = {}  # by their position among the entries of this leadership
        self._entries = 0
        self._first_number: int | None = None  # the number in the key of position 0; None until it has been read
        self._stored = 0  # about how many entries the cluster has
        self._keep = RUNS_MAX
        self._running: tuple[JobRun, float] | None = None  # with the loop's time at its start
        self._is_run_open = False  # between `start` and `end`
        self._is_refused = False
        self._settled = asyncio.Event()  # set while there is no point in waiting for the writer
        self._writer: asyncio.Task[None] | None = None
        self._background = BackgroundTasks(f"raftkv job history {keys.name!r}")

    @property
    def is_writing(self) -> bool:
        """Whether a `save` has yet to finish."""
        return self._writer is not None and not self._writer.done()

    def key_of(self, position: int) -> bytes | None:
        """Return the key of an entry, or None if no entry has been written."""
        return None if self._first_number is None else self._keys.run(self._first_number + position)

    def add(self, run: JobRun) -> int:
        """Append an entry, and return its position. The next `save` writes it."""
        self._unwritten[self._entries] = run
        self._unwritten.pop(self._entries - RUNS_MAX, None)
        self._entries += 1
        return self._entries - 1

    def amend(self, position: int, run: JobRun) -> None:
        """Replace an entry. The next `save` writes it."""
        self._unwritten[position] = run

    async def update(self, done: datetime) -> None:
        """Note that the scheduled times up to `done` need no entry."""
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
        """Return the operations that delete the entry of the run that was started last, unless it has ended."""
        key = self.key_of(self._entries - 1)
        return [Delete(key)] if self._is_run_open and key is not None and not self._is_refused else []

    def save_soon(self) -> None:
        """Write what has changed in the background."""
        if not self.is_writing:
            if not self._is_refused:
                self._settled.clear()
            self._writer = self._background.start(self._write_until_done())
            self._writer.add_done_callback(lambda _: None if self.is_writing else self._settled.set())  # if cancelled

    async def save(self) -> bool:
        """Write what has changed, and wait a short while for that. Return whether everything has been written."""
        self.save_soon()
        await wait_until_set(self._settled, WAIT_MAX_S)
        return not self._unwritten

    async def close(self) -> None:
        """Give up on what has not been written."""
        await self._background.stop()

    async def _write_until_done(self) -> None:
        while self._unwritten or self.record != self._written_record:
            try:
                async with self._turns:
                    await self._write()
                self._is_refused = False
            except (LockLost, Closed):
                break
            except (Unavailable, OutcomeUnknown):
                await asyncio.sleep(RETRY_AFTER_OUTAGE_S)
            except RaftkvError as error:
                if not self._is_refused:
                    LOG.warning("raftkv job %r: its history cannot be written in full: %s", self._keys.name, error)
                self._is_refused = True
                self._settled.set()
                if isinstance(error, QuotaExceeded) and self._keep > 1:
                    self._keep = max(1, min(self._keep, self._stored) // 2)  # leaves room for the election's keys
                else:
                    await asyncio.sleep(RETRY_AFTER_REFUSAL_S)
        self._settled.set()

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
            ops.append(Delete(keys.runs, keys.run(first + oldest)))
        ops += [
            Put(keys.run(first + position), job_records.encode(run, fence=self._guard.token))
            for position, run in runs.items()
            if position >= oldest
        ]
        # A late copy would turn a finished run into a running one again.
        commit = partial(commit_with_retries, self._client, guards=[self._guard])
        await overwrite(self._client, [Key(keys.record), Key(keys.runs, prefix=True)], ops, commit)
        self._written_record = record
        self._stored = min(self._keep, first + self._entries)
        self._unwritten = {position: run for position, run in self._unwritten.items() if runs.get(position) is not run}
