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
from raftkv.server.errors import WrongVersion
from raftkv.server.load.limits import request_limits
from raftkv.server.load.pools import ReplicatedPool
from raftkv.server.node_api import NodeApi, fill_header
from raftkv.server.services.background_reads import BackgroundReads
from raftkv.server.services.methods import Context, Service, ServiceMethod, Stream, deadline_of
from raftkv.server.services.quota import StorageQuota
from raftkv.state.commands import CommandKind
from raftkv.state.leases import TTL_MS_MIN, granted_ttl_ms
from raftkv.state.results import Refusal, RefusalCode, Refused, Result
from raftkv.state.validate import check_lease_grant, check_size

MIN_TTL_IN_ELECTION_TIMEOUTS = 3
"""A TTL is at least this many election timeouts, so that a failover alone never makes a lease expire."""
NEGATIVE_IDS_FEATURE_LEVEL = 2
"""The first feature level (version of the log entry format) that allows negative lease ids."""
LEASES_MAX = 1_000_000
"""The limit on the leases of the cluster. Every node keeps all of them in memory."""
PENDING_KEEP_ALIVES_MAX = 4_096
"""The node stops reading from a stream while that stream has this many keepalives in flight."""
REQUESTED_LOCKS_MAX = 256


class LeaseService:
    """Serves raftkv.v1.Lease, which has the same methods as etcdserverpb.Lease."""

    def __init__(self, node: NodeApi, access: Access, quota: StorageQuota, reads: BackgroundReads) -> None:
        self._node = node
        self._access = access
        self._quota = quota  # refuses requests if there is no space left or the nodes disagree about the data
        self._reads = reads  # reads this node's state, in a thread if necessary
        self._limits = request_limits(node.config)
        self._ttl_ms_min = max(TTL_MS_MIN, MIN_TTL_IN_ELECTION_TIMEOUTS * node.config.election_ms)
        self.pool = ReplicatedPool("leases_max", LEASES_MAX, lambda: node.machine.leases, node.clock)
        self._requested_locks: set[bytes] = set()  # the names in grants since the last result of joining a lock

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
            if not id_exists or LeaseGrantRequest.FromString(raw).ID:  # an id chosen by the client is never replaced
                return self.encode_result(result)
            payload = self.build_grant_command(caller, raw)  # the random id is in use, so retry with a new one

    async def revoke(self, raw: bytes, context: Context) -> bytes:
        """Revoke a lease and delete its keys."""
        payload = self.build_revoke_command(raw)
        caller = self._access.caller(context)
        return self.encode_result(await caller.propose(CommandKind.LEASE_REVOKE, payload, deadline_of(context)))

    async def keep_alive(self, stream: Stream) -> None:
        """Renew one lease per request. Responses are sent in request order."""
        node = self._node
        caller = self._access.caller(stream.context)
        pending_renewals: deque[asyncio.Future[LeaseTimeLeft]] = deque()
        state_changed = asyncio.Event()  # set when `pending_renewals` or `input_closed` changes
        input_closed = False  # whether the client has half-closed the stream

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
                    # `ask_lease` sends the renewal to the leader, and returns a future for the answer.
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
                node.abandon(future)  # the leader's answer is no longer needed

    async def time_to_live(self, raw: bytes, context: Context) -> Payload:
        """Return a lease's remaining time and, if requested, its keys."""
        caller = self._access.caller(context)
        request = LeaseTimeToLiveRequest.FromString(raw)
        time_left = await self.ask_time_left(request, deadline_of(context))
        return await self.encode_time_to_live(caller, request, time_left, context)

    async def ask_time_left(self, request: LeaseTimeToLiveRequest, deadline: float | None) -> LeaseTimeLeft:
        """The part of `time_to_live` that waits for the leader."""
        node = self._node
        future = node.ask_lease(request.ID, renew=False, deadline=deadline)
        try:
            if request.keys:
                await node.read_barrier(deadline)  # the keys are read locally, so first apply all committed entries
            return await future
        finally:
            # Make the node stop tracking the future. If it has failed, `abandon` also retrieves its exception, which
            # asyncio would otherwise log.
            node.abandon(future)

    async def encode_time_to_live(
        self, caller: Caller, request: LeaseTimeToLiveRequest, time_left: LeaseTimeLeft, context: Context | None
    ) -> Payload:
        """The part of `time_to_live` that checks the permission and reads the keys."""
        node = self._node
        readable_ranges = caller.rights().read
        # Listing the keys requires read permission for all keys attached to the lease.
        caller.require(not request.keys or node.machine.lease_is_within(request.ID, readable_ranges))
        response = LeaseTimeToLiveResponse(ID=request.ID, TTL=-1)
        if time_left.granted_ms:  # 0 if the lease does not exist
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
        LeaseLeasesRequest.FromString(raw)  # only to reject a malformed request
        node = self._node
        await node.read_barrier(deadline_of(context))
        response = LeaseLeasesResponse()
        response.header.revision = node.machine.revision
        fill_header(node, response.header)
        leases = node.machine.leases
        # Copying the ids is one step for the interpreter, so the event loop cannot change them meanwhile.
        statuses = await self._reads.lease_list(lambda: _encode_statuses(list(leases)), 12 * len(leases), context)
        return response.SerializeToString() + statuses

    # The methods below are shared with the Session service.

    def build_grant_command(self, caller: Caller, raw: bytes) -> bytes:
        """Validate a grant request, and return the command to propose.

        A missing id is replaced with a random one, and a TTL below the minimum is raised to the minimum.

        Raises:
            InvalidRequest: the request or the time to live is too large.
            WrongVersion: the id is negative, and an older node in the cluster would refuse it.
            TooManyRequests: the cluster has too many leases.
        """
        check_size(len(raw), self._limits)
        request = LeaseGrantRequest.FromString(raw)
        check_lease_grant(request)
        if request.ID < 0 and self._node.feature_level < NEGATIVE_IDS_FEATURE_LEVEL:
            # An older node would refuse to apply such a grant, so its state would differ from the other nodes'.
            raise WrongVersion(
                "a member runs an older version of raftkv: upgrade all nodes before using negative lease ids"
            )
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
        """Return the transaction that joins the lock of a valid grant request, or None if it names none.

        A long name or value also gives None. The client then sends its own transaction, to which the limits apply.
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
        if name in self._requested_locks:  # hardly free by the time that this is applied
            return join.SerializeToString()
        if len(self._requested_locks) >= REQUESTED_LOCKS_MAX:
            self._requested_locks.clear()
        self._requested_locks.add(name)
        txn = TxnRequest()
        # A free lock needs no sorted range, and takes the fast path of `simple_txns`.
        txn.compare.add(key=name + b"/", range_end=name + b"0", target=Compare.CREATE, create_revision=0)
        put = txn.success.add().request_put
        put.key = key
        put.value = value
        put.lease = lease
        txn.failure.add().request_txn.CopyFrom(join)
        return txn.SerializeToString()

    def encode_lock_result(self, result: Result) -> bytes:
        """Return the fields of a grant's response that hold the result of `build_lock_command`.

        A refusal gives none. The client then gets the error from its own transaction.
        """
        self._requested_locks.clear()
        if not isinstance(result, TxnResponse):
            return b""
        if len(result.responses) > 1:  # `join_txn` alone
            return LeaseGrantResponse(joined=result.SerializeToString()).SerializeToString()
        if result.succeeded:
            return LeaseGrantResponse(fence=result.header.revision).SerializeToString()
        joined = result.responses[0].response_txn
        joined.header.revision = result.header.revision
        return LeaseGrantResponse(joined=joined.SerializeToString()).SerializeToString()

    def build_revoke_command(self, raw: bytes) -> bytes:
        """Check a revocation and return the command to propose.

        Raises:
            InvalidRequest: the request is too large.
            Corrupt: nodes disagree about the data.
        """
        check_size(len(raw), self._limits)
        request = LeaseRevokeRequest.FromString(raw)
        self._quota.check_not_corrupt()
        return LeaseRevokeRequest(ID=request.ID).SerializeToString()

    def encode_keep_alive_response(self, time_left: LeaseTimeLeft) -> bytes:
        """Return the serialized keepalive response for the leader's answer to a renewal.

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
    """Encode the list of a `LeaseLeasesResponse`. This runs in a thread, in parts that each hold the GIL briefly."""
    runs = [sorted(lease_ids[first : first + 10_000]) for first in range(0, len(lease_ids), 10_000)]
    in_order = heapq.merge(*runs)
    parts = []
    while statuses := [LeaseStatus(ID=lease) for lease in islice(in_order, 1000)]:
        parts.append(LeaseLeasesResponse(leases=statuses).SerializeToString())
    return b"".join(parts)
