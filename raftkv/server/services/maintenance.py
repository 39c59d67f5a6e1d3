"""The Maintenance service: administrative requests to a single node, as in etcd's v3 Maintenance API.

Status, Hash and HashKV work without a quorum, because they use only the node's local state. Even the alarms that
Status reports are read from the local state.

Each handler receives its serialized request as `raw`. A handler that needs no field still parses `raw`, to reject a
malformed request. `node.machine` is the node's state machine.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import AsyncGenerator

from raftkv import __version__
from raftkv._pb.maintenance_pb2 import (
    LOST_WRITES,
    NONE,
    AlarmMember,
    AlarmRequest,
    AlarmResponse,
    AlarmType,
    ConfirmSnapshotRequest,
    ConfirmSnapshotResponse,
    DefragmentRequest,
    DefragmentResponse,
    HashKVRequest,
    HashKVResponse,
    HashRequest,
    HashResponse,
    MaintenanceProgress,
    MoveLeaderRequest,
    MoveLeaderResponse,
    SnapshotRequest,
    SnapshotResponse,
    StatusRequest,
    StatusResponse,
)
from raftkv.common.conditions import NOTES
from raftkv.server.auth.access import Access, RequiredLogin
from raftkv.server.errors import InvalidField, NotLeader, NotSupported
from raftkv.server.health.verdict import NO_LEADER, STARTING, Needs
from raftkv.server.node_api import NodeApi, fill_header
from raftkv.server.services.background_reads import BackgroundReads
from raftkv.server.services.methods import Context, Service, ServiceMethod, deadline_of
from raftkv.state.commands import CommandKind
from raftkv.state.records.alarms import alarm_matches
from raftkv.state.results import Refused

ETCD_VERSION = "3.6.0"
"""The etcd version that raftkv imitates. Clients parse the version to decide which features to use."""

NO_LEADER_REASONS = {NO_LEADER, STARTING}
"""The reasons in `node.not_serving_reasons` that Status omits from its errors.

The error "etcdserver: no leader" already covers them.
"""

BLOB_BYTES = 32 * 1024
"""How much of a snapshot one message carries, as in etcd."""
OWN_BLOB_BYTES = 256 * 1024
"""The same for raftkv's SDK and CLI, which send no user agent. A message costs them more than its bytes."""


