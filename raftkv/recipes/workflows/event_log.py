"""`EventLog`: an append-only sequence of numbered events, from which state can be rebuilt.

An event's number is its *version*. The log's version is the version of its last event. `rebuild` returns a `LogState`:
the state together with its version.

All keys are under `<name>/.log/`, where `<name>` is the log's name. The key `head` holds the version and time of the
last event. The events of one write form a *batch*. A batch is one key under `events/`, named after the version of its
last event. Batches are never overwritten, so compaction does not remove them. Every read uses a bounded key range, so
its cost does not grow with the log. The lock `turn` orders the calls of `append_with`; see `turns`.

Concurrent appends that share a write also share its batch, because subscribers rely on at most one batch per revision.
"""

from __future__ import annotations

import contextlib
import copy
import json
import math
import secrets
from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from time import time_ns
from typing import Any, Final, NamedTuple, Self, TypeVar

from raftkv.client import (
    DEFAULT,
    AsyncClient,
    Branches,
    Closed,
    Compacted,
    Comparison,
    ConditionFailed,
    ConfigError,
    Get,
    Guards,
    Json,
    Key,
    KeyValue,
    LockLost,
    OutcomeUnknown,
    Put,
    RaftkvError,
    RequestTooLarge,
    Text,
    TimeoutArg,
    Unavailable,
)
from raftkv.client.for_recipes import cancel_on_caller_deadline
from raftkv.recipes.support.codec import Codec, encode, for_lists, format_of, has_joinable_lists, join_lists
from raftkv.recipes.support.failures import TroubleLog
from raftkv.recipes.support.names import Named, recipe_key_prefix
from raftkv.recipes.support.shared_writes import WEIGHT_MAX, Change, submit
from raftkv.recipes.support.sync_async_checks import check_client, check_synchronous
from raftkv.recipes.support.transactions import commit_with_retries, items_from_gets
from raftkv.recipes.support.worker import Worker
from raftkv.recipes.workflows.attempt import Attempt
from raftkv.recipes.workflows.event_snapshots import LogState, SnapshotStore

StateT = TypeVar("StateT")
# The maximum number of events per batch. A batch's key contains the version of its last event, so the key of the batch
# that holds event n has a version below n + BATCH_MAX.
BATCH_MAX: Final = 1000
# Appends share a batch only up to this size, because a reader fetches and decodes a whole batch to get one event.
SHARED_BATCH_BYTES_MAX: Final = 256 << 10
# The target size of one read.
PAGE_BYTES: Final = 1 << 20
VERSION_MAX: Final = 2**63 - 1


class LogEvent(NamedTuple):
    """One event of a log."""

    version: int
    """The event's position in the log, starting at 1."""
    time: float
    """Unix time in seconds by the writer's clock, but never less than the time of the previous event."""
    data: Any


class VersionConflict(ConditionFailed):
    """The log does not have the expected version. Nothing was appended.

    Attributes:
        version: the log's actual version.
    """

    version: int = 0


class _Head(NamedTuple):
    """The content of the key `head`: the version and time of the last event."""

    version: int
    time_us: int

    @classmethod
    def from_item(cls, item: KeyValue | None) -> _Head:
        return cls(0, 0) if item is None else cls(*map(int, item.value.split()))

    def value(self) -> bytes:
        # The widths are fixed, so that the cluster can compare the numbers as bytes.
        return b"%019d %019d" % self


@dataclass(slots=True)
class _Anchor:
    """The latest batch of events that a reader has seen, with which the reader detects a replaced log.

    The value of a batch is unique, so while the cluster still stores that value, the log has not been replaced.
    """

    batch: KeyValue | None = None


class Page(NamedTuple):
    """The encoded events after version `after`, up to and including `until`.

    They are decoded later, so that the blocking `EventLog` can call the user's codec in the caller's thread.
    """

    batches: Sequence[KeyValue]
    after: int
    until: int


