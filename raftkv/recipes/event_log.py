"""`EventLog`: numbered events that are only appended, and the state that follows from them.

    account = EventLog(client, "accounts/17")
    now = await account.rebuild(apply, 0)
    await account.append({"withdrawn": 30}, expected_version=now.version)

Below `<name>/.log/`, `head` has the version and the time of the last event. The events of one append are one *batch*:
one key below `events/`, named by the version of its last event. Events are keys and not history, so compaction does not
touch them. Every read has both ends of its range, so its cost does not grow with the log.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import json
import math
import secrets
from collections.abc import AsyncGenerator, Callable, Sequence
from datetime import datetime
from time import time_ns
from typing import Any, Final, NamedTuple, TypeVar

from raftkv.client import (
    AsyncClient,
    Closed,
    Compacted,
    ConditionFailed,
    ConfigError,
    Get,
    Guard,
    Key,
    KeyValue,
    LockLost,
    Put,
    RequestTooLarge,
    Unavailable,
)
from raftkv.client.keys import Text
from raftkv.client.txn import Branches, Comparison
from raftkv.recipes.attempt import Attempt
from raftkv.recipes.codec import Codec, encode
from raftkv.recipes.event_snapshots import LogState, SnapshotStore
from raftkv.recipes.following import PAUSE_S
from raftkv.recipes.mixups import check_client, check_plain
from raftkv.recipes.names import prefix_of
from raftkv.recipes.transactions import commit_repeatable, items_read, pause_after_conflict

S = TypeVar("S")
BATCH_MAX: Final = 1000  # events; so the batch with version v has a key from v to v + BATCH_MAX - 1
PAGE_BYTES: Final = 1 << 20  # what a read aims at
VERSION_MAX: Final = 2**63 - 1


class LogEvent(NamedTuple):
    """One event of a log."""

    version: int
    """1 for the first event, and one more for each later one."""
    time: float
    """Seconds since 1970 by the writer's clock, but never less than the time of the event before."""
    data: Any


class VersionConflict(ConditionFailed):
    """The log does not have the expected version. Nothing was appended.

    Attributes:
        version: the version that the log has.
    """

    version: int = 0


class _Head(NamedTuple):
    version: int
    time_us: int

    @classmethod
    def of(cls, item: KeyValue | None) -> _Head:
        return cls(0, 0) if item is None else cls(*map(int, item.value.split()))

    def value(self) -> bytes:
        return b"%019d %019d" % self  # fixed widths, so that the cluster can compare the numbers as bytes


