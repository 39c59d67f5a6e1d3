"""The service `raftkv.v1.Session`, which only the SDK uses: many requests and many answers in one message.

A message and a task each cost more than the request itself. So most requests need no task, and answers that are ready
at the same time leave in one message. `session_stream` does both; this module says what each method does.

A client can open a session and number its mutations in it. Such a mutation is logged as a SESSION_CALL. It is executed
once, however often it is sent.

The calls for a put: `SessionStreamHandler` -> `SessionService._put` -> `NodeApi.submit_for`. The node gives the result
to the `Request`, which is a `Waiter`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property

from raftkv._pb import session_pb2 as pb
from raftkv._pb.lease_pb2 import LeaseKeepAliveRequest
from raftkv._pb.state_pb2 import SessionExpire, SessionOpen, SessionOpened
from raftkv.server.auth.access import Access, Needs
from raftkv.server.errors import NoSpace
from raftkv.server.limits import Inflight, unlimited
from raftkv.server.node_api import NodeApi
from raftkv.server.services.admission import Admission
from raftkv.server.services.background_reads import BackgroundReads
from raftkv.server.services.kv import KVService
from raftkv.server.services.lease import LeaseService
from raftkv.server.services.methods import Method, MethodCounts, Service, Stream
from raftkv.server.services.quota import Quota
from raftkv.server.services.session_stream import Request, RequestHandler, Route, SessionStreamHandler
from raftkv.state.commands import CommandKind, encode_session_call
from raftkv.state.results import Done, Refusal, Refused, Result
from raftkv.state.txn import is_read_only, needs_space
from raftkv.state.validate import check_session_call, check_session_open


class SessionService:
    """Serves raftkv.v1.Session, which etcd does not have."""

    def __init__(
        self,
        node: NodeApi,
        access: Access,
        kv: KVService,
        lease: LeaseService,
        reads: BackgroundReads,
        quota: Quota,
        admission: Admission,
        counts: dict[str, MethodCounts],
    ) -> None:
        self._node = node
        self._access = access
        self._kv = kv
        self._lease = lease
        self._reads = reads
        self._quota = quota
        self._admission = admission
        self._counts = counts
        for name in ("Open", "Close"):
            counts[f"raftkv.v1.Session/{name}"] = MethodCounts(("unary", "raftkv.v1.Session", name))

    @cached_property
    def _routes(self) -> dict[int, Route]:
        """Made for the first stream, when the methods of all services have their counts."""
        writes, reads, rates = self._admission.inflight, self._admission.inflight_reads, self._admission.rates

        def route(name: str, handler: RequestHandler, inflight: Inflight | None) -> Route:
            counts = self._counts[f"raftkv.v1.{name}"]
            return Route(handler, counts, inflight, rates) if inflight else Route(handler, counts, unlimited(), None)

        return {
            pb.SESSION_METHOD_PUT: route("KV/Put", self._put, writes),
            pb.SESSION_METHOD_DELETE_RANGE: route("KV/DeleteRange", self._delete_range, writes),
            pb.SESSION_METHOD_TXN: route("KV/Txn", self._txn, writes),
            pb.SESSION_METHOD_COMPACT: route("KV/Compact", self._compact, writes),
            pb.SESSION_METHOD_RANGE: route("KV/Range", self._range, reads),
            pb.SESSION_METHOD_LEASE_GRANT: route("Lease/LeaseGrant", self._lease_grant, writes),
            pb.SESSION_METHOD_LEASE_REVOKE: route("Lease/LeaseRevoke", self._lease_revoke, writes),
            pb.SESSION_METHOD_LEASE_KEEP_ALIVE: route("Lease/LeaseKeepAlive", self._lease_keep_alive, None),
            pb.SESSION_METHOD_LEASE_TIME_TO_LIVE: route("Lease/LeaseTimeToLive", self._lease_time_to_live, reads),
            pb.SESSION_METHOD_OPEN: route("Session/Open", self._open, writes),
            pb.SESSION_METHOD_CLOSE: route("Session/Close", self._close, writes),
        }

    def service(self) -> Service:
        """The service, ready to be registered."""
        return Service(("raftkv.v1.Session",), (Method("Stream", bidi=self.stream, mutates=True, needs=Needs.USER),))

    async def stream(self, stream: Stream) -> None:
        """Serve the stream of one client until it ends."""
        caller = self._access.caller(stream.context)
        await SessionStreamHandler(self._node, caller, self._reads, self._admission, stream, self._routes).run_to_end()

    # `request.stream` is the stream's handler. Its method `run` answers with what a coroutine returns, `wait` with the
    # result of a future, and `read` with a range.

    def _put(self, request: Request, message: pb.SessionRequest, payload: bytes) -> None:
        self._kv.admit_put(payload)
        self._mutate(request, message, CommandKind.PUT, payload, self._kv.reply, grows=True)

    def _delete_range(self, request: Request, message: pb.SessionRequest, payload: bytes) -> None:
        self._kv.admit_delete(payload)
        self._mutate(request, message, CommandKind.DELETE_RANGE, payload, self._kv.reply)

    def _txn(self, request: Request, message: pb.SessionRequest, payload: bytes) -> None:
        txn = self._kv.admit_txn(payload)
        if is_read_only(txn):
            request.stream.run(request, self._kv.read_txn(request.stream.caller, txn, request.deadline))
        else:
            self._mutate(request, message, CommandKind.TXN, payload, self._kv.reply, grows=needs_space(txn))

    def _compact(self, request: Request, message: pb.SessionRequest, payload: bytes) -> None:
        deadline = request.deadline
        self._kv.admit_compact(payload)
        kind, command = _session_command(message, CommandKind.COMPACT, payload)

        async def compact() -> bytes:
            result = await request.stream.caller.propose(kind, command, deadline)
            return await self._kv.compact_reply(payload, result, deadline)

        request.stream.run(request, compact())

    def _range(self, request: Request, message: pb.SessionRequest, payload: bytes) -> None:
        request.stream.read(request, self._kv.admit_range(payload))

    def _lease_grant(self, request: Request, message: pb.SessionRequest, payload: bytes) -> None:
        # If the request has no lease id, `admit_grant` picks a random one. In the rare case that another lease has this
        # id, the grant is refused.
        command = self._lease.admit_grant(payload)
        self._mutate(request, message, CommandKind.LEASE_GRANT, command, self._lease.reply, grows=True)

    def _lease_revoke(self, request: Request, message: pb.SessionRequest, payload: bytes) -> None:
        command = self._lease.admit_revoke(payload)
        self._mutate(request, message, CommandKind.LEASE_REVOKE, command, self._lease.reply)

    def _lease_keep_alive(self, request: Request, message: pb.SessionRequest, payload: bytes) -> None:
        self._quota.check_not_corrupt()
        lease = LeaseKeepAliveRequest.FromString(payload).ID
        request.stream.caller.check_renewal(lease)
        renewed = self._node.ask_lease(lease, renew=True, deadline=request.deadline)
        request.stream.wait(request, renewed, self._lease.keep_alive_reply)

    def _lease_time_to_live(self, request: Request, message: pb.SessionRequest, payload: bytes) -> None:
        request.stream.run(request, self._lease.read_time_to_live(request.stream.caller, payload, request.deadline))

    def _open(self, request: Request, message: pb.SessionRequest, payload: bytes) -> None:
        check_session_open(SessionOpen.FromString(payload))
        request.reply = _opened
        kind, command = request.stream.caller.command(CommandKind.SESSION_OPEN, payload)
        self._node.submit_for(request, kind, command, request.deadline)

    def _close(self, request: Request, message: pb.SessionRequest, payload: bytes) -> None:
        asked = SessionExpire.FromString(payload)
        # `proposer_term` stays 0: only a leader that ends expired sessions sets it.
        command = SessionExpire(sessions=asked.sessions).SerializeToString(deterministic=True)
        request.reply = _closed
        kind, command = request.stream.caller.command(CommandKind.SESSION_EXPIRE, command)
        self._node.submit_for(request, kind, command, request.deadline)

    def _mutate(
        self,
        request: Request,
        message: pb.SessionRequest,
        kind: CommandKind,
        payload: bytes,
        reply: Callable[[Result], bytes],
        *,
        grows: bool = False,
    ) -> None:
        """Have a command executed, and answer the request with its result.

        If the client has sent the request before, that attempt may have been executed before space ran out
        (`perhaps_done`). So the command is submitted again even if there is no space. If the earlier attempt was
        executed, the state machine returns the stored answer; otherwise it refuses the command because of the alarm.
        Such requests are few, so each may cost a log entry.

        Args:
            reply: makes the answer from the result.
            grows: whether the command needs space.
        """
        kind, payload = _session_command(message, kind, payload)
        auth = self._node.machine.auth
        # Authentication may be on when the command is applied. A certificate's user cannot log in and try again then.
        if auth.enabled or (auth.users and request.stream.caller.common_name):
            kind, payload = request.stream.caller.command(kind, payload)
        if grows:
            perhaps_done = message.perhaps_done and message.session > 0
            try:
                lacks_space = self._quota.is_reached()
            except NoSpace:
                if not perhaps_done:
                    raise
                lacks_space = False
            if lacks_space:
                call = self._propose_when_it_fits(request, kind, payload, reply, perhaps_done=perhaps_done)
                request.stream.run(request, call)
                return
        request.reply = reply
        self._node.submit_for(request, kind, payload, request.deadline)

    async def _propose_when_it_fits(
        self,
        request: Request,
        kind: CommandKind,
        payload: bytes,
        reply: Callable[[Result], bytes],
        *,
        perhaps_done: bool,
    ) -> bytes:
        try:
            await self._quota.wait_for_space(request.size)
        except NoSpace:
            if not perhaps_done:
                raise
        return reply(await self._node.propose(kind, payload, request.deadline))


def _session_command(message: pb.SessionRequest, kind: CommandKind, payload: bytes) -> tuple[CommandKind, bytes]:
    """The command for a mutation. If the message has a session and a sequence number, a SESSION_CALL contains it."""
    session, seq = message.session, message.seq
    if not (session or seq):
        return kind, payload
    first_incomplete = message.first_incomplete  # the client has the answers to all lower sequence numbers
    check_session_call(session, seq, first_incomplete, kind)
    return CommandKind.SESSION_CALL, encode_session_call(session, seq, first_incomplete, kind, payload)


def _opened(result: Result) -> bytes:
    if isinstance(result, Refusal):
        raise Refused(result)
    assert isinstance(result, SessionOpened), "a result of another command"
    return result.SerializeToString()


def _closed(result: Result) -> bytes:
    if isinstance(result, Refusal):
        raise Refused(result)
    assert isinstance(result, Done), "a result of another command"
    return b""
