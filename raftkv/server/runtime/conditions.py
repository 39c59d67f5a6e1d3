"""Computes on demand which conditions (states that need an operator's attention) hold on this node.

`raftkv.common.conditions` defines them. They are derived from the results of checks that the node has already made.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final

from raftkv._pb.maintenance_pb2 import AlarmType
from raftkv.common.conditions import BY_ALARM, BY_REASON
from raftkv.raft.core import Raft
from raftkv.replica.admission import standing
from raftkv.replica.admission.check import AdmissionCheck
from raftkv.replica.corruption_check import CorruptionCheck
from raftkv.replica.levels import FEATURE_LEVEL
from raftkv.rpc.peer_certificates import PeerCertificate
from raftkv.rpc.server import Server
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.health.verdict import DISK_FULL
from raftkv.server.node_api import ActiveCondition, NodeApi
from raftkv.server.process.tls import NodeTls

DATABASE_FULL: Final = 0.95
"""The condition `database_full` holds when more than this fraction of the quota is in use.

The value is above `history_compactor.NEAR_QUOTA`, the fraction at which a healthy leader starts to compact old history.
"""
CERTIFICATES_LISTED_MAX: Final = 5
"""The most client certificates, or addresses of refused clients, that each kind of condition lists."""
_LINEAGE_UNCHECKED: Final = "; that data may come from another bootstrap, restore or recovery, so keep it if in doubt"


class NodeConditions:
    """Lists the conditions of one node that need an operator's attention.

    Any client may request this list, so the `detail` of a condition must contain neither keys nor paths.
    """

    def __init__(
        self,
        node: NodeApi,
        raft: Raft,
        admission_check: AdmissionCheck,
        corruption_check: CorruptionCheck,
        client_server: Server,
        tls: NodeTls,
        storage: NodeStorage,
    ) -> None:
        self._node = node
        self._raft = raft
        self._admission_check = admission_check
        self._server = client_server
        self._tls = tls
        self._corruption_check = corruption_check
        self._storage = storage

    def active(self) -> list[ActiveCondition]:
        """Return the conditions that currently need an operator's attention.

        A condition appears several times if it holds for several members or certificates.
        """
        return [*self._alarms(), *self._health(), *self._resources(), *self._members(), *self._certificates()]

    def _about(self, name: str, member: int, text: str) -> ActiveCondition:
        attributes = self._node.machine.members.get(member)
        return ActiveCondition(name, f"{attributes.name if attributes else f'member {member:x}'} {text}", member)

    def _alarms(self) -> Iterator[ActiveCondition]:
        for member, kind in sorted(self._node.machine.alarms.active):
            alarm = AlarmType.Name(AlarmType.ValueType(kind))
            if member:
                yield self._about(BY_ALARM[alarm].name, member, f"has the alarm {alarm}")
            else:
                yield ActiveCondition(BY_ALARM[alarm].name)

    def _health(self) -> Iterator[ActiveCondition]:
        own = self._admission_check.standing
        # DISK_FULL is skipped here, because `_resources` reports it.
        for reason in sorted({*self._node.not_serving_reasons, own.reason} - {"", DISK_FULL}):
            yield ActiveCondition(BY_REASON[reason].name, own.detail if reason == own.reason else "")
        if own == standing.WITHHOLDS_VOTE:
            yield ActiveCondition("election_withheld")
        if self._corruption_check.lacks_majority and self._node.leader == self._node.node_id:
            yield ActiveCondition("replicas_disagree")
        if damage := self._node.machine.soundness.damage:
            yield ActiveCondition("replica_damaged", damage)
        for path, facts in self._storage.damaged_copies().items():
            unchecked = "" if facts.get("history_checked") else _LINEAGE_UNCHECKED
            yield ActiveCondition("rejoined_after_damage", f"the old data is in {path.name}{unchecked}")
        if self._node.scrub.is_overdue:
            yield ActiveCondition("scrub_overdue")

    def _resources(self) -> Iterator[ActiveCondition]:
        space = self._node.space
        quota_bytes = self._node.config.quota_backend_bytes
        server = self._server
        if space.disk.is_full or space.disk.is_low:
            name = "disk_full" if space.disk.is_full else "disk_low"
            free_mib = space.disk.free_bytes >> 20
            wanted_mib = -(-space.disk.wanted_bytes >> 20)
            yield ActiveCondition(name, f"{free_mib} MiB are free, and writes and maintenance need {wanted_mib} MiB")
        if (used_bytes := self._node.status().state_bytes_in_use) > DATABASE_FULL * quota_bytes:
            yield ActiveCondition("database_full", f"{used_bytes} of {quota_bytes} bytes are in use")
        if filling := self._node.growth.warning():
            yield ActiveCondition("quota_filling", filling)
        if overdue := self._node.last_backup.overdue():
            yield ActiveCondition("backup_overdue", overdue)
        if server.connection_count >= server.connections_max:
            yield ActiveCondition("connections_full", f"the limit is {server.connections_max} connections")

    def _members(self) -> Iterator[ActiveCondition]:
        node = self._node
        status = self._raft.status()
        if node.node_id in status.conf.members() and not status.conf.is_voter(node.node_id):
            yield ActiveCondition("learner")
        for peer, progress in sorted(status.progress.items()):
            lag = status.commit - progress.match
            if not progress.active:
                yield self._about("member_unreachable", peer, "does not reply")
            elif not progress.is_left_out and (progress.pending_snapshot or lag > node.config.apply_lag_max):
                yield self._about("follower_behind", peer, f"lacks {lag} entries")
        for peer, level in sorted(
            {caller.node: caller.greeting.level for caller in self._admission_check.callers}.items()
        ):
            if level != FEATURE_LEVEL:
                age = "an older" if level < FEATURE_LEVEL else "a newer"
                yield self._about("mixed_versions", peer, f"runs {age} version than {node.config.name}")

    def _certificates(self) -> Iterator[ActiveCondition]:
        now = self._node.environment.wall_clock()
        for port in self._tls.ports:
            for setting, end in port.near_end(now).items():
                name = "certificate_expired" if end.timestamp() < now else "certificate_expiring"
                yield ActiveCondition(name, f"--{setting.replace('_', '-')} is valid until {end:%Y-%m-%d %H:%M} UTC")
        clients = self._server.certificates
        for each in clients.near_end()[:CERTIFICATES_LISTED_MAX]:
            yield _about_certificate("client_certificate_expiring", each)
        if hosts := clients.refused_hosts():
            detail = f"addresses refused in the last hour: {len(hosts)}"
            latest = ", ".join(hosts[:CERTIFICATES_LISTED_MAX])
            yield ActiveCondition(
                "client_certificate_expired", detail, detail_for_root=f"{detail}, most recently {latest}"
            )
        for each in clients.expired_while_open(now)[:CERTIFICATES_LISTED_MAX]:
            yield _about_certificate("client_certificate_outlived", each)
        if any(port.has_unusable_file for port in self._tls.ports):
            yield ActiveCondition("certificate_unusable")


def _about_certificate(name: str, certificate: PeerCertificate) -> ActiveCondition:
    end = datetime.fromtimestamp(certificate.end, UTC)
    detail = f"serial number {certificate.serial} is valid until {end:%Y-%m-%d %H:%M} UTC"
    return ActiveCondition(name, detail, detail_for_root=f"{certificate.name!r} with {detail}")
