"""Lease: keys that are deleted together when their client stops renewing the lease.

    LeaseGrant, LeaseRevoke             go through the log
    LeaseKeepAlive, LeaseTimeToLive     any node asks the leader, which alone knows how long each lease has left: see
                                        `raftkv.replica.leases.manager`
    LeaseLeases                         reads this node's state, linearizably

Same as etcd v3 Lease.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import deque
from functools import partial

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
from raftkv.replica.leases.lessor import LeaseTimeLeft
from raftkv.server.auth.access import Access, Caller, Needs
from raftkv.server.errors import WrongVersion
from raftkv.server.limits import request_limits
from raftkv.server.node_api import NodeApi, fill_header
from raftkv.server.services.background_reads import BackgroundReads
from raftkv.server.services.methods import Context, Method, Service, Stream, deadline_of
from raftkv.server.services.quota import Quota
from raftkv.state.commands import CommandKind
from raftkv.state.leases import TTL_MS_MIN, granted_ttl_ms, keys_of
from raftkv.state.mvcc import Reader
from raftkv.state.results import Refusal, RefusalCode, Refused, Result
from raftkv.state.validate import check_lease_grant, check_size

TTL_ELECTIONS_MIN = 3
"""A lease lasts at least this many election timeouts, so that a failover alone never ends it."""
NEGATIVE_IDS_LEVEL = 2
"""The feature level from which nodes accept negative lease ids; see `greeting.LEVEL`."""
KEEP_ALIVES_MAX = 4_096
"""While a stream has this many unanswered keepalives, the node does not read from it."""


class LeaseService:
    """Serves raftkv.v1.Lease, which has the same methods as etcdserverpb.Lease."""

    def __init__(self, node: NodeApi, access: Access, quota: Quota, reads: BackgroundReads) -> None:
        self._node = node
        self._access = access
        self._quota = quota
        self._reads = reads
        self._limits = request_limits(node.config)
        self._ttl_ms_min = max(TTL_MS_MIN, TTL_ELECTIONS_MIN * node.config.election_ms)

    def service(self) -> Service:
        """The service, ready to be registered."""
        return Service(
            ("raftkv.v1.Lease", "etcdserverpb.Lease"),
            (
                Method("LeaseGrant", self.grant, mutates=True, needs=Needs.USER),
                Method("LeaseRevoke", self.revoke, mutates=True, needs=Needs.USER),
                Method("LeaseKeepAlive", bidi=self.keep_alive, needs=Needs.USER),
                Method("LeaseTimeToLive", self.time_to_live, needs=Needs.USER),
                Method("LeaseLeases", self.leases, needs=Needs.USER),
            ),
        )

    async def grant(self, raw: bytes, context: Context) -> bytes:
        """Create a lease."""
        deadline = deadline_of(context)
        payload = self.admit_grant(raw)
        await self._quota.check_space(len(raw))
        while True:
            result = await self._access.caller(context).propose(CommandKind.LEASE_GRANT, payload, deadline)
            taken = isinstance(result, Refusal) and result.code is RefusalCode.LEASE_EXISTS
            if not taken or LeaseGrantRequest.FromString(raw).ID:
                return self.reply(result)
            payload = self.admit_grant(raw)  # the random id was taken, so this one has another

    async def revoke(self, raw: bytes, context: Context) -> bytes:
        """End a lease and delete its keys."""
        payload = self.admit_revoke(raw)
        caller = self._access.caller(context)
        return self.reply(await caller.propose(CommandKind.LEASE_REVOKE, payload, deadline_of(context)))

    async def keep_alive(self, stream: Stream) -> None:
        """Renew one lease per request. Answers come in the order of the requests."""
        node = self._node
        caller = self._access.caller(stream.context)
        requests: deque[asyncio.Future[LeaseTimeLeft]] = deque()  # the unanswered keepalives
        changed = asyncio.Event()  # set after each change of `requests` or `ended`
        ended = False  # whether the client sends no more requests

        async def answer() -> None:
            while True:
                while requests:
                    left = await requests[0]
                    requests.popleft()
                    await stream.write(self.keep_alive_reply(left))
                    changed.set()
                if ended:
                    return
                changed.clear()
                await changed.wait()

        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(answer())
                while (raw := await stream.read()) is not None:
                    self._quota.check_not_corrupt()
                    request = LeaseKeepAliveRequest.FromString(raw)
                    await caller.confirm(partial(caller.check_renewal, request.ID), None)
                    requests.append(node.ask_lease(request.ID, renew=True, deadline=deadline_of(stream.context)))
                    changed.set()
                    while len(requests) >= KEEP_ALIVES_MAX:
                        changed.clear()
                        await changed.wait()
                ended = True
                changed.set()
        finally:
            for future in requests:
                node.abandon(future)

    async def time_to_live(self, raw: bytes, context: Context) -> bytes:
        """Answer with the time that a lease has left and, if requested, its keys."""
        return await self.read_time_to_live(self._access.caller(context), raw, deadline_of(context))

    async def read_time_to_live(self, caller: Caller, raw: bytes, deadline: float | None) -> bytes:
        """As `time_to_live`, for requests from a session stream."""
        request = LeaseTimeToLiveRequest.FromString(raw)
        node = self._node
        future = node.ask_lease(request.ID, renew=False, deadline=deadline)
        try:
            if request.keys:
                await node.read_barrier(deadline)
            left = await future
        finally:
            node.abandon(future)  # even if it is done: asyncio logs an exception that was neither read nor abandoned
        readable = caller.rights().read
        caller.require(not request.keys or node.machine.lease_is_within(request.ID, readable))
        response = LeaseTimeToLiveResponse(ID=request.ID, TTL=-1)
        if left.granted_ms:  # 0 if the lease does not exist
            response.TTL = left.remaining_ms // 1000
            response.ttl_ms = left.remaining_ms
            response.grantedTTL = left.granted_ms // 1000
        response.header.revision = node.machine.revision
        fill_header(node, response.header)
        if left.granted_ms and request.keys:
            return response.SerializeToString() + await self._reads.in_thread(lambda reader: _keys(reader, request.ID))
        return response.SerializeToString()

    async def leases(self, raw: bytes, context: Context) -> bytes:
        """List all leases, in the order of their ids."""
        LeaseLeasesRequest.FromString(raw)
        node = self._node
        await node.read_barrier(deadline_of(context))
        response = LeaseLeasesResponse()
        response.header.revision = node.machine.revision
        fill_header(node, response.header)
        leases = list(node.machine.leases)  # copied on the event loop: 2 ms for 100,000 leases
        return response.SerializeToString() + await self._reads.in_thread(lambda reader: _statuses(leases))

    # The session stream calls these too.

    def admit_grant(self, raw: bytes) -> bytes:
        """Check a grant. Returns the command to propose.

        If the request has no id, the command gets a random one. A time to live that is too short is made longer.

        Raises:
            InvalidRequest: the request or the time to live is too large.
            WrongVersion: the id is negative, and an older node in the cluster would refuse it.
        """
        check_size(len(raw), self._limits)
        request = LeaseGrantRequest.FromString(raw)
        check_lease_grant(request)
        if request.ID < 0 and self._node.feature_level < NEGATIVE_IDS_LEVEL:
            # An older node would refuse such a grant when it applies it, and its state would then differ.
            raise WrongVersion(
                "a member runs an older version of raftkv: upgrade all nodes before leases have negative ids"
            )
        # A new message, so that no unknown fields get into the log.
        return LeaseGrantRequest(
            ID=request.ID or secrets.randbelow((1 << 63) - 1) + 1,
            TTL=request.TTL,
            ttl_ms=granted_ttl_ms(request, self._ttl_ms_min),
        ).SerializeToString(deterministic=True)

    def admit_revoke(self, raw: bytes) -> bytes:
        """Check a revocation and return the command to propose.

        Raises:
            InvalidRequest: the request is too large.
            Corrupt: nodes disagree about the data.
        """
        check_size(len(raw), self._limits)
        request = LeaseRevokeRequest.FromString(raw)
        self._quota.check_not_corrupt()
        return LeaseRevokeRequest(ID=request.ID).SerializeToString()

    def keep_alive_reply(self, left: LeaseTimeLeft) -> bytes:
        """The answer to a keepalive; `left` is what the cluster's leader said about the lease.

        A time to live of 0 means that the lease does not exist.
        """
        node = self._node
        response = LeaseKeepAliveResponse(ID=left.lease, TTL=left.granted_ms // 1000, ttl_ms=left.granted_ms)
        response.header.revision = node.machine.revision
        fill_header(node, response.header)
        return response.SerializeToString()

    def reply(self, result: Result) -> bytes:
        """The answer to a grant or a revocation, from the result of its command.

        Raises:
            Refused: the state machine has refused the command.
        """
        if isinstance(result, Refusal):
            raise Refused(result)
        assert isinstance(result, LeaseGrantResponse | LeaseRevokeResponse), "a result of no command of Lease"
        fill_header(self._node, result.header)
        return result.SerializeToString()


# A list may be long, so a thread encodes it, as a response with no other field. The caller puts these bytes after an
# encoded response with the other fields, and protobuf reads both as one message.


def _keys(reader: Reader, lease: int) -> bytes:
    return LeaseTimeToLiveResponse(keys=keys_of(reader, lease)).SerializeToString()


def _statuses(leases: list[int]) -> bytes:
    return LeaseLeasesResponse(leases=[LeaseStatus(ID=lease) for lease in sorted(leases)]).SerializeToString()
