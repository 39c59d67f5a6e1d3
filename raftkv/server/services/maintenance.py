"""Maintenance: requests of operators to a single node. Same as etcd v3 Maintenance.

Status, Hash and HashKV need no quorum: a node answers them from its own state. Status lists the alarms in that state.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncGenerator

from raftkv._pb.maintenance_pb2 import (
    NONE,
    AlarmMember,
    AlarmRequest,
    AlarmResponse,
    AlarmType,
    DefragmentRequest,
    DefragmentResponse,
    HashKVRequest,
    HashKVResponse,
    HashRequest,
    HashResponse,
    MoveLeaderRequest,
    MoveLeaderResponse,
    SnapshotRequest,
    SnapshotResponse,
    StatusRequest,
    StatusResponse,
)
from raftkv.server.auth.access import Access, Needs
from raftkv.server.errors import InvalidField, NotLeader, NotSupported
from raftkv.server.node_api import NodeApi, SpooledSnapshot, fill_header
from raftkv.server.services.background_reads import BackgroundReads
from raftkv.server.services.methods import Context, Method, Service, deadline_of
from raftkv.state.commands import CommandKind
from raftkv.state.results import Refusal, Refused

ETCD_VERSION = "3.6.0"
"""raftkv behaves as this version of etcd. Clients parse it to decide which features to use."""

NO_LEADER_REASONS = {"no leader", "starting"}
"""Values of `NodeApi.not_serving_reasons` that Status leaves out, because it reports a missing leader in etcd's
words."""

BLOB_BYTES = 32 * 1024
"""How much of a snapshot one message carries."""
PAYLOAD_UNIT = 512
"""A snapshot is padded to a multiple of this many bytes, and the 32 bytes of its checksum follow. etcdctl accepts no
other size."""


class MaintenanceService:
    """Serves raftkv.v1.Maintenance, which has the same methods as etcdserverpb.Maintenance."""

    def __init__(self, node: NodeApi, access: Access, reads: BackgroundReads) -> None:
        self._node = node
        self._access = access
        self._reads = reads

    def service(self) -> Service:
        """The service, ready to be registered."""
        return Service(
            ("raftkv.v1.Maintenance", "etcdserverpb.Maintenance"),
            (
                Method("Alarm", self.alarm, mutates=True, limited=False, needs=Needs.USER),
                Method("Status", self.status, limited=False, needs=Needs.NOTHING),
                Method("Defragment", self.defragment, limited=False),
                Method("Hash", self.hash, limited=False),
                Method("HashKV", self.hash_kv, limited=False),
                Method("Snapshot", stream=self.snapshot, limited=False),
                Method("MoveLeader", self.move_leader, mutates=True, limited=False),
                Method("Downgrade", self.downgrade, limited=False),
            ),
        )

    async def alarm(self, raw: bytes, context: Context) -> bytes:
        """List the alarms of all nodes, or activate or deactivate one."""
        request = AlarmRequest.FromString(raw)
        if request.action not in AlarmRequest.AlarmAction.values():
            raise InvalidField("action", f"{request.action} is none of GET (0), ACTIVATE (1), DEACTIVATE (2)")
        if request.alarm not in AlarmType.values():
            raise InvalidField("alarm", f"{request.alarm} is none of NONE (0), NOSPACE (1), CORRUPT (2)")
        node = self._node
        await node.read_barrier(deadline_of(context))  # so that alarms and members are current
        before = node.machine.alarms  # pairs of member id and alarm type
        if request.action == AlarmRequest.GET:
            shown = [
                alarm
                for alarm in sorted(before)
                if request.memberID in (0, alarm[0]) and request.alarm in (NONE, alarm[1])
            ]
        else:
            if request.action == AlarmRequest.ACTIVATE and request.alarm == NONE:
                raise InvalidField("alarm", "NONE (0) cannot be activated; NOSPACE (1) or CORRUPT (2) can")
            caller = self._access.caller(context)
            result = await caller.propose(CommandKind.ALARM, request.SerializeToString(), deadline_of(context))
            if isinstance(result, Refusal):
                raise Refused(result)
            if request.action == AlarmRequest.ACTIVATE:
                shown = [(request.memberID, request.alarm)]
            else:
                shown = sorted(before - node.machine.alarms)
        response = AlarmResponse(
            alarms=[AlarmMember(memberID=member, alarm=AlarmType.ValueType(kind)) for member, kind in shown]
        )
        response.header.revision = node.machine.revision
        fill_header(node, response.header)
        return response.SerializeToString()

    async def status(self, raw: bytes, context: Context) -> bytes:
        """Answer with the state of this node."""
        StatusRequest.FromString(raw)
        node = self._node
        status = node.status()
        response = StatusResponse(
            version=ETCD_VERSION,
            dbSize=status.state_bytes,
            dbSizeInUse=status.state_bytes_in_use,
            dbSizeQuota=node.config.quota_backend_bytes,
            leader=status.leader,
            raftIndex=status.commit,
            raftTerm=status.term,
            raftAppliedIndex=status.applied,
            isLearner=status.is_learner,
            storageVersion=ETCD_VERSION,
            exposure=node.config.exposure(auth_enabled=node.machine.auth.enabled),
        )
        if not status.leader:
            response.errors.append("etcdserver: no leader")
        own = next((member for member in node.members() if member.member_id == node.node_id), None)
        reasons = set(node.not_serving_reasons) - NO_LEADER_REASONS
        if own is not None and own.standing:  # says why this node's votes and acknowledgements do not count
            reasons.add(own.standing)
        response.errors.extend(f"raftkv: {reason}" for reason in sorted(reasons))
        response.errors.extend(
            f"memberID:{member} alarm:{AlarmType.Name(AlarmType.ValueType(kind))}"
            for member, kind in sorted(node.machine.alarms)
        )
        response.header.revision = node.machine.revision
        fill_header(node, response.header)
        return response.SerializeToString()

    async def defragment(self, raw: bytes, context: Context) -> bytes:
        """Let LevelDB free the space of compacted and deleted data. Unlike an etcd member, the node goes on serving."""
        DefragmentRequest.FromString(raw)
        await self._node.defragment()
        return DefragmentResponse().SerializeToString()  # without a header, as etcd

    async def hash(self, raw: bytes, context: Context) -> bytes:
        """Answer with a checksum of the keys and their history: the one of `HashKV` at the latest revision."""
        HashRequest.FromString(raw)
        result = await self._reads.hash_kv(0)
        response = HashResponse(hash=result.hash)
        response.header.revision = result.hash_revision
        fill_header(self._node, response.header)
        return response.SerializeToString()

    async def hash_kv(self, raw: bytes, context: Context) -> bytes:
        """Answer with a checksum of the keys and their history up to a revision.

        It is equal on all nodes that have the same compact revision.
        """
        request = HashKVRequest.FromString(raw)
        result = await self._reads.hash_kv(request.revision)
        response = HashKVResponse(
            hash=result.hash, compact_revision=result.compact_revision, hash_revision=result.hash_revision
        )
        response.header.revision = self._node.machine.revision
        fill_header(self._node, response.header)
        return response.SerializeToString()

    async def snapshot(self, raw: bytes, context: Context) -> AsyncGenerator[bytes, None]:
        """Send the state in blobs, then the SHA-256 of the whole as the last blob."""
        SnapshotRequest.FromString(raw)
        node = self._node
        caller = self._access.caller(context)
        spool = await node.spool_snapshot()  # a copy of the state, in a file
        try:
            caller.check_root()  # again, because the copy may be of a newer state
            digest = hashlib.sha256()
            total = -(-spool.size_bytes // PAYLOAD_UNIT) * PAYLOAD_UNIT
            sent = 0
            while sent < total:
                blob = await asyncio.to_thread(_blob, spool, sent, total)
                digest.update(blob)
                sent += len(blob)
                yield self._blob_response(blob, total - sent)
            yield self._blob_response(digest.digest(), 0)
        finally:
            spool.close()

    def _blob_response(self, blob: bytes, remaining: int) -> bytes:
        response = SnapshotResponse(remaining_bytes=remaining, blob=blob, version=ETCD_VERSION)
        response.header.revision = self._node.machine.revision
        fill_header(self._node, response.header)
        return response.SerializeToString()

    async def move_leader(self, raw: bytes, context: Context) -> bytes:
        """Transfer leadership to another member."""
        request = MoveLeaderRequest.FromString(raw)
        node = self._node
        if node.leader != node.node_id:
            raise NotLeader
        if request.targetID != node.node_id:  # a transfer to itself succeeds at once, as in etcd
            await node.transfer_leadership(request.targetID, deadline_of(context))
        return MoveLeaderResponse().SerializeToString()  # without a header, as etcd

    async def downgrade(self, raw: bytes, context: Context) -> bytes:
        """Refuse: there is no earlier version of raftkv."""
        raise NotSupported("Downgrade: there is no earlier version of raftkv to go back to")


def _blob(spool: SpooledSnapshot, offset: int, total: int) -> bytes:
    """The blob at `offset`. Zeros follow the content of the file, up to `total` bytes."""
    length = min(BLOB_BYTES, total - offset)
    blob = spool.read(offset, min(length, spool.size_bytes - offset))
    return blob.ljust(length, b"\0")
