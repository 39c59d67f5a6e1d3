"""`AdmissionCheck` checks each peer before its terms, votes or entries count, and decides whether this node may serve.

A *rival* is a peer of another lineage, which means that its data stems from another bootstrap, restore or recovery. Its
streams are refused. `STATES` lists the consequences for this node.

Only an operator makes a node give up data that may hold acknowledged writes: by an invitation (`member replace`), or
with --rejoin if the node's lineage is the later one. The data is preserved.

docs/internals/membership.md has the reasons. Times are in Raft's ticks.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple, Protocol

from raftkv._pb.state_pb2 import ClusterStart
from raftkv.raft.core import Raft
from raftkv.raft.messages import Append, Heartbeat, PreVote, Vote
from raftkv.raft.ready import RaftEvent
from raftkv.raft.types import DirectoryId, DirectoryIdentity, Index, NodeId, Role, TermStart
from raftkv.replica.admission import standing
from raftkv.replica.admission.evidence import Evidence, mark_of
from raftkv.replica.admission.greeting import LEVEL_TOO_LOW, TOO_OLD, Greeting, GreetingRefusal, GreetingVerdict
from raftkv.replica.admission.lineage import LEGACY, LEGACY_ID, Lineage
from raftkv.replica.admission.standing import Standing
from raftkv.replica.levels import CLUSTER_START_LEVEL, FEATURE_LEVEL
from raftkv.state.commands import (
    BUMP_MIN,
    JUMP_CONTEXT,
    JUMP_SIZE,
    CommandKind,
    Group,
    context_with_command,
    encode_batch,
)

RIVAL_REDIALS = 10
"""A refused peer keeps dialing. If it is silent for this many redial intervals, it is assumed to have stopped."""
LEADERLESS_ELECTIONS = 5
"""After this many election timeouts without a leader, a node suggests remedies such as `raftkv recover`."""

_NO_GREETING = Greeting()


class Act(enum.Flag):
    """The activities that a row of `STATES` can forbid. `Standing.serves` decides whether the node serves clients."""

    NONE = 0
    LEAD = enum.auto()
    VOTE = enum.auto()
    TALK = enum.auto()
    """Accept streams and messages from any peer at all."""
    ALL = LEAD | VOTE | TALK


class State(NamedTuple):
    """A row of `STATES`: a condition of this node, what it forbids, and the admission status that it causes."""

    name: str
    forbids: Act
    standing: Standing | None
    holds: Callable[[AdmissionCheck], object]

    @property
    def must_last(self) -> bool:
        """Whether the node reports this state only after the state has lasted for an election timeout.

        A node that was cut off hears from its peers a moment before it hears from the leader. It must not conclude in
        that moment that members are down, and advise a recovery.
        """
        return self.standing is not None and self.standing.remedy is standing.Remedy.START_OR_RECOVER


# A node is in each state whose condition holds, so it can be in several at once. It does nothing that any of them
# forbids, and reports the `Standing` of the first (but see `State.must_last`). If no condition holds, it reports
# `standing.GOOD`.
# fmt: off
STATES: Final = (
    # The node can leave the next two states only by starting over without its data.
    State("ahead",         Act.ALL,  standing.AHEAD_OF_CLUSTER,          lambda g: g._is_ahead()),
    State("superseded",    Act.ALL,  standing.BESIDE_RUNNING_CLUSTER,    lambda g: g._is_superseded()),
    # In the next two states, the node serves no clients. It still talks to the peers of its own lineage, which may yet
    # elect a leader.
    State("beside leader", Act.NONE, standing.BESIDE_RUNNING_CLUSTER,    lambda g: g._is_beside_leader()),
    State("beside data",   Act.NONE, standing.BESIDE_OTHER_DATA,         lambda g: g._is_beside_data()),
    # In the next four states, Raft itself ignores or withholds the node's vote. The admission check only informs the
    # operator.
    State("removed",       Act.NONE, standing.REMOVED,                   lambda g: g._knows_of_removal()),
    State("stranded",      Act.NONE, standing.UNRECORDED_WITHOUT_LEADER, lambda g: g._is_stranded()),
    State("unrecorded",    Act.NONE, standing.UNRECORDED,                lambda g: g._is_off_record()),
    State("behind",        Act.NONE, standing.WITHHOLDS_VOTE,            lambda g: g._is_behind()),
    # In the next two states, nothing is wrong. The node has just started, or its cluster is not formed yet.
    State("barred",        Act.LEAD, None,                               lambda g: g._must_not_lead()),
    State("abstaining",    Act.VOTE, None,                               lambda g: g._must_not_vote()),
)
# fmt: on
_FORBIDDING: Final = {act: [state for state in STATES if act in state.forbids] for act in Act}


@dataclass(slots=True, eq=False)
class PeerCaller:
    """A peer's admitted stream to this node."""

    node: NodeId
    greeting: Greeting
    """The latest greeting that the peer has sent on this stream."""
    removed_at: int | None = None
    """The tick at which this node first found that the peer is no longer a member."""


