"""The Session service: one gRPC stream that carries the requests of raftkv's SDK, and their responses, in batches.

Batching matters because handling a gRPC message takes more CPU time than serving a request. The module
`session_stream` implements the batching. This module has one handler for each kind of request, such as Put.

A client can open a *session* and give each of its mutations a sequence number. Such a mutation enters the Raft log
wrapped in a SESSION_CALL command, and is executed only once even if the client retries it. The state machine stores the
result for such retries.

A message may be 512 KiB larger than the largest request. A larger one ends the stream with RESOURCE_EXHAUSTED, whereas
an oversized request within a message fails alone.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable
from functools import cached_property, partial

from raftkv._pb import session_pb2 as pb
from raftkv._pb.kv_pb2 import TxnRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest
from raftkv._pb.state_pb2 import SessionExpire, SessionOpen, SessionOpened
from raftkv.rpc.buffers import Payload
from raftkv.server.auth.access import Access, RequiredLogin, refusal_error
from raftkv.server.errors import InvalidField, NoSpace
from raftkv.server.load.limits import Inflight, unlimited_inflight
from raftkv.server.load.pools import UNKNOWN_OUTCOME_S, ReplicatedPool
from raftkv.server.node_api import NodeApi
from raftkv.server.services.background_reads import BackgroundReads
from raftkv.server.services.kv import KVService
from raftkv.server.services.lease import LeaseService
from raftkv.server.services.load_limits import LoadLimits
from raftkv.server.services.lock_waiters import LockWaiters
from raftkv.server.services.methods import REQUEST_TYPES, MethodCounts, Service, ServiceMethod, Stream
from raftkv.server.services.quota import StorageQuota
from raftkv.server.services.session_stream import Read, RequestHandler, Route, SessionStreamHandler, StreamRequest
from raftkv.state.commands import CommandKind, encode_session_call
from raftkv.state.results import Done, LazyResponse, Refusal, RefusalCode, Refused, Result
from raftkv.state.transactions.txn import is_read_only, is_serializable, needs_space
from raftkv.state.validate import check_session_call, check_session_open

SESSIONS_MAX = 50_000
"""The cluster's limit on sessions. Beyond this number, a caller may open a session only if it holds few.

