"""`NodeApi`: the interface through which the gRPC services access their node.

Call all methods on the node's event loop unless their documentation says otherwise.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from raftkv._pb.common_pb2 import ResponseHeader
from raftkv.raft.core import Raft
from raftkv.raft.status import ProgressStatus
from raftkv.raft.types import ConfChange, ConfState
from raftkv.replica.admission.check import AdmissionCheck
from raftkv.replica.admission.lineage import LEGACY_ID
from raftkv.replica.leases.lessor import LeaseTimeLeft
from raftkv.replica.leases.manager import LeaseManager
from raftkv.replica.scrub import Scrub
from raftkv.server.consensus import Consensus
from raftkv.server.disk.growth_meter import GrowthMeter
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.disk.space import SpaceManager
from raftkv.server.environment import Environment
from raftkv.server.freshness import Freshness
from raftkv.server.health.read_probe import ReadProbe
from raftkv.server.health.serving_status import ServingStatus
from raftkv.server.health.verdict import HealthVerdict
from raftkv.server.observe.last_backup import LastBackup
from raftkv.server.observe.measures import Measures
from raftkv.server.peers.commit_notices import LocalReaders
from raftkv.server.pending_requests import PendingRequests
from raftkv.server.settings.config import NodeConfig
from raftkv.server.snapshots.backups import Backups
from raftkv.server.tasks import Tasks, TurnScheduler
from raftkv.state.machine import StateMachine


@dataclass(frozen=True, slots=True)
class MemberInfo:
    """One member of the cluster, as of the last entry that this node has applied."""

    member_id: int
    name: str
    """The member's name. It is empty until the member has started once."""
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    """The URLs at which clients reach the member. They are empty until the member has started once."""
    is_learner: bool = False
    standing: str = ""
    """The reason why Raft ignores this member's votes and acknowledgements, or "" in the normal case."""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The state of a node at one moment."""

    term: int
    # The leader's id, or 0 if no leader is known.
    leader: int
    commit: int
    applied: int  # applied <= commit
    # The index of the last log entry, which is at least `commit`.
    last_index: int
    is_learner: bool
    state_bytes: int  # on disk
    # The estimated size of the state after a defragmentation.
    state_bytes_in_use: int


@dataclass(frozen=True, slots=True)
class ActiveCondition:
    """A condition that currently needs an operator's attention. `raftkv.common.conditions` lists all conditions."""

    name: str
    detail: str = ""
    member: int = 0
    """The id of the member that the condition concerns, or 0 if it concerns this node or the whole cluster."""
    detail_for_root: str = ""
    """The text that root sees instead of `detail`, if set. It may name a user or client that others must not see."""


class MembersApi(Protocol):
    """The interface for listing and changing the cluster's members.

    `members.Members` implements it. `NodeApi` cannot import that class, because its module imports this one.
    """

    peer_urls_lock: asyncio.Lock
    """Keeps peer URLs unique. Hold this lock while checking and storing a new URL."""

    def all(self) -> Sequence[MemberInfo]:
        """Return all members, in the order of their ids."""
        ...

    def invite(self, member: int) -> None:
        """Invite `member` to set its data aside and join this cluster, if that data belongs to another lineage.

        Data of another lineage descends from a different bootstrap, restore or recovery than this node's data.
        """
        ...

    def peer_progress(self) -> Mapping[int, ProgressStatus]:
        """Return the replication progress of each peer by id. The result is empty unless this node is the leader."""
        ...

    async def change_conf(self, change: ConfChange, deadline: float | None) -> None:
        """Propose a membership change as the leader, and wait until this node has applied it."""
        ...

    async def ask_leader(self, method: str, request: bytes, deadline: float) -> bytes:
        """Forward a membership RPC, such as "MemberAdd", to the leader, and return the serialized response."""
        ...

    async def cluster_id_at(self, address: str) -> int:
        """Return the cluster id of the node at this peer address, or 0 if it is unreachable or has no cluster."""
        ...