class _Rival(NamedTuple):
    greeting: Greeting
    heard_at: int
    is_related: bool
    """False if the peer's cluster has another id and has never had a voter in common with this cluster.

    Such a peer is refused, but its data is no reason to take this node out of service.
    """


class AdmissionHost(Protocol):
    """What `AdmissionCheck` needs from its node."""

    def save_lineage(self, lineage: Lineage) -> None:
        """Store this node's lineage on disk, ahead of all later writes to the log."""

    def new_lineage(self) -> tuple[int, int]:
        """Return a random id above `LEGACY_ID` for a new lineage, and the current Unix time."""

    def new_start(self) -> tuple[int, int]:
        """Return 63 random bits for a CLUSTER_START, and the current Unix time in microseconds."""

    def term_starts(self) -> Sequence[TermStart]:
        """Return the first entry of each recent term whose start has been removed by log compaction."""

    def save_term_starts(self, starts: Sequence[TermStart]) -> None:
        """Store `starts`, so that `term_starts` returns them from now on."""

    def renew_directory_id(self, witness: NodeId) -> DirectoryIdentity:
        """Durably give the data directory a new id, because it lacks what the peer `witness` once saw in it."""

    def redial(self) -> None:
        """Close and reopen all streams to peers."""

    def greet_again(self) -> None:
        """Send a new `Greeting` on each open stream to a peer, ahead of all later messages."""

    def close(self, caller: PeerCaller) -> None:
        """End a peer's stream, so that the peer dials again."""

    def report_lost_writes(self, former_member: NodeId) -> None:
        """Raise the LOST_WRITES alarm for `former_member`, which has writes that the cluster lacks.

        That node cannot raise the alarm itself, because it is no longer a member.
        """

    def start_over(self, cause: Standing, *, has_data: bool, cluster: tuple[NodeId, Greeting] | None) -> None:
        """Set this node's data aside, and restart the node without it.

        Args:
            cause: the admission status that requires the restart.
            has_data: whether the data may hold acknowledged writes.
            cluster: a member of the cluster to join, and its greeting; None to begin as at the very first start.
        """


