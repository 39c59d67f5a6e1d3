"""The two sinks of the watch hub: a buffer for the stream of a client, and a listener for code inside the node.

    hub --take--> StreamBuffer: a response per watch, to which later changes are added --pop--> the client's stream
    hub --take--> Listener: single changes --next--> a call that waits for a lock, an election's observer

Both are limited in bytes, and tell the hub when they have room again. Responses leave in the order in which they were
begun, so a progress report never overtakes a change that it covers.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import TracebackType
from typing import Self

from raftkv._pb.watch_pb2 import WatchResponse
from raftkv.server.errors import Stopping
from raftkv.server.watch.change import Change, varint
from raftkv.server.watch.hub import BUFFERED_BYTES_MAX, Watcher, WatchHub

STREAM_BYTES_MAX = 256 * 1024
LISTENER_BYTES_MAX = 256 * 1024
"""While a stream's buffer or a listener holds this much, its watches get no further changes."""

RESPONSE_BYTES_MAX = 16 * 1024
"""Once a response has this size, the next revision goes into another response. A single revision may be larger.

The limit saves memory: for each client that is slow or catches up, one response exists twice, here and in gRPC.
"""
RESPONSE_CHANGES_MAX = 1000
"""Once a response has this many changes, the next revision goes into another response, too."""

FRAGMENT_BYTES = 2 * 1024 * 1024
"""Larger responses are split for clients that request it. etcd has the same limit: 1.5 MiB for the largest request,
plus 512 KiB."""

STREAMS_AT_ONCE = 4
"""How many streams may write in one round of the event loop. With full responses, that takes half a millisecond."""

_WATCH_ID = b"\x10"  # the protobuf tag of `watch_id`; its value follows
_FRAGMENT = b"\x38\x01"  # `fragment: true`, as protobuf encodes it


class StreamWaker:
    """Wakes the tasks that write the streams, a few in each round of the event loop.

    A change that a thousand clients watch makes a thousand messages. If all were sent in one round, the next put would
    wait for all of them.
    """

    def __init__(self, call_soon: Callable[[Callable[[], None]], object]) -> None:
        self._call_soon = call_soon
        self._waiting: dict[asyncio.Event, None] = {}  # the events that are to be set, in this order
        self._wake_due = False  # whether `_wake_next` will be called

    def wake(self, event: asyncio.Event) -> None:
        """Set the event for which a stream's writer waits, in this round or a later one."""
        if not event.is_set():
            self._waiting[event] = None
            self._schedule()

    def _schedule(self) -> None:
        if not self._wake_due:
            self._wake_due = True
            self._call_soon(self._wake_next)

    def _wake_next(self) -> None:
        self._wake_due = False
        for event in list(itertools.islice(self._waiting, STREAMS_AT_ONCE)):
            del self._waiting[event]
            event.set()
        if self._waiting:
            self._schedule()


class _Response:
    """Unsent changes for one watch."""

    __slots__ = ("events", "fragment", "size", "through", "watch", "watch_id")

    def __init__(self, watch: Watcher, watch_id: int, fragment: bool) -> None:
        self.watch = watch
        self.watch_id = watch_id
        self.fragment = fragment  # whether the client accepts fragments
        self.events: list[bytes] = []  # encoded
        self.size = 0
        self.through = 0  # after this response, the watch lacks nothing up to this revision


