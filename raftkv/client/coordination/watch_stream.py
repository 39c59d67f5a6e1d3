"""The streams behind watches. A stream continues at another node after a failure, and equal watches share a stream.

    WatchStream (one task, one gRPC stream at a time) --batches--> WatchQueue of a watch --events--> its reader
                                                      \\---> WatchQueue of another watch on the same keys

When its gRPC stream fails, a `WatchStream` opens a new one, at another node if possible.

Two watches of a client are *equal* if they ask for the same events, whatever revision they start from. Each watch
begins with a stream of its own. The first of these streams that has caught up with the cluster's revision becomes the
shared stream. The other equal watches move to the shared stream as soon as they have caught up too. So the nodes serve
a thousand equal watches as one.

A stream with one watch waits for its reader, so flow control pauses the node. A shared stream waits for no reader: a
watch whose queue is full is detached, reads what its queue holds, continues on a stream of its own, and rejoins once it
has caught up.

    own stream --caught up--> shared stream --queue full--> no stream --queue read to the end--> own stream

Invariants: A queue has received everything before its `next_revision`, and nothing from there on. A stream has yet to
deliver everything from its own `next_revision` on, which is never larger than the `next_revision` of any of its queues.
So a queue that moves to another stream drops the events that it has already, and misses none.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, Literal

import grpc
import grpc.aio

from raftkv._pb import common_pb2, watch_pb2
from raftkv.client.calls.faults import Fault, FaultKind, error_of, fault_from_cancel_reason, fault_from_rpc_error
from raftkv.client.calls.learning import learn_from_fault
from raftkv.client.calls.retry import Retry, backoff_s
from raftkv.client.cancelling import being_cancelled
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.login import TokenMetadata
from raftkv.client.errors import Closed, Compacted, InvalidRequest, RaftkvError
from raftkv.client.keys import Namespace
from raftkv.client.methods import WATCH
from raftkv.client.results import Event, KeyValue, WatchBatch

if TYPE_CHECKING:
    from raftkv.client.connections.pool import Pool

QUEUE_BATCHES: Final = 16  # a watch's queue is full when it holds this many unread batches
CLOSED_TEXT: Final = "the watch was closed"  # a `Closed` error with this message ends the iteration and is not raised
BACKOFF: Final = Retry()

_Stream = grpc.aio.StreamStreamCall[watch_pb2.WatchRequest, watch_pb2.WatchResponse]


class WatchGroup:
    """All watches of one client that ask for the same events, whatever revision they start from."""

    __slots__ = ("__weakref__", "shared_stream")

    def __init__(self) -> None:
        self.shared_stream: WatchStream | None = None  # for the watches that have caught up


def find_watch_group(pool: Pool, namespace: Namespace, request: watch_pb2.WatchCreateRequest) -> WatchGroup:
    """The group of the client's watches that ask for the same events as `request`; created for the first of them."""
    groups: weakref.WeakValueDictionary[object, WatchGroup]
    groups = pool.singletons.setdefault("watches", weakref.WeakValueDictionary())
    group_key = (namespace.prefix, request.key, request.range_end, request.prev_kv, frozenset(request.filters))
    group = groups.get(group_key)
    if group is None:
        group = groups[group_key] = WatchGroup()
    return group