class AdmissionCheck:
    """Decides which peers this node talks to, and whether the node may lead, vote and serve clients."""

    def __init__(
        self,
        raft: Raft,
        lineage: Lineage,
        host: AdmissionHost,
        *,
        cluster_id: int,
        incarnation: int,
        address: str,
        redial_ticks: int,
        rejoins: bool,
    ) -> None:
        """
        Args:
            lineage: see `lineage_at_start`.
            incarnation: a random number that no other process of this node has.
            address: where this node listens for peers.
            redial_ticks: a running peer dials at least this often until it is admitted.
            rejoins: whether the operator allows this node to give up its data and join an older running cluster.
        """
        self._raft = raft
        self._host = host
        self._cluster_id = cluster_id
        self._address = address
        self._redial_ticks = redial_ticks
        self._rejoins = rejoins
        self._evidence = Evidence(raft, host.term_starts)
        # The first entry of each term of this leader holds no commands, only this process's random `incarnation`
        # number. That makes the entry unique, so that two leaders of the same term can be told apart.
        raft.term_start_data = encode_batch([Group(origin=0, incarnation=incarnation, commands=())])
        raft.start_context = self._start_context
        # The first entry of each recent term, as reported by the sender of the snapshot that is being received.
        self._snapshot_term_starts: Sequence[TermStart] = ()
        # For each peer's data directory whose committed entries conflict with this node's, the tick at which this node
        # last heard from it.
        self._forked_at: dict[DirectoryId, int] = {}
        self.lineage = lineage
        self.standing = standing.GOOD
        self.callers: dict[PeerCaller, None] = {}  # an ordered set
        # The latest admitted greeting of each peer.
        self._greetings: dict[NodeId, Greeting] = {}
        self._rivals: dict[NodeId, _Rival] = {}
        self._invited: dict[NodeId, DirectoryId] = {}
        # The peers that have refused this node because it is not a member.
        self._removed_by: set[NodeId] = set()
        # Whether the cluster was formed without this data directory. If the directory is a copy, its original may have
        # formed the cluster.
        self._is_latecomer = lineage.is_latecomer or bool(lineage.id and raft.directory.origins and not self._has_data)
        # Whether a peer of the formed cluster reports that another data directory is registered for this node.
        self._is_unrecorded = False
        # Whether this node has heard from a peer that forms its cluster from a restored or recovered state.
        self._has_met_backup = False
        self._start_over_cause: Standing | None = None
        self._leader_seen_at: int | None = None
        # The rows of `STATES` that hold now and have a `standing`, each with the tick at which it began to hold.
        self._entered_at: dict[State, int] = {}
        self._greeted_as_formed = self._is_formed
        # A peer with this lineage id is trusted, so `screen` need not check its messages; -1 if no peer is trusted.
        self._trusted_id = -1
        self.update()

    # This node, as its peers see it.

    @property
    def _is_formed(self) -> bool:
        conf = self._raft.conf
        return bool(conf.voters) and not conf.founders

    @property
    def _has_data(self) -> bool:
        """Whether the log may hold clients' writes, because it includes the conf change that formed the cluster."""
        log = self._raft.log
        return self._is_formed or log.has_conf_change(log.first, log.last + 1)

    @property
    def _has_leader(self) -> bool:
        return bool(self._raft.leader) and self._is_formed and self._may(Act.TALK)

    @property
    def _follows_formed_cluster(self) -> bool:
        """Whether this node follows the leader of a fully bootstrapped cluster, even if it has not caught up yet."""
        leader = self._raft.leader
        return bool(leader) and (self._is_formed or self._greetings.get(leader, _NO_GREETING).is_formed)

    @property
    def _applied(self) -> Index:
        return max(self._raft.log.applied, self._raft.conf_history.latest_index)

    def greeting(self, peer: NodeId, *, with_snapshot: bool = False) -> Greeting:
        """Return the `Greeting` with which this node describes itself and its log to `peer`."""
        raft = self._raft
        log = self._raft.log
        term_starts = self._evidence.term_starts()
        return Greeting(
            cluster_id=self._cluster_id,
            address=self._address,
            level=FEATURE_LEVEL,
            directory=raft.directory,
            term=raft.term,
            last=log.durable,
            blank=not raft.conf.members(),
            yours=raft.promise_of(peer),
            lineage=self.lineage,
            applied=self._applied,
            committed=mark_of(log, log.commit),
            newest=mark_of(log, log.last),
            has_data=self._has_data,
            is_formed=self._is_formed,
            leader=raft.leader if self._has_leader else 0,
            invited=self._invited.get(peer, 0),
            term_starts=tuple(term_starts if with_snapshot else term_starts[-1:]),
        )

    # Streams.

    def admit(self, sender: NodeId, greeting: Greeting) -> PeerCaller | GreetingRefusal:
        """Admit or refuse a peer's new stream. The host must call `closed` when an admitted stream ends."""
        caller = PeerCaller(sender, greeting)
        return self.greeted(caller, greeting) or caller

    def greeted(self, caller: PeerCaller, greeting: Greeting) -> GreetingRefusal | None:
        """Check a greeting that has arrived on a peer's stream. Return None if the peer is admitted.

        After a refusal, the host must end the stream.
        """
        refusal = self.check_call(caller.node, greeting)
        if refusal is None:
            caller.greeting = self._greetings[caller.node] = greeting
            self.callers[caller] = None
            self._raft.peer_connected(
                caller.node, greeting.directory, greeting.term, greeting.last, blank=greeting.blank
            )
            self._set_commit_floor()
        else:
            self.closed(caller)
        return refusal

    def check_call(self, sender: NodeId, greeting: Greeting, *, is_snapshot: bool = False) -> GreetingRefusal | None:
        """Check the greeting that comes with a peer's RPC. Return the refusal, or None if the peer is admitted."""
        self._hear(sender, greeting)
        refusal = self._objection(sender, greeting) or self._objection_to_directory(sender, greeting)
        if refusal is None and is_snapshot:
            self._snapshot_term_starts = greeting.term_starts
            if not self.lineage.id:
                self._bind(greeting.lineage)
        self.update()
        return refusal and refusal._replace(greeting=self.greeting(sender))

    def check_forwarded(self, sender: NodeId, greeting: Greeting) -> GreetingRefusal | None:
        """Check the greeting that comes with a client's request which a peer forwards. Return the refusal, or None.

        The greeting's term and index are not checked for a rollback. The peer's later acknowledgements can overtake
        them, and a forwarded request carries no vote or acknowledgement.
        """
        self._hear(sender, greeting)
        refusal = self._objection(sender, greeting)
        self.update()
        return refusal and refusal._replace(greeting=self.greeting(sender))

    def closed(self, caller: PeerCaller) -> None:
        """Handle the end of an admitted stream."""
        self.callers.pop(caller, None)
        for other in self.callers:
            if other.node == caller.node:
                # Use the greeting of a stream that is still open. The closed stream may have been an old one whose
                # outdated greeting arrived last.
                self._greetings[caller.node] = other.greeting
        self._set_commit_floor()

    def accepted_by(self, peer: NodeId) -> None:
        """Handle the news that `peer` has admitted this node's stream."""
        self._removed_by.discard(peer)

    def refused_by(self, peer: NodeId, refusal: GreetingRefusal) -> None:
        """Handle the news that `peer` has refused this node's stream."""
        if refusal.greeting is not None:
            self._hear(peer, refusal.greeting)
            if refusal.verdict is GreetingVerdict.FORKED:
                self._hear_of_fork(peer, refusal.greeting)
        if refusal.verdict is GreetingVerdict.REMOVED:
            self._removed_by.add(peer)
        self.update()

    def trusts(self, caller: PeerCaller) -> bool:
        """Return whether all messages of `caller` may be handled unchecked. If not, each must pass `screen`."""
        return caller.greeting.lineage.id == self._trusted_id and caller in self.callers

    def screen(self, caller: PeerCaller, message: object) -> bool:
        """Return whether a peer's message may be handled.

        If this node belongs to no lineage yet, it adopts the lineage of the first leader that sends it a message.
        """
        raft = self._raft
        own = self.lineage
        greeting = caller.greeting
        if not self._may(Act.TALK) or caller not in self.callers or self._is_foreign(greeting):
            return False
        other = greeting.lineage
        if isinstance(message, (Append, Heartbeat)):
            if not own.id and message.term >= raft.term:
                self._bind(greeting.lineage)
        elif isinstance(message, (PreVote, Vote)):
            if not self._may(Act.VOTE):
                return False
            if not other.id and (own.id or own.origin != other.origin == 0):
                # The candidate cannot win, because it has no lineage id, whereas this node has one or began with a
                # restored or recovered state. Ignore the request instead of rejecting it, so that neither node adopts
                # the other's term.
                return False
            if not own.id and greeting.is_formed:
                # The candidate's cluster is formed, and this node has not joined its lineage yet, so this node's vote
                # would not count.
                return False
        return True

    def _set_commit_floor(self) -> None:
        marks = [caller.greeting.committed for caller in self.callers if caller.greeting.is_formed]
        self._raft.commit_floor = max([(mark.term, mark.log_index) for mark in marks], default=(0, 0))

    # Deciding whether to admit a peer.

    def _is_own(self, directory_id: DirectoryId) -> bool:
        return directory_id in (self._raft.directory.id, *self._raft.directory.origins)

    def _has_on_record(self, peer: NodeId, directory: DirectoryIdentity) -> bool:
        record = self._raft.directory_records.get(peer)
        return record is not None and record.directory in (directory.id, *directory.origins)

    def _is_recorded_by(self, greeting: Greeting) -> bool:
        """Return whether the sender of `greeting` has registered this node's data directory.

        An earlier id of the directory, such as its id before it was copied, counts too. Directory ids are random, so a
        match proves that both nodes have the same lineage.
        """
        return bool(greeting.yours.directory) and self._is_own(greeting.yours.directory)

    def _is_kin(self, peer: NodeId, greeting: Greeting) -> bool:
        """Return whether the peer shares this node's lineage, even if one of the two does not know its id."""
        return self._is_recorded_by(greeting) or self._has_on_record(peer, greeting.directory)

    def _is_foreign(self, greeting: Greeting) -> bool:
        return greeting.cluster_id != self._cluster_id or self.lineage.excludes(greeting.lineage)

    def _claims_this_node(self, greeting: Greeting) -> bool:
        """Return whether the sender of `greeting` has registered a different data directory for this node."""
        return bool(greeting.yours.directory) and not self._is_own(greeting.yours.directory)

    def cluster_mismatch(self, greeting: Greeting) -> str:
        """Return etcd's error message if the peer has another cluster id, and otherwise ""."""
        own = self._cluster_id
        other = greeting.cluster_id
        return (
            "" if own == other else f"etcdserver: cluster ID mismatch: this node is in cluster {own:x}, not {other:x}"
        )

    def _objection(self, sender: NodeId, greeting: Greeting) -> GreetingRefusal | None:
        """Return the reason why `sender` may not talk to this node, or None if it may."""
        if mismatch := self.cluster_mismatch(greeting):
            return GreetingRefusal(mismatch)
        if greeting.is_too_old:
            return GreetingRefusal(TOO_OLD)
        if greeting.level < self.lineage.level:
            return GreetingRefusal(LEVEL_TOO_LOW)
        if self._is_foreign(greeting):
            return GreetingRefusal(
                "another history: the nodes' data comes from different bootstraps, restores or recoveries"
            )
        if not self._may(Act.TALK):
            return GreetingRefusal(f"this node is out of service: {self.standing.reason}")
        if greeting.directory.id in self._forked_at:
            return GreetingRefusal(
                "the nodes have committed different entries, after a disk was rolled back", GreetingVerdict.FORKED
            )
        if self._is_removed(sender, greeting):
            return GreetingRefusal(f"node {sender:x} is no member", GreetingVerdict.REMOVED)
        return None

    def _is_removed(self, peer: NodeId, greeting: Greeting) -> bool:
        """Return whether `peer` is certainly not a member.

        It is not enough that this node does not know the peer, which may have been added while this node was down.
        """
        raft = self._raft
        if raft.may_be_member(peer):
            return False
        if greeting.blank:
            return raft.role is Role.LEADER and raft.log.applied >= raft.term_start_index
        return self._applied >= greeting.applied

    def _objection_to_directory(self, sender: NodeId, greeting: Greeting) -> GreetingRefusal | None:
        """Return a refusal if the sender's data directory seems to lack a term or entry that it once had.

        The sender learns the reason, and checks it against its own log.
        """
        promise = self._raft.promise_of(sender)
        if greeting.directory.id and promise.is_broken_by(greeting.directory, greeting.term, greeting.last):
            return GreetingRefusal(f"node {sender:x} had reached term {promise.term} and index {promise.last}")
        return None

    # What a peer's greeting means for this node.

    def _hear(self, sender: NodeId, greeting: Greeting) -> None:
        raft = self._raft
        other = greeting.lineage
        if other.id and greeting.cluster_id == self._cluster_id:
            if self.lineage.id == 0 and self._is_recorded_by(greeting) and not self.lineage.excludes(other):
                self._bind(other)
            elif self.lineage.id == LEGACY_ID != other.id and self._is_kin(sender, greeting):
                # This node's log has no stored lineage id, but the peer shares its lineage. Adopt the peer's id.
                self._bind(other)
        if self._is_foreign(greeting):
            self._hear_rival(sender, greeting)
            return
        self._rivals.pop(sender, None)
        self._invited.pop(sender, None)
        if other.id and other.id == self.lineage.id:
            self._require_level(other.level)
        if other.is_superseded:
            if other.id == self.lineage.id:
                self._save(replace(self.lineage, is_superseded=True))
            return
        if not self._start_over_cause and greeting.yours.is_broken_by(raft.directory, raft.term, raft.log.durable):
            raft.adopt_directory(self._host.renew_directory_id(sender))
            self._host.redial()
        if not raft.directory_records and (greeting.is_formed or greeting.yours.directory):
            is_copy_with_data = self._is_own(greeting.yours.directory) and self._has_data
            self._is_latecomer |= greeting.yours.directory != raft.directory.id and not is_copy_with_data
            self._is_unrecorded = greeting.yours.directory not in (0, raft.directory.id)
        self._has_met_backup |= bool(other.origin)
        if greeting.directory.id in self._forked_at or self._has_forked_from(greeting):
            self._hear_of_fork(sender, greeting)

    def _has_forked_from(self, greeting: Greeting) -> bool:
        return greeting.has_data and self._has_data and self._evidence.has_forked_from(greeting)

    def _hear_of_fork(self, peer: NodeId, greeting: Greeting) -> None:
        """Refuse from now on a peer whose committed entries conflict with this node's, whatever its term.

        The side that has a leader continues. So if the peer leads and this node has no other leader, this node starts
        over without its data.
        """
        raft = self._raft
        is_new = greeting.directory.id not in self._forked_at
        self._forked_at[greeting.directory.id] = raft.now
        if greeting.leader == peer and raft.leader in (0, peer):
            self._start_over(standing.AHEAD_OF_CLUSTER, (peer, greeting))
        elif is_new and raft.role is Role.LEADER and not raft.may_be_member(peer):
            self._host.report_lost_writes(peer)

    def _hear_rival(self, sender: NodeId, greeting: Greeting) -> None:
        other = greeting.lineage
        is_same_cluster = greeting.cluster_id == self._cluster_id
        if is_same_cluster and other.id == LEGACY_ID and self._is_kin(sender, greeting):
            # The peer has the same lineage but lacks its id. The peer adopts the id when it hears from this node.
            return
        is_related = is_same_cluster or self._claims_this_node(greeting) or sender in self._raft.directory_records
        self._rivals[sender] = _Rival(greeting, self._raft.now, is_related)
        cluster = (sender, greeting) if greeting.is_formed else None
        if greeting.invited == self._raft.directory.id or self._has_nothing_to_lose(sender, greeting):
            self._start_over(standing.BESIDE_RUNNING_CLUSTER, cluster)
        elif is_related and greeting.leader and self._was_begun_beside(sender, greeting):
            if self._has_data:
                self._save(replace(self.lineage, is_superseded=True))
            if self._rejoins:
                self._start_over(standing.BESIDE_RUNNING_CLUSTER, cluster)

    def _has_nothing_to_lose(self, rival: NodeId, greeting: Greeting) -> bool:
        """Return whether this node should abandon its attempt to form the cluster, because `rival`'s attempt has won.

        The result is True only if this node has no data.
        """
        own = self.lineage
        other = greeting.lineage
        founders = self._raft.conf.founders
        if own.id in (0, LEGACY_ID) or own.origin not in (0, other.origin) or self._has_data or other.is_superseded:
            return False
        if greeting.cluster_id != self._cluster_id or self._follows_formed_cluster:
            return False
        if greeting.has_data:
            return bool(greeting.leader) or not greeting.is_formed
        # Neither node has data. The cluster cannot be formed without its founding members, so their lineage wins over
        # that of other nodes.
        is_equal = own.origin == other.origin and not self._is_latecomer
        return is_equal and (rival in founders, other.id) > (self._raft.node_id in founders, own.id)

    def _was_begun_beside(self, rival: NodeId, greeting: Greeting) -> bool:
        """Return whether this node's lineage began later than the lineage of `rival`."""
        if not self._has_data:
            # If this node follows the leader of a formed cluster, return False. The members that have that cluster's
            # data decide which lineage began later.
            return not self._follows_formed_cluster
        own = self.lineage
        other = greeting.lineage
        # Lineage A is older than lineage B if one of A's registered voters went on to begin B. That does not follow if
        # the voter joined B only after B was formed (`is_latecomer`), because A may then be the later lineage, from
        # which the voter has returned.
        claims_rival = rival in self._raft.directory_records
        is_claimed = self._claims_this_node(greeting)
        if claims_rival != is_claimed and not (other if claims_rival else own).is_latecomer:
            return is_claimed
        return (own.began_s, own.id) > (other.began_s, other.id)

    def _bind(self, lineage: Lineage) -> None:
        self._save(replace(lineage, is_latecomer=self._is_latecomer, is_superseded=False))
        # Forget which peers have refused this node as a non-member, because they may belong to another lineage.
        self._removed_by.clear()
        self._host.greet_again()
        self.update()

    def _require_level(self, level: int) -> None:
        """Refuse the peers below the feature level `level` from now on, and tell the other peers to do the same."""
        if level > self.lineage.level:
            self._save(replace(self.lineage, level=level))
            self._host.greet_again()

    def _save(self, lineage: Lineage) -> None:
        if lineage != self.lineage:
            self.lineage = lineage
            self._host.save_lineage(lineage)

    def _start_over(self, cause: Standing, cluster: tuple[NodeId, Greeting] | None) -> None:
        if not self._start_over_cause:
            self._start_over_cause = cause
            self.update()
            self._host.start_over(cause, has_data=self._has_data, cluster=cluster)

    # Inputs from the node.

    def begin_lineage(self) -> None:
        """Begin a new lineage with a random id, or adopt `LEGACY` if the cluster was formed without one.

        A leader without a lineage must call this before its first entry.
        """
        lineage_id, now_s = self._host.new_lineage()
        # A cluster without founding members is already formed, and the other members' logs count as `LEGACY`.
        self._bind(replace(self.lineage, id=lineage_id, began_s=now_s) if self._raft.conf.founders else LEGACY)

    def _start_context(self) -> bytes:
        """Return the command for the conf change that forms the cluster or registers its copied data directories."""
        raft = self._raft
        voters = [self._greetings[voter] for voter in raft.conf.voters if voter in self._greetings]
        if not self.lineage.level and any(voter.level < CLUSTER_START_LEVEL for voter in voters):
            return JUMP_CONTEXT if raft.cloned_election else b""
        # An absent member or a learner may run a version that would diverge on this command.
        self._require_level(CLUSTER_START_LEVEL)
        # Of the clusters that are being formed, only a restored or recovered one has such a high index. An empty
        # cluster, and a snapshot of etcd that is to keep its revision, begin at the index 0 or 1.
        bump = JUMP_SIZE if raft.cloned_election else BUMP_MIN if raft.log.applied >= BUMP_MIN else 0
        random_bits, now_us = self._host.new_start()
        # The highest bit tells the new session ids from all those of clusters without a start id.
        start = ClusterStart(id=1 << 63 | random_bits, clock_us=now_us, bump=bump)
        return context_with_command(CommandKind.CLUSTER_START, start.SerializeToString())

    def on_event(self, event: RaftEvent) -> None:
        """React to a Raft event: a conflict between committed entries, a won election, or an accepted snapshot."""
        if event.kind == "commit_conflict" and event.peer == event.leader:
            greeting = self._greetings.get(event.peer, _NO_GREETING)
            self._start_over(standing.AHEAD_OF_CLUSTER, (event.peer, greeting))
        elif event.kind == "commit_conflict":
            for caller in [caller for caller in self.callers if caller.node == event.peer]:
                # Make the peer dial again, because its next greeting has the details of the conflict.
                self._close(caller)
        elif event.kind == "became_leader":
            for caller in list(self.callers):
                if self._has_forked_from(caller.greeting):
                    # Disconnect the peer before a snapshot from this leader can overwrite its conflicting writes.
                    self._close(caller)
        elif event.kind == "snapshot_accepted" and self._snapshot_term_starts:
            starts = [start for start in self._snapshot_term_starts if start.log_index <= self._raft.log.commit]
            self._evidence.replace_term_starts(starts)
            self._host.save_term_starts(starts)

    def invite(self, member: NodeId) -> None:
        """If `member` runs in another lineage, invite it to set its data aside and join this cluster."""
        rival = self._rivals.get(member)
        if rival is not None:
            self._invited[member] = rival.greeting.directory.id

    def update(self) -> None:
        """Recompute this node's admission status, and end the streams that are no longer admitted.

        Call this periodically.
        """
        raft = self._raft
        if self._follows_formed_cluster:
            self._leader_seen_at = raft.now
        self._rivals = {peer: rival for peer, rival in self._rivals.items() if rival.heard_at > self._silent_before}
        if self._is_latecomer and self.lineage.id and raft.conf.founders:
            self._save(replace(self.lineage, is_latecomer=True))
        if self._greeted_as_formed != self._is_formed:
            self._greeted_as_formed = self._is_formed
            self._host.greet_again()
        raft.bar("" if self._may(Act.LEAD) else "its data must not be used to lead")
        self._trusted_id = self.lineage.id if self.lineage.id and self._may(Act.VOTE) else -1
        for caller in list(self.callers):
            greeting = caller.greeting
            is_refused = greeting.directory.id in self._forked_at or self._is_foreign(greeting)
            is_too_old = greeting.level < self.lineage.level
            if not self._may(Act.TALK) or is_refused or is_too_old or self._is_long_removed(caller):
                self._close(caller)
        self._update_standing()

    def _update_standing(self) -> None:
        now = self._raft.now
        self._entered_at = {
            state: self._entered_at.get(state, now) for state in STATES if state.standing and state.holds(self)
        }
        for state, entered_at in self._entered_at.items():
            if state.standing and (not state.must_last or now - entered_at >= self._raft.config.election_ticks):
                self.standing = state.standing
                return
        self.standing = standing.GOOD

    @property
    def _silent_before(self) -> int:
        return self._raft.now - RIVAL_REDIALS * self._redial_ticks

    def _is_long_removed(self, caller: PeerCaller) -> bool:
        """Return whether the peer was removed, and has had time to hand over its leadership."""
        raft = self._raft
        if not self._is_removed(caller.node, caller.greeting):
            caller.removed_at = None
        elif caller.removed_at is None:
            caller.removed_at = raft.now
        return caller.removed_at is not None and raft.now - caller.removed_at >= 2 * raft.config.election_ticks

    def _close(self, caller: PeerCaller) -> None:
        self.closed(caller)
        self._host.close(caller)

    # The conditions of `STATES`.

    def _may(self, act: Act) -> bool:
        return not any(state.holds(self) for state in _FORBIDDING[act])

    def _rivals_with_data(self) -> list[Greeting]:
        """Return the greetings of the peers of other lineages that may have data which this node's lineage lacks."""
        # A peer that is too old may not state whether it has data.
        return [
            greeting
            for greeting, _, is_related in self._rivals.values()
            if is_related
            and not greeting.lineage.is_superseded
            and (greeting.has_data or greeting.is_too_old or greeting.lineage.origin not in (0, self.lineage.origin))
        ]

    def _must_not_form(self) -> bool:
        if not self._raft.conf.founders:
            return False
        # A peer of another lineage no longer stops the bootstrap once this log has the conf change that forms the
        # cluster. That change may already be committed, and followed by clients' writes.
        is_beside_rival = bool(self._rivals_with_data()) and not self._has_data
        return self._is_latecomer or is_beside_rival

    def _must_not_lead(self) -> bool:
        own = self.lineage
        is_unbound_beside_backup = self._has_met_backup and not (own.id or own.origin)
        # This node may have adopted the lineage of a leader that was restored from a backup. It then lacks the backup's
        # data until it has received a snapshot.
        lacks_backup = self._raft.log.last < own.base
        return self._must_not_form() or is_unbound_beside_backup or lacks_backup

    def _must_not_vote(self) -> bool:
        return self._is_waiting_for_greetings() or (not self.lineage.id and self._must_not_form())

    def _is_waiting_for_greetings(self) -> bool:
        """Return whether this node has only just started, and must wait for the other voters before it votes.

        A voter that has not connected yet might know that this node's disk was rolled back.
        """
        raft = self._raft
        return (
            raft.now < self._redial_ticks
            and self._leader_seen_at is None
            and any(voter != raft.node_id and voter not in self._greetings for voter in raft.conf.voters)
        )

    def _is_stuck(self) -> bool:
        return self._raft.now - (self._leader_seen_at or 0) >= LEADERLESS_ELECTIONS * self._raft.config.election_ticks

    def _is_ahead(self) -> bool:
        return self._start_over_cause == standing.AHEAD_OF_CLUSTER

    def _is_superseded(self) -> bool:
        """Return whether this node has abandoned its lineage in favor of another, whether or not the node had data."""
        return self.lineage.is_superseded or self._start_over_cause == standing.BESIDE_RUNNING_CLUSTER

    def _is_beside_leader(self) -> bool:
        is_leaderless = self._leader_seen_at is None or self._is_stuck()
        return is_leaderless and any(rival.leader for rival in self._rivals_with_data())

    def _is_beside_data(self) -> bool:
        """Return whether this node is leaderless, and a peer has data of another lineage or conflicting commits."""
        if self._is_stuck():
            return bool(self._rivals_with_data()) or any(at > self._silent_before for at in self._forked_at.values())
        return self._leader_seen_at is None and bool(self._rivals_with_data()) and not self._has_data

    def _knows_of_removal(self) -> bool:
        raft = self._raft
        return not raft.may_be_member(raft.node_id) or bool(self._removed_by and not raft.leader)

    def _is_off_record(self) -> bool:
        raft = self._raft
        if raft.directory_records:
            return not raft.on_record and raft.conf.is_voter(raft.node_id) and not raft.cloned_election
        return self._is_unrecorded or (self._is_latecomer and self._is_stuck() and not self._is_formed)

    def _is_stranded(self) -> bool:
        return self._is_stuck() and self._is_off_record()

    def _is_behind(self) -> bool:
        log = self._raft.log
        return self._is_stuck() and (log.last_term, log.last) < self._raft.commit_floor

    # Queries about the peers.

    @property
    def feature_level(self) -> int:
        """The highest feature level that all members are known to support."""
        peers = set(self._raft.conf.members()) - {self._raft.node_id}
        return min([FEATURE_LEVEL, *(self._greetings[peer].level if peer in self._greetings else 0 for peer in peers)])

    def has_started(self, member: NodeId) -> bool:
        """Return whether the member has been started, as far as this node knows."""
        return member in self._greetings or member in self._rivals or member == self._raft.node_id

    @property
    def rivals(self) -> list[NodeId]:
        """The peers that are running with data of another lineage, sorted by id."""
        return sorted(self._rivals)

    def reason_votes_ignored(self, member: NodeId) -> str:
        """Return the reason why a member's votes and acknowledgements are ignored, or "" if they count."""
        if member == self._raft.node_id:
            return self.standing.reason
        if member in self._rivals:
            return standing.OTHER_LINEAGE
        record = self._raft.directory_records.get(member)
        greeting = self._greetings.get(member)
        if record is None or greeting is None:
            return ""
        return standing.NOT_ON_RECORD if record.directory != greeting.directory.id else ""