class EventLog:
    """One sequence of events. Making one costs nothing, so an account or an order can have its own.

    Args:
        codec: encodes lists of events, and the states of snapshots.
    """

    def __init__(self, client: AsyncClient, name: Text, *, codec: Codec = json) -> None:
        prefix = prefix_of(name, "log")
        check_client(client, AsyncClient)
        self._client = client
        self._name = name
        self._codec = codec
        self._head_key = prefix + b"head"
        self._events = prefix + b"events/"
        self._snapshots = SnapshotStore(client, prefix, codec)
        self._last_seen = 0  # a guess at the version, which saves a lone writer a round trip
        self._appending = asyncio.Lock()  # appends through one object take turns instead of conflicting

    # --- writing ----------------------------------------------------------------------------------------------------

    async def append(self, *events: object, expected_version: int | None = None, guards: Sequence[Guard] = ()) -> int:
        """Append 1 to 1,000 events, all or none. Returns the version of the last one.

        Args:
            expected_version: append only if the log has this version (0: it is empty). None appends in any case.
            guards: as in `AsyncClient.put`.
        Raises:
            VersionConflict: the log has another version.
            RequestTooLarge: the encoded events have more than 1 MiB.
            OutcomeUnknown: the cluster did not answer in time. With `expected_version`, it is safe to call this again.
        """
        body = self._encode(events, expected_version)
        async with self._appending if expected_version is None else contextlib.nullcontext():
            head = _Head(self._last_seen if expected_version is None else expected_version, 0)
            conflicts = 0
            while (found := await self._try_append(head, len(events), body, guards)) is not None:
                self._check_expected(found, expected_version)
                head = found
                if conflicts:
                    await pause_after_conflict(conflicts)
                    head = await self._head()
                    self._check_expected(head, expected_version)
                conflicts += 1
            self._last_seen = head.version + len(events)
            return self._last_seen

    async def append_with(self, attempt: Attempt, *events: object, expected_version: int | None = None) -> int:
        """As `append`, but exactly once: the events are committed with the result of a step or a `once` function.

        The attempt then requires that the log does not change until the commit. Call it once for each log and attempt.
        """
        body = self._encode(events, expected_version)
        head = await self._head()
        self._check_expected(head, expected_version)
        when, puts = self._transaction(head, len(events), body)
        attempt.require(*when)
        attempt.write(*puts)
        return head.version + len(events)

    def _encode(self, events: Sequence[object], expected_version: int | None) -> bytes:
        if expected_version is not None:
            _check_version("expected_version", expected_version)
        if not 1 <= len(events) <= BATCH_MAX:
            raise ConfigError("events", f"an append takes 1 to {BATCH_MAX} events, not {len(events)}")
        return encode(self._codec, list(events), "events")

    def _check_expected(self, head: _Head, expected: int | None) -> None:
        if expected not in (None, head.version):
            text = f"log {self._name!r} was expected to have version {expected}, but has {head.version}"
            error = VersionConflict(text, code="VERSION_CONFLICT")
            error.version = head.version
            raise error

    def _transaction(self, head: _Head, count: int, body: bytes) -> tuple[tuple[Comparison, ...], tuple[Put, Put]]:
        """The conditions and the writes that append a batch after `head`."""
        new = _Head(head.version + count, max(time_ns() // 1000, head.time_us))
        key = Key(self._head_key)
        # Together the two comparisons say: the log has this version, and its time is not after that of the batch.
        same_version = key.value > b"%019d" % head.version, key.value < _Head(head.version, new.time_us + 1).value()
        # By the random token, the writer knows its own batch after a lost answer.
        batch = b"%d %s\n%s" % (new.time_us, secrets.token_hex(8).encode(), body)
        puts = Put(self._key(new.version), batch), Put(self._head_key, new.value())
        return same_version if head.version else (key.version == 0,), puts

    async def _try_append(self, head: _Head, count: int, body: bytes, guards: Sequence[Guard]) -> _Head | None:
        """Append a batch after `head`, and return None. If the log has another head, return that."""
        when, puts = self._transaction(head, count, body)
        batch = puts[0]
        branches = Branches(when, puts, (Get(self._head_key), Get(batch.key)))
        try:
            result = await commit_repeatable(self._client, branches, guards)
        except LockLost:  # perhaps only since an attempt whose answer was lost
            stored = await self._client.get(batch.key, serializable=False)
            if stored is None or stored.value != batch.value:
                raise
            return None
        if result.succeeded:
            return None
        found, stored = items_read(result)
        return None if stored is not None and stored.value == batch.value else _Head.of(found)

    # --- reading ----------------------------------------------------------------------------------------------------

    async def version(self, *, at: float | datetime | None = None) -> int:
        """The version of the last event; 0 if there is none. With `at`, of the last event up to that time."""
        moment: object = at.timestamp() if isinstance(at, datetime) else math.inf if at is None else at
        if not isinstance(moment, (int, float)) or math.isnan(moment):
            raise ConfigError("at", f"{at!r} is neither a datetime nor seconds since 1970")
        head = await self._head()
        low, high = head.version if head.time_us / 1e6 <= moment else 0, head.version
        while low < high:
            middle = (low + high) // 2
            (batch,) = await self._batches(middle, middle + 1, 1)
            if _time_of(batch) <= moment:
                low = self._version_of(batch)
            else:
                high = middle
        return low

    async def read(self, *, after: int = 0, until: int | None = None) -> AsyncGenerator[LogEvent, None]:
        """The events after version `after`, up to and including version `until` or the present end of the log."""
        async with contextlib.aclosing(self._pages(after, until)) as pages:
            async for page in pages:
                for event in page:
                    yield event

    async def subscribe(self, *, after: int = 0) -> AsyncGenerator[LogEvent, None]:
        """The events after version `after`, old and new ones, each once and in order. Ends when the client is closed.

        It goes on after failures and compactions. It raises Unavailable only if its first call gets no answer.
        """
        async with contextlib.aclosing(self._subscription(after)) as pages:
            async for page in pages:
                for event in page:
                    yield event

    def _key(self, version: int) -> bytes:
        return self._events + b"%019d" % version

    def _version_of(self, batch: KeyValue) -> int:
        return int(batch.key[len(self._events) :])

    async def _head(self) -> _Head:
        return _Head.of(await self._client.get(self._head_key, serializable=False))

    async def _batches(self, after: int, until: int, limit: int) -> tuple[KeyValue, ...]:
        """The first `limit` batches from the one with version `after + 1` on; some may lie beyond `until`."""
        end = self._key(until + BATCH_MAX)
        found = await self._client.range(self._key(after + 1), end, limit=limit, serializable=False)
        if not found.items:
            raise self._missing(after + 1)
        return found.items

    def _missing(self, version: int) -> ConditionFailed:
        return ConditionFailed(f"event {version} of log {self._name!r} was deleted", code="EVENT_MISSING")

    def _decode(self, batch: KeyValue, after: int) -> list[LogEvent]:
        """The events of `batch` that come after version `after`."""
        events = self._codec.loads(batch.value.partition(b"\n")[2])
        before, time = self._version_of(batch) - len(events), _time_of(batch)
        if before > after:
            raise self._missing(after + 1)
        return [LogEvent(version, time, data) for version, data in enumerate(events[after - before :], after + 1)]

    async def _pages(self, after: int, until: int | None) -> AsyncGenerator[list[LogEvent], None]:
        _check_version("after", after)
        until = min(VERSION_MAX if until is None else _check_version("until", until), await self.version())
        limit, span = 16, 1  # of the next read: at most this many batches, among about this many versions
        while after < until:
            try:
                batches = await self._batches(after, min(until, after + span), min(limit, until - after))
            except RequestTooLarge:
                if limit == 1:
                    raise
                limit = 1
                continue
            page: list[LogEvent] = []
            for batch in batches:
                page += self._decode(batch, after + len(page))
            fitting = PAGE_BYTES * len(batches) // sum(len(batch.value) for batch in batches)
            limit = max(1, min(fitting, 8 * limit, BATCH_MAX))
            span = (limit - 1) * len(page) // len(batches) + 1 if len(page) > len(batches) else 1
            del page[until - after :]
            after += len(page)
            yield page

    async def _subscription(self, after: int) -> AsyncGenerator[list[LogEvent], None]:
        revision = 0
        while True:
            try:
                revision = (await self._client.range(self._head_key, serializable=False)).revision
                async with contextlib.aclosing(self._pages(after, None)) as pages:
                    async for page in pages:
                        after += len(page)
                        yield page
                watch = self._client.watch(self._events, prefix=True, start_revision=revision + 1, filters=["nodelete"])
                async with watch:
                    async for change in watch:
                        if page := self._decode(change.item, after):
                            after += len(page)
                            yield page
                return
            except Compacted:
                continue
            except (Unavailable, Closed) as error:
                if not revision:
                    raise
                if isinstance(error, Closed):
                    return
                await asyncio.sleep(PAUSE_S)

    # --- states -----------------------------------------------------------------------------------------------------

    async def rebuild(
        self,
        apply: Callable[[S, LogEvent], S],
        initial: S,
        *,
        until: int | None = None,
        at: float | datetime | None = None,
        snapshots: str | None = None,
    ) -> LogState[S]:
        """The state after all events, or after those up to version `until` or up to the time `at`.

        Args:
            apply: returns the state after one more event. It may change the state that it gets.
            initial: the state before the first event. It is copied.
            snapshots: begin with the latest snapshot of this name that is not too new.
        """
        check_plain("apply", apply)
        start, end = await self._plan_rebuild(initial, until, at, snapshots)
        state = start.state
        async with contextlib.aclosing(self._pages(start.version, end)) as pages:
            async for page in pages:
                for event in page:
                    state = apply(state, event)
        return LogState(end, state)

    async def _plan_rebuild(
        self, initial: S, until: int | None, at: float | datetime | None, snapshots: str | None
    ) -> tuple[LogState[S], int]:
        """The state with which `rebuild` begins, and the version at which it ends."""
        end = min(VERSION_MAX if until is None else _check_version("until", until), await self.version(at=at))
        start = None if snapshots is None else await self._snapshots.load(snapshots, end)
        return start or LogState(0, copy.deepcopy(initial)), end

    async def save_snapshot(self, name: str, state: LogState[Any]) -> None:
        """Store a state of any size, for `rebuild(snapshots=name)`. Give each `apply` function a name of its own.

        Does nothing if a snapshot with this name and version exists.
        """
        data = self._snapshots.encode(state.state)  # first, because other tasks may change the state meanwhile
        if _check_version("state.version", state.version) > (version := await self.version()):
            raise ConfigError("state.version", f"{state.version} is after the log's version {version}")
        await self._snapshots.save(name, state.version, data)

    async def delete_snapshots(self, name: str, *, before: int = VERSION_MAX) -> None:
        """Delete the snapshots of this name: all, or those with a version below `before`. The events stay."""
        await self._snapshots.delete(name, _check_version("before", before))


def _time_of(batch: KeyValue) -> float:
    return int(batch.value[: batch.value.index(b" ")]) / 1e6


def _check_version(parameter: str, value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= VERSION_MAX:
        raise ConfigError(parameter, f"{value!r} is not a whole number from 0 to {VERSION_MAX}")
    return value
