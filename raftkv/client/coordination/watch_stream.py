"""The gRPC streams that deliver events to watches, including failover and the sharing of streams between watches.

Each watch has a `WatchQueue`, from which the application reads. A `WatchStream` runs a task that receives batches of
events from one gRPC stream and puts them into one or more queues. When the gRPC stream fails, the task opens a new one,
on another node if possible. Behind a proxy, it also replaces a gRPC stream that has stopped answering; see `silence`.

Two watches of a client are *equal* if they request the same events, regardless of their start revision. Each watch
starts with its own stream. Among equal watches, the first stream to catch up with the cluster's revision becomes the
*shared stream*. The other watches move to the shared stream once they have caught up too. A thousand equal watches
therefore cost the server no more than a single watch.

A stream with a single watch stops reading while the watch's queue is full, so gRPC flow control pauses the node. A
stream with several watches never blocks. Instead, it detaches a watch whose queue is full. That watch drains its queue,
resumes on its own stream, and rejoins the shared stream once it has caught up.

    own stream --caught up--> shared stream --queue full--> no stream --queue drained--> own stream

If a client has very many different watches, a stream uses a *lane* of a common gRPC stream in place of a whole one; see
`watch_multiplexer`.

A node creates a watch at its own revision, which may be behind writes that the leader has already acknowledged. So a
new stream without a start revision then reads the cluster's revision, and drops the events up to it; see `_find_start`.

Invariants:
- A queue has received exactly the events before its `next_revision`.
- A stream will deliver all events from its own `next_revision` on.
- For each queue of a stream, `stream.next_revision <= queue.next_revision`.

A queue that moves to another stream therefore misses no events, and only has to drop duplicates.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import weakref
from collections.abc import Callable, Sequence
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, Literal

from raftkv._pb import common_pb2, kv_pb2, watch_pb2
from raftkv.client.callbacks import LOG
from raftkv.client.calls.attempt import Attempt
from raftkv.client.calls.faults import (
    STREAM_ENDED,
    Fault,
    FaultKind,
    error_from_fault,
    fault_from_cancel_reason,
    fault_from_rpc_error,
)
from raftkv.client.calls.proxy_errors import as_unimplemented, has_worked
from raftkv.client.calls.retry import Retries, Retry
from raftkv.client.calls.unary import invoke
from raftkv.client.connections.endpoint import REQUIRE_LEADER, Endpoint
from raftkv.client.connections.node import ServerKind
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.connections.tasks import is_background
from raftkv.client.coordination.silence import SilenceTimer, hedged
from raftkv.client.coordination.watch_limits import WatchLimitLog, fault_from_refusal, is_watch_limit, naming_the_limit
from raftkv.client.coordination.watch_multiplexer import Lane, Multiplexer, send_first_request
from raftkv.client.coordination.watch_probes import WatchProbes
from raftkv.client.coordination.watch_turns import WatchTurns
from raftkv.client.errors import Closed, Compacted, InvalidRequest, PermissionDenied, RaftkvError, Unavailable
from raftkv.client.keys import Namespace
from raftkv.client.methods import RANGE, WATCH
from raftkv.client.options import Timeout
from raftkv.client.results import Event, KeyValue, WatchBatch
from raftkv.common.cancelling import being_cancelled
from raftkv.rpc.grpc_library import grpc

if TYPE_CHECKING:
    from raftkv.client.connections.pool import Pool
    from raftkv.client.connections.pool_slot import PoolSlot
    from raftkv.client.coordination.watch_multiplexer import WatchCall

# A watch's queue is full when it holds this many unread batches.
QUEUE_BATCHES_MAX: Final = 16
# A `Closed` error with this message silently ends the iteration.
WATCH_CLOSED_MESSAGE: Final = "the watch was closed"
# The interval at which each watch stream asks etcd for a progress report.
PROGRESS_INTERVAL_S: Final = 1.0
# The most progress requests per second to one etcd node. With more watches than this, the interval becomes longer.
PROGRESS_REQUESTS_PER_S_MAX: Final = 100
# The longest time for which a new watch waits to learn the cluster's revision. It is enough for a change of leader.
START_READ_MAX_S: Final = 2.5
# A program that reads a watch without a block cannot tell when the watch is ready, and may soon write. Such a watch
# must be ready after this long, because it would miss the writes that its read of the revision covers.
READY_WITHOUT_BLOCK_S: Final = 0.1
AUTH_FAULT_KINDS: Final = (FaultKind.TOKEN_REJECTED, FaultKind.PERMISSION_DENIED)


class WatchGroup:
    """All watches of one client that ask for the same events, whatever revision they start from."""

    __slots__ = ("__weakref__", "shared_stream")

    def __init__(self) -> None:
        # The stream that serves the watches of this group that have caught up.
        self.shared_stream: WatchStream | None = None


def _watch_groups(_: Pool) -> weakref.WeakValueDictionary[object, WatchGroup]:
    return weakref.WeakValueDictionary()


def find_watch_group(
    pool: Pool, namespace: Namespace, request: watch_pb2.WatchCreateRequest, retry: Retry | None
) -> WatchGroup:
    """Return the group of the client's watches that request the same events, creating it if necessary."""
    groups = pool.shared(_watch_groups)
    group_key = (namespace.prefix, request.key, request.range_end, request.prev_kv, frozenset(request.filters), retry)
    group = groups.get(group_key)
    if group is None:
        group = groups[group_key] = WatchGroup()
    return group


