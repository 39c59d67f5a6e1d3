"""The two kinds of *sink*. A sink buffers the key changes that the *hub* (`WatchHub`) delivers.

    StreamBuffer   batches the changes into WatchResponse messages for one client's stream
    Listener       queues single changes for code inside the node, such as a call that is waiting for a lock

Both have a size limit, and notify the hub when they have free capacity again. Responses are sent in the order in which
they were created, so a progress notification for revision N never arrives before the changes up to N.

The hub holds all watches of the node. A `Watcher` is one watch on a key or range.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import TracebackType
from typing import Self

from raftkv._pb.watch_pb2 import WatchResponse
from raftkv.rpc.buffers import Payload, payload_of
from raftkv.server.errors import Stopping
from raftkv.server.watch.change import PackedChanges, WatchChange
from raftkv.server.watch.hub import BUFFERED_BYTES_MAX, Watcher, WatchHub
from raftkv.state.index.encoded import varint

STREAM_BYTES_MAX = 256 * 1024
LISTENER_BYTES_MAX = 256 * 1024
"""The hub stops delivering changes to a `StreamBuffer` or a `Listener` that holds this many bytes."""

RESPONSE_BYTES_MAX = 16 * 1024
"""A response is full at this size. It can grow larger, because the changes of one revision stay together.

Small responses save memory, because a slow client also ties up one response outside the buffer, in the gRPC layer.
"""
RESPONSE_CHANGES_MAX = 1000
"""A response is also considered full once it contains this many changes."""

FRAGMENT_BYTES = 2 * 1024 * 1024
"""Larger responses are split if the client accepts fragments. etcd has the same limit: 1.5 MiB for the largest
request, plus 512 KiB."""

WATCHES_REMOVED_AT_ONCE = 4096

_WATCH_ID_TAG = b"\x10"
"""The protobuf tag of `watch_id`, which precedes the field's value."""
_FRAGMENT_FIELD = b"\x38\x01"
"""The protobuf encoding of `fragment: true`."""


class _PendingResponse:
    """Unsent changes for one watch."""

    __slots__ = ("accepts_fragments", "events", "size", "through_revision", "watch", "watch_id")

    def __init__(self, watch: Watcher, watch_id: int, accepts_fragments: bool) -> None:
        self.watch = watch
        self.watch_id = watch_id
        # True if the client allows a large response to be split into fragments.
        self.accepts_fragments = accepts_fragments
        self.events: list[bytes] = []  # encoded
        self.size = 0
        # This response brings the watch up to date through this revision.
        self.through_revision = 0


