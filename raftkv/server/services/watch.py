"""The Watch service, which streams changes to keys, starting now or at a past revision.

The node's `WatchHub` puts each change into the `StreamBuffer` of every stream that watches the key. Each stream has a
task that reads requests (create, cancel, progress), and a `WatchWriter` that writes the buffered responses. A stalled
client therefore costs only a bounded buffer and a waiting task.

The API is etcd's v3 Watch, including the error messages. The one difference is that a lagging watch may receive many
revisions in a single response. A *progress report* is a response without events, which tells the client up to which
revision it has received all changes.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Callable, Hashable, Iterator
from functools import partial

from raftkv._pb.watch_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from raftkv.common.watch_limits import KEY_BYTES_MAX, KEYS_TOO_LARGE, STREAMS_MAX, TOO_MANY_WATCHES, WATCHES_MAX
from raftkv.server.auth.access import Access, Caller, RequiredLogin
from raftkv.server.grpc_errors import REFUSALS
from raftkv.server.load.limits import request_limits
from raftkv.server.load.pools import CallPool
from raftkv.server.node_api import NodeApi, fill_header
from raftkv.server.services.budgets import CALL_COST
from raftkv.server.services.load_limits import LoadLimits
from raftkv.server.services.methods import Service, ServiceMethod, Stream, requires_leader
from raftkv.server.services.watch_writer import WatchWriter, WriterQueue
from raftkv.server.watch.buffers import STREAM_BYTES_MAX, StreamBuffer
from raftkv.server.watch.hub import Watcher, WatchHub
from raftkv.state.layout.keys import key_interval
from raftkv.state.results import Refused
from raftkv.state.validate import DEFAULT_LIMITS, InvalidRequest, RequestLimits, check_watch

MANY_WATCHES = 1_000
REPORTS_PER_STEP = 100
"""The approximate number of watches with `keep_resumable` that get a progress report in one event-loop iteration."""
STOP_REPORTS_S = 0.05
"""The time that a stopping node gives its streams to write the last progress reports to
watches with `keep_resumable`.
"""
FILTERS_MAX = 16

INVALID_ID = -1
"""The watch id in a response to a failed creation, and in a progress report that covers the whole stream."""

# The `cancel_reason` messages for rejected watches.
DUPLICATE_ID = "mvcc: duplicate watch ID provided on the WatchStream"
EMPTY_RANGE = "mvcc: watcher range is empty"
COMPACTED = "etcdserver: mvcc: required revision has been compacted"


class WatchService:
    """Serves raftkv.v1.Watch, which has the same method as etcdserverpb.Watch."""

    def __init__(self, node: NodeApi, access: Access, hub: WatchHub, load_limits: LoadLimits) -> None:
        self._load_limits = load_limits
        self._node = node
        self._access = access  # authentication and permissions
        self._hub = hub
        hub.has_writes_in_flight = lambda: node.has_writes_in_flight
        self._writers = WriterQueue(asyncio.get_running_loop().call_soon)
        self._limits = request_limits(node.config)
        # Encoded response headers, by (revision, term, leader).
        self._header_cache: dict[tuple[int, int, int], bytes] = {}
        self.streams = CallPool("watch_streams", STREAMS_MAX)
        self.watches = CallPool("watches", WATCHES_MAX, KEY_BYTES_MAX)
        # The `_Watches` of every open stream. The dict serves as an ordered set.
        self._open: dict[_Watches, None] = {}
        # The compact revision that `on_applied` last saw. When it changes, watches with `keep_resumable` get a progress
        # report.
        self._compact_revision = node.machine.compact_revision
        # An iterator that sends the remaining progress reports to watches with `keep_resumable`, or None if no reports
        # are being sent.
        self._reports: Iterator[int] | None = None

    def on_applied(self) -> None:
        """After a compaction, start sending a progress report to each watch with `keep_resumable`.

        Without the report, a client whose keys have not changed would later resume its watch at a compacted revision.
        """
        if self._node.machine.compact_revision != self._compact_revision:
            self._compact_revision = self._node.machine.compact_revision
            self._begin_reports()

    async def before_stop(self) -> None:
        """Send a progress report to the watches with `keep_resumable`, so that their clients resume at a recent
        revision.

        Call this before the node stops and the clients move to other nodes.
        """
        if self._open:
            self._begin_reports()
            await asyncio.sleep(STOP_REPORTS_S)

    def _begin_reports(self) -> None:
        if self._reports is None:
            asyncio.get_running_loop().call_soon(self._report_step)
        self._reports = itertools.chain.from_iterable(watches.report_to_resumable() for watches in list(self._open))

    def _report_step(self) -> None:
        assert self._reports is not None
        if self._hub.is_sorting or list(itertools.islice(self._reports, REPORTS_PER_STEP)):
            asyncio.get_running_loop().call_soon(self._report_step)
        else:
            self._reports = None

    def service(self) -> Service:
        """Return the service definition to register with the server."""
        # As in etcd, anyone may open the stream. Permissions are checked for each watch.
        # Streams do not count toward the limits on in-flight requests.
        method = ServiceMethod("Watch", bidi=self.watch, inflight_limited=False, login=RequiredLogin.NONE)
        return Service(("raftkv.v1.Watch", "etcdserverpb.Watch"), (method,))

    async def watch(self, stream: Stream) -> None:
        """Serve one stream until it is cancelled or fails. Its watches stay active after the client half-closes it."""
        caller = await self._access.authorize(stream.context, RequiredLogin.NONE, deadline=None)
        with self.streams.hold(caller.rate_limit_key):
            if not self._node.lineage_id and not self._node.leader and requires_leader(stream.context):
                # A new or restored node learns its lineage (`lineage_id`) from the first leader, so wait for that
                # leader.
                await self._node.read_barrier(None)
            await self._serve(stream, caller)

    def _progress_delay_s(self) -> float:
        """Return the time until a stream's next progress report, with jitter so that streams do not all
        report at once.
        """
        return self._node.config.watch_progress_notify_interval * self._node.environment.random.uniform(1.0, 1.1)

    async def _serve(self, stream: Stream, caller: Caller) -> None:
        rate_limiter = self._load_limits.rate_limiter
        buffer = StreamBuffer(self._hub, self._writers.call_soon, self._encode_header, STREAM_BYTES_MAX)
        buffer.on_overfull = stream.context.set_queued_bytes
        buffer.response_cost = stream.context.response_cost
        watches = _Watches(
            self._hub,
            buffer,
            self._limits,
            self._progress_delay_s,
            self.watches,
            caller.rate_limit_key,
            self._node.lineage_id,
        )
        self._open[watches] = None
        try:
            # Whenever users or roles change, cancel the watches that the caller is no longer allowed to have.
            with self._access.on_auth_change(partial(watches.cancel_forbidden, caller)):
                async with asyncio.TaskGroup() as tasks:
                    charge = partial(rate_limiter.charge_message, caller) if rate_limiter else None
                    with contextlib.closing(WatchWriter(stream, buffer, self._writers, tasks.create_task, charge)):
                        await self._handle_requests(stream, caller, watches, buffer)
        except BaseExceptionGroup as errors:
            raise errors.exceptions[0] from None
        finally:
            del self._open[watches]
            watches.close()
            buffer.close()

    async def _handle_requests(self, stream: Stream, caller: Caller, watches: _Watches, buffer: StreamBuffer) -> None:
        on_denied = partial(self._access.report_denial, caller, stream.context, "Watch")
        while (raw := await stream.read()) is not None:
            if rate_limiter := self._load_limits.rate_limiter:
                await rate_limiter.charge_and_throttle(caller, len(raw), requests=1)
            # The node handles only a limited number of watch requests per event-loop iteration.
            # Each request uses up `CALL_COST` units of that budget.
            await self._load_limits.watch_budget.wait(CALL_COST)
            await watches.authorize_and_handle(caller, WatchRequest.FromString(raw), on_denied)
            await buffer.wait_for_capacity()
        # The client has half-closed the stream. Keep serving its watches until the call ends.
        await stream.wait_end()

    def _encode_header(self, revision: int) -> bytes:
        """Return a serialized response that contains only a header."""
        node = self._node
        cache_key = (revision, node.term, node.leader)
        header_bytes = self._header_cache.get(cache_key)
        if header_bytes is None:
            response = WatchResponse()
            response.header.revision = revision
            fill_header(node, response.header)
            header_bytes = response.SerializeToString()
            # Old entries are rarely needed, since most responses have the latest revision.
            if len(self._header_cache) >= 64:
                self._header_cache.clear()
            self._header_cache[cache_key] = header_bytes
        return header_bytes


def _key_bytes(watch: Watcher) -> int:
    return len(watch.key) + len(watch.stop or b"")


def _status_text(error: Refused) -> str:
    """Format an error as grpc-go does, because etcd clients compare `cancel_reason` with that exact text."""
    status = REFUSALS[error.refusal.code]
    return f"rpc error: code = {status.code.name.title().replace('_', '')} desc = {status.text}"


class _Watches:
    """The watches of one stream, by id."""

    def __init__(
        self,
        hub: WatchHub,
        buffer: StreamBuffer,
        limits: RequestLimits = DEFAULT_LIMITS,
        progress_delay_s: Callable[[], float] = lambda: 600.0,
        pool: CallPool | None = None,
        holder: Hashable = "",
        lineage_id: int = 0,
    ) -> None:
        """
        Args:
            progress_delay_s: returns the time until the next progress report for idle watches with `progress_notify`.
            pool: counts the watches of all streams, and the bytes of their keys.
            holder: the user ID or IP address to which `pool` charges this stream's watches.
        """
        self._pool = pool or CallPool("watches", WATCHES_MAX, KEY_BYTES_MAX)
        self._holder = holder
        self._lineage_id = lineage_id
        self._limits = limits
        self._progress_delay_s = progress_delay_s
        self._hub = hub
        self._buffer = buffer
        self._by_id: dict[int, Watcher] = {}
        # A key range (start, stop) that contains the ranges of all watches on this stream.
        self._bounds: tuple[bytes, bytes | None] = (b"", None)
        self._next_id = 0
        # The IDs of the watches with `progress_notify`.
        self._with_progress_notify: set[int] = set()
        # Maps the ID of each watch with `keep_resumable` to the revision that `report_to_resumable` last reported to
        # it.
        self._resumable: dict[int, int] = {}
        # The timer for the next progress report.
        self._timer: asyncio.TimerHandle | None = None
        # The buffer calls `on_cancelled` when the hub cancels a watch, for example because its next revision is
        # compacted.
        buffer.on_cancelled = self._on_cancelled

    async def authorize_and_handle(
        self, caller: Caller, request: WatchRequest, on_denied: Callable[[str], None]
    ) -> None:
        """Execute a request, unless it would create a watch on keys that the caller may not read."""
        if request.HasField("create_request"):
            create_request = request.create_request
            try:
                # If the permission check fails, this node catches up with the leader and checks again.
                # As in etcd, an empty key stands for b"\0", the lowest possible key.
                await caller.check_with_catch_up(
                    partial(caller.check_read, create_request.key or b"\0", create_request.range_end), deadline=None
                )
            except Refused as error:
                on_denied(REFUSALS[error.refusal.code].name)
                self._refuse(_status_text(error))
                return
        self.handle(request)
        if len(self._by_id) > MANY_WATCHES and request.HasField("progress_request"):
            # A progress request examines every watch on the stream, so let other tasks run before the next request.
            await asyncio.sleep(0)

    def cancel_forbidden(self, caller: Caller) -> None:
        """Cancel the watches on keys that the caller may no longer read."""
        with contextlib.suppress(Refused):
            # Usually the caller may still read a range that contains all its watches, so they need not be checked one
            # by one.
            if caller.rights().read.covers_span(*self._bounds):
                return
        for watch_id, watch in list(self._by_id.items()):
            try:
                # The watch covers the keys from `watch.key` up to, but excluding, `watch.stop`.
                caller.require(caller.rights().read.covers_span(watch.key, watch.stop))
            except Refused as error:
                self._cancel(watch_id, _status_text(error))

    def handle(self, request: WatchRequest) -> None:
        """Execute a create, cancel or progress request. Unknown kinds of request are ignored.

        A progress request is also ignored while any watch on the stream is still catching up.
        """
        kind = request.WhichOneof("request_union")
        if kind == "create_request":
            self._create(request.create_request)
        elif kind == "cancel_request":
            self._cancel(request.cancel_request.watch_id)
        elif kind == "progress_request" and all(map(self._hub.is_up_to_date, self._by_id.values())):
            # Keep newer events out of the responses that are already queued ahead of this progress report. Otherwise a
            # client that resumed at the report's revision would get those events twice.
            self._buffer.close_open_responses()
            self._buffer.respond(self._revision(), watch_id=INVALID_ID)

    def close(self) -> None:
        """Stop the progress reports, and stop counting this stream's watches against the node's limits."""
        self._pool.calls.add(self._holder, -len(self._by_id))
        self._pool.bytes.add(self._holder, -sum(map(_key_bytes, self._by_id.values())))
        self._by_id.clear()
        self._resumable.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _revision(self) -> int:
        """Return the current revision. Caught-up watches have received all changes up to this revision."""
        return self._hub.current_revision()

    def _create(self, request: WatchCreateRequest) -> None:
        revision = self._revision()
        reason = self._rejection_reason(request)
        if reason:
            self._refuse(reason)
            return
        watch_id = request.watch_id or self._allocate_id()
        self._buffer.respond(revision, watch_id=watch_id, created=True, history=self._lineage_id)
        filters = request.filters
        # `stop` is the exclusive end, or None for no end.
        key, stop = key_interval(request.key or b"\0", request.range_end)
        watch = self._hub.add(
            self._buffer,
            key,
            stop,
            start_revision=request.start_revision,
            prev_kv=request.prev_kv,
            no_put=WatchCreateRequest.NOPUT in filters,
            no_delete=WatchCreateRequest.NODELETE in filters,
        )
        self._by_id[watch_id] = watch
        self._count(watch, 1)
        low, high = self._bounds if len(self._by_id) > 1 else (key, stop)
        self._bounds = (min(low, key), None if high is None or stop is None else max(high, stop))
        # The buffer needs the watch ID and the `fragment` flag to encode the responses.
        self._buffer.ids[watch] = (watch_id, request.fragment)
        if request.progress_notify:
            self._with_progress_notify.add(watch_id)
            self._schedule_progress_report()
        if request.keep_resumable:
            self._resumable[watch_id] = 0

    def _count(self, watch: Watcher, sign: int) -> None:
        self._pool.calls.add(self._holder, sign)
        self._pool.bytes.add(self._holder, sign * _key_bytes(watch))

    def _refuse(self, reason: str) -> None:
        self._buffer.respond(self._revision(), watch_id=INVALID_ID, created=True, canceled=True, cancel_reason=reason)

    def _rejection_reason(self, request: WatchCreateRequest) -> str:
        """Return the reason why the watch cannot be created, or "" if it can."""
        try:
            check_watch(request, self._limits)
        except InvalidRequest as error:
            return error.text
        if len(request.filters) > FILTERS_MAX:
            return f"raftkv: filters: the limit is {FILTERS_MAX}"
        range_end = request.range_end
        if range_end not in (b"", b"\0") and (request.key or b"\0") >= range_end:
            return EMPTY_RANGE
        if request.start_revision < 0:
            return COMPACTED
        if request.watch_id and request.watch_id in self._by_id:
            return DUPLICATE_ID
        if not self._pool.calls.allows(self._holder):
            return TOO_MANY_WATCHES
        if not self._pool.bytes.allows(self._holder, len(request.key) + len(range_end or request.key)):
            return KEYS_TOO_LARGE
        return ""

    def _allocate_id(self) -> int:
        while self._next_id in self._by_id:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _cancel(self, watch_id: int, reason: str = "") -> None:
        watch = self._by_id.get(watch_id)
        if watch is None:
            return
        self._hub.remove(watch)
        self._buffer.forget(watch)
        self._on_cancelled(watch_id)
        self._buffer.respond(self._revision(), watch_id=watch_id, canceled=True, cancel_reason=reason)

    def _on_cancelled(self, watch_id: int) -> None:
        self._count(self._by_id.pop(watch_id), -1)
        self._with_progress_notify.discard(watch_id)
        self._resumable.pop(watch_id, None)

    def report_to_resumable(self) -> Iterator[int]:
        """Queue a progress report for each watch with `keep_resumable` that is up to date.

        This generator yields after each watch, so that the caller can spread the work over several event-loop
        iterations.
        """
        # One busy watch can fill the buffer, which must not cost the stream's quiet watches their reports. A client
        # that has stopped reading still gets at most one round of reports beyond the buffer's limit.
        may_overfill = not self._buffer.has_queued_reply()
        for watch_id in list(self._resumable):
            revision = self._revision()
            has_room = may_overfill or self._buffer.free_bytes() > 0
            is_due = self._resumable.get(watch_id, revision) < revision and has_room
            if is_due and self._hub.is_up_to_date(self._by_id[watch_id]):
                self._resumable[watch_id] = revision
                # Newer events must not be added to responses that are queued before the progress report.
                self._buffer.close_open_responses()
                self._buffer.respond(revision, watch_id=watch_id)
            yield watch_id

    def _schedule_progress_report(self) -> None:
        if self._timer is None and self._with_progress_notify:
            # Start tracking which watches get a response during this interval.
            self._buffer.recently_sent.clear()
            self._timer = asyncio.get_running_loop().call_later(self._progress_delay_s(), self._report_progress)

    def _report_progress(self) -> None:
        self._timer = None
        for watch_id in sorted(self._with_progress_notify - self._buffer.recently_sent):
            watch = self._by_id[watch_id]
            if self._buffer.free_bytes() <= 0:
                # The client is not reading, and its queued responses will show the progress anyway.
                break
            # An *open* response is a queued response to which more events may be added.
            if self._hub.is_up_to_date(watch) and not self._buffer.has_open_response(watch):
                self._buffer.respond(self._revision(), watch_id=watch_id)
        self._schedule_progress_report()