class MaintenanceService:
    """Serves raftkv.v1.Maintenance, which has the same methods as etcdserverpb.Maintenance."""

    def __init__(self, node: NodeApi, access: Access, reads: BackgroundReads) -> None:
        self._node = node
        self._access = access  # authentication and permissions
        # `BackgroundReads` reads this node's state, in a thread if necessary.
        self._reads = reads

    def service(self) -> Service:
        """Return the service definition to register with the server."""
        # `login` says who may call the method while authentication is enabled. By default, only root may.
        # `mutates` marks a method that may change replicated state.
        # `inflight_limited=False` exempts a method from the limits on in-flight requests.
        return Service(
            ("raftkv.v1.Maintenance", "etcdserverpb.Maintenance"),
            (
                ServiceMethod(
                    "Alarm",
                    self.alarm,
                    mutates=True,
                    inflight_limited=False,
                    login=RequiredLogin.ANY_USER,
                    needs=Needs.LOG,
                ),
                ServiceMethod(
                    "Status",
                    self.status,
                    inflight_limited=False,
                    login=RequiredLogin.NONE,
                    strict_login=RequiredLogin.ANY_USER,
                    needs=Needs.NOTHING,
                ),
                # Defragment is allowed on a node that is out of service with a full disk, because that node may have no
                # other way back into service.
                ServiceMethod("Defragment", self.defragment, inflight_limited=False, needs=Needs.MEMBERSHIP),
                ServiceMethod("Hash", self.hash, inflight_limited=False, needs=Needs.LOG),
                ServiceMethod("HashKV", self.hash_kv, inflight_limited=False, needs=Needs.LOG),
                ServiceMethod("Snapshot", stream=self.snapshot, inflight_limited=False, needs=Needs.LOG),
                ServiceMethod("ConfirmSnapshot", self.confirm_snapshot, inflight_limited=False),
                ServiceMethod("MoveLeader", self.move_leader, mutates=True, inflight_limited=False, needs=Needs.LOG),
                ServiceMethod("Downgrade", self.downgrade, inflight_limited=False),
            ),
        )

    async def alarm(self, raw: bytes, context: Context) -> bytes:
        """List the alarms of all nodes, or activate or deactivate one."""
        request = AlarmRequest.FromString(raw)
        # Unknown fields are dropped, because they could make the proposed command exceed the limit on a request's size.
        request.DiscardUnknownFields()
        if request.action not in AlarmRequest.AlarmAction.values():
            raise InvalidField("action", f"{request.action} is not one of GET (0), ACTIVATE (1), DEACTIVATE (2)")
        if request.alarm not in AlarmType.values():
            raise InvalidField(
                "alarm", f"{request.alarm} is not one of NONE (0), NOSPACE (1), CORRUPT (2), LOST_WRITES (100)"
            )
        node = self._node
        # Wait for a read barrier, so that the alarms and members are current.
        await node.read_barrier(deadline_of(context))
        alarms = [alarm for alarm in self._alarms() if alarm_matches(request, alarm.memberID, alarm.alarm)]
        if request.action != AlarmRequest.GET:
            if request.action == AlarmRequest.ACTIVATE and request.alarm in (NONE, LOST_WRITES):
                name = f"{AlarmType.Name(request.alarm)} ({request.alarm})"
                raise InvalidField("alarm", f"{name} cannot be activated; use NOSPACE (1) or CORRUPT (2)")
            caller = self._access.caller(context)
            await caller.execute(CommandKind.ALARM, request.SerializeToString(), deadline_of(context))
            if request.action == AlarmRequest.ACTIVATE:
                alarms = [AlarmMember(memberID=request.memberID, alarm=request.alarm)]
            else:
                alarms = [alarm for alarm in alarms if (alarm.memberID, alarm.alarm) not in node.machine.alarms.active]
        response = AlarmResponse(alarms=alarms)
        response.header.revision = node.machine.revision
        fill_header(node, response.header)
        return response.SerializeToString()

    def _alarms(self) -> list[AlarmMember]:
        machine = self._node.machine
        return [
            AlarmMember(
                memberID=member,
                alarm=AlarmType.ValueType(kind),
                lost_writes=machine.alarms.lost_writes(member) if kind == LOST_WRITES else (),
            )
            for member, kind in sorted(machine.alarms.active)
        ]

    async def status(self, raw: bytes, context: Context) -> bytes:
        """Return the status of this node."""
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
            raftkv_version=__version__,
            progress=self._progress(),
            unconfirmed_backup=node.last_backup.unconfirmed(),
            # `exposure` warns of unprotected public ports.
            exposure=node.config.exposure(auth_enabled=node.machine.auth.enabled),
        )
        if not status.leader:
            response.errors.append("etcdserver: no leader")
        local_member = next((member for member in node.members.all() if member.member_id == node.node_id), None)
        reasons = set(node.not_serving_reasons) - NO_LEADER_REASONS
        # `standing` is normally empty. If the cluster ignores this node's votes, as after a disk swap, `standing` gives
        # the reason.
        if local_member is not None and local_member.standing:
            reasons.add(local_member.standing)
        response.errors.extend(f"raftkv: {reason}" for reason in sorted(reasons))
        response.errors.extend(
            f"memberID:{member} alarm:{AlarmType.Name(AlarmType.ValueType(kind))}"
            for member, kind in sorted(node.machine.alarms.active)
        )
        for condition in node.conditions():
            detail = condition.detail
            if condition.detail_for_root:
                with contextlib.suppress(Refused):
                    self._access.caller(context).check_root()
                    detail = condition.detail_for_root
            field = response.notes if condition.name in NOTES else response.conditions
            field.add(name=condition.name, detail=detail, member=condition.member)
        response.header.revision = node.machine.revision
        fill_header(node, response.header)
        return response.SerializeToString()

    def _progress(self) -> MaintenanceProgress:
        machine = self._node.machine
        quotas = machine.visible_quotas.by_prefix.values()
        progress = MaintenanceProgress(
            defragment_bytes_left=self._node.space.defragmenter.bytes_left,
            apply_steps=machine.pauses,
            hashed_records=self._reads.hashed_records,
            quota_keys_counted=sum(stored.quota.used_keys for stored in quotas if stored.uncounted),
        )
        if position := machine.sweep_position:
            revision, progress.sweep_changes_done = position
            progress.sweep_revisions_left = machine.compact_revision - revision + 1
        return progress

    async def defragment(self, raw: bytes, context: Context) -> bytes:
        """Reclaim the disk space of compacted and deleted data. Unlike in etcd, the node keeps serving meanwhile."""
        DefragmentRequest.FromString(raw)
        self._node.measures.running_defragmentations += 1
        try:
            await self._node.space.defragmenter.defragment()
        finally:
            self._node.measures.running_defragmentations -= 1
        # As in etcd, this response has no header.
        return DefragmentResponse().SerializeToString()

    async def hash(self, raw: bytes, context: Context) -> bytes:
        """Return the same checksum as `HashKV` does for the latest revision."""
        HashRequest.FromString(raw)
        # Revision 0 means the latest revision.
        result = await self._reads.hash_kv(revision=0)
        response = HashResponse(hash=result.hash)
        response.header.revision = result.hash_revision
        fill_header(self._node, response.header)
        return response.SerializeToString()

    async def hash_kv(self, raw: bytes, context: Context) -> bytes:
        """Return a checksum of the keys and their history up to a revision.

        Nodes with the same compact revision return the same checksum.
        """
        request = HashKVRequest.FromString(raw)
        result = await self._reads.hash_kv(request.revision)
        response = HashKVResponse(
            hash=result.hash, compact_revision=result.compact_revision, hash_revision=result.hash_revision
        )
        response.header.revision = self._node.machine.revision
        fill_header(self._node, response.header)
        return response.SerializeToString()

    async def snapshot(self, raw: bytes, context: Context) -> AsyncGenerator[bytes]:
        """Stream a backup of the state in blobs. The final blob is the SHA-256 of all preceding ones."""
        request = SnapshotRequest.FromString(raw)
        node = self._node
        caller = self._access.caller(context)
        with self._access.audit("Snapshot", raw, context):
            if request.linearizable:
                await node.read_barrier(deadline_of(context))
            async with node.open_backup(portable=_expects_etcd_format(context), compact=request.compact) as backup:
                # Check again, because the permission may have been revoked since the call began.
                caller.check_root()
                digest = hashlib.sha256()
                blob_bytes = OWN_BLOB_BYTES if context.header("user-agent") is None else BLOB_BYTES
                while backup.remaining_bytes:
                    blob = await backup.read(blob_bytes)
                    digest.update(blob)
                    yield self._blob_response(blob, backup.remaining_bytes)
        if request.will_confirm:
            # This comes before the last blob, because the client may confirm as soon as it has that blob.
            node.last_backup.await_confirmation()
        yield self._blob_response(digest.digest(), remaining_bytes=0)
        if not request.will_confirm:
            await node.last_backup.record()

    async def confirm_snapshot(self, raw: bytes, context: Context) -> bytes:
        """Record the time of the last backup, when the client confirms that it has saved the snapshot.

        Sending a snapshot does not prove that it was saved, because the client's disk may be full.
        """
        ConfirmSnapshotRequest.FromString(raw)
        await self._node.last_backup.confirm()
        response = ConfirmSnapshotResponse()
        response.header.revision = self._node.machine.revision
        fill_header(self._node, response.header)
        return response.SerializeToString()

    def _blob_response(self, blob: bytes, remaining_bytes: int) -> bytes:
        response = SnapshotResponse(remaining_bytes=remaining_bytes, blob=blob, version=ETCD_VERSION)
        response.header.revision = self._node.machine.revision
        fill_header(self._node, response.header)
        return response.SerializeToString()

    async def move_leader(self, raw: bytes, context: Context) -> bytes:
        """Transfer leadership to another member."""
        request = MoveLeaderRequest.FromString(raw)
        node = self._node
        if node.leader != node.node_id:
            raise NotLeader
        # As in etcd, a transfer to the current leader succeeds at once.
        if request.targetID != node.node_id:
            await node.wait_for_first_reply(request.targetID)
            await node.transfer_leadership(request.targetID, deadline_of(context))
        # As in etcd, this response has no header.
        return MoveLeaderResponse().SerializeToString()

    async def downgrade(self, raw: bytes, context: Context) -> bytes:
        """Reject the request, because downgrades are not supported."""
        raise NotSupported("Downgrade: there is no earlier version of raftkv to go back to")


def _expects_etcd_format(context: Context) -> bool:
    """Return whether the caller should get the snapshot in etcd's format, judging by its user agent.

    Return False if the caller may be raftkv's SDK or CLI, which need raftkv's own format. They send no user agent, or
    one of grpcio's, such as `grpc-python-asyncio/…`.
    """
    agent = context.header("user-agent")
    return agent is not None and "grpc-python" not in agent
