"""Watch: changes of keys as they happen, or from a past revision on.

    stream.read --create, cancel, progress--> the hub and the stream's buffer --pop--> stream.write

The hub (`raftkv.server.watch.hub`) passes each change to the watches of its key. Each stream has a task that reads
requests and one that writes responses, so a client that does not read costs only a bounded buffer and a waiting task.

Same as etcd v3 Watch, including the error texts. One thing differs: a watch that lags behind may get many revisions in
one response.
"""

from __future__ import annotations

import asyncio
import random
from functools import partial

from raftkv._pb.watch_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from raftkv.server.auth.access import Access, Caller, Needs
from raftkv.server.config import MIB
from raftkv.server.errors import TooManyRequests
from raftkv.server.grpc_errors import REFUSALS
from raftkv.server.limits import request_limits
from raftkv.server.node_api import NodeApi, fill_header
from raftkv.server.services.admission import Admission, Rates
from raftkv.server.services.budgets import CALL_COST
from raftkv.server.services.methods import Method, Service, Stream
from raftkv.server.watch.buffers import StreamBuffer, StreamWaker
from raftkv.server.watch.hub import Watcher, WatchHub
from raftkv.state.keys import span
from raftkv.state.results import Refused
from raftkv.state.validate import DEFAULT_LIMITS, InvalidRequest, RequestLimits, check_watch

STREAMS_MAX = 10_000
WATCHES_MAX = 200_000
"""A node refuses further streams and watches when it has this many."""
KEY_BYTES_MAX = 256 * MIB
"""Once all watched keys on a node have this length together, the node refuses new watches."""

WRITE_BYTES = 4096
"""Small responses of a stream are written together, up to about this size. There may be many of them, because a change
goes to each watch of its key in a response of its own."""

TURN_BYTES = 64 * 1024
"""After writing this many bytes, a stream lets other streams write."""

INVALID_ID = -1
"""Watch id of a watch that could not be created, and of a progress report on all watches of a stream."""

# Why a watch is refused. The client gets these texts as `cancel_reason`.
DUPLICATE_ID = "mvcc: duplicate watch ID provided on the WatchStream"
EMPTY_RANGE = "mvcc: watcher range is empty"
COMPACTED = "etcdserver: mvcc: required revision has been compacted"
TOO_MANY = f"raftkv: too many watches on this node, {WATCHES_MAX} are the most"
TOO_LONG = f"raftkv: the keys watched on this node have {KEY_BYTES_MAX // MIB} MiB together, and that is the most"


class WatchService:
    """Serves raftkv.v1.Watch, which has the same method as etcdserverpb.Watch."""

    def __init__(self, node: NodeApi, access: Access, hub: WatchHub, admission: Admission) -> None:
        self._admission = admission
        self._node = node
        self._access = access
        self._hub = hub
        self._waker = StreamWaker(asyncio.get_running_loop().call_soon)  # wakes streams that have responses to write
        self._limits = request_limits(node.config)
        self._headers: dict[tuple[int, int, int], bytes] = {}  # results of `_header`, by revision, term and leader
        self.streams = 0  # how many are open

    def service(self) -> Service:
        """The service, ready to be registered."""
        # As in etcd, any caller may open the stream, and each watch is checked.
        method = Method("Watch", bidi=self.watch, limited=False, needs=Needs.NOTHING)
        return Service(("raftkv.v1.Watch", "etcdserverpb.Watch"), (method,))

    async def watch(self, stream: Stream) -> None:
        """Serve one stream until the client cancels it or it fails. If the client only half-closes the stream, its
        watches go on."""
        caller = await self._access.admit(stream.context, Needs.NOTHING, None)
        if self.streams >= STREAMS_MAX:
            raise TooManyRequests("watch_streams_max")
        self.streams += 1
        rates = self._admission.rates
        buffer = StreamBuffer(self._hub, self._waker, self._header)
        watches = _Watches(self._hub, buffer, self._limits, self._node.config.watch_progress_notify_interval)
        try:
            with self._access.rechecking(partial(watches.cancel_forbidden, caller)):
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(_write(stream, buffer, caller, rates))
                    while (raw := await stream.read()) is not None:
                        if rates:
                            await rates.pace(caller, len(raw), requests=1)
                        await self._admission.watch_budget.wait(CALL_COST)
                        await watches.handle_for(caller, WatchRequest.FromString(raw))
                        await buffer.wait_room()
                    await stream.wait_end()
        except BaseExceptionGroup as faults:
            raise faults.exceptions[0] from None
        finally:
            self.streams -= 1
            watches.close()
            buffer.close()

    def _header(self, revision: int) -> bytes:
        """The bytes of a response that has only a header."""
        node = self._node
        key = (revision, node.term, node.leader)
        found = self._headers.get(key)
        if found is None:
            response = WatchResponse()
            response.header.revision = revision
            fill_header(node, response.header)
            found = response.SerializeToString()
            if len(self._headers) >= 64:  # most responses have the latest revision, so few of these are used again
                self._headers.clear()
            self._headers[key] = found
        return found


async def _write(stream: Stream, buffer: StreamBuffer, caller: Caller, rates: Rates | None) -> None:
    """Write the responses in `buffer` to the stream, until this task is cancelled."""
    written = 0  # bytes in this turn
    while True:
        parts: list[bytes] = []
        size = 0
        while size < WRITE_BYTES and (popped := tuple(buffer.pop())):
            parts += popped
            size += sum(map(len, popped))
        if parts:
            await stream.write(*parts)
            if rates:
                await rates.pace(caller, size)
            written += size
            if written >= TURN_BYTES:
                buffer.yield_turn()
        if not parts or written >= TURN_BYTES:
            written = 0
            await buffer.wait()