class StreamBuffer:
    """The sink that queues the unsent responses of one client stream."""

    def __init__(
        self,
        hub: WatchHub,
        call_soon: Callable[[Callable[[], None]], object],
        header: Callable[[int], bytes],
        bytes_max: int,
    ) -> None:
        """
        Args:
            header: takes a revision, and returns a serialized WatchResponse that contains only a header.
        """
        self._hub = hub
        self._call_soon = call_soon
        self._encode_header = header
        self._bytes_max = bytes_max
        self.ids: dict[Watcher, tuple[int, bool]] = {}
        """Maps each watch on the stream to (watch id, whether the client accepts fragmented responses)."""
        self.recently_sent: set[int] = set()
        """The ids of the watches that recently got events, and so need no periodic progress notification. The Watch
        service clears this set at the start of each period."""
        self.on_cancelled: Callable[[int], None] = lambda watch_id: None
        """Called with the id of each watch that the hub cancels."""
        self.on_overfull: Callable[[int], None] = lambda size: None
        """Called with the number of bytes by which the buffer exceeds twice its limit, whenever that number changes.

        Such an excess arises from a large revision, whose events are never split.
        """
        self.on_events: Callable[[], None] = lambda: None
        self.on_reply: Callable[[], None] = lambda: None
        """`on_events` is called after events were queued, and `on_reply` after a response without events was queued.

        Neither callback may call `pop`.
        """
        self.response_cost = 1
        self.bytes = 0
        """Size of all queued responses."""
        self.responses: deque[_PendingResponse | bytes] = deque()
        """The queue of unsent responses. Remove responses from it only with `pop`."""
        # The queued responses that are not full yet, so that more events may be added to them.
        self._open_responses: dict[Watcher, _PendingResponse] = {}
        # `wait_for_capacity` waits on this event.
        self._drained: asyncio.Event | None = None
        self._is_closed = False
        # True if the node is shutting down.
        self._stopping = False

    # The `Sink` interface, called by the hub.

    def free_bytes(self) -> int:
        """Return the free capacity in bytes, given this buffer's limit and the limit shared by all buffers."""
        if self._is_closed:
            return 0
        shared_free_bytes = BUFFERED_BYTES_MAX - self._hub.buffered_bytes
        # An empty buffer always accepts one response, so that slow clients cannot starve a client that keeps up.
        if shared_free_bytes < RESPONSE_BYTES_MAX and not self.bytes:
            shared_free_bytes = RESPONSE_BYTES_MAX
        return min(self._bytes_max - self.bytes, shared_free_bytes)

    def add_changes(self, watch: Watcher, changes: Sequence[WatchChange], through_revision: int) -> None:
        """Queue `changes`, which bring `watch` up to date through `through_revision`."""
        prev_kv = watch.prev_kv
        if len(changes) == 1:
            event = changes[0].encoded(prev_kv)
            self._add_events(watch, [event], len(event), through_revision)
        else:
            events = [change.encoded(prev_kv) for change in changes]
            begin = 0
            for end in self._split_points(watch, changes, events):
                part = events[begin:end]
                revision = through_revision if end == len(changes) else changes[end].revision - 1
                self._add_events(watch, part, sum(map(len, part)), revision)
                begin = end
        self.on_events()

    def _add_events(self, watch: Watcher, events: list[bytes], size: int, through_revision: int) -> None:
        response = self._open_responses.get(watch)
        if response is None:
            response = self._open_responses[watch] = _PendingResponse(watch, *self.ids[watch])
            self.responses.append(response)
        response.events += events
        response.size += size
        response.through_revision = through_revision
        self._add_bytes(size)
        if response.size >= RESPONSE_BYTES_MAX or len(response.events) >= RESPONSE_CHANGES_MAX:
            del self._open_responses[watch]

    def _split_points(self, watch: Watcher, changes: Sequence[WatchChange], events: Sequence[bytes]) -> Iterator[int]:
        """Split `changes` into responses, and yield the end index of each response. A revision is never split."""
        response = self._open_responses.get(watch)
        size, count = (response.size, len(response.events)) if response is not None else (0, 0)
        for index in range(1, len(changes)):
            size += len(events[index - 1])
            count += 1
            is_full = size >= RESPONSE_BYTES_MAX or count >= RESPONSE_CHANGES_MAX
            if is_full and changes[index].revision != changes[index - 1].revision:
                yield index
                size = count = 0
        yield len(changes)

    def on_compacted(self, watch: Watcher, compact_revision: int) -> None:
        """Tell the client that the watch is cancelled, because its next revision has been compacted."""
        watch_id = self.forget(watch)
        self.respond(self._hub.revision, watch_id=watch_id, canceled=True, compact_revision=compact_revision)
        self.on_cancelled(watch_id)

    def on_undeliverable(self, watch: Watcher, reason: str) -> None:
        """Tell the client that the watch is cancelled, and why."""
        watch_id = self.forget(watch)
        self.respond(self._hub.revision, watch_id=watch_id, canceled=True, cancel_reason=reason)
        self.on_cancelled(watch_id)

    def on_shutdown(self) -> None:
        """Handle the node's shutdown."""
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
        history: int = 0,
    ) -> None:
        """Queue a response without events."""
        if self._is_closed:
            return
        response = WatchResponse(
            watch_id=watch_id,
            created=created,
            canceled=canceled,
            compact_revision=compact_revision,
            cancel_reason=cancel_reason,
            history=history,
        )
        raw = self._encode_header(revision) + response.SerializeToString()
        self.responses.append(raw)
        self._add_bytes(len(raw))
        self.on_reply()

    def close_open_responses(self) -> None:
        """Stop adding events to the responses that are already queued, so that later events are sent after
        all of them.
        """
        self._open_responses.clear()

    def forget(self, watch: Watcher) -> int:
        """Stop tracking a cancelled watch, and return its id. Its queued responses are still sent."""
        self._open_responses.pop(watch, None)
        watch_id, _ = self.ids.pop(watch)
        return watch_id

    def has_open_response(self, watch: Watcher) -> bool:
        """Return whether the watch has a queued response that is not full yet."""
        return watch in self._open_responses

    def has_queued_reply(self) -> bool:
        """Return whether a response without events is queued."""
        return any(isinstance(response, bytes) for response in self.responses)

    def pop(self) -> Iterable[Payload]:
        """Dequeue the next response and return its serialized fragments (usually one), or () if there is none."""
        if not self.responses:
            return ()
        item = self.responses.popleft()
        if isinstance(item, bytes):
            self._add_bytes(-len(item))
            return (item,)
        if self._open_responses.get(item.watch) is item:
            del self._open_responses[item.watch]
        self._add_bytes(-item.size)
        self.recently_sent.add(item.watch_id)
        prefix = self._encode_header(item.through_revision)
        if item.watch_id:
            prefix += _WATCH_ID_TAG + varint(item.watch_id)
        if item.size < FRAGMENT_BYTES // 8:
            # The response is far too small to be split into fragments or kept as a list of parts (`Pieces`), so simply
            # join its events.
            return (prefix + b"".join(item.events),)
        return self._fragments(prefix, item)

    async def wait_for_capacity(self) -> None:
        """Wait until the buffer is within its limit. Call it before adding responses with `respond`."""
        while self.bytes > self._bytes_max and not self._stopping:
            self._drained = asyncio.Event()
            await self._drained.wait()

    def close(self) -> None:
        """Remove all watches and drop all queued responses."""
        self._is_closed = True
        self.on_cancelled = lambda watch_id: None
        self._remove_some_watches()
        self._open_responses.clear()
        self.responses.clear()
        self._hub.buffered_bytes -= self.bytes
        self.bytes = 0

    def _remove_some_watches(self) -> None:
        for _ in range(min(len(self.ids), WATCHES_REMOVED_AT_ONCE)):
            self._hub.remove(self.ids.popitem()[0])
        if self.ids:
            self._call_soon(self._remove_some_watches)

    def _add_bytes(self, size: int) -> None:
        self.bytes += size
        self._hub.buffered_bytes += size
        if self.bytes > (limit := 2 * self._bytes_max) or self.bytes - size > limit:
            self.on_overfull(max(0, self.bytes - limit))
        # While a buffer is full, the hub delivers nothing to it. When the hub learns of free capacity, it reads the
        # missed changes from the database. That read is expensive, so tell the hub only when half the buffer is free.
        if size < 0 and self.bytes <= self._bytes_max // 2:
            if self._drained is not None:
                self._drained.set()
            self._hub.on_sink_drained(self)

    @staticmethod
    def _fragments(prefix: bytes, response: _PendingResponse) -> Iterator[Payload]:
        events = response.events
        if not response.accepts_fragments or len(events) < 2 or len(prefix) + response.size < FRAGMENT_BYTES:
            yield payload_of([prefix, *events])
            return
        begin = 0
        while begin < len(events):
            end = begin + 1
            size = len(prefix) + len(_FRAGMENT_FIELD) + len(events[begin])
            while end < len(events) and size + len(events[end]) < FRAGMENT_BYTES:
                size += len(events[end])
                end += 1
            yield payload_of([prefix, _FRAGMENT_FIELD if end < len(events) else b"", *events[begin:end]])
            begin = end


