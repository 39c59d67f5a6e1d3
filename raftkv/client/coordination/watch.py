"""Watches that resume automatically after leader changes, dead or frozen nodes, and broken connections.

A `WatchStream` receives batches of events from a node. A `WatchQueue` buffers the batches until the caller reads them
from the `Watch`.

A watch tracks the revision up to which it has received all events. After a failure, it resumes from that revision on
another node, so no event is lost, duplicated or reordered. If the needed events have been compacted, the watch raises
Compacted. A slow reader only fills its own queue and does not affect other watches (see `watch_stream.py`).
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import AsyncIterator, Collection, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Final, Literal, Self, TypeAlias

from raftkv._pb import watch_pb2
from raftkv.client.coordination.watch_stream import WATCH_CLOSED_MESSAGE, WatchQueue, WatchStream, find_watch_group
from raftkv.client.deadline_scope import cancel_on_caller_deadline
from raftkv.client.errors import Closed, Compacted, DeadlineExceeded, InvalidRequest
from raftkv.client.keys import Text, encoding_error  # `Text` is str or bytes
from raftkv.client.options import DEFAULT, TimeoutArg, timeout_from  # `DEFAULT`: use the client's own timeout
from raftkv.client.results import Event, WatchBatch
from raftkv.common import time_limits

if TYPE_CHECKING:
    from raftkv.client.calls.context import ClientContext
    from raftkv.client.connections.pool_slot import PoolSlot

__all__ = ["FILTERS", "WATCH_ID", "Filter", "Watch", "WatchCalls", "WatchStream"]

Filter: TypeAlias = Literal["noput", "nodelete"]
FILTERS: Final = {"noput": watch_pb2.WatchCreateRequest.NOPUT, "nodelete": watch_pb2.WatchCreateRequest.NODELETE}
WATCH_ID: Final = 1  # all watches can use the same id, because each gRPC stream carries only one watch


class WatchCalls:
    """The watch methods of `AsyncClient`."""

    _context: ClientContext  # the client's settings and connections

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
                revision. Also if the cluster was wiped or restored (code HISTORY_REPLACED). Read the keys again.
            InvalidRequest: the server permanently rejected the watch.
            DeadlineExceeded: on entering, if no node created the watch in time. This is a subclass of `Unavailable`.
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
            raise encoding_error(error) from None  # an InvalidRequest, e.g. for a number that does not fit its field
        timeout_s = timeout_from(timeout, context.timeout).total  # the limit for all attempts together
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

    def __init__(self, pool: PoolSlot, feed: WatchStream, limit_s: float | None, progress: bool) -> None:
        """
        Args:
            pool: the slot that holds the client's connections to the nodes.
            feed: the stream that will deliver the events. It must be new, because the watch starts it.
            limit_s: seconds to wait for a node to create the watch. None waits forever.
            progress: whether `batches` also yields batches without events.
        """
        self._pool_slot = pool
        self._queue = WatchQueue(feed)
        self._key = feed.key
        self._create_timeout_s = limit_s
        self._progress = progress
        self._events: list[Event] = []  # events that were taken from the queue but not read yet, in reverse order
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
        return f"<Watch {self._key!r} {state}>"

    def _start(self) -> None:
        if not self._started:
            loop = self._pool_slot.pool.ensure_open()
            queue = self._queue
            self._started = True
            queue.begin()

            def on_garbage_collected() -> None:  # the caller dropped the watch without closing it
                if not loop.is_closed():
                    loop.call_soon_threadsafe(queue.end, Closed(WATCH_CLOSED_MESSAGE))

            weakref.finalize(self, on_garbage_collected).atexit = False  # exit handlers may still need the watch

    @cancel_on_caller_deadline  # obeys the caller's `with deadline(...)` block, if any
    async def __aenter__(self) -> Self:
        self._start()
        pool = self._pool_slot.pool
        queue = self._queue
        try:
            async with pool.shutdown, time_limits.timeout(self._create_timeout_s):
                await queue.ready.wait()  # until a node has created the watch, or the watch has ended
        except TimeoutError:
            await self.aclose()
            text = pool.outages.cause() or f"no node created the watch in time: {', '.join(pool.addresses)}"
            raise DeadlineExceeded(text, code="UNREACHABLE") from None
        except BaseException:
            await self.aclose()
            raise
        if queue.failure is not None and not isinstance(queue.failure, Compacted):  # iteration raises Compacted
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
        """Ask how far the watch has got, without waiting. With `progress=True`, `batches` yields the answer.

        No answer comes if the revision is unchanged, or while the watch is catching up or moving to another node.
        Return False if the node is an etcd too old to be asked.
        """
        queue = self._queue
        if queue.failure is None and queue.next_revision - 1 > self._revision:
            queue.repeat_progress()  # a report is dropped if it arrives while there are unread batches
        return queue.stream is None or queue.stream.request_progress()

    def stop(self) -> None:
        """Close the watch without blocking. Unread events are dropped, and the iteration ends."""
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
        """Return the next of `_events`, if any. It is safe in any thread, and loses nothing to a signal handler."""
        if not (events := self._events):
            return None
        event: Event | None = None
        try:
            # In `event = events.pop()`, a signal handler could run between the call and the assignment.
            for event in map(list.pop, (events,)):
                # The remaining events may include more of `event.revision`, which is then not fully read.
                self._revision = max(self._revision, event.revision - bool(events))
        except BaseException as error:
            if event is not None:
                self._put_back((event,))
            elif isinstance(error, IndexError):  # another thread took the last one
                return None
            raise
        return event

    def _put_back(self, events: Sequence[Event]) -> None:
        """Keep events for the next read, because their reader was interrupted before it received them."""
        if events:
            self._events += events[::-1]
            self._revision = min(self._revision, events[0].revision - 1)

    async def batches(self) -> AsyncIterator[WatchBatch]:
        """Yield the events in the batches in which they arrived. Each batch holds one or more whole revisions."""
        while (batch := await self._take_batch()) is not None:
            self._revision = batch.revision
            yield batch

    async def _take_batch(self) -> WatchBatch | None:
        """Wait for the next batch, but do not count it as read. Return None if the watch is closed."""
        unread: list[Event] = []
        while self._events:
            with contextlib.suppress(IndexError):  # another thread took the last one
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
        self._start()
        try:
            return await self._queue.get()
        except Closed as closed:
            if closed.message == WATCH_CLOSED_MESSAGE:  # this message marks a normal close
                raise StopAsyncIteration from None
            raise