class StreamBuffer:
    """The unsent responses of one client's stream; a `Sink`."""

    def __init__(
        self, hub: WatchHub, waker: StreamWaker, header: Callable[[int], bytes], bytes_max: int = STREAM_BYTES_MAX
    ) -> None:
        """
        Args:
            waker: shared by all streams of the node.
            header: returns the bytes of a WatchResponse that has only a header, for a revision.
        """
        self._hub = hub
        self._waker = waker
        self._header = header
        self._bytes_max = bytes_max
        self.ids: dict[Watcher, tuple[int, bool]] = {}
        """For each watch of the stream, its id and whether it wants fragments."""
        self.recently_sent: set[int] = set()
        """Ids of watches that were sent something since the service last cleared this set."""
        self.on_cancelled: Callable[[int], None] = lambda watch_id: None
        """Called with the id of each watch that the hub cancels."""
        self.bytes = 0
        """Size of all queued responses."""
        self._queue: deque[_Response | bytes] = deque()
        self._open: dict[Watcher, _Response] = {}  # queued responses that may take further changes
        self._changed = asyncio.Event()  # set when there may be something to send
        self._drained: asyncio.Event | None = None  # set when there is room again; None: no task waits for that
        self._stopping = False  # whether the node stops

    # The hub calls these; see `Sink`.

    def room(self) -> int:
        left = BUFFERED_BYTES_MAX - self._hub.buffered_bytes
        # An empty buffer has room for one response even if the other buffers hold too much. So a client that reads is
        # never cut off.
        if not self.bytes:
            left = max(left, RESPONSE_BYTES_MAX)
        return min(self._bytes_max - self.bytes, left)

    def take(self, watch: Watcher, changes: Sequence[Change], through: int) -> None:
        prev_kv = watch.prev_kv
        events = [change.encoded(prev_kv) for change in changes]
        begin = 0
        for end in self._response_ends(watch, changes, events):
            response = self._open.get(watch)
            if response is None:
                response = self._open[watch] = _Response(watch, *self.ids[watch])
                self._queue.append(response)
            part = events[begin:end]
            size = sum(map(len, part))
            response.events += part
            response.size += size
            response.through = through if end == len(changes) else changes[end].revision - 1
            self._add_bytes(size)
            if response.size >= RESPONSE_BYTES_MAX or len(response.events) >= RESPONSE_CHANGES_MAX:
                del self._open[watch]
            begin = end
        self._waker.wake(self._changed)

    def _response_ends(self, watch: Watcher, changes: Sequence[Change], events: Sequence[bytes]) -> Iterator[int]:
        """The indexes in `changes` at which responses end. A response ends after the revision that fills it."""
        response = self._open.get(watch)
        size, count = (response.size, len(response.events)) if response is not None else (0, 0)
        for number in range(1, len(changes)):  # a response may end before the change with this index
            size += len(events[number - 1])
            count += 1
            full = size >= RESPONSE_BYTES_MAX or count >= RESPONSE_CHANGES_MAX
            if full and changes[number].revision != changes[number - 1].revision:
                yield number
                size = count = 0
        yield len(changes)

    def cancelled(self, watch: Watcher, compact_revision: int) -> None:
        watch_id = self.forget(watch)
        self.respond(self._hub.revision, watch_id=watch_id, canceled=True, compact_revision=compact_revision)
        self.on_cancelled(watch_id)

    def closed(self) -> None:
        self._stopping = True
        if self._drained is not None:
            self._drained.set()

    # The watch service calls these.

    def respond(
        self,
        revision: int,
        *,
        watch_id: int,
        created: bool = False,
        canceled: bool = False,
        compact_revision: int = 0,
        cancel_reason: str = "",
    ) -> None:
        """Queue a response without events."""
        response = WatchResponse(
            watch_id=watch_id,
            created=created,
            canceled=canceled,
            compact_revision=compact_revision,
            cancel_reason=cancel_reason,
        )
        raw = self._header(revision) + response.SerializeToString()
        self._queue.append(raw)
        self._add_bytes(len(raw))
        self._changed.set()

    def forget(self, watch: Watcher) -> int:
        """Drop a watch that has ended, and return its id. Its queued responses are still sent."""
        self._open.pop(watch, None)
        return self.ids.pop(watch)[0]

    def has_pending(self, watch: Watcher) -> bool:
        """Whether unsent changes for the watch are queued. Full responses do not count."""
        return watch in self._open

    def pop(self) -> Iterable[bytes]:
        """The next response, split into fragments if necessary; empty if there is none."""
        if not self._queue:
            self._changed.clear()
            return ()
        item = self._queue.popleft()
        if isinstance(item, bytes):
            self._add_bytes(-len(item))
            return (item,)
        if self._open.get(item.watch) is item:
            del self._open[item.watch]
        self._add_bytes(-item.size)
        self.recently_sent.add(item.watch_id)
        return self._fragments(item)

    async def wait(self) -> None:
        """Wait until there is something to send."""
        await self._changed.wait()

    def yield_turn(self) -> None:
        """Let other streams write first: the next `wait` returns when it is this stream's turn again."""
        self._changed.clear()
        self._waker.wake(self._changed)

    async def wait_room(self) -> None:
        """Wait until the buffer is within its limit. Call it before adding responses with `respond`."""
        while self.bytes > self._bytes_max and not self._stopping:
            self._drained = asyncio.Event()
            await self._drained.wait()

    def close(self) -> None:
        """End all watches and drop all queued responses."""
        for watch in self.ids:
            self._hub.remove(watch)
        self.ids.clear()
        self._open.clear()
        self._queue.clear()
        self._hub.buffered_bytes -= self.bytes
        self.bytes = 0

    def _add_bytes(self, size: int) -> None:
        self.bytes += size
        self._hub.buffered_bytes += size
        # After `drained`, the hub reads the next changes of blocked watches from the store. For a few changes, such a
        # read costs too much. So the watches stay blocked until half of the buffer is free.
        if size < 0 and self.bytes <= self._bytes_max // 2:
            if self._drained is not None:
                self._drained.set()
            self._hub.drained(self)

    def _fragments(self, response: _Response) -> Iterator[bytes]:
        head = self._header(response.through)
        if response.watch_id:
            head += _WATCH_ID + varint(response.watch_id)
        events = response.events
        if not response.fragment or len(events) < 2 or len(head) + response.size < FRAGMENT_BYTES:
            yield head + b"".join(events)
            return
        begin = 0
        while begin < len(events):
            end, size = begin + 1, len(head) + len(_FRAGMENT) + len(events[begin])
            while end < len(events) and size + len(events[end]) < FRAGMENT_BYTES:
                size += len(events[end])
                end += 1
            yield head + (_FRAGMENT if end < len(events) else b"") + b"".join(events[begin:end])
            begin = end