class WatchQueue:
    """The batches that arrived for one watch and were not read yet.

    It has no reference to its `Watch`, so that a watch that is dropped without being closed can be garbage collected.

    Attributes:
        stream: the stream that delivers to this queue now; None before `begin`, after the end, and while the queue is
            detached.
        first_revision: the first revision to report. For a watch "from now on", 0 until a node has begun the watch.
        next_revision: everything before this revision has arrived.
        ready: set when a node has begun the watch, or when the watch has ended.
        failure: why the watch has ended; None before that.
    """

    __slots__ = ("_batches", "_own_stream", "failure", "first_revision", "next_revision", "ready", "stream")

    def __init__(self, stream: WatchStream) -> None:
        """
        Args:
            stream: a new stream, which `begin` starts.
        """
        self.stream: WatchStream | None = None
        self.first_revision = stream.next_revision
        self.next_revision = stream.next_revision
        self.ready = asyncio.Event()
        self.failure: RaftkvError | None = None
        self._own_stream = stream  # the last stream that was made for this queue
        self._batches: asyncio.Queue[WatchBatch | RaftkvError] = asyncio.Queue(QUEUE_BATCHES)

    def begin(self) -> None:
        """Start the stream. Raises Closed."""
        self._own_stream.start()
        self._own_stream.add(self)

    async def get(self) -> WatchBatch:
        """Wait for the next batch. Raises what ended the watch: Closed at once, other failures after the last batch."""
        failure, batches = self.failure, self._batches
        if failure is not None and (batches.empty() or isinstance(failure, Closed)):
            raise failure
        if self.stream is None and batches.empty():
            self._resume()
        got = await batches.get()
        if isinstance(got, RaftkvError):
            raise got
        return got

    def end(self, failure: RaftkvError) -> None:
        """End the watch because of `failure`. Only the first failure counts."""
        if self.stream is not None:
            self.stream.remove(self)
        if self.failure is None:
            self.failure = failure
        self.ready.set()
        if self._batches.empty():  # a reader may be waiting
            self._batches.put_nowait(self.failure)

    # --- called by the stream ---------------------------------------------------------------------------------------

    @property
    def full(self) -> bool:
        """Whether there is no room for another batch."""
        return self._batches.full()

    @property
    def keeps_up(self) -> bool:
        """Whether only few batches are unread."""
        return self._batches.qsize() < QUEUE_BATCHES // 2

    def on_created(self, revision: int) -> None:
        """A node has begun the watch and will send everything from `revision` on."""
        self.first_revision = self.first_revision or revision
        self.next_revision = max(self.next_revision, revision)
        self.ready.set()

    async def put(self, batch: WatchBatch) -> None:
        """Add a batch, except for the events that arrived before. Waits for room."""
        if batch.revision >= self.next_revision:
            await self._batches.put(self._only_new(batch))

    def put_nowait(self, batch: WatchBatch) -> None:
        """As `put`, for a queue that is not full."""
        if batch.revision >= self.next_revision:
            self._batches.put_nowait(self._only_new(batch))

    def on_stream_ended(self, failure: RaftkvError) -> None:
        """The stream has failed, so end this watch too, unless another stream can continue it.

        Another stream can do so if the failed one needed history that was compacted, and this queue does not need it.
        """
        stream = self.stream
        assert stream is not None
        stream.remove(self)
        compacted = failure.compact_revision if isinstance(failure, Compacted) else 0
        if stream.next_revision < compacted <= self.next_revision:
            try:
                self._resume()
            except RaftkvError as error:
                self.end(error)
        else:
            self.end(failure)

    def _only_new(self, batch: WatchBatch) -> WatchBatch:
        first, self.next_revision = self.next_revision, batch.revision + 1
        if not batch.events or batch.events[0].revision >= first:
            return batch
        return WatchBatch(tuple(event for event in batch.events if event.revision >= first), batch.revision)

    def _resume(self) -> None:
        """Continue from `next_revision`: on the shared stream if it has not passed that revision, else on a new one."""
        group = self._own_stream.group
        shared = group.shared_stream if group is not None else None
        if shared is not None and shared.serves_from(self.next_revision):
            shared.add(self)
        else:
            self._own_stream = self._own_stream.copy_from(self.next_revision)
            self.begin()