The state machine's own limit is twice as high, because several nodes may admit requests at the same time.
"""
CLOSED_SESSIONS_MAX = 1_000
"""The maximum number of sessions that one request may close."""
HURRY_TICKS = 10
"""A request to join the queue of a lock is never held back if its deadline is fewer than this many ticks away."""


class SessionService:
    """Serves raftkv.v1.Session, which etcd does not have."""

    def __init__(
        self,
        node: NodeApi,
        access: Access,
        kv: KVService,
        lease: LeaseService,
        lock_waiters: LockWaiters,
        reads: BackgroundReads,
        quota: StorageQuota,
        load_limits: LoadLimits,
        counts: dict[str, MethodCounts],
    ) -> None:
        """
        Args:
            access: identifies the user behind a stream. The resulting `caller` checks that user's permissions.
            reads: reads this node's state, in a thread if necessary.
            quota: checks for free space, and for active NOSPACE and CORRUPT alarms.
            admission: holds the limits on in-flight requests and on request rates.
            counts: the request counters of each gRPC method, by method name.
        """
        self._node = node
        self._access = access
        self._kv = kv
        self._lease = lease
        self._lock_waiters = lock_waiters
        self._reads = reads
        self._quota = quota
        self._load_limits = load_limits
        self._counts = counts
        self._pool = ReplicatedPool("sessions_max", SESSIONS_MAX, lambda: node.machine.sessions, node.clock)
        for name in ("Open", "Close"):
            # The metric labels are the call type, the service and the method.
            counts[f"raftkv.v1.Session/{name}"] = MethodCounts(labels=("unary", "raftkv.v1.Session", name))

    @cached_property
    def _routes(self) -> dict[int, Route]:
        """Each method's handler, counters and limits, by method number.

        The routes are built lazily, after all services have registered their counters.
        """
        # The in-flight limits for writes and for reads. Keepalives are exempt from all limits.
        writes = self._load_limits.inflight
        reads = self._load_limits.inflight_reads
        rate_limiter = self._load_limits.rate_limiter

        def route(name: str, handler: RequestHandler, inflight: Inflight | None) -> Route:
            counts = self._counts[f"raftkv.v1.{name}"]
            if inflight is None:
                return Route(handler, counts, inflight=unlimited_inflight(), rate_limiter=None)
            request_type = REQUEST_TYPES.get(name.partition("/")[2])
            durations = self._node.measures.requests[request_type] if request_type else None
            return Route(handler, counts, inflight, rate_limiter, durations)

        return {
            pb.SESSION_METHOD_PUT: route("KV/Put", self._put, writes),
            pb.SESSION_METHOD_DELETE_RANGE: route("KV/DeleteRange", self._delete_range, writes),
            pb.SESSION_METHOD_TXN: route("KV/Txn", self._txn, writes),
            pb.SESSION_METHOD_COMPACT: route("KV/Compact", self._compact, writes),
            pb.SESSION_METHOD_RANGE: route("KV/Range", self._range, reads),
            pb.SESSION_METHOD_LEASE_GRANT: route("Lease/LeaseGrant", self._lease_grant, writes),
            pb.SESSION_METHOD_LEASE_REVOKE: route("Lease/LeaseRevoke", self._lease_revoke, writes),
            pb.SESSION_METHOD_LEASE_KEEP_ALIVE: route("Lease/LeaseKeepAlive", self._lease_keep_alive, inflight=None),
            pb.SESSION_METHOD_LEASE_TIME_TO_LIVE: route("Lease/LeaseTimeToLive", self._lease_time_to_live, reads),
            pb.SESSION_METHOD_OPEN: route("Session/Open", self._open, writes),
            pb.SESSION_METHOD_CLOSE: route("Session/Close", self._close, writes),
        }

    def service(self) -> Service:
        """Return the service for registration with the gRPC server."""
        return Service(
            ("raftkv.v1.Session",),
            (ServiceMethod("Stream", bidi=self.stream, mutates=True, login=RequiredLogin.ANY_USER),),
        )

    async def stream(self, stream: Stream) -> None:
        """Serve the stream of one client until the stream closes."""
        handler = SessionStreamHandler(self._node, self._access, self._reads, self._load_limits, stream, self._routes)
        await handler.run_to_end()

    # Request handlers. `payload` is the serialized request, such as a PutRequest. `message` is the envelope in which
    # the payload arrived. `request` tracks the call until the response is sent.
    #
    # The node's `submit_with_waiter` proposes a command and later passes the result to `request`. The client then gets
    # `request.encode_result(result)` as the response. `caller.wrap_with_identity` adds the user's identity to a
    # command, so that the state machine can check that user's permissions.

    def _put(self, request: StreamRequest, message: pb.SessionRequest, payload: bytes) -> None:
        self._kv.validate_put(payload)
        self._mutate(request, message, CommandKind.PUT, payload, self._kv.encode_result, uses_space=True)

    def _delete_range(self, request: StreamRequest, message: pb.SessionRequest, payload: bytes) -> None:
        self._kv.validate_delete(payload)
        self._mutate(request, message, CommandKind.DELETE_RANGE, payload, self._kv.encode_result)

    def _txn(self, request: StreamRequest, message: pb.SessionRequest, payload: bytes) -> None:
        txn = self._kv.parse_txn(payload)
        uses_space = needs_space(txn)
        only_reads = not uses_space and is_read_only(txn)
        request.durations = self._node.measures.requests["ReadonlyTxn" if only_reads else "Txn"]
        if only_reads:

            async def read() -> Payload:
                request.stream.caller.check_txn(txn)
                return await self._reads.txn(txn, request.stream.context)

            request.stream.respond_with_read(request, read, is_serializable=is_serializable(txn))
            return
        unchecked = txn if self._reads.may_be_too_much_work(txn) else None
        self._mutate(
            request,
            message,
            CommandKind.TXN,
            payload,
            self._kv.encode_result,
            uses_space=uses_space,
            unchecked=unchecked,
        )

    def _compact(self, request: StreamRequest, message: pb.SessionRequest, payload: bytes) -> None:
        deadline = request.deadline
        self._kv.validate_compact(payload)
        kind, command = _session_command(message, CommandKind.COMPACT, payload)
        self._check_has_owner(message.session)

        async def compact() -> bytes:
            result = await request.stream.caller.propose(kind, command, deadline)
            # If the request sets `physical`, this also waits until the compacted data is removed from disk.
            return await self._kv.finish_compact(payload, result, deadline)

        request.stream.respond_in_task(request, compact())

    def _range(self, request: StreamRequest, message: pb.SessionRequest, payload: bytes) -> None:
        read = self._kv.parse_range(payload)
        request.stream.respond_with_read(request, read, is_serializable=read.serializable)

    def _lease_grant(self, request: StreamRequest, message: pb.SessionRequest, payload: bytes) -> None:
        # If the request has no lease id, `build_grant_command` picks a random one. Should that id be in use already,
        # the grant is refused.
        command = self._lease.build_grant_command(request.stream.caller, payload)
        encode = self._lease.encode_result
        lock = self._lease.build_lock_command(payload)
        self._mutate(request, message, CommandKind.LEASE_GRANT, command, encode, uses_space=True, lock=lock)

    def _can_join_later(self, request: StreamRequest, payload: bytes) -> bool:
        """Return whether a grant that joins a lock's queue can wait for the next command to share its log entry.

        If a call already waits for the lock, a release must be committed before the new contender's turn comes. An
        entry of its own would thus gain the contender nothing, but would delay a release that arrives just after it.
        """
        grant = LeaseGrantRequest.FromString(payload)
        if grant.lock_if_free or not self._lock_waiters.is_awaited(grant.lock_name):
            return False
        hurry_s = HURRY_TICKS * self._node.config.tick_ms / 1000
        return request.deadline is None or request.deadline > asyncio.get_running_loop().time() + hurry_s

    def _grant_and_lock(
        self, request: StreamRequest, kind: CommandKind, grant: bytes, lock: bytes, can_wait: bool
    ) -> None:
        """Submit a lease grant, followed by the transaction `lock`, which requests a lock using the new lease.

        Respond as soon as the grant has been applied. The two commands nearly always share a log entry. If they do not,
        the response lacks the transaction's result, and the client must find out the outcome itself.

        The transaction needs no session for deduplication. If it is repeated, it finds that its key already exists, or
        that the lease is gone.
        """
        node = self._node
        lock_command = (CommandKind.TXN, lock)
        if kind == CommandKind.AS_USER:
            lock_command = request.stream.caller.wrap_with_identity(*lock_command)
        granted: asyncio.Future[Result] = asyncio.Future()
        locked: asyncio.Future[Result] = asyncio.Future()
        node.submit_with_waiter(granted, kind, grant, request.deadline, can_wait)
        # Submit the second command in an empty `contextvars` context, which has no trace. Otherwise the request's trace
        # would show the steps of the shared log entry twice.
        contextvars.Context().run(node.submit_with_waiter, locked, *lock_command, request.deadline, can_wait)
        lock_fields = b""

        def collect(_: object) -> None:
            nonlocal lock_fields
            if not locked.done():
                node.abandon(locked)
            elif locked.exception() is None:
                lock_fields = self._lease.encode_lock_result(locked.result())

        def encode(result: Result) -> bytes:
            # `lock_fields` holds the result of the lock transaction. These fields are appended to the encoded bytes and
            # not set in `result`, because the session stores `result` for retries.
            return self._lease.encode_result(result) + lock_fields

        granted.add_done_callback(collect)
        request.stream.respond_when_done(request, granted, encode)

    def _lease_revoke(self, request: StreamRequest, message: pb.SessionRequest, payload: bytes) -> None:
        command = self._lease.build_revoke_command(payload)
        self._mutate(request, message, CommandKind.LEASE_REVOKE, command, self._lease.encode_result)

    def _lease_keep_alive(self, request: StreamRequest, message: pb.SessionRequest, payload: bytes) -> None:
        self._quota.check_not_corrupt()
        lease_id = LeaseKeepAliveRequest.FromString(payload).ID
        # A renewal requires write permission for the lease's keys.
        request.stream.caller.check_may_renew(lease_id)
        # `ask_lease` sends the renewal to the leader.
        renewal = self._node.ask_lease(lease_id, renew=True, deadline=request.deadline)
        request.stream.respond_when_done(request, renewal, self._lease.encode_keep_alive_response)

    def _lease_time_to_live(self, request: StreamRequest, message: pb.SessionRequest, payload: bytes) -> None:
        stream = request.stream
        query = LeaseTimeToLiveRequest.FromString(payload)

        async def ask() -> Payload | Read:
            time_left = await self._lease.ask_time_left(query, request.deadline)
            read = partial(self._lease.encode_time_to_live, stream.caller, query, time_left, stream.context)
            return read if query.keys else await read()

        stream.respond_in_task(request, ask())

    def _open(self, request: StreamRequest, message: pb.SessionRequest, payload: bytes) -> None:
        open_request = SessionOpen.FromString(payload)
        check_session_open(open_request)
        # Unknown fields are dropped, because they could make the proposed command exceed the limit on a request's size.
        open_request.DiscardUnknownFields()
        caller = request.stream.caller
        kind, command = caller.wrap_with_identity(CommandKind.SESSION_OPEN, open_request.SerializeToString())
        holder = caller.rate_limit_key
        owned = self._node.machine.session_counts[holder] if isinstance(holder, int) else 0
        resolve = partial(self._pool.resolve, self._pool.claim(holder, None, UNKNOWN_OUTCOME_S, owned))

        def encode(result: Result) -> bytes:
            resolve(result.session if isinstance(result, SessionOpened) else 0)
            return _encode_open_response(result)

        request.encode_result = encode
        request.on_not_executed = partial(resolve, 0)
        self._node.submit_with_waiter(request, kind, command, request.deadline)

    def _close(self, request: StreamRequest, message: pb.SessionRequest, payload: bytes) -> None:
        close_request = SessionExpire.FromString(payload)
        if len(close_request.sessions) > CLOSED_SESSIONS_MAX:
            raise InvalidField("sessions", f"one request can close at most {CLOSED_SESSIONS_MAX}")
        # Copy only `sessions`. A client must not set `proposer_term`, which marks an expiry proposed by the leader.
        command = SessionExpire(sessions=close_request.sessions).SerializeToString(deterministic=True)
        request.encode_result = _encode_close_response
        kind, command = request.stream.caller.wrap_with_identity(CommandKind.SESSION_EXPIRE, command)
        self._node.submit_with_waiter(request, kind, command, request.deadline)

    def _check_has_owner(self, session: int) -> None:
        """Reject a session that was opened before authentication was enabled, and therefore has no owner.

        Otherwise the first user to send a request in that session would become its owner.
        """
        machine = self._node.machine
        if machine.auth.enabled and session not in machine.session_owners and session in machine.sessions:
            raise refusal_error(self._node, RefusalCode.SESSION_EXPIRED)

    def _mutate(
        self,
        request: StreamRequest,
        message: pb.SessionRequest,
        kind: CommandKind,
        payload: bytes,
        encode_result: Callable[[Result], bytes],
        *,
        uses_space: bool = False,
        unchecked: TxnRequest | None = None,
        lock: bytes | None = None,
    ) -> None:
        """Submit a command, and respond with its result.

        `message.perhaps_done` marks a retry whose earlier attempt may have been executed. Such a retry is submitted
        even if there is no space left, because the client must learn the outcome. If the earlier attempt was executed,
        the state machine returns the stored result. Otherwise the NOSPACE alarm rejects the command. Each such retry
        adds a log entry despite the lack of space. That is acceptable, because these retries are rare.

        Args:
            encode_result: encodes the result as the response.
            uses_space: whether the command needs space under the storage quota.
            unchecked: the transaction, if it has yet to pass `KVService.check_work`.
            lock: for a lease grant, the transaction that requests a lock using the new lease; see `_grant_and_lock`. It
                is not submitted if the storage quota may lack space, or if it would exceed the limit on in-flight
                bytes.
        """
        kind, payload = _session_command(message, kind, payload)
        auth = self._node.machine.auth
        # Authentication may become enabled between now and the time the command is applied. The state machine would
        # then reject a command that names no user. A client with a password recovers by logging in and retrying. A
        # client that is known only by its certificate's common name cannot log in. So as soon as any user exists, such
        # a client's identity is attached even while authentication is disabled.
        if auth.enabled or (auth.users and request.stream.caller.common_name):
            kind, payload = request.stream.caller.wrap_with_identity(kind, payload)
            self._check_has_owner(message.session)
        perhaps_done = may_lack_space = False
        if uses_space or unchecked is not None:
            perhaps_done = message.perhaps_done and message.session > 0
            try:
                # `may_lack_space` raises `NoSpace` if the NOSPACE alarm is already active.
                may_lack_space = uses_space and self._quota.may_lack_space()
            except NoSpace:
                if not perhaps_done:
                    raise
        if not may_lack_space and unchecked is None:
            if lock is None or not request.stream.try_to_grow(request, len(lock)):
                request.encode_result = encode_result
                self._node.submit_with_waiter(request, kind, payload, request.deadline)
            else:
                self._grant_and_lock(request, kind, payload, lock, self._can_join_later(request, message.payload))
            return

        async def wait_and_propose() -> bytes | LazyResponse:
            try:
                if unchecked is not None:
                    await self._kv.check_work(request.stream.caller, unchecked, request.deadline)
                if may_lack_space:
                    await self._quota.wait_for_space(request.size)
            except NoSpace:
                if not perhaps_done:
                    raise
            except InvalidField as error:
                if perhaps_done:
                    # An earlier attempt may have passed `check_work` and been executed, because the transaction's
                    # ranges may have held fewer keys then.
                    error.executed = "unknown"
                raise
            result = await self._node.propose(kind, payload, request.deadline)
            return result if isinstance(result, LazyResponse) else encode_result(result)

        request.stream.respond_in_task(request, wait_and_propose())


def _session_command(message: pb.SessionRequest, kind: CommandKind, payload: bytes) -> tuple[CommandKind, bytes]:
    """Return the command for a mutation, wrapped in a SESSION_CALL if the message has a session and sequence number."""
    session = message.session
    seq = message.seq
    if not (session or seq):
        return kind, payload
    # The client has the responses to all sequence numbers below `first_incomplete`.
    first_incomplete = message.first_incomplete
    check_session_call(session, seq, first_incomplete, kind)
    return CommandKind.SESSION_CALL, encode_session_call(session, seq, first_incomplete, kind, payload)


def _encode_open_response(result: Result) -> bytes:
    if isinstance(result, Refusal):
        raise Refused(result)
    assert isinstance(result, SessionOpened), "expected the result of SESSION_OPEN"
    return result.SerializeToString()


def _encode_close_response(result: Result) -> bytes:
    if isinstance(result, Refusal):
        raise Refused(result)
    assert isinstance(result, Done), "expected the result of SESSION_EXPIRE"
    return b""