def _status_text(fault: Refused) -> str:
    """A status as Go prints it. etcd's clients compare `cancel_reason` with this text."""
    row = REFUSALS[fault.refusal.code]
    return f"rpc error: code = {row.code.name.title().replace('_', '')} desc = {row.text}"


class _Watches:
    """The watches of one stream, by id."""

    def __init__(
        self, hub: WatchHub, buffer: StreamBuffer, limits: RequestLimits = DEFAULT_LIMITS, silence_s: float = 600.0
    ) -> None:
        """
        Args:
            silence_s: after this long without a response, a watch with `progress_notify` gets a progress report.
        """
        self._limits = limits
        self._silence_s = silence_s
        self._hub = hub
        self._buffer = buffer
        self._by_id: dict[int, Watcher] = {}
        self._next_id = 0
        self._with_progress_notify: set[int] = set()  # ids of watches with progress_notify
        self._timer: asyncio.TimerHandle | None = None  # for the next progress report
        buffer.on_cancelled = self._on_cancelled

    async def handle_for(self, caller: Caller, request: WatchRequest) -> None:
        """Carry out a request, unless it creates a watch on keys that the caller may not read."""
        if request.HasField("create_request"):
            create = request.create_request
            try:
                await caller.confirm(partial(caller.check_read, create.key or b"\0", create.range_end), None)
            except Refused as fault:
                self._refuse(_status_text(fault))
                return
        self.handle(request)

    def cancel_forbidden(self, caller: Caller) -> None:
        """Cancel the watches on keys that the caller may no longer read."""
        for watch_id, watch in list(self._by_id.items()):
            try:
                caller.require(caller.rights().read.covers_span(watch.key, watch.stop))
            except Refused as fault:
                self._cancel(watch_id, _status_text(fault))

    def handle(self, request: WatchRequest) -> None:
        """Carry out a request; an unknown kind is ignored.

        A progress request gets no answer while a watch of the stream still lacks changes.
        """
        kind = request.WhichOneof("request_union")
        if kind == "create_request":
            self._create(request.create_request)
        elif kind == "cancel_request":
            self._cancel(request.cancel_request.watch_id)
        elif kind == "progress_request" and all(map(self._hub.has_all, self._by_id.values())):
            self._buffer.respond(self._revision(), watch_id=INVALID_ID)

    def close(self) -> None:
        """Stop the progress reports."""
        if self._timer is not None:
            self._timer.cancel()

    def _revision(self) -> int:
        """The store's revision. A watch that has all changes has them up to this one."""
        return self._hub.current_revision()

    def _create(self, request: WatchCreateRequest) -> None:
        revision = self._revision()
        reason = self._refusal(request)
        if reason:
            self._refuse(reason)
            return
        watch_id = request.watch_id or self._free_id()
        self._buffer.respond(revision, watch_id=watch_id, created=True)
        filters = request.filters
        watch = self._hub.add(
            self._buffer,
            *span(request.key or b"\0", request.range_end),
            start_revision=request.start_revision,
            prev_kv=request.prev_kv,
            no_put=WatchCreateRequest.NOPUT in filters,
            no_delete=WatchCreateRequest.NODELETE in filters,
        )
        self._by_id[watch_id] = watch
        self._buffer.ids[watch] = (watch_id, request.fragment)
        if request.progress_notify:
            self._with_progress_notify.add(watch_id)
            self._schedule_progress_report()

    def _refuse(self, reason: str) -> None:
        self._buffer.respond(self._revision(), watch_id=INVALID_ID, created=True, canceled=True, cancel_reason=reason)

    def _refusal(self, request: WatchCreateRequest) -> str:
        """Why the watch cannot be created; empty if it can."""
        try:
            check_watch(request, self._limits)
        except InvalidRequest as fault:
            return fault.text
        range_end = request.range_end
        if range_end not in (b"", b"\0") and (request.key or b"\0") >= range_end:
            return EMPTY_RANGE
        if request.start_revision < 0:
            return COMPACTED
        if request.watch_id and request.watch_id in self._by_id:
            return DUPLICATE_ID
        if len(self._hub) >= WATCHES_MAX:
            return TOO_MANY
        if self._hub.key_bytes >= KEY_BYTES_MAX:
            return TOO_LONG
        return ""

    def _free_id(self) -> int:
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
        del self._by_id[watch_id]
        self._with_progress_notify.discard(watch_id)

    def _schedule_progress_report(self) -> None:
        if self._timer is None and self._with_progress_notify:
            self._buffer.recently_sent.clear()  # from now on, it collects the ids of watches that are sent something
            delay_s = self._silence_s * random.uniform(1.0, 1.1)  # so that not all streams report at once
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._report_progress)

    def _report_progress(self) -> None:
        self._timer = None
        for watch_id in sorted(self._with_progress_notify - self._buffer.recently_sent):
            watch = self._by_id[watch_id]
            if self._buffer.room() <= 0:
                break  # the client does not read; once it does, the queued responses tell it more than a report would
            if self._hub.has_all(watch) and not self._buffer.has_pending(watch):
                self._buffer.respond(self._revision(), watch_id=watch_id)
        self._schedule_progress_report()
