"""Watches that resume automatically after leader changes, dead or frozen nodes, and broken connections.

A `WatchStream` receives batches of events from a node. A `WatchQueue` buffers the batches until the caller reads them
from the `Watch`.

A watch tracks the revision up to which it has received all events. After a failure, it resumes from that revision on
another node, so no event is lost, duplicated or reordered. If the needed events have been compacted, the watch raises
Compacted. A slow reader only fills its own queue and does not affect other watches (see `watch_stream.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import weakref
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Final, Literal, Self, TypeAlias

from raftkv._pb import watch_pb2
from raftkv.client.coordination.watch_start import PinnedStart, WatchStart
from raftkv.client.coordination.watch_stream import WATCH_CLOSED_MESSAGE, WatchQueue, WatchStream, find_watch_group
from raftkv.client.coordination.watch_turns import WatchTurns
from raftkv.client.deadline_scope import cancel_on_caller_deadline
from raftkv.client.errors import Closed, Compacted, DeadlineExceeded, InvalidRequest
from raftkv.client.keys import Namespace, Text, encoding_error
from raftkv.client.options import DEFAULT, TimeoutArg, timeout_from
from raftkv.client.results import Event, WatchBatch

if TYPE_CHECKING:
    from raftkv.client.calls.context import ClientContext
    from raftkv.client.connections.pool_slot import PoolSlot

__all__ = ["FILTERS", "WATCH_ID", "Filter", "Watch", "WatchCalls", "WatchStream"]

Filter: TypeAlias = Literal["noput", "nodelete"]
FILTERS: Final = {"noput": watch_pb2.WatchCreateRequest.NOPUT, "nodelete": watch_pb2.WatchCreateRequest.NODELETE}
# The id of a watch that has a gRPC stream of its own. A stream with several watches gives each another id.
WATCH_ID: Final = 1


class WatchCalls:
    """The watch methods of `AsyncClient`."""

    # The client's settings and connections.
    _context: ClientContext

    def watch(
        self,
        key: Text,
        end: Text | None = None,
        *,
        prefix: bool = False,
        start_revision: int = 0,
        prev: bool = False,
        progress: bool = False,
        filters: Collection[Filter] = (),
        timeout: TimeoutArg = DEFAULT,
    ) -> Watch:
        """Watch keys as they change: `async with client.watch("config/", prefix=True) as w: async for event in w: ...`.

        The watch reports every change after the `async with` is entered. If several watches of one client request the
        same events, they share one gRPC stream as long as their readers keep up.

        Args:
            key, end, prefix: the keys to watch, as in `AsyncClient.range`.
            start_revision: the first revision to report, past or future; 0 reports changes from now on.
            prev: events also carry the previous value of the key.
            progress: `.batches()` also yields batches without events, when the server reports its revision.
            filters: "noput" leaves out puts; "nodelete" leaves out deletes.
            timeout: seconds to wait for a node to create the watch. Once created, the watch runs until it is closed.

        Raises:
            Compacted: on iteration, if the next events have been compacted. `.compact_revision` is the oldest available
                revision. Also raised, with the code HISTORY_REPLACED, if the cluster was wiped or restored. In both
                cases, read the keys again.
            InvalidRequest: the server permanently rejected the watch.
            DeadlineExceeded: on entering, if no node created the watch in time. This is a subclass of `Unavailable`.
            Overloaded: on entering, if the nodes have reached a limit on watches, which the error names. Without a
                timeout or without a block, the watch waits for room instead.
            Closed: the client was closed before the watch began. If it is closed later, the iteration ends.

        Same as etcd v3 `Watch`.
        """
        filters = [filters] if isinstance(filters, str) and filters else filters  # type: ignore[list-item]
        unknown_filters = set(filters) - set(FILTERS)
        if unknown_filters:
            raise InvalidRequest(
                f"filters: {sorted(unknown_filters)} are not among {sorted(FILTERS)}", code="INVALID_FILTER"
            )
        context = self._context
        # `key_range` converts the arguments to etcd's key range, and adds the client's namespace prefix.
        start_key, range_end = context.namespace.key_range(key, end, prefix)
        try:
            request = watch_pb2.WatchCreateRequest(
                key=start_key,
                range_end=range_end,
                start_revision=start_revision,
                # Always request progress reports, because they advance the revision from which the watch resumes.
                # Without them, a watch on keys that never change would resume from an old revision.
                progress_notify=True,
                keep_resumable=True,
                filters=[FILTERS[name] for name in filters],
                prev_kv=prev,
                watch_id=WATCH_ID,
            )
        except ValueError as error:
            # Raise InvalidRequest, for example for a number that does not fit its protobuf field.
            raise encoding_error(error) from None
        # `total` is the limit for all attempts together.
        timeout_s = timeout_from(timeout, context.timeout).total
        # A watch group holds the watches of this client that request the same events.
        group = find_watch_group(context.pool, context.namespace, request, context.retry)
        stream = WatchStream(context.pool_slot, context.namespace, request, group, context.retry)
        return Watch(context.pool_slot, stream, limit_s=timeout_s, progress=progress)


class Watch:
    """A stream of the changes to a key or a range of keys. `AsyncClient.watch` creates it.

    Events arrive in the order of their revisions. After a failure, the watch resumes on another node, so no event is
    lost or repeated. If the next events have been compacted, the iteration raises `Compacted`. Iterate over the watch
    for single events, or over `batches()` for whole revisions.

    This class is for asyncio. Its blocking twin is `raftkv.BlockingWatch`.

    ```python
    async with client.watch("config/", prefix=True) as watch:
        await client.put("config/color", "green")
        async for event in watch:
            assert (event.key_text, event.text) == ("config/color", "green")
            break
    ```
    """

    def __init__(self, pool_slot: PoolSlot, feed: WatchStream, limit_s: float | None, progress: bool) -> None:
        """
        Args:
            pool_slot: holds the client's connections to the nodes.
            feed: the stream that will deliver the events. It must be new, because the watch starts it.
            limit_s: seconds to wait for a node to create the watch. None waits forever.
            progress: whether `batches` also yields batches without events.
        """
        self._pool_slot = pool_slot
        self._queue = WatchQueue(feed)
        self._feed = feed
        self._start_point = WatchStart()
        self._create_timeout_s = limit_s
        self._progress = progress
        # The events that were taken from the queue but not read yet, in reverse order.
        self._events: list[Event] = []
        self._started = False
        self._revision = 0

    @property
    def revision(self) -> int:
        """The revision up to which all events have been read from this watch, or 0 before the watch starts."""
        return self._revision

    @property
    def endpoint(self) -> str:
        """The node that serves this watch now, as host:port; empty while the watch moves to another node."""
        stream = self._queue.stream
        return stream.address if stream is not None else ""

    def __repr__(self) -> str:
        state = "closed" if self._queue.failure else f"at revision {self._revision}" if self._started else "not started"
        return f"<Watch {self._feed.key!r} {state}>"

    def _use_pinned_start(self, namespace: Namespace, loop: asyncio.AbstractEventLoop) -> PinnedStart:
        """Make a first read without a block begin at the returned start, which the caller must pin.

        Any thread may call this method. `loop` is the client's event loop.
        """
        key = namespace.prefix + self._feed.key
        start = self._start_point = PinnedStart(self._pool_slot, key, self._create_timeout_s)
        self._when_dropped(loop, start.cancel)
        return start

    def _start(self, *, in_block: bool) -> None:
        if not self._started:
            loop = self._pool_slot.pool.ensure_open()
            self._pool_slot.pool.grace.check_open()
            if in_block or self._queue.failure is not None:
                self._start_point.cancel()
            elif revision := self._start_point.take_revision():
                feed = self._feed.copy_starting_at(revision + 1)
                # With this, the stream notices if the cluster has been wiped since.
                feed.known_revision = revision
                self._queue = WatchQueue(feed)
            queue = self._queue
            self._started = True
            queue.begin()
            self._when_dropped(loop, lambda: queue.end(Closed(WATCH_CLOSED_MESSAGE)))

    def _when_dropped(self, loop: asyncio.AbstractEventLoop, clean_up: Callable[[], None]) -> None:
        """Run `clean_up` in `loop` when this watch is garbage collected. `clean_up` must not refer to the watch."""

        def on_garbage_collected() -> None:
            if not loop.is_closed():
                loop.call_soon_threadsafe(clean_up)

        # Do not run the finalizer when the interpreter exits, because `atexit` handlers may still need the watch.
        weakref.finalize(self, on_garbage_collected).atexit = False

    # The decorator makes this method obey the caller's `with deadline(...)` block, if any.
    @cancel_on_caller_deadline
    async def __aenter__(self) -> Self:
        self._start(in_block=True)
        pool = self._pool_slot.pool
        queue = self._queue
        ready_by = None
        if self._create_timeout_s is not None:
            ready_by = asyncio.get_running_loop().time() + self._create_timeout_s - self._start_point.recent_wait_s()
        if queue.stream is not None:
            queue.stream.ready_by = math.inf if ready_by is None else ready_by
            queue.stream.fails_at_limit = ready_by is not None and not queue.ready.is_set()
        try:
            async with pool.shutdown, asyncio.timeout_at(ready_by):
                # Wait until a node has created the watch, or the watch has ended.
                await queue.ready.wait()
        except TimeoutError:
            text = f"no node created the watch in time: {', '.join(pool.addresses)}"
            if waiting_count := pool.shared(WatchTurns).waiting_count:
                text += f"; {waiting_count} watches are waiting to start, so open fewer at once or allow more time"
            await self.aclose()
            text = pool.outages.cause() or text
            raise DeadlineExceeded(text, code="UNREACHABLE") from None
        except BaseException:
            await self.aclose()
            raise
        # Compacted is raised later, when the caller iterates over the watch.
        if queue.failure is not None and not isinstance(queue.failure, Compacted):
            raise queue.failure
        # No event has been read yet, so `_revision` starts just before the watch's first revision. Do not derive it
        # from `queue.next_revision`, which also counts events that are queued but unread.
        self._revision = max(0, queue.first_revision - 1)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.aclose()

    def request_progress(self) -> bool:
        """Ask the node to report the revision that the watch has reached. Does not wait for the report.

        If the watch has `progress=True`, `batches` yields the report as a batch without events. No report comes if the
        revision is unchanged, or while the watch is catching up or moving to another node.

        Return False if the node runs a version of etcd that is too old to report its progress reliably.
        """
        queue = self._queue
        if queue.failure is None and queue.next_revision - 1 > self._revision:
            # An earlier progress report may have been dropped because it arrived behind unread batches. Queue it again.
            queue.repeat_progress()
        return queue.stream is None or queue.stream.request_progress()

    def stop(self) -> None:
        """Close the watch without blocking. Unread events are dropped, and the iteration ends."""
        self._start_point.cancel()
        self._queue.end(Closed(WATCH_CLOSED_MESSAGE))

    async def aclose(self) -> None:
        """Close the watch, like `stop`."""
        self.stop()
        await self._pool_slot.pool.shutdown.settle()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        while (event := self._take_event()) is None:
            await self._wait_for_events()
        return event

    async def _wait_for_events(self) -> None:
        while not self._events:
            batch = await self._next_batch()
            # Several tasks may read one watch, so `_events` may no longer be empty.
            self._events[:0] = batch.events[::-1]

    def _take_event(self) -> Event | None:
        """Remove and return the next buffered event, or return None if `_events` is empty.

        Any thread may call this method. If a signal handler raises during the call, the event is put back.
        """
        if not (events := self._events):
            return None
        event: Event | None = None
        try:
            # This loop pops one event. With `event = events.pop()`, a signal handler could raise between the call and
            # the assignment, and the event would be lost.
            for event in map(list.pop, (events,)):
                # If more events are buffered, they may belong to the same revision, so count only the previous revision
                # as fully read.
                self._revision = max(self._revision, event.revision - bool(events))
        except BaseException as error:
            if event is not None:
                self._put_back((event,))
            # Another thread has taken the last event since the check above.
            elif isinstance(error, IndexError):
                return None
            raise
        return event

    def _put_back(self, events: Sequence[Event]) -> None:
        """Put `events` back for the next read, because their reader was interrupted before it received them."""
        if events:
            self._events += events[::-1]
            self._revision = min(self._revision, events[0].revision - 1)

    async def batches(self) -> AsyncIterator[WatchBatch]:
        """Yield the events in the batches in which they arrived. Each batch holds one or more whole revisions."""
        while (batch := await self._take_batch()) is not None:
            self._revision = batch.revision
            yield batch

    async def _take_batch(self) -> WatchBatch | None:
        """Wait for the next batch and return it, without advancing `revision`. Return None if the watch is closed."""
        unread: list[Event] = []
        while self._events:
            # Another thread may take the last event between the check and the `pop`.
            with contextlib.suppress(IndexError):
                unread.append(self._events.pop())
        if unread:
            return WatchBatch(tuple(unread), unread[-1].revision)
        while True:
            try:
                batch = await self._next_batch()
            except StopAsyncIteration:
                return None
            if batch.events or self._progress:
                return batch

    @cancel_on_caller_deadline
    async def _next_batch(self) -> WatchBatch:
        self._start(in_block=False)
        try:
            return await self._queue.get()
        except Closed as closed:
            # This message marks a normal close of the watch.
            if closed.message == WATCH_CLOSED_MESSAGE:
                raise StopAsyncIteration from None
            raise
