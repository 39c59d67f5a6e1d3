"""`AdmissionCheck`: checks each peer before its terms, votes or entries count, and works out this node's standing.

A peer of another history is a *rival*. Its streams are refused. `STATES` says what follows for this node.

Only an operator makes a node give up data that may hold acknowledged writes: by an invitation (`member replace`), or
with --rejoin if the node's history is the later one. The data is preserved.

docs/internals/membership.md has the reasons. Times are in Raft's ticks.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple, Protocol

from raftkv.raft.core import Raft
from raftkv.raft.messages import Append, Heartbeat, PreVote, Vote
from raftkv.raft.ready import RaftEvent
from raftkv.raft.types import Index, NodeId, Role, Store, StoreId, TermStart
from raftkv.replica.admission import standing
from raftkv.replica.admission.evidence import Evidence, mark_of
from raftkv.replica.admission.greeting import Greeting, GreetingRefusal, Verdict
from raftkv.replica.admission.history import LEGACY, LEGACY_ID, History
from raftkv.replica.admission.standing import Standing
from raftkv.replica.levels import FEATURE_LEVEL, RESTRICTIONS_LEVEL, ROLLBACK_LEVEL
from raftkv.state.commands import JUMP_CONTEXT, Group, encode_batch
from raftkv.state.machine import StateMachine

NOT_A_MEMBER_SUFFIX: Final = "is no member"
"""Older versions recognize their removal by this end of a refusal's reason."""
RIVAL_REDIALS = 10
"""A refused peer keeps dialing. One that misses this many attempts is taken to have stopped."""
LEADERLESS_ELECTIONS = 5
"""After this many election timeouts without a leader, a node gives advice that needs none."""
CLONED_ELECTION_WAIT_TICKS = 1000
"""How long a cluster that starts from copies waits for its learners to state their feature level."""

_NO_GREETING = Greeting()
_UPGRADE_ADVICE = "start the node with the same version as the other members"


class Act(enum.Flag):
    """What a state can forbid. Whether the node serves clients follows from its standing."""

    NONE = 0
    LEAD = enum.auto()
    VOTE = enum.auto()
    TALK = enum.auto()
    """Admit any peer."""
    ALL = LEAD | VOTE | TALK


class State(NamedTuple):
    """A row of `STATES`."""

    name: str
    forbids: Act
    standing: Standing | None
    holds: Callable[[AdmissionCheck], object]

    @property
    def must_last(self) -> bool:
        """Whether the standing is reported only once the state has held for an election timeout.

        A node that was cut off hears from its peers a moment before it hears from the leader. It must not conclude in
        that moment that members are down, and advise a recovery.
        """
        return self.standing is not None and self.standing.remedy is standing.Remedy.START_OR_RECOVER