class WatchStream:
    """One watch at a node, for one or several equal watches of the client.

    Attributes:
        group: the watches that may share this stream; None if it is never shared.
        next_revision: everything before this revision was delivered, or is not wanted. For a watch "from now on", 0
            until a node has begun the watch.
        address: the address of the node that serves the stream now; "" while there is none.
        failure: why the stream ended.
    """

    def __init__(
        self,
        pool: Pool,
        namespace: Namespace,
        request: watch_pb2.WatchCreateRequest,
        group: WatchGroup | None = None,
    ) -> None:
        self.group = group
        self.next_revision = request.start_revision
        self.address = ""
        self.failure: RaftkvError | None = None
        self._pool = pool
        self._namespace = namespace
        self._request = request
        self._queues: dict[WatchQueue, None] = {}
        self._cancel: Callable[[], None] = lambda: None  # ends `_run`, once `start` has begun it
        self._fragments: list[common_pb2.Event] = []  # of a response that is not complete yet
        self._attempts = 0  # gRPC streams that ended since a node last began the watch
        self._metadata: TokenMetadata = ()  # with which the present gRPC stream began
        self._retry_after_s = 0.0  # the pause before the next gRPC stream, if the node has asked for one
        # The store's revision when the node began the watch. The stream has caught up when it has passed this revision.
        # None: not known, because the stream had to wait for a full queue and may have fallen behind.
        self._live_after: int | None = 0

    def copy_from(self, next_revision: int) -> WatchStream:
        """A new stream for the same events, from a revision on."""
        request = watch_pb2.WatchCreateRequest()
        request.CopyFrom(self._request)
        request.start_revision = next_revision
        return type(self)(self._pool, self._namespace, request, self.group)

    def start(self) -> None:
        """Run until the last queue is removed, or a failure is final. Raises Closed."""
        self._pool.ensure_open()
        self._cancel = self._pool.spawn(self._run(), f"watch {self.next_revision}")

    # --- delivering -------------------------------------------------------------------------------------------------

    def add(self, queue: WatchQueue) -> None:
        """Deliver to `queue` too."""
        queue.stream = self
        self._queues[queue] = None

    def remove(self, queue: WatchQueue) -> None:
        """Deliver to `queue` no longer. If it was the last queue, the stream ends."""
        queue.stream = None
        del self._queues[queue]
        if not self._queues:
            self._stop_sharing()
            self._cancel()

    def serves_from(self, revision: int) -> bool:
        """Whether a node serves this stream, and everything from `revision` on is still to be delivered."""
        return self.address != "" and self.next_revision <= revision

    async def _deliver(self, batch: WatchBatch) -> None:
        if len(self._queues) > 1:
            for queue in tuple(self._queues):
                if queue.full:
                    self.remove(queue)
                else:
                    queue.put_nowait(batch)
            return
        for queue in tuple(self._queues):
            if queue.full:
                self._stop_sharing()  # other watches must not have to wait for this reader
                self._live_after = None
            await queue.put(batch)
        self._share(offer=self._live_after is not None and self.next_revision > self._live_after)

    def _share(self, *, offer: bool) -> None:
        """Move the queues to the shared stream, unless that stream has already delivered events which they still need.

        Args:
            offer: become the shared stream if there is none.
        """
        group = self.group
        if group is None:
            return
        if group.shared_stream is None:
            if offer and self._queues:
                group.shared_stream = self
        elif group.shared_stream is not self and group.shared_stream.serves_from(self.next_revision):
            for queue in tuple(self._queues):
                if queue.keeps_up:
                    self.remove(queue)
                    group.shared_stream.add(queue)

    def _stop_sharing(self) -> None:
        if self.group is not None and self.group.shared_stream is self:
            self.group.shared_stream = None

    # --- receiving --------------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        refused_by: tuple[Endpoint, ...] = ()
        try:
            while self.failure is None:
                try:
                    self._metadata = await self._pool.login.ensure()
                    endpoint = await self._pool.pick_for_stream(refused_by)
                    refused_by = () if await self._watch_at(endpoint) else (endpoint,)
                except RaftkvError as error:
                    self.failure = error
                if self.failure is None:
                    pause_s = backoff_s(BACKOFF, self._attempts, self._pool.random.random())
                    self._attempts += 1
                    await asyncio.sleep(max(pause_s if self._attempts > 1 else 0, self._retry_after_s))
                    self._retry_after_s = 0.0
        except asyncio.CancelledError:
            if self.failure is None:
                self.failure = Closed(CLOSED_TEXT)
            raise
        finally:
            self._stop_sharing()
            for queue in tuple(self._queues):
                queue.on_stream_ended(Closed(CLOSED_TEXT) if self.failure is None else self.failure)

    async def _watch_at(self, endpoint: Endpoint) -> bool:
        """Watch over a gRPC stream to this node until that stream ends. Returns False if it ended with an error."""
        epoch = endpoint.breaker.connection_epoch
        call: _Stream = endpoint.open_stream(WATCH, (("hasleader", "true"), *self._metadata))
        self._fragments.clear()
        self._request.start_revision = self.next_revision
        try:
            await self._send_request(call)
            while self.failure is None:
                response = await call.read()
                if not isinstance(response, watch_pb2.WatchResponse):
                    break
                endpoint.answered(epoch)
                self._pool.observe(endpoint, response.header)
                if not await self._handle(response, endpoint.address):
                    break
        except grpc.aio.AioRpcError as error:
            fault = fault_from_rpc_error(error)
            learn_from_fault(self._pool, endpoint, epoch, fault)
            self._on_fault(fault, endpoint.address)
            return False
        except asyncio.InvalidStateError:
            pass  # the call ended before the first write
        except asyncio.CancelledError:
            if being_cancelled():
                raise
            # The pool abandoned the stream, because the node fell silent or stopped serving.
        finally:
            self.address = ""
            endpoint.close_stream(call)
            endpoint.breaker.release_trial(epoch)
        return True

    def _on_fault(self, fault: Fault, address: str) -> None:
        """End the watch, unless another gRPC stream can continue it."""
        self._retry_after_s = fault.retry_after_s
        will_log_in = fault.kind is FaultKind.TOKEN and self._pool.login.on_refused(self._metadata)
        if fault.kind.is_final and not will_log_in:
            self.failure = error_of(fault, endpoint=address, attempts=1)

    async def _send_request(self, call: _Stream) -> None:
        """Send the request before anything reads from `call`."""
        writing = asyncio.ensure_future(call.write(watch_pb2.WatchRequest(create_request=self._request)))

        def cancel(_: object) -> None:
            writing.cancel()

        # In grpc.aio, a write waits for ever if the call ends before its metadata was sent.
        call.add_done_callback(cancel)
        try:
            await writing
        except asyncio.CancelledError:
            if being_cancelled() or call.cancelled():
                raise
            await call.read()  # raises what the call ended with

    async def _handle(self, response: watch_pb2.WatchResponse, address: str) -> bool:
        """Handle a response of the node at `address`. Returns False if the node has cancelled the watch."""
        if response.canceled:
            if response.compact_revision:
                text = f"history before revision {response.compact_revision} is gone"
                compacted = Compacted(text, code="COMPACTED")
                compacted.compact_revision = response.compact_revision
                self.failure = compacted
            elif (fault := fault_from_cancel_reason(response.cancel_reason)).kind in (
                FaultKind.TOKEN,
                FaultKind.DENIED,
            ):
                self._on_fault(fault, address)
            elif response.created:
                kind = Compacted if "compacted" in response.cancel_reason else InvalidRequest
                self.failure = kind(response.cancel_reason or "the server refused it", code="WATCH_REFUSED")
            return False
        if response.created:
            self._attempts = 0
            self.address = address
            self._on_created(response.header.revision)
            return True
        if response.events:
            self._fragments.extend(response.events)
            if response.fragment:
                return True
            events, self._fragments = self._fragments, []
            # This node may repeat events that the previous node has sent.
            new = [event for event in events if event.kv.mod_revision >= self.next_revision]
            if new:
                self.next_revision = new[-1].kv.mod_revision + 1
                await self._deliver(self.make_batch(new, self.next_revision - 1, response.header))
        elif response.header.revision >= self.next_revision:
            self.next_revision = response.header.revision + 1
            await self._deliver(self.make_batch([], response.header.revision, response.header))
        return True

    def _on_created(self, store_revision: int) -> None:
        """A node has begun the watch; its store was at this revision."""
        self._live_after = store_revision
        if not self.next_revision:
            self.next_revision = store_revision + 1
        for queue in self._queues:
            queue.on_created(self.next_revision)
        self._share(offer=self.next_revision == store_revision + 1)

    def make_batch(
        self, events: Sequence[common_pb2.Event], revision: int, header: common_pb2.ResponseHeader
    ) -> WatchBatch:
        """The batch to deliver. Subclasses may add to it, for instance from the response's `header`."""
        return WatchBatch(tuple(self._event(event) for event in events), revision)

    def _event(self, event: common_pb2.Event) -> Event:
        previous: KeyValue | None = self._namespace.item(event.prev_kv) if event.HasField("prev_kv") else None
        kind: Literal["put", "delete"] = "put" if event.type == common_pb2.Event.PUT else "delete"
        return Event(kind, self._namespace.item(event.kv), previous, event.expired)
