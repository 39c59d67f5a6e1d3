"""The Lease service. The keys attached to a lease are deleted together when the client stops renewing it.

    LeaseGrant, LeaseRevoke             are replicated through the Raft log
    LeaseKeepAlive, LeaseTimeToLive     are forwarded to the leader, the only node that tracks lease deadlines (see
                                        `raftkv.replica.leases.manager`)
    LeaseLeases                         reads this node's state, linearizably

The API is the same as etcd's v3 Lease. The Session service, which carries the requests of raftkv's SDK over one
stream, reuses some methods of this service. In all methods, `raw` is the serialized request.

A `Caller` represents the client behind a request. The `Caller` checks the client's permissions, and proposes commands
on the client's behalf. `Access.caller` returns the `Caller` of a request.

In the messages, `TTL` is etcd's field in whole seconds, and `ttl_ms` is raftkv's more precise addition.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import deque
from functools import partial
from itertools import islice

from raftkv._pb.kv_pb2 import Compare, TxnRequest, TxnResponse
from raftkv._pb.lease_pb2 import (
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    LeaseStatus,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)
from raftkv.common.lock_keys import IN_GRANT_BYTES_MAX, contender_key, join_txn
from raftkv.replica.leases.lessor import LeaseTimeLeft
from raftkv.rpc.buffers import Payload, payload_of
from raftkv.server.auth.access import Access, Caller, RequiredLogin
from raftkv.server.load.limits import request_limits
from raftkv.server.load.pools import ReplicatedPool
from raftkv.server.node_api import NodeApi, fill_header
from raftkv.server.services.background_reads import BackgroundReads
from raftkv.server.services.methods import Context, Service, ServiceMethod, Stream, deadline_of
from raftkv.server.services.quota import StorageQuota
from raftkv.state.commands import CommandKind
from raftkv.state.records.leases import TTL_MS_MIN, granted_ttl_ms
from raftkv.state.results import Refusal, RefusalCode, Refused, Result
from raftkv.state.validate import check_lease_grant, check_size

MIN_TTL_IN_ELECTION_TIMEOUTS = 3
"""The minimum TTL of a lease, in election timeouts. It ensures that a failover alone never makes a lease expire."""
LEASES_MAX = 1_000_000
"""The limit on the number of leases in the cluster. Every node keeps all leases in memory."""
PENDING_KEEP_ALIVES_MAX = 4_096
"""The node stops reading from a stream while that stream has this many keepalives in flight."""
REQUESTED_LOCKS_MAX = 256


class LeaseService:
    """Serves raftkv.v1.Lease, which has the same methods as etcdserverpb.Lease."""

    def __init__(self, node: NodeApi, access: Access, quota: StorageQuota, reads: BackgroundReads) -> None:
        self._node = node
        self._access = access
        # `StorageQuota` rejects requests if there is no space left or the nodes disagree about the data.
        self._quota = quota
        # `BackgroundReads` reads this node's state, in a thread if necessary.
        self._reads = reads
        self._limits = request_limits(node.config)
        self._ttl_ms_min = max(TTL_MS_MIN, MIN_TTL_IN_ELECTION_TIMEOUTS * node.config.election_ms)
        self.pool = ReplicatedPool("leases_max", LEASES_MAX, lambda: node.machine.leases, node.clock)
        # A lease grant may also request a lock. This set holds the names of the locks that were requested in that way
        # since the last call of `encode_lock_result`.
        self._requested_locks: set[bytes] = set()

    def service(self) -> Service:
        """Return the service definition to register with the server."""
        return Service(
            ("raftkv.v1.Lease", "etcdserverpb.Lease"),
            (
                ServiceMethod("LeaseGrant", self.grant, mutates=True, login=RequiredLogin.ANY_USER),
                ServiceMethod("LeaseRevoke", self.revoke, mutates=True, login=RequiredLogin.ANY_USER),
                ServiceMethod("LeaseKeepAlive", bidi=self.keep_alive, login=RequiredLogin.ANY_USER),
                ServiceMethod("LeaseTimeToLive", self.time_to_live, login=RequiredLogin.ANY_USER),
                ServiceMethod(
                    "LeaseLeases", self.leases, login=RequiredLogin.ANY_USER, strict_login=RequiredLogin.ROOT
                ),
            ),
        )

    async def grant(self, raw: bytes, context: Context) -> bytes:
        """Create a lease."""
        deadline = deadline_of(context)
        caller = self._access.caller(context)
        payload = self.build_grant_command(caller, raw)
        await self._quota.check_space(len(raw))
        while True:
            result = await caller.propose(CommandKind.LEASE_GRANT, payload, deadline)
            id_exists = isinstance(result, Refusal) and result.code is RefusalCode.LEASE_EXISTS
            # Retry only if a random ID was already in use. An ID that the client has chosen is never replaced.
            if not id_exists or LeaseGrantRequest.FromString(raw).ID:
                return self.encode_result(result)
            # The random ID is in use, so retry with a new random ID.
            payload = self.build_grant_command(caller, raw)

    async def revoke(self, raw: bytes, context: Context) -> bytes:
        """Revoke a lease and delete its keys."""
        payload = self.build_revoke_command(raw)
        caller = self._access.caller(context)
        return self.encode_result(await caller.propose(CommandKind.LEASE_REVOKE, payload, deadline_of(context)))

    async def keep_alive(self, stream: Stream) -> None:
        """Renew one lease per request. Responses are sent in request order.

        If a lease's grant or revocation is queued behind a large write, its renewal has to wait for that write, and
        holds up the later responses on the same stream. Renewals on the node's other streams can then take up to half a
        second, because the node has only one request to the leader in flight, and waits that long before it sends the
        next.
        """
        node = self._node
        caller = self._access.caller(stream.context)
        pending_renewals: deque[asyncio.Future[LeaseTimeLeft]] = deque()
        # This event is set when `pending_renewals` or `input_closed` changes.
        state_changed = asyncio.Event()
        # `input_closed` becomes True when the client has half-closed the stream.
        input_closed = False

        async def send_responses() -> None:
            while True:
                while pending_renewals:
                    time_left = await pending_renewals[0]
                    pending_renewals.popleft()
                    await stream.write(self.encode_keep_alive_response(time_left))
                    state_changed.set()
                if input_closed:
                    return
                state_changed.clear()
                await state_changed.wait()

        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(send_responses())
                while (raw := await stream.read()) is not None:
                    self._quota.check_not_corrupt()
                    request = LeaseKeepAliveRequest.FromString(raw)
                    # A failed permission check is repeated once this node has caught up with the leader.
                    await caller.check_with_catch_up(partial(caller.check_may_renew, request.ID), deadline=None)
                    # `ask_lease` sends the renewal to the leader, and returns a future for the leader's response.
                    pending_renewals.append(
                        node.ask_lease(request.ID, renew=True, deadline=deadline_of(stream.context))
                    )
                    state_changed.set()
                    while len(pending_renewals) >= PENDING_KEEP_ALIVES_MAX:
                        state_changed.clear()
                        await state_changed.wait()
                input_closed = True
                state_changed.set()
        finally:
            for future in pending_renewals:
                # The stream has ended, so the leader's response to this renewal is no longer needed.
                node.abandon(future)

    async def time_to_live(self, raw: bytes, context: Context) -> Payload:
        """Return a lease's remaining time and, if requested, its keys."""
        caller = self._access.caller(context)
        request = LeaseTimeToLiveRequest.FromString(raw)
        time_left = await self.ask_time_left(request, deadline_of(context))
        return await self.encode_time_to_live(caller, request, time_left, context)

    async def ask_time_left(self, request: LeaseTimeToLiveRequest, deadline: float | None) -> LeaseTimeLeft:
        """Ask the leader for the lease's remaining time. This is the first half of `time_to_live`."""
        node = self._node
        future = node.ask_lease(request.ID, renew=False, deadline=deadline)
        try:
            if request.keys:
                # The lease's keys are read from this node's state, so first wait until all committed entries are
                # applied.
                await node.read_barrier(deadline)
            return await future
        finally:
            # Make the node stop tracking the future. If it has failed, `abandon` also retrieves its exception, which
            # asyncio would otherwise log.
            node.abandon(future)

    async def encode_time_to_live(
        self, caller: Caller, request: LeaseTimeToLiveRequest, time_left: LeaseTimeLeft, context: Context | None
    ) -> Payload:
        """Return the serialized LeaseTimeToLive response. This is the second half of `time_to_live`.

        If the request asks for the lease's keys, check the caller's permission and read the keys.
        """
        node = self._node
        readable_ranges = caller.rights().read
        # Listing the keys requires read permission for all keys attached to the lease.
        caller.require(not request.keys or node.machine.lease_is_within(request.ID, readable_ranges))
        response = LeaseTimeToLiveResponse(ID=request.ID, TTL=-1)
        # `granted_ms` is 0 if the lease does not exist.
        if time_left.granted_ms:
            response.TTL = time_left.remaining_ms // 1000
            response.ttl_ms = time_left.remaining_ms
            response.grantedTTL = time_left.granted_ms // 1000
            response.granted_ttl_ms = time_left.granted_ms
        response.header.revision = node.machine.revision
        fill_header(node, response.header)
        if time_left.granted_ms and request.keys:
            keys = await self._reads.lease_keys(request.ID, LeaseTimeToLiveResponse.KEYS_FIELD_NUMBER, context)
            return payload_of([response.SerializeToString(), *keys])
        return response.SerializeToString()

    async def leases(self, raw: bytes, context: Context) -> bytes:
        """List all leases, in the order of their ids."""
        # The request has no fields. It is parsed only to reject malformed bytes.
        LeaseLeasesRequest.FromString(raw)
        node = self._node
        await node.read_barrier(deadline_of(context))
        response = LeaseLeasesResponse()
        response.header.revision = node.machine.revision
        fill_header(node, response.header)
        leases = node.machine.leases
        # The lambda runs in a thread. `list(leases)` is atomic under the GIL, so the event loop cannot change the
        # leases while their IDs are copied.
        statuses = await self._reads.lease_list(lambda: _encode_statuses(list(leases)), 12 * len(leases), context)
        return response.SerializeToString() + statuses

    # The methods below are shared with the Session service.

    def build_grant_command(self, caller: Caller, raw: bytes) -> bytes:
        """Validate a grant request, and return the command to propose.

        A missing id is replaced with a random one, and a TTL below the minimum is raised to the minimum.

        Raises:
            InvalidRequest: the request or the time to live is too large.
            TooManyRequests: the cluster has too many leases.
        """
        check_size(len(raw), self._limits)
        request = LeaseGrantRequest.FromString(raw)
        check_lease_grant(request)
        lease = request.ID or self._node.environment.random.randrange(1, 1 << 63)
        if lease not in self._node.machine.leases:
            self.pool.claim(caller.rate_limit_key, lease, self._node.config.request_timeout_s)
        # Build a new message, so that unknown fields from the client do not end up in the Raft log.
        return LeaseGrantRequest(
            ID=lease,
            TTL=request.TTL,
            ttl_ms=granted_ttl_ms(request, self._ttl_ms_min),
            never_renewed=request.never_renewed,
        ).SerializeToString(deterministic=True)

    def build_lock_command(self, raw: bytes) -> bytes | None:
        """Return the serialized transaction that requests the lock named in a lease grant, using the new lease.

        `raw` must be a valid grant request. Return None if it names no lock, has no positive lease ID, or if the lock's
        name or value is too long. The client then sends its own transaction, to which the usual limits apply.
        """
        request = LeaseGrantRequest.FromString(raw)
        name = request.lock_name
        value = request.lock_value
        lease = request.ID
        if not name or lease <= 0 or len(name) + len(value) > IN_GRANT_BYTES_MAX:
            return None
        if len(key := contender_key(name, lease)) > self._limits.key_bytes_max:
            return None
        join = join_txn(name, lease, value, if_free=request.lock_if_free)
        if name in self._requested_locks:
            # Another request for this lock is already in flight on this node, so the lock will probably not be free.
            # Skip the check for a free lock, and join the queue directly.
            return join.SerializeToString()
        if len(self._requested_locks) >= REQUESTED_LOCKS_MAX:
            self._requested_locks.clear()
        self._requested_locks.add(name)
        txn = TxnRequest()
        # First test whether the lock's queue is empty, and if so, only put the key. That case needs no sorted range
        # read, and takes the fast path in `simple_txns`.
        txn.compare.add(key=name + b"/", range_end=name + b"0", target=Compare.CREATE, create_revision=0)
        put = txn.success.add().request_put
        put.key = key
        put.value = value
        put.lease = lease
        txn.failure.add().request_txn.CopyFrom(join)
        return txn.SerializeToString()

    def encode_lock_result(self, result: Result) -> bytes:
        """Encode the result of the transaction from `build_lock_command` as extra fields of a `LeaseGrantResponse`.

        Return b"" if the state machine rejected the transaction. The client then sends its own transaction, and gets
        the error from that.
        """
        self._requested_locks.clear()
        if not isinstance(result, TxnResponse):
            return b""
        if len(result.responses) > 1:
            # The command was a plain `join_txn`, without the enclosing check for a free lock.
            return LeaseGrantResponse(joined=result.SerializeToString()).SerializeToString()
        if result.succeeded:
            return LeaseGrantResponse(fence=result.header.revision).SerializeToString()
        joined = result.responses[0].response_txn
        joined.header.revision = result.header.revision
        return LeaseGrantResponse(joined=joined.SerializeToString()).SerializeToString()

    def build_revoke_command(self, raw: bytes) -> bytes:
        """Validate a request to revoke a lease, and return the command to propose.

        Raises:
            InvalidRequest: the request is too large.
            Corrupt: nodes disagree about the data.
        """
        check_size(len(raw), self._limits)
        request = LeaseRevokeRequest.FromString(raw)
        self._quota.check_not_corrupt()
        return LeaseRevokeRequest(ID=request.ID).SerializeToString()

    def encode_keep_alive_response(self, time_left: LeaseTimeLeft) -> bytes:
        """Return the serialized keepalive response, given the leader's result for the renewal.

        A renewed lease has its whole granted TTL left. A TTL of 0 means that the lease does not exist.
        """
        node = self._node
        response = LeaseKeepAliveResponse(
            ID=time_left.lease, TTL=time_left.granted_ms // 1000, ttl_ms=time_left.granted_ms
        )
        response.header.revision = node.machine.revision
        fill_header(node, response.header)
        return response.SerializeToString()

    def encode_result(self, result: Result) -> bytes:
        """Return the serialized response for the result of a grant or revoke command.

        Raises:
            Refused: the state machine has refused the command.
        """
        if isinstance(result, Refusal):
            raise Refused(result)
        assert isinstance(result, LeaseGrantResponse | LeaseRevokeResponse), "expected a grant or revoke result"
        fill_header(self._node, result.header)
        return result.SerializeToString()


def _encode_statuses(lease_ids: list[int]) -> bytes:
    """Return a serialized `LeaseLeasesResponse` that lists `lease_ids` in ascending order, and has no header.

    This function runs in a thread. It sorts and encodes in small parts, so that no single call holds the GIL for long.
    """
    runs = [sorted(lease_ids[first : first + 10_000]) for first in range(0, len(lease_ids), 10_000)]
    in_order = heapq.merge(*runs)
    parts = []
    while statuses := [LeaseStatus(ID=lease) for lease in islice(in_order, 1000)]:
        parts.append(LeaseLeasesResponse(leases=statuses).SerializeToString())
    return b"".join(parts)