class EventLog(Named):
    """An append-only sequence of events, from which the state of something like an account can be rebuilt.

    Each event has a consecutive number, its *version*. An append with `expected_version` raises `VersionConflict` if
    another writer was first. All instances with the same `name` share one log. They are cheap, so every account or
    order can have its own.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.EventLog`.

    ```python
    account = EventLog(client, "accounts/17")
    balance = await account.rebuild(lambda total, event: total + event.data["amount"], 0)
    await account.append({"amount": 30}, expected_version=balance.version)
    assert await account.version() == balance.version + 1
    ```

    Args:
        codec: serializes each batch of events as a list, and each state passed to `save_snapshot`. With a typed codec
            such as `Json(Deposit)`, `Deposit` is the type of a single event, and states are stored as plain JSON.

    The cost of a read does not depend on the log's length. Finding the version at a given time takes up to 20 reads in
    a log of a million events.
    """

    def __init__(self, client: AsyncClient, name: Text, *, codec: Codec = json) -> None:
        prefix = recipe_key_prefix(name, kind="log")
        check_client(client, AsyncClient)
        self._client = client
        self._name = name
        self._codec = for_lists(codec) if isinstance(codec, Json) else codec
        self._head_key = prefix + b"head"
        self._events_prefix = prefix + b"events/"
        self._snapshots = SnapshotStore(client, prefix, codec if self._codec is codec else json)
        # `append` guesses that the log still has this version. A correct guess saves reading the head.
        self._last_seen_version = 0

    # --- writing ----------------------------------------------------------------------------------------------------

    async def append(self, *events: object, expected_version: int | None = None, guards: Guards = DEFAULT) -> int:
        """Atomically append 1 to 1,000 events, and return the version of the last event.

        Concurrent appends through one client take effect in order. If all use `json`, or a `Json` of one type, they
        share a write, and each keeps its own result and guards.

        Args:
            expected_version: append only if the log has this version (0: it is empty). None skips the check.
            guards: as in `AsyncClient.put`. The events are appended only if all those locks are still held.

        Raises:
            VersionConflict: the log has a different version.
            ValueError: the codec rejects an event, or cannot decode the event that it has encoded.
            RequestTooLarge: the encoded events exceed 1 MiB.
            OutcomeUnknown: the cluster did not respond in time. With `expected_version`, it is safe to retry.
            Unavailable: nothing was appended.
        """
        return await self._append(self._encode(events, expected_version), len(events), expected_version, guards)

    @cancel_on_caller_deadline
    async def _append(self, body: bytes, count: int, expected_version: int | None, guards: Guards) -> int:
        append = _Append(self, body, count, expected_version)
        head = await submit(self._client, self._head_key, append, subject=f"log {self._name!r}", guards=guards)
        self._last_seen_version = head.version
        return head.version

    async def append_with(self, attempt: Attempt, *events: object, expected_version: int | None = None) -> int:
        """Append events exactly once, from a step of a `Saga` or from a function decorated with `@once`.

        `attempt` represents the current run of that step or function, and buffers its writes. The events are committed
        in the same transaction as the run's result. The commit fails if the log changes in the meantime. Call this
        method at most once per log and attempt.

        Attempts in all processes therefore take turns. This call waits until the earlier attempts on this log have
        ended, or have had 10 s each, so make it late in the function. It does not wait if it has an `expected_version`,
        or if the attempt has its turn on a log whose name sorts later. `append` never waits for a turn.
        """
        return await self._append_with(attempt, self._encode(events, expected_version), len(events), expected_version)

    async def _append_with(self, attempt: Attempt, body: bytes, count: int, expected_version: int | None) -> int:
        # A wait would only let the expected version pass.
        if expected_version is None:
            await attempt._take_turn(self._client, self._name)
        head = await self._read_head()
        self._check_expected(head, expected_version)
        conditions, puts = self._append_conditions_and_puts(head, count, body)
        attempt.require(*conditions)
        attempt.write(*puts)
        return head.version + count

    def _encode(self, events: Sequence[object], expected_version: int | None) -> bytes:
        """Validate the arguments of an append, and return the encoded events."""
        if expected_version is not None:
            _check_version("expected_version", expected_version)
        if not 1 <= len(events) <= BATCH_MAX:
            raise ConfigError("events", f"an append takes 1 to {BATCH_MAX} events, not {len(events)}")
        return encode(self._codec, list(events), label="events")

    def _check_expected(self, head: _Head, expected: int | None) -> None:
        if expected not in (None, head.version):
            text = f"log {self._name!r} was expected to have version {expected}, but has {head.version}"
            error = VersionConflict(text, code="VERSION_CONFLICT")
            error.version = head.version
            raise error

    def _append_conditions_and_puts(
        self, head: _Head, count: int, body: bytes
    ) -> tuple[tuple[Comparison, ...], tuple[Put, Put]]:
        """Return the conditions and the writes that append a batch after `head`."""
        new_head = _Head(head.version + count, max(time_ns() // 1000, head.time_us))
        key = Key(self._head_key)
        # The stored head is "<version> <time>", and is compared as bytes. It lies between the two bounds below only if
        # its version equals `head.version` and its time is at most the new batch's time.
        same_version = (
            key.value > b"%019d" % head.version,
            key.value < _Head(head.version, new_head.time_us + 1).value(),
        )
        # The batch value is "<time> <random token>\n<events>". The token lets the writer recognize its own batch if the
        # response is lost.
        batch = b"%d %s\n%s" % (new_head.time_us, secrets.token_hex(8).encode(), body)
        puts = Put(self._batch_key(new_head.version), batch), Put(self._head_key, new_head.value())
        # `key.version` is etcd's key version, which is 0 for a missing key.
        log_is_empty = (key.version == 0,)
        return same_version if head.version else log_is_empty, puts

    async def _try_append(self, head: _Head, count: int, body: bytes, guards: Guards) -> _Head | None:
        """Try to append a batch after `head`. Return None on success, or the log's actual head on a conflict."""
        conditions, puts = self._append_conditions_and_puts(head, count, body)
        batch_put, _ = puts
        branches = Branches(when=conditions, then=puts, otherwise=(Get(self._head_key), Get(batch_put.key)))
        try:
            # `commit_with_retries` repeats the transaction after a lost response.
            result = await commit_with_retries(self._client, branches, guards)
        except LockLost:
            # One of `guards` failed, but an earlier try may have committed while the lock was still held.
            try:
                stored_batch = await self._client.get(batch_put.key, serializable=False)
            except Unavailable as error:
                text = f"log {self._name!r}: the lock is lost, and an earlier attempt may have appended the events"
                raise OutcomeUnknown(text, code=error.code) from error
            if stored_batch is None or stored_batch.value != batch_put.value:
                raise
            return None
        if result.succeeded:
            return None
        head_item, stored_batch = items_from_gets(result)
        already_committed = stored_batch is not None and stored_batch.value == batch_put.value
        return None if already_committed else _Head.from_item(head_item)

    # --- reading ----------------------------------------------------------------------------------------------------

    async def version(self, *, at: float | datetime | None = None) -> int:
        """Return the version of the last event, or of the last event up to the time `at`. Return 0 if there is none."""
        timestamp: object = at.timestamp() if isinstance(at, datetime) else math.inf if at is None else at
        if not isinstance(timestamp, (int, float)) or math.isnan(timestamp):
            raise ConfigError("at", f"{at!r} is neither a datetime nor a Unix time in seconds")
        head = await self._read_head()
        low = head.version if head.time_us / 1e6 <= timestamp else 0
        high = head.version
        while low < high:  # binary search by time
            middle = (low + high) // 2
            (batch,) = await self._read_batches(after=middle, until=middle + 1, limit=1)
            if _time_of(batch) <= timestamp:
                low = self._version_of(batch)
            else:
                high = middle
        return low

    async def read(
        self, *, after: int = 0, until: int | None = None, after_time: float | None = None
    ) -> AsyncGenerator[LogEvent]:
        """Yield the events after version `after`, up to and including `until` or the current end of the log.

        Args:
            after_time: the `time` of the event with version `after`, to detect a replaced log. See `subscribe`.

        Raises:
            ConditionFailed: the log was removed during the read, or does not match `after_time`.
        """
        async with contextlib.aclosing(self._read_pages(after, until, after_time)) as pages:
            async for page in pages:
                for event in self._events_in(page):
                    yield event

    async def subscribe(self, *, after: int = 0, after_time: float | None = None) -> AsyncGenerator[LogEvent]:
        """Yield past and future events after version `after`, in order and once each, until the client is closed.

        The subscription survives failures and compactions. It raises Unavailable only if its first request fails.

        Args:
            after_time: the `time` of the event with version `after`. Save it together with the version. With it, the
                subscription detects a log that was removed, recreated, and has since grown past that version.

        Raises:
            ConditionFailed: event `after` or an event that was already yielded no longer exists, because the log was
                removed or the cluster was restored or wiped (code LOG_REPLACED). Rebuild any state that depends on the
                events, and subscribe again.
        """
        async with contextlib.aclosing(self._subscribe_to_pages(after, after_time)) as pages:
            async for page in pages:
                for event in self._events_in(page):
                    yield event

    def _batch_key(self, version: int) -> bytes:
        return self._events_prefix + b"%019d" % version

    def _version_of(self, batch: KeyValue) -> int:
        return int(batch.key[len(self._events_prefix) :])

    async def _read_head(self) -> _Head:
        return _Head.from_item(await self._client.get(self._head_key, serializable=False))

    async def _read_batches(self, after: int, until: int, limit: int) -> tuple[KeyValue, ...]:
        """Return up to `limit` batches, starting with the batch of event `after + 1`. Some may lie beyond `until`."""
        end = self._batch_key(until + BATCH_MAX)
        read_result = await self._client.range(self._batch_key(after + 1), end, limit=limit, serializable=False)
        if not read_result.items:
            raise self._missing_event_error(after + 1)
        return read_result.items

    def _missing_event_error(self, version: int) -> ConditionFailed:
        return ConditionFailed(f"event {version} of log {self._name!r} was deleted", code="EVENT_MISSING")

    def _events_in(self, page: Page) -> list[LogEvent]:
        """Return the decoded events of `page`. Any thread may call this method."""
        events: list[LogEvent] = []
        for batch in page.batches:
            events += self._decode(batch, page.after + len(events))
            # The page may have further batches, which the codec need not be able to read.
            if page.after + len(events) >= page.until:
                break
        del events[page.until - page.after :]
        return events

    def _decode(self, batch: KeyValue, after: int) -> list[LogEvent]:
        """Return the events of `batch` that come after version `after`."""
        _, _, encoded_events = batch.value.partition(b"\n")
        events = self._codec.loads(encoded_events)
        preceding_version = self._version_of(batch) - len(events)
        time = _time_of(batch)
        if preceding_version > after:
            raise self._missing_event_error(after + 1)
        return [
            LogEvent(version, time, data) for version, data in enumerate(events[after - preceding_version :], after + 1)
        ]

    async def _read_pages(self, after: int, until: int | None, after_time: float | None) -> AsyncGenerator[Page]:
        """Yield the events of `read` in pages, one per range request."""
        _check_version("after", after)
        until = VERSION_MAX if until is None else _check_version("until", until)
        anchor = _Anchor(None if after_time is None else await self._batch_at(after, after_time))
        async with contextlib.aclosing(self._pages_between(after, min(until, await self.version()), anchor)) as pages:
            async for page in pages:
                yield page

    async def _pages_between(self, after: int, until: int, anchor: _Anchor | None = None) -> AsyncGenerator[Page]:
        """Yield the pages of events after version `after` up to version `until`, which must exist.

        Raise ConditionFailed if the batch in `anchor` is no longer stored, so that all pages come from the same log.
        """
        anchor = anchor or _Anchor()
        # The next read fetches at most `limit` batches from a range of about `version_span` versions. Both numbers
        # adapt to the previous page, aiming at `PAGE_BYTES` per read.
        limit = 16
        version_span = 1
        while after < until:
            try:
                batches = await self._read_batches(after, min(until, after + version_span), min(limit, until - after))
            except RequestTooLarge:
                if limit == 1:
                    raise
                limit = 1
                continue
            await self._check_anchor(anchor, after)
            anchor.batch = next((batch for batch in batches if self._version_of(batch) >= until), batches[-1])
            event_count = self._version_of(batches[-1]) - after
            batches_per_page = PAGE_BYTES * len(batches) // sum(len(batch.value) for batch in batches)
            limit = max(1, min(batches_per_page, 8 * limit, BATCH_MAX))
            # A batch has `event_count / len(batches)` events on average. Choose a span of versions that just reaches
            # into the last of the next `limit` batches.
            version_span = (limit - 1) * event_count // len(batches) + 1 if event_count > len(batches) else 1
            page = Page(batches, after, min(until, after + event_count))
            after = page.until
            yield page

    async def _subscribe_to_pages(self, after: int, after_time: float | None) -> AsyncGenerator[Page]:
        _check_version("after", after)
        trouble = TroubleLog(f"raftkv event log {self._name!r}", "a subscriber gets no events for now")
        with trouble.reporting_outages(self._client, self._head_key):
            async with contextlib.aclosing(self._follow_pages(after, after_time, trouble)) as pages:
                async for page in pages:
                    yield page

    async def _follow_pages(self, after: int, after_time: float | None, trouble: TroubleLog) -> AsyncGenerator[Page]:
        revision = 0
        anchor = _Anchor()
        worker = Worker(trouble.add, has_caller=True)
        while True:
            try:
                head_result = await self._client.range(self._head_key, serializable=False)
                if not revision:
                    anchor.batch = await self._batch_at(after, after_time)
                revision = head_result.revision
                worker.note_progress()
                await self._check_anchor(anchor, after)
                async with contextlib.aclosing(self._pages_between(after, await self.version(), anchor)) as pages:
                    async for page in pages:
                        after = page.until
                        yield page
                async with self._client.watch(self._events_prefix, prefix=True, start_revision=revision + 1) as watch:
                    async for change in watch:
                        if anchor.batch is not None and change.revision <= anchor.batch.mod_revision:
                            # The read before the watch has already covered this change.
                            continue
                        if change.kind == "delete":
                            if anchor.batch is not None and change.key == anchor.batch.key:
                                raise self._replaced_error(after)
                            continue
                        anchor.batch = change.item
                        page = Page((change.item,), after, self._version_of(change.item))
                        if page.until > after:
                            after = page.until
                            yield page
                return
            except Compacted:
                continue
            except RaftkvError as error:
                if revision and isinstance(error, Closed):
                    return
                # Without a revision, the very first request has failed.
                if not revision or not worker.survives(error):
                    raise
                await worker.pause()

    async def _batch_at(self, version: int, time: float | None) -> KeyValue | None:
        """Return the batch that holds the event `version`, or None for version 0.

        Raise ConditionFailed if no such batch exists, or if `time` is given and differs from the batch's time.
        """
        if time is not None and (isinstance(time, bool) or not isinstance(time, (int, float))):
            raise ConfigError("after_time", f"{time!r} is not the `time` of an event")
        if not version:
            return None
        start = self._batch_key(version)
        end = self._batch_key(version + BATCH_MAX)
        batch = next(iter(await self._client.range(start, end, limit=1, serializable=False)), None)
        if batch is None or (time is not None and round(time, 6) != round(_time_of(batch), 6)):
            raise self._replaced_error(version)
        return batch

    async def _check_anchor(self, anchor: _Anchor, version: int) -> None:
        if anchor.batch is not None:
            stored = await self._client.get(anchor.batch.key, serializable=False)
            if stored is None or stored.value != anchor.batch.value:
                raise self._replaced_error(version)

    def _replaced_error(self, version: int) -> ConditionFailed:
        text = f"log {self._name!r} no longer has the events up to version {version}: it was removed or restored"
        return ConditionFailed(text, code="LOG_REPLACED")

    # --- states -----------------------------------------------------------------------------------------------------

    async def rebuild(
        self,
        apply: Callable[[StateT, LogEvent], StateT],
        initial: StateT,
        *,
        until: int | None = None,
        at: float | datetime | None = None,
        snapshots: str | None = None,
    ) -> LogState[StateT]:
        """Apply all events, or only those up to version `until` or time `at`. Return the state with its version.

        Args:
            apply: takes a state and an event, and returns the next state. It may mutate the state.
            initial: the state before the first event. It is copied.
            snapshots: a name that was passed to `save_snapshot`. The rebuild starts from the latest snapshot of that
                name whose version does not exceed the requested version.
        """
        check_synchronous("apply", apply)
        snapshot, end = await self._plan_rebuild(until, at, snapshots)
        start = self._first_state(snapshot, initial)
        state = start.state
        async with contextlib.aclosing(self._pages_between(start.version, end)) as pages:
            async for page in pages:
                for event in self._events_in(page):
                    state = apply(state, event)
        return LogState(end, state)

    async def _plan_rebuild(
        self, until: int | None, at: float | datetime | None, snapshots: str | None
    ) -> tuple[LogState[bytes] | None, int]:
        """Return the encoded snapshot with which `rebuild` begins, if any, and the version at which `rebuild` stops."""
        end = min(VERSION_MAX if until is None else _check_version("until", until), await self.version(at=at))
        snapshot = None if snapshots is None else await self._snapshots.load(snapshots, end)
        return snapshot, end

    def _first_state(self, snapshot: LogState[bytes] | None, initial: StateT) -> LogState[StateT]:
        """Return the state from which `rebuild` starts: the decoded `snapshot`, or else a copy of `initial`.

        Any thread may call this method.
        """
        if snapshot is None:
            return LogState(0, copy.deepcopy(initial))
        return LogState(snapshot.version, self._snapshots.decode(snapshot.state))

    async def save_snapshot(self, name: str, state: LogState[Any]) -> None:
        """Store a state of any size, for `rebuild(snapshots=name)`. Use one snapshot name per `apply` function.

        Does nothing if a snapshot with this name and version exists.
        """
        # The state is encoded before anything is awaited, because other tasks may mutate it.
        await self._save_snapshot(name, state.version, self._snapshots.encode(state.state))

    async def _save_snapshot(self, name: str, version: int, data: bytes) -> None:
        if _check_version("state.version", version) > (log_version := await self.version()):
            raise ConfigError("state.version", f"{version} is after the log's version {log_version}")
        await self._snapshots.save(name, version, data)

    async def delete_snapshots(self, name: str, *, before: int = VERSION_MAX) -> None:
        """Delete the snapshots of this name: all, or those with a version below `before`. Events are kept."""
        await self._snapshots.delete(name, _check_version("before", before))


class _Append(Change[_Head]):
    """One call of `EventLog.append`. Its requests have the client's timeout."""

    def __init__(self, log: EventLog, body: bytes, count: int, expected_version: int | None) -> None:
        self._log = log
        self._body = body
        self._count = count
        self._expected_version = expected_version
        share = max(count / BATCH_MAX, len(body) / SHARED_BATCH_BYTES_MAX) if has_joinable_lists(log._codec) else 1
        self.weight = math.ceil(share * WEIGHT_MAX)
        # A reader decodes a whole batch, so an event of another codec could make its neighbours unreadable.
        self.group = format_of(log._codec)

    async def read(self, timeout: TimeoutArg) -> _Head:
        return await self._log._read_head()

    def guess(self, latest: _Head | None) -> _Head:
        if self._expected_version is not None:
            return _Head(self._expected_version, time_us=0)
        return latest or _Head(self._log._last_seen_version, time_us=0)

    def apply(self, state: _Head) -> _Head:
        self._log._check_expected(state, self._expected_version)
        return _Head(state.version + self._count, state.time_us)

    async def write(
        self, before: _Head, after: _Head, changes: Sequence[Self], guards: Guards, timeout: TimeoutArg
    ) -> _Head | None:
        body = join_lists([change._body for change in changes])
        return await self._log._try_append(before, after.version - before.version, body, guards)


def _time_of(batch: KeyValue) -> float:
    return int(batch.value[: batch.value.index(b" ")]) / 1e6


def _check_version(parameter: str, value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= VERSION_MAX:
        raise ConfigError(parameter, f"{value!r} is not a whole number from 0 to {VERSION_MAX}")
    return value