class HistoryGone(Exception):
    """The changes that a listener needs next were compacted. Read the current state instead."""


class Listener:
    """Changes for code inside this node; a `Sink`. Use it as a context manager, which ends its watches."""

    def __init__(self, hub: WatchHub) -> None:
        self._hub = hub
        self._watches: list[Watcher] = []
        self._changes: deque[Change] = deque()
        self._bytes = 0
        self._fault: Exception | None = None  # why no more changes come; `next` raises it after the last change
        self._changed = asyncio.Event()  # set when `next` has something to return or to raise

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, fault: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._remove_watches()

    def fail(self, fault: Exception) -> None:
        """Take no further changes; `next` raises `fault` after the last one."""
        self._remove_watches()
        self._fault = fault
        self._changed.set()

    def _remove_watches(self) -> None:
        for watch in self._watches:
            self._hub.remove(watch)

    def add(self, key: bytes, stop: bytes | None, start_revision: int, *, no_put: bool = False) -> None:
        """Also listen for changes of the keys in [key, stop).

        Args:
            stop: None means no end.
            start_revision: the revision of the first change to get.
            no_put: get only deletions.
        Raises:
            Stopping: the node stops.
        """
        if self._fault is None:
            self._watches.append(self._hub.add(self, key, stop, start_revision=start_revision, no_put=no_put))

    async def next(self) -> Change:
        """The next change.

        Changes of one watched range come in order. Changes of different ranges may come slightly out of order.

        Raises:
            HistoryGone: the change was compacted before it could be read.
            Stopping: the node stops.
        """
        while not self._changes:
            if self._fault is not None:
                raise self._fault
            self._changed.clear()
            await self._changed.wait()
        change = self._changes.popleft()
        if not self._changes:
            self._bytes = 0
            self._hub.drained(self)
        return change

    def room(self) -> int:
        return LISTENER_BYTES_MAX - self._bytes

    def take(self, watch: Watcher, changes: Sequence[Change], through: int) -> None:
        self._changes.extend(changes)
        self._bytes += sum(len(change.encoded(False)) for change in changes)
        self._changed.set()

    def cancelled(self, watch: Watcher, compact_revision: int) -> None:
        self._fault = HistoryGone(compact_revision)
        self._changed.set()

    def closed(self) -> None:
        self._fault = Stopping()
        self._changed.set()