class WatchQueue:
    """The unread batches of one watch.

    The queue holds no reference to the application's `Watch` object, so an abandoned watch can be garbage collected.

    Attributes:
        stream: the stream that delivers to this queue now; None before `begin`, after `end`, and while detached.
        first_revision: the first revision to report. If the user gave none, this is 0 until a node creates the watch.
        next_revision: everything before this revision has arrived.
        ready: set when a node has created the watch, or when the watch has failed or been closed.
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
        # The last stream that was created for this queue.
        self._own_stream = stream
        self._batches: asyncio.Queue[WatchBatch | RaftkvError] = asyncio.Queue(QUEUE_BATCHES_MAX)

    def begin(self) -> None:
        """Start the stream. Raise Closed if the client is closed."""
        self._own_stream.start()
        self._own_stream.add(self)

    async def get(self) -> WatchBatch:
        """Wait for the next batch, or raise `failure`.

        Closed is raised immediately. Other failures are raised after the queued batches have been read.
        """
        failure = self.failure
        batches = self._batches
        if failure is not None and (batches.empty() or isinstance(failure, Closed)):
            raise failure
        if self.stream is None and batches.empty():
            self._resume()
        item = await batches.get()
        # Pass the failure on, to wake the next waiting reader, if any.
        if self.failure is not None and batches.empty():
            batches.put_nowait(self.failure)
        if isinstance(item, RaftkvError):
            raise item
        return item

    def end(self, failure: RaftkvError) -> None:
        """End the watch because of `failure`. Only the first failure counts."""
        if self.stream is not None:
            self.stream.remove(self)
        if self.failure is None:
            self.failure = failure
        self.ready.set()
        # Wake a reader that may be waiting.
        if self._batches.empty():
            self._batches.put_nowait(self.failure)

    def repeat_progress(self) -> None:
        """Queue a progress report for the revision that the watch has reached, unless there are unread batches."""
        if self._batches.empty():
            self._batches.put_nowait(WatchBatch((), self.next_revision - 1))

    # --- called by the stream ---------------------------------------------------------------------------------------

    @property
    def full(self) -> bool:
        """Whether the queue is full."""
        return self._batches.full()

    @property
    def is_reader_keeping_up(self) -> bool:
        """Whether the reader is keeping up, meaning that the queue is less than half full."""
        return self._batches.qsize() < QUEUE_BATCHES_MAX // 2

    def on_created(self, revision: int) -> None:
        """Record that a node has created the watch and will send all events from `revision` on."""
        self.first_revision = self.first_revision or revision
        self.next_revision = max(self.next_revision, revision)
        self.ready.set()

    async def put(self, batch: WatchBatch) -> None:
        """Add a batch, dropping events that were already received. Block while the queue is full."""
        if batch.revision >= self.next_revision:
            await self._batches.put(self._drop_seen_events(batch))

    def put_nowait(self, batch: WatchBatch) -> None:
        """Add a batch like `put`. The queue must not be full."""
        if batch.revision >= self.next_revision:
            self._batches.put_nowait(self._drop_seen_events(batch))

    def on_progress(self, batch: WatchBatch) -> None:
        """Handle a progress report, which is a batch without events.

        The report is queued only if the queue is empty, so that reports never fill the queue.
        """
        if self._batches.empty():
            self.put_nowait(batch)
        self.next_revision = max(self.next_revision, batch.revision + 1)

    def on_stream_ended(self, failure: RaftkvError) -> None:
        """Handle the failure of this queue's stream, which normally fails the watch too.

        A watch can survive a Compacted error if its queue is ahead of the stream. For example, the stream needs
        revision 5, history starts at 8, and this queue needs 10. The watch then resumes on another stream.
        """
        stream = self.stream
        assert stream is not None
        stream.remove(self)
        compact_revision = (
            failure.compact_revision if isinstance(failure, Compacted) and failure.code == "COMPACTED" else 0
        )
        if stream.next_revision < compact_revision <= self.next_revision:
            try:
                self._resume()
            except RaftkvError as error:
                self.end(error)
        else:
            self.end(failure)

    def _drop_seen_events(self, batch: WatchBatch) -> WatchBatch:
        first_new_revision, self.next_revision = self.next_revision, batch.revision + 1
        if not batch.events or batch.events[0].revision >= first_new_revision:
            return batch
        return WatchBatch(
            tuple(event for event in batch.events if event.revision >= first_new_revision), batch.revision
        )

    def _resume(self) -> None:
        """Resume from `next_revision`, on the shared stream if possible, and otherwise on a new stream."""
        group = self._own_stream.group
        shared_stream = group.shared_stream if group is not None else None
        if shared_stream is not None and shared_stream.can_deliver_from(self.next_revision, self._own_stream.history):
            shared_stream.add(self)
        else:
            self._own_stream = self._own_stream.copy_starting_at(self.next_revision)
            self.begin()


class WatchStream:
    """One server-side watch, which feeds one or more equal watches of the client.

    Attributes:
        group: the watches that may share this stream; None if it is never shared.
        next_revision: the next revision to deliver. If the user gave no start revision, this is 0 until a node creates
            the watch.
        address: the address of the node that serves the stream now; "" while there is none.
        failure: why the stream ended.
        ready_by: the `loop.time()` at which the program stops waiting for the watch to be created.
        fails_at_limit: whether the stream fails if no node has room for it, instead of waiting. It becomes False when
            a node has created the watch.
    """

    # `start` sets `_pool` and `_retries`, because the client may replace its pool before a watch begins.
    _pool: Pool
    # The backoff state for failed attempts. It is reset whenever a node creates the watch.
    _retries: Retries

    def __init__(
        self,
        pool_slot: PoolSlot,
        namespace: Namespace,
        request: watch_pb2.WatchCreateRequest,
        group: WatchGroup | None = None,
        retry: Retry | None = None,
    ) -> None:
        self.group = group
        self.next_revision = request.start_revision
        self.key: Final = request.key.removeprefix(namespace.prefix)
        self.address = ""
        self.failure: RaftkvError | None = None
        self.ready_by = math.inf
        self.fails_at_limit = False
        self._pool_slot = pool_slot
        self._namespace = namespace
        self._request = request
        self._queues: dict[WatchQueue, None] = {}  # an ordered set
        # The function that cancels the `_run` task. `start` sets it.
        self._cancel: Callable[[], None] = lambda: None
        # The current gRPC stream or lane, and the endpoint of its node.
        self._connection: tuple[WatchCall | Lane, Endpoint] | None = None
        # The task that is writing a progress request. There is at most one, because gRPC allows one write at a time on
        # a stream.
        self._progress_write: asyncio.Task[None] | None = None
        self._probes = WatchProbes()
        # The events that have been received so far from a fragmented response.
        self._fragments: list[common_pb2.Event] = []
        self._retry = retry
        # The cluster's revision when the watch was created. The stream has caught up once it passes this revision.
        # If the stream blocks on a full queue, this value becomes None and the stream no longer counts as caught up,
        # because the cluster may move further ahead meanwhile.
        self._catch_up_revision: int | None = 0
        # The id of the cluster's lineage (its descent from one bootstrap, restore or recovery) from which the events
        # come. It is 0 if no node has reported a lineage.
        self.history = 0
        # A revision that the cluster has certainly reached. If the cluster's revision is later found to be lower, it
        # was wiped or restored.
        self.known_revision = 0

    def copy_starting_at(self, next_revision: int) -> WatchStream:
        """Return a new stream for the same events that starts at `next_revision`."""
        request = watch_pb2.WatchCreateRequest()
        request.CopyFrom(self._request)
        request.start_revision = next_revision
        stream = type(self)(self._pool_slot, self._namespace, request, self.group, self._retry)
        stream.history = self.history
        stream.known_revision = self.known_revision
        return stream

    def start(self) -> None:
        """Start the background task, which runs until the last queue is removed or a permanent error occurs.

        Raise Closed if the client is closed.
        """
        self._pool = self._pool_slot.pool
        self._retries = Retries(self._pool, self._retry)
        self.ready_by = self._pool.ensure_open().time() + READY_WITHOUT_BLOCK_S
        if not is_background.get():
            self._pool.shutdown.add_stream(self)
        self._pool.shutdown.review()
        self._cancel = self._pool.tasks.spawn(self._run, f"watch {self.next_revision}", on_end=self._end_queues)

    # --- delivering -------------------------------------------------------------------------------------------------

    def add(self, queue: WatchQueue) -> None:
        """Start delivering to `queue`."""
        queue.stream = self
        self._queues[queue] = None

    def remove(self, queue: WatchQueue) -> None:
        """Stop delivering to `queue`. If it was the last queue, cancel the stream."""
        queue.stream = None
        del self._queues[queue]
        if not self._queues:
            self._stop_sharing()
            self._pool.shutdown.remove_stream(self)
            self._cancel()

    def can_deliver_from(self, revision: int, history: int) -> bool:
        """Return whether this stream is connected and has not delivered `revision` yet."""
        return self.address != "" and self.next_revision <= revision and history in (0, self.history)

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
                # Stop being the shared stream, because other watches must not have to wait for the reader of this full
                # queue.
                self._stop_sharing()
                self._catch_up_revision = None
            await queue.put(batch)
        self._share(
            may_become_shared=self._catch_up_revision is not None and self.next_revision > self._catch_up_revision
        )

    def _share(self, *, may_become_shared: bool) -> None:
        """Move this stream's queues to the shared stream, unless the shared stream is ahead of this stream.

        A queue whose reader is not keeping up stays on this stream.

        Args:
            may_become_shared: become the shared stream if there is none.
        """
        group = self.group
        if group is None:
            return
        if group.shared_stream is None:
            if may_become_shared and self._queues:
                group.shared_stream = self
        elif group.shared_stream is not self and group.shared_stream.can_deliver_from(self.next_revision, self.history):
            for queue in tuple(self._queues):
                if queue.is_reader_keeping_up:
                    self.remove(queue)
                    group.shared_stream.add(queue)

    def _stop_sharing(self) -> None:
        if self.group is not None and self.group.shared_stream is self:
            self.group.shared_stream = None

    # --- receiving --------------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        pool = self._pool
        retries = self._retries
        # The endpoints that have just refused the watch, because they have reached a limit on watches.
        full: tuple[Endpoint, ...] = ()
        try:
            while self.failure is None:
                endpoint, carrier = await pool.shared(WatchTurns).pick(retries.tried + full)
                with Attempt(pool, endpoint, carrier=carrier) as attempt:
                    fault = await self._watch_at(attempt, carrier)
                    # No fault means that the stream was silent for too long, or that its lane has overflowed. Reopen it
                    # without reporting a failed attempt, because both happen with a healthy node too.
                    if fault is None:
                        continue
                    will_log_in = attempt.failed(fault)
                count = retries.count + 1
                is_at_limit = is_watch_limit(fault)
                if is_at_limit and endpoint not in full and pool.view.has_alternative((*full, endpoint)):
                    attempt.report("Watch", fault, count, delay_s=0.0)
                    full += (endpoint,)
                    continue
                full = ()
                if (fault.kind.is_final and not will_log_in) or (is_at_limit and self.fails_at_limit):
                    attempt.report("Watch", fault, count, delay_s=None)
                    self.failure = error_from_fault(fault, endpoint=attempt.endpoint.address, attempts=1)
                    if isinstance(self.failure, PermissionDenied):
                        self.failure.keys = (self._request.key,)
                elif self.failure is None:
                    if is_at_limit:
                        pool.shared(WatchLimitLog).add(fault, endpoint)
                    attempt.report("Watch", fault, count, pause_s := retries.stream_pause_s(fault, attempt.endpoint))
                    await asyncio.sleep(pause_s)
        except RaftkvError as error:
            self.failure = error
        finally:
            self._end_queues()

    def _end_queues(self) -> None:
        self._stop_sharing()
        for queue in tuple(self._queues):
            queue.on_stream_ended(self.failure or Closed(WATCH_CLOSED_MESSAGE))

    async def _watch_at(self, attempt: Attempt, carrier: Endpoint) -> Fault | None:
        """Create the watch on a node, and read its responses until they end.

        Return the fault, or None if the watch should be reopened although nothing has failed.
        """
        self._fragments.clear()
        # `hidden_revision` is the revision of the last progress report that was hidden from the readers. Resume at that
        # revision and not at the following one, which may not exist yet: etcd does not respond to progress requests for
        # a watch that starts in the future.
        self._request.start_revision = max(self.next_revision, self._probes.hidden_revision)
        lane = self._pool.shared(Multiplexer).open_lane(attempt, carrier, self._request, self._probes)
        try:
            return await (self._watch_on_call(attempt, carrier) if lane is None else self._watch_on_lane(attempt, lane))
        except grpc.aio.AioRpcError as error:
            fault = fault_from_rpc_error(error)
            is_wrong_address = fault.http_status == HTTPStatus.NOT_FOUND and not has_worked(self._pool.view)
            return as_unimplemented(fault) if is_wrong_address else naming_the_limit(fault)
        finally:
            self.address = ""
            self._connection = None

    async def _watch_on_lane(self, attempt: Attempt, lane: Lane) -> Fault | None:
        self._connection = (lane, attempt.endpoint)
        try:
            while (response := await lane.read()) is not None:
                if fault := await self._receive(response, attempt, silence=None):
                    return fault
            return None if lane.was_given_up else STREAM_ENDED
        finally:
            lane.cancel()

    async def _watch_on_call(self, attempt: Attempt, carrier: Endpoint) -> Fault | None:
        endpoint = attempt.endpoint
        call: WatchCall = endpoint.open_stream(WATCH, REQUIRE_LEADER + attempt.metadata, carrier)
        self._connection = (call, endpoint)
        silence = SilenceTimer(self._pool, endpoint, call, self._probes.timeout_s(may_lag=False), self._probe)
        progress_task: asyncio.Task[None] | None = None
        try:
            await self._send_request(call)
            if not self._pool.view.is_raftkv:
                progress_task = asyncio.create_task(self._poll_progress(endpoint), name="raftkv watch progress")
            while isinstance(response := await call.read(), watch_pb2.WatchResponse):
                if fault := await self._receive(response, attempt, silence):
                    return fault
        except asyncio.InvalidStateError:
            # The call ended before the first write.
            pass
        except asyncio.CancelledError:
            # Propagate the error if this task was cancelled, and not just the gRPC call.
            if being_cancelled():
                raise
            # The pool abandoned the stream, because the node became unresponsive or stopped serving.
        finally:
            silence.stop()
            for task in (progress_task, self._progress_write):
                if task is not None:
                    task.cancel()
            self._progress_write = None
            endpoint.close_stream(call)
        if not silence.has_expired:
            return STREAM_ENDED
        LOG.debug("raftkv client: reopening a watch that is silent at %s", endpoint.address)
        self._probes.on_timeout(endpoint.clock())
        return None

    async def _receive(
        self, response: watch_pb2.WatchResponse, attempt: Attempt, silence: SilenceTimer | None
    ) -> Fault | None:
        """Take in one response. Return a fault if the watch cannot go on at this node."""
        endpoint = attempt.endpoint
        attempt.answered(response.header)
        is_for_readers = self._probes.on_response(response, endpoint.clock())
        if silence is not None:
            silence.on_response(self._probes.timeout_s(may_lag=self.next_revision <= response.header.revision))
        if response.canceled:
            fault = fault_from_refusal(response.cancel_reason) or fault_from_cancel_reason(response.cancel_reason)
            if fault.kind in AUTH_FAULT_KINDS or is_watch_limit(fault):
                return fault
        if is_for_readers and not await self._handle(response, endpoint.address):
            return STREAM_ENDED
        return None

    def _probe(self) -> bool:
        """Send a progress request to test a silent stream, if possible. Return whether a response is now expected."""
        assert self._connection is not None
        _, endpoint = self._connection
        # Without an `address`, the node has not yet confirmed the creation of the watch, so a response is already
        # expected.
        if not self.address:
            return True
        # Do not probe through `etcd grpc-proxy`, which ignores all progress requests. A watch without events would be
        # reopened again and again, and would fail once its revision is compacted.
        is_etcd_proxy = endpoint.lacks_health_service and endpoint.kind is not ServerKind.RAFTKV
        if is_etcd_proxy or all(queue.full for queue in self._queues):
            return False
        self._probes.on_probe()
        return self._send_progress_request()

    async def _poll_progress(self, endpoint: Endpoint) -> None:
        """Ask etcd for progress reports at regular intervals, because by itself it sends one only every ten minutes.

        The reports advance `next_revision`, so that a watch on keys that rarely change does not resume from a compacted
        revision.
        """
        while not self._pool.view.is_raftkv:
            await asyncio.sleep(max(PROGRESS_INTERVAL_S, len(endpoint.open_streams) / PROGRESS_REQUESTS_PER_S_MAX))
            if endpoint.reports_progress and not all(queue.full for queue in self._queues):
                self.request_progress()

    def request_progress(self) -> bool:
        """Ask the node for a progress report, if the stream is connected.

        Return False if the node runs a version of etcd whose progress reports cannot be trusted.
        """
        self._probes.on_request()
        return self._send_progress_request()

    def _send_progress_request(self) -> bool:
        # Send no request until the node has created the watch, because the report could overtake the first events.
        if self._connection is None or not self.address:
            return True
        call, endpoint = self._connection
        if not (self._pool.view.is_raftkv or endpoint.reports_progress):
            return False
        if isinstance(call, Lane):
            call.request_progress()
            return True

        async def write() -> None:
            # Ignore a failed write, because the task that reads the stream also notices that the call has ended.
            with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
                await call.write(watch_pb2.WatchRequest(progress_request=watch_pb2.WatchProgressRequest()))

        if self._progress_write is None or self._progress_write.done():
            self._progress_write = asyncio.create_task(write(), name="raftkv watch progress")
        return True

    async def _send_request(self, call: WatchCall) -> None:
        """Send the request that creates the watch. This must happen before anything reads from `call`."""
        await send_first_request(call, watch_pb2.WatchRequest(create_request=self._request))

    async def _handle(self, response: watch_pb2.WatchResponse, address: str) -> bool:
        """Handle a response of the node at `address`. Returns False if the node has cancelled the watch."""
        self.on_response(response)
        if response.canceled:
            if response.compact_revision:
                # The node reports a compaction. Fail the watch even if its keys look unchanged: a restore may have
                # brought back a key's old value, and the reader would then keep a newer value that the cluster has
                # lost.
                text = f"history before revision {response.compact_revision} is gone"
                error = Compacted(text, code="COMPACTED")
                error.compact_revision = response.compact_revision
                self.failure = error
            elif response.created:
                error_class = Compacted if "compacted" in response.cancel_reason else InvalidRequest
                self.failure = error_class(
                    response.cancel_reason or "the server rejected the watch", code="WATCH_REFUSED"
                )
            return False
        if response.created:
            if not await self._is_same_history(response):
                return False
            revision = response.header.revision if self.next_revision else await self._find_start(response)
            self._retries.reset()
            self.fails_at_limit = False
            self.address = address
            self._on_created(revision)
            return True
        self.known_revision = max(self.known_revision, response.header.revision)
        if response.events:
            self._fragments.extend(response.events)
            if response.fragment:
                return True
            events, self._fragments = self._fragments, []
            # This node may repeat events that the previous node has sent.
            new_events = [event for event in events if event.kv.mod_revision >= self.next_revision]
            if new_events:
                self.next_revision = new_events[-1].kv.mod_revision + 1
                await self._deliver(self.make_batch(new_events, self.next_revision - 1, response.header))
        elif response.header.revision >= self.next_revision:  # a progress report
            self.next_revision = response.header.revision + 1
            batch = self.make_batch([], response.header.revision, response.header)
            for queue in self._queues:
                queue.on_progress(batch)
            self._catch_up_revision = batch.revision
            self._share(may_become_shared=all(queue.is_reader_keeping_up for queue in self._queues))
        return True

    async def _is_same_history(self, created: watch_pb2.WatchResponse) -> bool:
        """Return whether the watch can continue on the cluster that has just created it.

        If the cluster was wiped or restored, fail the watch with Compacted, because its revision numbers now refer to
        other changes. If the check cannot reach the cluster, return False without failing the watch.
        """
        revision = created.header.revision
        are_named = 0 not in (self.history, created.history)
        is_replaced = are_named and self.history != created.history
        if not are_named and revision < self.known_revision:
            # etcd reports no lineage id, so compare revisions. A linearizable read shows whether this node merely lags,
            # or the revision of the whole cluster has gone back.
            try:
                revision = await self._read_revision(self._retry)
            except Unavailable:
                return False
            is_replaced = revision < self.known_revision
        if is_replaced:
            self._pool.view.on_history_replaced(revision)
            error = Compacted("the cluster has lost its history; it was wiped or restored", code="HISTORY_REPLACED")
            error.compact_revision = revision
            self.failure = error
            return False
        self.history, self.known_revision = created.history or self.history, max(self.known_revision, revision)
        return True

    async def _find_start(self, created: watch_pb2.WatchResponse) -> int:
        """Return the revision after which a new watch without a start revision reports events.

        On raftkv, this is the revision of a linearizable read, which covers every write that was acknowledged earlier.
        The watch is not ready before the read has ended, so the read covers no write from inside the watch's block.

        If the read fails or takes too long, or if the cluster has no quorum, return the revision at which the node has
        created the watch. The watch may then report earlier writes, but it misses none.
        """
        pool = self._pool
        # The client may not know the kind of cluster yet, but only raftkv's nodes report a lineage.
        is_raftkv = pool.view.is_raftkv or (created.history and not pool.view.is_etcd)
        if not is_raftkv or pool.view.lacks_quorum:
            return created.header.revision
        # The read gets only half of the remaining time, so that it never makes the creation of the watch time out.
        limit_s = min(START_READ_MAX_S, (self.ready_by - asyncio.get_running_loop().time()) / 2)
        # The highest revision that the client has seen cannot replace this read. It lacks the writes of other clients,
        # and it may come from a cluster that has since been replaced, in which case the watch would miss events.
        read = asyncio.create_task(hedged(pool, lambda: self._read_revision(Retry())), name="raftkv watch start")
        outage = asyncio.create_task(pool.wait_until(lambda: pool.view.lacks_quorum, limit_s), name=read.get_name())
        try:
            await asyncio.wait([read, outage], return_when=asyncio.FIRST_COMPLETED)
        finally:
            read.cancel()
            outage.cancel()
            await asyncio.gather(read, outage, return_exceptions=True)
        if not read.cancelled():
            with contextlib.suppress(RaftkvError):
                self.known_revision = max(self.known_revision, read.result())
        return self.known_revision

    async def _read_revision(self, retry: Retry | None) -> int:
        """Return the cluster's current revision, from a linearizable read of the watch's first key."""
        request = kv_pb2.RangeRequest(key=self._request.key, count_only=True)
        read = await invoke(self._pool, RANGE, request, purpose=RoutingPurpose.READ, timeout=Timeout(), retry=retry)
        return read.header.revision

    def _on_created(self, store_revision: int) -> None:
        """Handle a node's confirmation that it created the watch, when the cluster had reached `store_revision`."""
        self._catch_up_revision = store_revision
        if not self.next_revision:
            self.next_revision = store_revision + 1
        for queue in self._queues:
            queue.on_created(self.next_revision)
        self._share(may_become_shared=self.next_revision == store_revision + 1)

    def on_response(self, response: watch_pb2.WatchResponse) -> None:
        """Observe a response before the stream handles it. `raftkv watch` overrides this method and `make_batch`."""

    def make_batch(
        self, events: Sequence[common_pb2.Event], revision: int, header: common_pb2.ResponseHeader
    ) -> WatchBatch:
        """Return the batch to deliver. Subclasses may add data from the response's `header`."""
        return WatchBatch(tuple(self._event(event) for event in events), revision)

    def _event(self, event: common_pb2.Event) -> Event:
        # `namespace.unprefixed_item` converts a protobuf key-value pair and strips the client's namespace prefix.
        previous: KeyValue | None = (
            self._namespace.unprefixed_item(event.prev_kv) if event.HasField("prev_kv") else None
        )
        kind: Literal["put", "delete"] = "put" if event.type == common_pb2.Event.PUT else "delete"
        return Event(kind, self._namespace.unprefixed_item(event.kv), previous, event.expired)