class HistoryGone(Exception):
    """The changes that a listener needs next are compacted, damaged, or too numerous to deliver.

    The listener's owner should read the current state instead.
    """


class Listener:
    """The sink that queues changes for code inside the node. As a context manager, it removes its watches on exit."""

    def __init__(self, hub: WatchHub) -> None:
        self._hub = hub
        self._watches: list[Watcher] = []
        self._changes: deque[WatchChange] = deque()
        self.response_cost = 1
        self._bytes = 0
        # The error that `next` raises once the queue is empty.
        self._error: Exception | None = None
        # This event is set when `next` has something to return or to raise.
        self._changed = asyncio.Event()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._remove_watches()

    def fail(self, error: Exception) -> None:
        """Stop listening, and make `next` raise `error` after it has returned the changes already queued."""
        self._remove_watches()
        self._error = error
        self._changed.set()

    def _remove_watches(self) -> None:
        for watch in self._watches:
            self._hub.remove(watch)

    def add(self, key: bytes, stop: bytes | None, start_revision: int, *, no_put: bool = False) -> None:
        """Also listen for changes of the keys in [key, stop).

        Args:
            stop: the exclusive end of the range, or None for no upper bound.
            start_revision: the revision of the first change to get.
            no_put: get only deletions.
        Raises:
            Stopping: the node is shutting down.
        """
        if self._error is None:
            self._watches.append(self._hub.add(self, key, stop, start_revision=start_revision, no_put=no_put))

    async def next(self) -> WatchChange:
        """Wait for the next change and return it.

        Changes of one watched range come in order. Changes of different ranges may come slightly out of order.

        Raises:
            HistoryGone: the change was compacted before it could be read.
            Stopping: the node is shutting down.
        """
        while not self._changes:
            if self._error is not None:
                raise self._error
            self._changed.clear()
            await self._changed.wait()
        change = self._changes.popleft()
        if not self._changes:
            self._bytes = 0
            self._hub.on_sink_drained(self)
        return change

    # The `Sink` interface, called by the hub.

    def free_bytes(self) -> int:
        return LISTENER_BYTES_MAX - self._bytes

    def add_changes(self, watch: Watcher, changes: Sequence[WatchChange], through_revision: int) -> None:
        if isinstance(changes[0], PackedChanges):
            # The revision is very large. For the listener's owner, reading the current state is quicker than examining
            # all its changes.
            self.fail(HistoryGone(through_revision))
            return
        self._changes.extend(changes)
        self._bytes += sum(len(change.encoded(prev_kv=False)) for change in changes)
        self._changed.set()

    def on_compacted(self, watch: Watcher, compact_revision: int) -> None:
        self._error = HistoryGone(compact_revision)
        self._changed.set()

    def on_undeliverable(self, watch: Watcher, reason: str) -> None:
        self.fail(HistoryGone(reason))

    def on_shutdown(self) -> None:
        self._error = Stopping()
        self._changed.set()