class NodeApi:
    """The interface through which the gRPC services use their node.

    The methods that are assigned from `Consensus`, such as `propose`, are documented in that class.
    """

    def __init__(
        self,
        *,
        config: NodeConfig,
        environment: Environment,
        storage: NodeStorage,
        raft: Raft,
        admission_check: AdmissionCheck,
        consensus: Consensus,
        requests: PendingRequests,
        leases: LeaseManager,
        members: MembersApi,
        space: SpaceManager,
        backups: Backups,
        scrub: Scrub,
        local_readers: LocalReaders,
        freshness: Freshness,
        serving_status: ServingStatus,
        read_probe: ReadProbe,
        measures: Measures,
        turn_scheduler: TurnScheduler,
        tasks: Tasks,
        conditions: Callable[[], Sequence[ActiveCondition]],
    ) -> None:
        self._storage = storage
        self._raft = raft
        self._admission_check = admission_check
        self._requests = requests
        self._leases = leases
        self._consensus = consensus
        self._serving_status = serving_status
        self._read_probe = read_probe
        self._turn_scheduler = turn_scheduler
        self._tasks = tasks
        self.config = config
        self.environment = environment
        self.clock = environment.clock
        self.node_id: int = storage.identity.node_id
        self.cluster_id: int = storage.identity.cluster_id
        self.machine: StateMachine = storage.machine
        """Installing a snapshot replaces the state machine, so do not keep a reference across an `await`."""
        self.members = members
        self.space = space
        self.measures = measures
        self.freshness = freshness
        self.last_backup = LastBackup(config.data_dir, config.backup_max_age, self.clock, environment.wall_clock)
        self.growth = GrowthMeter(
            config,
            storage,
            space.history.protected_share,
            tasks.spawn,
            environment.executor,
            clock=self.clock,
            wall_clock=environment.wall_clock,
            thread_clock=environment.thread_clock,
        )
        self.scrub = scrub
        self.local_readers = local_readers
        """The services report here when clients read or watch on this node. The node then asks the leader to announce
        each commit without delay.
        """
        self.on_applied: Callable[[], None] = lambda: None
        """Called after entries were applied or a snapshot has replaced the state, before any other task runs."""
        self.on_verdict: Callable[[HealthVerdict], None] = lambda verdict: None
        """Called when the node's health verdict changes, to end the open calls that it may no longer serve."""
        self.conditions = conditions
        """Returns the conditions that currently need an operator's attention."""
        self.propose = consensus.propose
        self.submit_with_waiter = consensus.submit_with_waiter
        self.read_barrier = consensus.read_barrier
        self.submit_read = consensus.submit_read
        self.submit_read_with_waiter = consensus.submit_read_with_waiter
        self.abandon = consensus.abandon
        self.mark_log_end = consensus.mark_log_end
        self.has_applied_past = consensus.has_applied_past
        self.wait_for_first_reply = consensus.wait_for_first_reply
        self.transfer_leadership = consensus.transfer_leadership
        self.disk_budget = storage.budget
        self.open_backup = backups.open
        self.running_backups = backups.running
        self.exit_fatal = storage.exit_fatal

    @property
    def leader(self) -> int:
        """The id of the current leader, or 0 if unknown."""
        return self._consensus.leader

    @property
    def leaderless_s(self) -> float:
        """How long this node has been without a leader, accurate to about 0.1 s. 0 while it has a leader."""
        return 0.0 if self.leader else self._serving_status.leaderless_s

    @property
    def term(self) -> int:
        """This node's term."""
        return self._raft.term

    @property
    def stopping(self) -> bool:
        """Whether the node has begun to stop."""
        return self._tasks.stopping

    @property
    def verdict(self) -> HealthVerdict:
        """The node's current health status: whether it is ready, and which calls it must reject."""
        return self._serving_status.verdict

    @property
    def out_of_service(self) -> str:
        """The reason why this node must not serve data, such as "not a member", or "" if it is in service.

        A node that is out of service may return to service later.
        """
        return self._serving_status.verdict.out_of_service

    @property
    def not_serving_reasons(self) -> frozenset[str]:
        """The reasons why this node cannot serve requests; empty if it is healthy."""
        return self._serving_status.verdict.reasons

    @property
    def is_applying_long(self) -> bool:
        """Whether this node is taking long to apply one batch of entries.

        Every node must apply the same batch, so the delay does not mean that this node is unhealthy.
        """
        return self._read_probe.is_excused

    @property
    def has_writes_in_flight(self) -> bool:
        """Whether the log has entries that are not applied yet, and there is a leader that can commit them."""
        return self._raft.log.last > self.machine.applied_index and self.leader != 0

    @property
    def conf(self) -> ConfState:
        """The members of the cluster, as of the last entry that this node has applied."""
        return self._raft.conf

    @property
    def feature_level(self) -> int:
        """The highest feature level (version of the log entry formats) that all members are known to support."""
        return self._admission_check.feature_level

    @property
    def last_scrub_time(self) -> float:
        """The wall-clock time at which the last scrub of the current state finished, or 0 if there has been none."""
        if self.scrub.last is None:
            return 0.0
        return self.environment.wall_clock() - (self.clock() - self.scrub.finished_at)

    def status(self) -> NodeStatus:
        """Return this node's current status."""
        status = self._raft.status()
        size = self.space.meter.file_bytes()
        return NodeStatus(
            term=status.term,
            leader=self.leader,
            commit=status.commit,
            applied=self.machine.applied_index,
            last_index=status.last,
            is_learner=not status.conf.is_voter(self.node_id),
            state_bytes=size,
            state_bytes_in_use=min(size, self.space.meter.used_bytes()),
        )

    @property
    def lineage_id(self) -> int:
        """The id of the bootstrap, restore or recovery from which the node's data descends, or 0 if that is unknown."""
        return 0 if self._admission_check.lineage.id == LEGACY_ID else self._admission_check.lineage.id

    def ask_lease(self, lease: int, *, renew: bool, deadline: float | None) -> asyncio.Future[LeaseTimeLeft]:
        """Ask the leader for a lease's remaining time. If `renew` is set, the leader renews the lease first.

        The leader answers only after it has confirmed that it still leads. If no answer arrives in time, the future
        raises RequestTimeout. The lease may have been renewed even then.
        """
        future = self._requests.create_future(deadline)
        self._leases.submit_request(lease, future, renew=renew)
        self._turn_scheduler.schedule()
        return future  # type: ignore[return-value]  # a Future is not covariant


def fill_header(node: NodeApi, header: ResponseHeader) -> None:
    """Fill in everything but the revision."""
    header.cluster_id = node.cluster_id
    header.member_id = node.node_id
    header.raft_term = node.term
    header.leader = node.leader


class _ResponseWithHeader(Protocol):
    @property
    def header(self) -> ResponseHeader: ...

    def SerializeToString(self) -> bytes: ...


def encode_response(node: NodeApi, response: _ResponseWithHeader) -> bytes:
    """Fill in the header of `response`, including the current revision, and return the serialized response."""
    response.header.revision = node.machine.revision
    fill_header(node, response.header)
    return response.SerializeToString()