# A node enters a state when its condition begins to hold, and leaves it when that ends. It can be in several. It then
# does nothing that any of them forbids, and reports the first standing (but see `State.must_last`). In no state, it is
# in good standing.
# fmt: off
STATES: Final = (
    # The way out of these states is to start over without the data.
    State("ahead",         Act.ALL,  standing.AHEAD_OF_CLUSTER,          lambda g: g._is_ahead()),
    State("superseded",    Act.ALL,  standing.BESIDE_RUNNING_CLUSTER,    lambda g: g._is_superseded()),
    # The node serves nothing, but goes on with the peers of its own history, which may yet elect a leader.
    State("beside leader", Act.NONE, standing.BESIDE_RUNNING_CLUSTER,    lambda g: g._is_beside_leader()),
    State("beside data",   Act.NONE, standing.BESIDE_OTHER_DATA,         lambda g: g._is_beside_data()),
    # Raft itself discounts or withholds the node's vote. The admission check only tells the operator.
    State("removed",       Act.NONE, standing.REMOVED,                   lambda g: g._knows_of_removal()),
    State("stranded",      Act.NONE, standing.UNRECORDED_WITHOUT_LEADER, lambda g: g._is_stranded()),
    State("unrecorded",    Act.NONE, standing.UNRECORDED,                lambda g: g._is_off_record()),
    State("behind",        Act.NONE, standing.WITHHOLDS_VOTE,            lambda g: g._is_behind()),
    # The node has just started, or its cluster is not formed yet. Nothing is wrong.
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
    """The latest on this stream."""
    removed_at: int | None = None
    """The tick at which this node first found that the peer is no longer a member."""


class _Rival(NamedTuple):
    greeting: Greeting
    heard_at: int
    is_related: bool
    """False for a cluster with another id that has never had a voter in common with this one. It is only refused."""


class AdmissionHost(Protocol):
    """What `AdmissionCheck` needs from its node."""

    def save_history(self, history: History) -> None:
        """Store the history, ahead of all later writes to the log."""

    def new_history(self) -> tuple[int, int]:
        """Return a random id above `LEGACY_ID`, and the Unix time."""

    def term_starts(self) -> Sequence[TermStart]:
        """Return the first entries of the latest terms in the compacted part of the log."""

    def save_term_starts(self, starts: Sequence[TermStart]) -> None:
        """Store what `term_starts` is to return from now on."""

    @property
    def machine(self) -> StateMachine: ...

    def renew_store(self, witness: NodeId) -> Store:
        """Durably give the store a new id, because it lacks what `witness` has seen there."""

    def redial(self) -> None:
        """Open all streams to peers anew."""

    def greet_again(self) -> None:
        """Send a greeting on each open stream to a peer, ahead of all later messages."""

    def close(self, caller: PeerCaller) -> None:
        """End a peer's stream, so that the peer dials again."""

    def report_lost_writes(self, former_member: NodeId) -> None:
        """Raise the alarm for a node with writes that the cluster lacks, which cannot do so as it is no member."""

    def report_revision_not_raised(self) -> None:
        """Warn that the cluster starts from copies without the jump, so that revisions may repeat."""

    def start_over(self, cause: Standing, *, has_data: bool, cluster: tuple[NodeId, Greeting] | None) -> None:
        """Preserve the data and restart without it.

        Args:
            cause: why.
            has_data: whether it may hold acknowledged writes.
            cluster: a member of the cluster to join; None to begin as at the very first start.
        """


class AdmissionCheck:
    """Admits the peers of one process of a node."""

    def __init__(
        self,
        raft: Raft,
        history: History,
        host: AdmissionHost,
        *,
        cluster_id: int,
        incarnation: int,
        address: str,
        redial_ticks: int,
        rejoins: bool,
        cloned_election_wait_ticks: int = CLONED_ELECTION_WAIT_TICKS,
    ) -> None:
        """
        Args:
            history: see `history_at_start`.
            incarnation: a random number that no other process of this node has.
            address: where this node listens for peers.
            redial_ticks: a running peer dials at least this often until it is admitted.
            rejoins: whether the operator allows this node to join a running cluster that was there before its history.
        """
        self._raft = raft
        self._host = host
        self._cluster_id = cluster_id
        self._address = address
        self._redial_ticks = redial_ticks
        self._rejoins = rejoins
        self._cloned_election_wait_ticks = cloned_election_wait_ticks
        self._evidence = Evidence(raft, host.term_starts)
        # A group without commands, which makes the entry unique.
        raft.term_start_data = encode_batch([Group(origin=0, incarnation=incarnation, commands=())])
        raft.cloned_election_context = self._cloned_election_context
        self._snapshot_term_starts: Sequence[TermStart] = ()  # those of the snapshot that is being received
        self._forked_at: dict[StoreId, int] = {}  # the peers' stores whose logs have forked, and when they last dialed
        self.history = history
        self.standing = standing.GOOD
        self.callers: dict[PeerCaller, None] = {}  # an ordered set
        self._greetings: dict[NodeId, Greeting] = {}  # the latest admitted one of each peer
        self._rivals: dict[NodeId, _Rival] = {}
        self._invited: dict[NodeId, StoreId] = {}
        self._removed_by: set[NodeId] = set()  # the peers that know this node to be no member
        # Whether the cluster was formed without this store. The original of a copy may have formed it.
        self._is_latecomer = history.is_latecomer or bool(history.id and raft.store.origins and not self._has_data)
        self._is_unrecorded = False  # whether such a peer has another store on record for this node
        self._has_met_backup = False  # whether a peer is about to form the cluster from a backup
        self._start_over_cause: Standing | None = None
        self._leader_seen_at: int | None = None
        self._entered_at: dict[State, int] = {}  # the current states that have a standing, and when each began
        self._greeted_as_formed = self._is_formed
        self._trusted_id = -1  # messages from this history need no screening
        self.update()

    # This node, as its peers see it.

    @property
    def _is_formed(self) -> bool:
        conf = self._raft.conf
        return bool(conf.voters) and not conf.founders

    @property
    def _has_data(self) -> bool:
        """Whether the log reaches the change that formed the cluster, after which clients' writes are taken."""
        log = self._raft.log
        return self._is_formed or log.has_conf_change(log.first, log.last + 1)

    @property
    def _has_leader(self) -> bool:
        return bool(self._raft.leader) and self._is_formed and self._may(Act.TALK)

    @property
    def _follows_formed_cluster(self) -> bool:
        """Whether a formed cluster's leader is in contact, even if this node has not caught up yet."""
        leader = self._raft.leader
        return bool(leader) and (self._is_formed or self._greetings.get(leader, _NO_GREETING).is_formed)

    @property
    def _applied(self) -> Index:
        return max(self._raft.log.applied, self._raft.conf_history.latest_index)

    def greeting(self, peer: NodeId, *, with_snapshot: bool = False) -> Greeting:
        """Return this node's greeting for `peer`."""
        raft = self._raft
        log = self._raft.log
        term_starts = self._evidence.term_starts()
        return Greeting(
            cluster_id=self._cluster_id,
            address=self._address,
            level=FEATURE_LEVEL,
            store=raft.store,
            term=raft.term,
            last=log.durable,
            blank=not raft.conf.members(),
            yours=raft.promise_of(peer),
            history=self.history,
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
        """Judge a new stream. The host must call `closed` when an admitted stream ends."""
        caller = PeerCaller(sender, greeting)
        return self.greeted(caller, greeting) or caller

    def greeted(self, caller: PeerCaller, greeting: Greeting) -> GreetingRefusal | None:
        """Judge a greeting on a stream. After a refusal, the host must end the stream."""
        refusal = self.check_call(caller.node, greeting)
        if refusal is None:
            caller.greeting = self._greetings[caller.node] = greeting
            self.callers[caller] = None
            self._raft.peer_connected(caller.node, greeting.store, greeting.term, greeting.last, blank=greeting.blank)
            self._set_commit_floor()
        else:
            self.closed(caller)
        return refusal

    def check_call(self, sender: NodeId, greeting: Greeting, *, is_snapshot: bool = False) -> GreetingRefusal | None:
        """Judge a single call of a peer."""
        self._hear(sender, greeting)
        refusal = self._objection(sender, greeting) or self._objection_to_store(sender, greeting)
        if refusal is None and is_snapshot:
            self._snapshot_term_starts = greeting.term_starts
            if not self.history.id:
                self._bind_to_leader(greeting)
        self.update()
        return refusal and refusal._replace(greeting=self.greeting(sender))

    def closed(self, caller: PeerCaller) -> None:
        """Handle the end of an admitted stream."""
        self.callers.pop(caller, None)
        for other in self.callers:
            if other.node == caller.node:  # the closed stream may have been an old one that arrived late
                self._greetings[caller.node] = other.greeting
        self._set_commit_floor()

    def accepted_by(self, peer: NodeId) -> None:
        """Handle the news that `peer` has admitted this node's stream."""
        self._removed_by.discard(peer)

    def refused_by(self, peer: NodeId, refusal: GreetingRefusal) -> None:
        """Handle the refusal of this node's stream."""
        if refusal.greeting is not None:
            self._hear(peer, refusal.greeting)
            if refusal.verdict is Verdict.FORKED:
                self._hear_of_fork(peer, refusal.greeting)
        # An older version also refuses members that it has not heard of yet, so it is believed only if no data is at
        # stake.
        if refusal.verdict is Verdict.REMOVED or (
            refusal.greeting is None and refusal.reason.endswith(NOT_A_MEMBER_SUFFIX) and not self._has_data
        ):
            self._removed_by.add(peer)
        self.update()

    def trusts(self, caller: PeerCaller) -> bool:
        """Return whether all messages of `caller` may be handled. If not, each has to pass `screen`."""
        history = caller.greeting.history
        return history is not None and history.id == self._trusted_id and caller in self.callers

    def screen(self, caller: PeerCaller, message: object) -> bool:
        """Return whether a message may be handled. The first message of a leader binds this node to its history."""
        raft = self._raft
        own = self.history
        greeting = caller.greeting
        if not self._may(Act.TALK) or caller not in self.callers or self._is_foreign(caller.node, greeting):
            return False
        other = greeting.history
        if isinstance(message, (Append, Heartbeat)):
            if not own.id and message.term >= raft.term:
                self._bind_to_leader(greeting)
        elif isinstance(message, (PreVote, Vote)):
            if not self._may(Act.VOTE):
                return False
            if other is not None and not other.id and (own.id or own.origin != other.origin == 0):
                return False  # the sender cannot win, and each would take the other's term
            if not own.id and greeting.is_formed:
                return False  # this node's vote would not count
        return True

    def _set_commit_floor(self) -> None:
        marks = [caller.greeting.committed for caller in self.callers if caller.greeting.is_formed]
        self._raft.commit_floor = max([(mark.term, mark.log_index) for mark in marks], default=(0, 0))

    # Judging a peer.

    def _is_own(self, store_id: StoreId) -> bool:
        return store_id in (self._raft.store.id, *self._raft.store.origins)

    def _has_on_record(self, peer: NodeId, store: Store) -> bool:
        record = self._raft.store_records.get(peer)
        return record is not None and record.store in (store.id, *store.origins)

    def _is_recorded_by(self, greeting: Greeting) -> bool:
        """Store ids are random, so a record of one proves a common history."""
        return bool(greeting.yours.store) and self._is_own(greeting.yours.store)

    def _is_kin(self, peer: NodeId, greeting: Greeting) -> bool:
        """Return whether the peer shares this node's history, although one of the two may not know its id."""
        return (
            self._is_recorded_by(greeting)
            or self._has_on_record(peer, greeting.store)
            or self._follows_older_peer(greeting)
        )

    def _is_foreign(self, peer: NodeId, greeting: Greeting) -> bool:
        own = self.history
        if greeting.cluster_id != self._cluster_id:
            return True
        if greeting.history is not None:
            return own.excludes(greeting.history)
        # An older version names no history. It is foreign if what it says rules out this node's.
        if not own.excludes(LEGACY) or self._has_on_record(peer, greeting.store):
            return False
        if not greeting.level:
            return bool(own.origin)
        return 0 < greeting.last < own.base or self._claims_this_node(greeting)

    def _claims_this_node(self, greeting: Greeting) -> bool:
        """Return whether the sender has this member on record as a voter, with a store that is not this one."""
        return bool(greeting.yours.store) and not self._is_own(greeting.yours.store)

    def cluster_mismatch(self, greeting: Greeting) -> str:
        """Return etcd's error for a peer with another cluster id, or ""."""
        own = self._cluster_id
        other = greeting.cluster_id
        return (
            "" if own == other else f"etcdserver: cluster ID mismatch: this node is in cluster {own:x}, not {other:x}"
        )

    def _objection(self, sender: NodeId, greeting: Greeting) -> GreetingRefusal | None:
        """Return why `sender` may not talk to this node, if anything speaks against it."""
        raft = self._raft
        machine = self._host.machine
        if mismatch := self.cluster_mismatch(greeting):
            return GreetingRefusal(mismatch)
        if greeting.level < RESTRICTIONS_LEVEL and machine.has_had_restrictions:
            return GreetingRefusal(
                f"this cluster has users, roles or quotas, which this node's version would ignore: {_UPGRADE_ADVICE}"
            )
        if greeting.level < ROLLBACK_LEVEL and machine.has_had_rollback:
            problem = "this cluster has started from copies or lost writes, which this node's version would ignore"
            return GreetingRefusal(f"{problem}: {_UPGRADE_ADVICE}")
        if not greeting.level and raft.store_records:
            problem = "this cluster registers data directories, which this node's version does not support"
            return GreetingRefusal(f"{problem}: {_UPGRADE_ADVICE}")
        if self._is_foreign(sender, greeting):
            return GreetingRefusal(
                "another history: the nodes' data comes from different bootstraps, restores or recoveries"
            )
        if not self._may(Act.TALK):
            return GreetingRefusal(f"this node is out of service: {self.standing.reason}")
        if greeting.store.id in self._forked_at:
            return GreetingRefusal(
                "the nodes have committed different entries, after a disk was rolled back", Verdict.FORKED
            )
        if self._is_removed(sender, greeting):
            return GreetingRefusal(f"node {sender:x} {NOT_A_MEMBER_SUFFIX}", Verdict.REMOVED)
        return None

    def _is_removed(self, peer: NodeId, greeting: Greeting) -> bool:
        """Return whether `peer` is certainly no member. It may have been added while this node was away."""
        raft = self._raft
        if raft.may_be_member(peer):
            return False
        if greeting.blank:
            return raft.role is Role.LEADER and raft.log.applied >= raft.term_start_index
        return self._applied >= (greeting.last if greeting.history is None else greeting.applied)

    def _objection_to_store(self, sender: NodeId, greeting: Greeting) -> GreetingRefusal | None:
        """Refuse a store that seems to have lost something. Its node learns why, and checks that for itself."""
        promise = self._raft.promise_of(sender)
        if greeting.store.id and promise.is_broken_by(greeting.store, greeting.term, greeting.last):
            return GreetingRefusal(f"node {sender:x} had reached term {promise.term} and index {promise.last}")
        return None

    # What a peer's greeting means for this node.

    def _hear(self, sender: NodeId, greeting: Greeting) -> None:
        raft = self._raft
        other = greeting.history
        if other is not None and other.id and greeting.cluster_id == self._cluster_id:
            if self.history.id == 0 and self._is_recorded_by(greeting) and not self.history.excludes(other):
                self._bind(other)
            elif self.history.id == LEGACY_ID != other.id and self._is_kin(sender, greeting):
                self._bind(other)  # an older version has filled this log, and stored no id
        if self._is_foreign(sender, greeting):
            self._hear_rival(sender, greeting)
            return
        self._rivals.pop(sender, None)
        self._invited.pop(sender, None)
        if other is not None and other.is_superseded:
            if other.id == self.history.id:
                self._save(replace(self.history, is_superseded=True))
            return
        if not self._start_over_cause and greeting.yours.is_broken_by(raft.store, raft.term, raft.log.durable):
            raft.adopt_store(self._host.renew_store(sender))
            self._host.redial()
        if not raft.store_records and (greeting.is_formed or greeting.yours.store):
            is_copy_with_data = self._is_own(greeting.yours.store) and self._has_data
            self._is_latecomer |= greeting.yours.store != raft.store.id and not is_copy_with_data
            self._is_unrecorded = greeting.yours.store not in (0, raft.store.id)
        self._has_met_backup |= other is not None and bool(other.origin)
        if greeting.store.id in self._forked_at or self._has_forked_from(greeting):
            self._hear_of_fork(sender, greeting)

    def _has_forked_from(self, greeting: Greeting) -> bool:
        return greeting.has_data and self._has_data and self._evidence.has_forked_from(greeting)

    def _hear_of_fork(self, peer: NodeId, greeting: Greeting) -> None:
        """Refuse the peer from now on, whatever its term. The side that has a leader goes on."""
        raft = self._raft
        is_new = greeting.store.id not in self._forked_at
        self._forked_at[greeting.store.id] = raft.now
        if greeting.leader == peer and raft.leader in (0, peer):
            self._start_over(standing.AHEAD_OF_CLUSTER, (peer, greeting))
        elif is_new and raft.role is Role.LEADER and not raft.may_be_member(peer):
            self._host.report_lost_writes(peer)

    def _hear_rival(self, sender: NodeId, greeting: Greeting) -> None:
        other = greeting.history or LEGACY
        is_same_cluster = greeting.cluster_id == self._cluster_id
        if is_same_cluster and other.id == LEGACY_ID and self._is_kin(sender, greeting):
            return  # it takes this history's id when it hears from this node
        is_related = is_same_cluster or self._claims_this_node(greeting) or sender in self._raft.store_records
        self._rivals[sender] = _Rival(greeting, self._raft.now, is_related)
        cluster = (sender, greeting) if greeting.is_formed else None
        if greeting.invited == self._raft.store.id or self._has_nothing_to_lose(sender, greeting):
            self._start_over(standing.BESIDE_RUNNING_CLUSTER, cluster)
        elif is_related and greeting.leader and self._was_begun_beside(sender, greeting):
            if self._has_data:
                self._save(replace(self.history, is_superseded=True))
            if self._rejoins:
                self._start_over(standing.BESIDE_RUNNING_CLUSTER, cluster)

    def _has_nothing_to_lose(self, rival: NodeId, greeting: Greeting) -> bool:
        """Return whether this node was bound by an attempt to form the cluster, and another attempt has prevailed."""
        own = self.history
        other = greeting.history or LEGACY
        founders = self._raft.conf.founders
        if own.id in (0, LEGACY_ID) or own.origin not in (0, other.origin) or self._has_data or other.is_superseded:
            return False
        if greeting.cluster_id != self._cluster_id or self._follows_formed_cluster:
            return False
        if greeting.has_data:
            return bool(greeting.leader) or not greeting.is_formed
        # Neither has data. Founders are needed for the forming, so the others give way to them.
        is_equal = own.origin == other.origin and not self._is_latecomer
        return is_equal and (rival in founders, other.id) > (self._raft.node_id in founders, own.id)

    def _was_begun_beside(self, rival: NodeId, greeting: Greeting) -> bool:
        """Return whether this node's history is the later of the two."""
        if not self._has_data:
            return not self._follows_formed_cluster  # that cluster's members decide
        own = self.history
        other = greeting.history or LEGACY
        # A history that has a voter on record which went on to begin the other one was there first. A latecomer proves
        # nothing: it may have returned from the later history.
        claims_rival = rival in self._raft.store_records
        is_claimed = self._claims_this_node(greeting)
        if claims_rival != is_claimed and not (other if claims_rival else own).is_latecomer:
            return is_claimed
        return (own.began_s, own.id) > (other.began_s, other.id)

    def _bind_to_leader(self, greeting: Greeting) -> None:
        """A leader of an older version names no history, but its followers may."""
        followers = [other.history for other in self._greetings.values() if other.is_formed and other.history]
        self._bind(greeting.history or next(iter(followers), LEGACY))

    def _follows_older_peer(self, greeting: Greeting) -> bool:
        """Return whether the sender's leader runs an older version, and is a peer of this node too."""
        return any(caller.node == greeting.leader and caller.greeting.history is None for caller in self.callers)

    def _bind(self, history: History) -> None:
        self._save(replace(history, is_latecomer=self._is_latecomer, is_superseded=False))
        self._removed_by.clear()  # those peers may belong to another history
        self._host.greet_again()
        self.update()

    def _save(self, history: History) -> None:
        if history != self.history:
            self.history = history
            self._host.save_history(history)

    def _start_over(self, cause: Standing, cluster: tuple[NodeId, Greeting] | None) -> None:
        if not self._start_over_cause:
            self._start_over_cause = cause
            self.update()
            self._host.start_over(cause, has_data=self._has_data, cluster=cluster)

    # Inputs from the node.

    def begin_history(self) -> None:
        """Draw the id of a new history. An unbound leader must call this before it writes its first entry."""
        history_id, now_s = self._host.new_history()
        # A cluster without founders was set up by an older version, which may still run on other members.
        self._bind(replace(self.history, id=history_id, began_s=now_s) if self._raft.conf.founders else LEGACY)

    def _cloned_election_context(self) -> bytes | None:
        """Return the command that makes the revision jump when the cluster starts from copies, if all understand it."""
        if self.feature_level >= ROLLBACK_LEVEL or self._host.machine.has_had_rollback:
            return JUMP_CONTEXT
        # Every voter has stated its level, because all have voted. A learner may still be starting.
        if not self.feature_level and self._raft.now - self._raft.leader_since < self._cloned_election_wait_ticks:
            return None
        self._host.report_revision_not_raised()
        return b""

    def on_event(self, event: RaftEvent) -> None:
        """Handle an event of Raft."""
        if event.kind == "commit_conflict" and event.peer == event.leader:
            greeting = self._greetings.get(event.peer, _NO_GREETING)
            self._start_over(standing.AHEAD_OF_CLUSTER, (event.peer, greeting))
        elif event.kind == "commit_conflict":
            for caller in [caller for caller in self.callers if caller.node == event.peer]:
                self._close(caller)  # its next greeting has the details
        elif event.kind == "became_leader":
            for caller in list(self.callers):
                if self._has_forked_from(caller.greeting):
                    self._close(caller)  # before a snapshot can replace its data
        elif event.kind == "snapshot_accepted" and self._snapshot_term_starts:
            starts = [start for start in self._snapshot_term_starts if start.log_index <= self._raft.log.commit]
            self._evidence.replace_term_starts(starts)
            self._host.save_term_starts(starts)

    def invite(self, member: NodeId) -> None:
        """If `member` runs in another history, tell it to join this one."""
        rival = self._rivals.get(member)
        if rival is not None:
            self._invited[member] = rival.greeting.store.id

    def update(self) -> None:
        """Work out this node's standing, and end the streams that are no longer admitted. Call this periodically."""
        raft = self._raft
        if self._follows_formed_cluster:
            self._leader_seen_at = raft.now
        self._rivals = {peer: rival for peer, rival in self._rivals.items() if rival.heard_at > self._silent_before}
        if self._is_latecomer and self.history.id and raft.conf.founders:
            self._save(replace(self.history, is_latecomer=True))
        if self._greeted_as_formed != self._is_formed:
            self._greeted_as_formed = self._is_formed
            self._host.greet_again()
        raft.bar("" if self._may(Act.LEAD) else "its data must not be used to lead")
        self._trusted_id = self.history.id if self.history.id and self._may(Act.VOTE) else -1
        for caller in list(self.callers):
            greeting = caller.greeting
            is_refused = greeting.store.id in self._forked_at or self._is_foreign(caller.node, greeting)
            if not self._may(Act.TALK) or is_refused or self._is_long_removed(caller):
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
        """Return the greetings of the rivals that may have something which this node's history lacks."""
        return [
            greeting
            for greeting, _, is_related in self._rivals.values()
            if is_related
            and not (other := greeting.history or LEGACY).is_superseded
            and (greeting.has_data or greeting.history is None or other.origin not in (0, self.history.origin))
        ]

    def _must_not_form(self) -> bool:
        if not self._raft.conf.founders:
            return False
        # Once the change that forms the cluster is in this log, it may be committed and followed by clients' writes.
        is_beside_rival = bool(self._rivals_with_data()) and not self._has_data
        return self._is_latecomer or is_beside_rival

    def _must_not_lead(self) -> bool:
        own = self.history
        is_unbound_beside_backup = self._has_met_backup and not (own.id or own.origin)
        lacks_backup = self._raft.log.last < own.base  # it has heard from a restored leader, but has no snapshot yet
        return self._must_not_form() or is_unbound_beside_backup or lacks_backup

    def _must_not_vote(self) -> bool:
        return self._is_waiting_for_greetings() or (not self.history.id and self._must_not_form())

    def _is_waiting_for_greetings(self) -> bool:
        """Return whether a running voter may not have connected yet. It might know that this disk was rolled back."""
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
        """Return whether this node has given way to another history, with or without data."""
        return self.history.is_superseded or self._start_over_cause == standing.BESIDE_RUNNING_CLUSTER

    def _is_beside_leader(self) -> bool:
        is_leaderless = self._leader_seen_at is None or self._is_stuck()
        return is_leaderless and any(rival.leader for rival in self._rivals_with_data())

    def _is_beside_data(self) -> bool:
        """Return whether a peer has data of another history, or of the other side of a fork."""
        if self._is_stuck():
            return bool(self._rivals_with_data()) or any(at > self._silent_before for at in self._forked_at.values())
        return self._leader_seen_at is None and bool(self._rivals_with_data()) and not self._has_data

    def _knows_of_removal(self) -> bool:
        raft = self._raft
        return not raft.may_be_member(raft.node_id) or bool(self._removed_by and not raft.leader)

    def _is_off_record(self) -> bool:
        raft = self._raft
        if raft.store_records:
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

    def reason_votes_ignored(self, member: NodeId) -> str:
        """Return the reason why a member's votes and acknowledgements are ignored, or "" if they count."""
        if member == self._raft.node_id:
            return self.standing.reason
        if member in self._rivals:
            return standing.OTHER_HISTORY
        record = self._raft.store_records.get(member)
        greeting = self._greetings.get(member)
        if record is None or greeting is None:
            return ""
        return standing.NOT_ON_RECORD if record.store != greeting.store.id else ""
