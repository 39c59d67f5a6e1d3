"""Executes the decisions of `AdmissionCheck` on the node's disk and peer streams, and logs the admission status.

`AdmissionCheck` decides which peers this node accepts, and whether the node itself may serve.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import structlog

from raftkv._pb.maintenance_pb2 import LOST_WRITES, AlarmRequest, LostWrites
from raftkv.raft.core import Raft
from raftkv.raft.types import DirectoryIdentity, NodeId, TermStart
from raftkv.replica.admission import standing
from raftkv.replica.admission.check import AdmissionCheck, PeerCaller
from raftkv.replica.admission.greeting import Greeting
from raftkv.replica.admission.lineage import LEGACY_ID, Lineage, lineage_at_start
from raftkv.replica.admission.standing import Standing
from raftkv.server.disk.log_compaction import WriteLog
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.environment import Environment
from raftkv.server.peers.incoming import IncomingStreams
from raftkv.server.peers.links import RECONNECT_BACKOFF, Peers
from raftkv.server.settings.config import NodeConfig
from raftkv.storage import set_aside


class NodeAdmissionHost:
    """Gives the node's `AdmissionCheck`, which does no I/O itself, access to the disk and the peer streams.

    This class implements `AdmissionHost` for a real node, and owns `admission_check`.
    """

    def __init__(
        self,
        *,
        config: NodeConfig,
        environment: Environment,
        storage: NodeStorage,
        raft: Raft,
        peers: Peers,
        incoming: IncomingStreams,
        incarnation: int,
        write_log: WriteLog,
        raise_alarm: Callable[[AlarmRequest], None],
        restart: Callable[[], None],
        on_votes_ignored: Callable[[], object],
    ) -> None:
        """Create the node's `AdmissionCheck`.

        Args:
            write_log: runs a function on the thread that writes the Raft log, between two of its writes.
            restart: restarts the node. It is called after the node's data has been marked to be set aside.
            on_votes_ignored: called when this node's votes no longer count because its data directory is not
                registered.
        """
        self._config = config
        self._environment = environment
        self._storage = storage
        self._raft = raft
        self._peers = peers
        self._incoming = incoming
        self._write_log = write_log
        self._raise_alarm = raise_alarm
        self._restart = restart
        self._on_votes_ignored = on_votes_ignored
        self._logged = standing.GOOD
        self._logged_rivals: set[NodeId] = set()
        machine = storage.machine
        self.admission_check = AdmissionCheck(
            raft,
            lineage_at_start(storage.log.lineage, storage.log, machine.rolling_hash, machine.state_format),
            self,
            cluster_id=storage.identity.cluster_id,
            incarnation=incarnation,
            address=config.peer_address,
            redial_ticks=int(RECONNECT_BACKOFF.max_s * 1000) // config.tick_ms + 5,
            rejoins=config.rejoin,
        )

    def update(self) -> Standing:
        """Recompute and return the node's admission status, and log the status if it has changed.

        The status says what is wrong with the node's membership or data, if anything, and what the remedy is.
        """
        self.admission_check.update()
        if self._storage.awaits_readmission and self._raft.directory_records and self._raft.on_record:
            self._storage.note_readmission()
        self._log_standing()
        return self.admission_check.standing

    def _log_standing(self) -> None:
        previous = self._logged
        current = self.admission_check.standing
        rivals = self.admission_check.rivals if current.reason == standing.OTHER_LINEAGE else []
        if current == previous and self._logged_rivals.issuperset(rivals):
            return
        self._logged = current
        self._logged_rivals = set(rivals)
        log = structlog.get_logger()
        if current == standing.GOOD:
            log.info(current.event)
            return
        fields = {
            "differs_from": ", ".join(sorted(self._storage.name_of(peer) or f"{peer:x}" for peer in rivals)),
            "way_out": current.remedy.value.replace("NAME", self._config.name),
        }
        log.error(current.event, detail=current.detail, **{name: text for name, text in fields.items() if text})
        if current.reason == standing.NOT_ON_RECORD != previous.reason:
            self._on_votes_ignored()

    def save_lineage(self, lineage: Lineage) -> None:
        log = self._storage.log
        self._write_log(lambda: log.save_lineage(lineage.encode()))
        structlog.get_logger().info("history", id=f"{lineage.id:x}", superseded=lineage.is_superseded)

    def new_lineage(self) -> tuple[int, int]:
        return LEGACY_ID + 1 + self._environment.random.getrandbits(63), max(0, int(self._environment.wall_clock()))

    def new_start(self) -> tuple[int, int]:
        return self._environment.random.getrandbits(63), int(self._environment.wall_clock() * 1e6)

    def term_starts(self) -> Sequence[TermStart]:
        return self._storage.log.term_starts

    def save_term_starts(self, starts: Sequence[TermStart]) -> None:
        log = self._storage.log
        self._write_log(lambda: log.save_term_starts(starts))

    def renew_directory_id(self, witness: NodeId) -> DirectoryIdentity:
        structlog.get_logger().error(
            "store_lost",
            peer=f"{witness:x}",
            has=self._raft.log.durable,
            detail="the data directory was rolled back: it lacks a term or entries that this peer knows it had",
        )
        return self._storage.renew_directory_id()

    def redial(self) -> None:
        self._peers.redial()

    def greet_again(self) -> None:
        self._peers.greet_again()

    def close(self, caller: PeerCaller) -> None:
        self._incoming.cancel(caller)

    def report_lost_writes(self, former_member: NodeId) -> None:
        directory = f"the preserved directory of the removed member {former_member:x}"
        detail = f"unknown revisions; export them with `raftkv lost-writes` from {directory}"
        structlog.get_logger().error("lost_writes", detail=detail)
        loss = LostWrites(directory=directory, detail=detail)
        self._raise_alarm(
            AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=former_member, alarm=LOST_WRITES, lost_writes=loss)
        )

    def start_over(self, cause: Standing, *, has_data: bool, cluster: tuple[NodeId, Greeting] | None) -> None:
        self._log_standing()
        storage = self._storage
        raft = self._raft
        facts: dict[str, object] = {
            "cause": set_aside.LOST_WRITES if cause.reason == standing.LOST_WRITES else set_aside.OTHER_LINEAGE,
            "committed": has_data,
            "term": raft.term,
            "index": raft.commit,
        }
        if cluster is not None:
            peer, greeting = cluster
            members = {peer: (storage.name_of(peer), greeting.address)} if greeting.address else {}
            facts |= storage.describe_membership(raft.conf, greeting.cluster_id, members)
        try:
            storage.mark_to_set_aside(facts)
        except OSError as error:
            storage.exit_fatal(error)
        self._restart()
