"""Detects replicas whose state has diverged, by comparing rolling hashes of the applied changes.

A node's *rolling hash* is chained over the changes of all entries that the node has applied, in log order.

The leader runs the comparison periodically. One *round* has three steps:

    1. The leader sends a StateHashRequest with its applied index to all members that are up.
    2. Once a member has applied the entry at that index, it sends a StateHashReply with its hash at the index.
    3. After the last reply or a timeout, the leader sends a StateHashVerdict to each member that has a wrong hash.

A *store* is a node's data directory. Each store has a unique id, and the Raft membership records that id for each
voter. A voter is *on record* while it still uses the recorded store.

A healthy replica is never reported as corrupt, for these reasons:

- Nodes are compared only if they have the same *hash format*, a number that changes whenever a new raftkv version
  hashes or applies commands differently.
- Only committed entries are applied, and the rolling hash is a function of the committed entries up to its index. So if
  two hashes of the same index and format differ, the states differ. Hashes of different indexes are never compared.
- Each reply carries the term and the round number, so late replies to earlier rounds are ignored. A process starts at a
  random round number, so a restarted leader does not reuse earlier numbers.
- A node replies only if it remembers the requested hash. Nodes remember their last few thousand hashes, until they
  restart or install a snapshot.
- A verdict only states the correct hash for an index. The member itself compares that hash with its own. If the member
  has installed a snapshot since its reply, it has forgotten its own hash for that index, and ignores the verdict.
- A hash counts as correct only if a majority of all voters reports it. With 5 voters, 3 must agree, even if the other 2
  are down. Without a majority, no verdict is sent. Every member is checked, but only voters on record count
  toward the majority.

The leader is checked like any other member. A corrupt leader transfers leadership before it restarts for the repair.

A corrupt voter is repaired in four steps:

1. The leader raises a CORRUPT alarm for the node. The alarm outlasts leader changes.
2. The node moves its data aside, restarts with an empty store, and receives a snapshot. The node is no longer on
   record, so Raft ignores its votes and acknowledgements.
3. Once the node's hash is correct, the leader demotes the node to learner, so that step 4 can promote it. Only a
   promotion records the node's new store in the membership.
4. Once the node has caught up, the leader promotes the node and clears the alarm.

A cluster created by an older raftkv version initially records no stores. Its leader raises no alarms, because a member
with the older version would apply the alarm to the whole cluster instead of one replica.

A corrupt node does not repair itself if it is a learner, or if its cluster records no stores. It keeps its data and
stops serving until an operator intervenes.

Apart from step 4, the leader clears an alarm in two cases:

- The member was a learner before the alarm, and reports the correct hash again. Such a member is not promoted.
- The member was removed. The next round clears its alarm.

Limitation: the rolling hash covers the changes made by entries, not the data on disk. If a stored value is altered but
its checksum stays valid, the damage is only detected once it affects the result of a later entry. Until then, the node
serves the damaged data. A leader also sends that data in snapshots.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Protocol

from raftkv._pb.maintenance_pb2 import CORRUPT, AlarmRequest
from raftkv.raft.types import NodeId
from raftkv.state.hashing import HASH_FORMAT, RecentHashes
from raftkv.state.machine import REPLICA_DIFFERS, StateMachine

ROUND_PAUSE_S = 20.0
"""The pause between two rounds."""
SHORT_PAUSE_S = 1.0
"""Replaces `ROUND_PAUSE_S` after an election, after a member connects, and while a member has a CORRUPT alarm."""
REPLY_MAX_S = 5.0
"""A member that is up but does not reply within this time is left out of the round."""


@dataclass(frozen=True, slots=True)
class StateHashRequest:
    """The leader's request for a member's hash at `index`."""

    term: int
    """The leader's Raft term."""
    round: int
    """The round number."""
    index: int
    format: int = HASH_FORMAT
    """The sender's hash format. A receiver with a different format does not reply."""


@dataclass(frozen=True, slots=True)
class StateHashReply:
    """The rolling hash at the requested index."""

    term: int
    round: int
    index: int
    hash: int


@dataclass(frozen=True, slots=True)
class StateHashVerdict:
    """Sent to a member that reported a wrong hash. `hash` is the majority's hash at `index`."""

    term: int
    index: int
    hash: int
    format: int = HASH_FORMAT


def is_wrong(local_hashes: RecentHashes, verdict: StateHashVerdict) -> bool:
    """Return whether `verdict` contradicts the hashes that this node remembers."""
    local_hash = local_hashes.at(verdict.index)  # None if the hash at that index is not remembered
    return verdict.format == HASH_FORMAT and local_hash is not None and local_hash != verdict.hash


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one round."""

    index: int
    """The index at which the hashes were compared."""
    majority_hash: int | None
    """The hash that a majority of the voters has; None if there is none."""
    hashes: Mapping[NodeId, int]
    """The hash of each member that has replied."""

    @property
    def all_equal(self) -> bool:
        """Whether all replies have the same hash."""
        return len(set(self.hashes.values())) <= 1

    @property
    def diverged_members(self) -> tuple[NodeId, ...]:
        """The members whose hash is not the correct one; empty if no hash is known to be correct."""
        if self.majority_hash is None:
            return ()
        return tuple(sorted(node for node, rolling_hash in self.hashes.items() if rolling_hash != self.majority_hash))


class Round:
    """The replies that the leader collects during one comparison."""

    def __init__(self, request: StateHashRequest, expected: Collection[NodeId]) -> None:
        """
        Args:
            request: the request that was sent to the members.
            expected: the members that are up, the leader included.
        """
        self.request = request
        self._expected_members = frozenset(expected)
        self._hashes: dict[NodeId, int] = {}

    def add(self, sender: NodeId, reply: StateHashReply) -> None:
        """Record a reply, unless it belongs to a different round."""
        request = self.request
        matches_request = (reply.term, reply.round, reply.index) == (request.term, request.round, request.index)
        if matches_request and sender in self._expected_members:
            self._hashes[sender] = reply.hash

    @property
    def is_complete(self) -> bool:
        """Whether all expected members have replied."""
        return len(self._hashes) == len(self._expected_members)

    def judge(self, voters: Collection[NodeId], voters_on_record: Collection[NodeId]) -> Finding:
        """Determine the majority hash from the replies received so far.

        Args:
            voters: all voters, whether they have replied or not.
            voters_on_record: the voters that still use their recorded store. Only these count toward the majority.
        """
        votes: dict[int, int] = {}  # hash -> number of voters that reported it
        for node, rolling_hash in self._hashes.items():
            if node in voters and node in voters_on_record:
                votes[rolling_hash] = votes.get(rolling_hash, 0) + 1
        majority_hash = next((rolling_hash for rolling_hash, count in votes.items() if 2 * count > len(voters)), None)
        return Finding(self.request.index, majority_hash, dict(self._hashes))


class CorruptionCheckHost(Protocol):
    """The interface through which `CorruptionCheck` accesses its node."""

    @property
    def node_id(self) -> NodeId: ...

    @property
    def machine(self) -> StateMachine: ...

    @property
    def term(self) -> int: ...

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader and the cluster has finished bootstrapping."""
        ...

    def members(self) -> Collection[NodeId]: ...

    def voters(self) -> Collection[NodeId]: ...

    def joining_learners(self) -> Collection[NodeId]:
        """Return the learners that will be promoted automatically once they have caught up."""
        ...

    def voters_on_record(self) -> Collection[NodeId]:
        """Return the voters that still use their recorded store."""
        ...

    def has_store_records(self) -> bool:
        """Return whether the membership records stores. If so, all members support per-replica alarms."""
        ...

    def active_members(self) -> Collection[NodeId]:
        """Return the members that are up, this node included."""
        ...

    def send(self, peer: NodeId, message: StateHashRequest | StateHashReply | StateHashVerdict) -> None: ...

    def propose_alarm(self, request: AlarmRequest) -> None:
        """Propose the alarm, as the leader."""
        ...

    def readmit(self, member: NodeId) -> None:
        """Demote a voter to a learner because its store has changed. Promote the member after it catches up."""
        ...

    def on_no_majority(self, finding: Finding) -> None:
        """Report that the replicas differ and no hash has a majority."""
        ...

    def on_corrupt_state(self, verdict: StateHashVerdict) -> None:
        """Handle the discovery that this node's own state is wrong."""
        ...


class CorruptionCheck:
    """Runs the check on one node: replies to hash requests and, on the leader, starts and evaluates rounds."""

    def __init__(self, host: CorruptionCheckHost, clock: Callable[[], float], first_round: int) -> None:
        """
        Args:
            host: this node.
            clock: monotonic time in seconds.
            first_round: a random number, so that round numbers are not reused after a restart.
        """
        self._host = host
        self._clock = clock
        self._round_number = first_round  # of the last round
        self._round: Round | None = None  # the round in progress; only set on the leader
        # The state machine that was last reported to the host as corrupt. This prevents a second report of it.
        self._last_reported_machine: StateMachine | None = None
        self._round_deadline = 0.0
        self._next_round_at = 0.0
        self._was_leading = False  # at the last call of `work`
        self.lacks_majority = False
        """Whether the replicas differed in this node's last round, with no majority for any hash."""
        self.pending_request: tuple[NodeId, StateHashRequest] | None = None
        """A request, with its sender, for an index that this node has not applied yet."""

    def on_request(self, sender: NodeId, request: StateHashRequest) -> None:
        """Reply as soon as the requested index is applied."""
        if request.format == HASH_FORMAT:
            self.pending_request = (sender, request)
            self.applied()

    def applied(self) -> None:
        """Reply to the pending request if its index has been reached. Call this after applying entries."""
        machine = self._host.machine
        if self.pending_request is None:
            return
        sender, request = self.pending_request
        if request.index <= machine.applied_index:
            self.pending_request = None
            local_hash = machine.hashes.at(request.index)
            if local_hash is not None:
                self._host.send(sender, StateHashReply(request.term, request.round, request.index, local_hash))

    def on_reply(self, sender: NodeId, reply: StateHashReply) -> None:
        """Record a member's hash in the current round."""
        if self._round is not None:
            self._round.add(sender, reply)

    def on_verdict(self, verdict: StateHashVerdict) -> None:
        """Notify the host if the verdict shows that this node's state is wrong."""
        machine = self._host.machine
        if machine is not self._last_reported_machine and is_wrong(machine.hashes, verdict):
            self._last_reported_machine = machine
            machine.is_diverged = True  # from now on, this node refuses requests
            self._host.on_corrupt_state(verdict)

    def connected(self) -> None:
        """Schedule a round soon after a member has reconnected, because its disk may have changed meanwhile."""
        self._next_round_at = min(self._next_round_at, self._clock() + SHORT_PAUSE_S)

    def work(self) -> None:
        """Start or conclude a round if that is due. Call this several times a second."""
        host, now = self._host, self._clock()
        if not host.is_leader:
            self._round, self._was_leading = None, False
            return
        if not self._was_leading:
            self._was_leading, self._next_round_at = True, now + SHORT_PAUSE_S
        if self._round is None:
            if now >= self._next_round_at:
                self._begin_round(now)
        elif self._round.request.term != host.term:
            self._round = None
        elif self._round.is_complete or now >= self._round_deadline:
            finished_round, self._round = self._round, None
            self._conclude_round(finished_round)
            # The state machine's `diverged_members` are the members with a CORRUPT alarm. Its `is_diverged` means that
            # this node knows itself to be corrupt.
            has_corrupt_member = host.machine.diverged_members or host.machine.is_diverged
            self._next_round_at = now + (SHORT_PAUSE_S if has_corrupt_member else ROUND_PAUSE_S)

    def _begin_round(self, now: float) -> None:
        host, machine = self._host, self._host.machine
        self._round_number = (self._round_number + 1) % (1 << 63)
        request = StateHashRequest(host.term, self._round_number, machine.applied_index)
        self._round = Round(request, host.active_members())
        self._round_deadline = now + REPLY_MAX_S
        local_reply = StateHashReply(request.term, request.round, request.index, machine.rolling_hash)
        self._round.add(host.node_id, local_reply)
        for peer in host.active_members():
            if peer != host.node_id:
                host.send(peer, request)

    def _conclude_round(self, finished_round: Round) -> None:
        """Evaluate the replies, raise and clear alarms, and send the verdicts."""
        host = self._host
        voters_on_record = host.voters_on_record()
        finding = finished_round.judge(host.voters(), voters_on_record)
        alarms_supported = host.has_store_records()
        self.lacks_majority = finding.majority_hash is None and not finding.all_equal
        if finding.majority_hash is None:
            if self.lacks_majority:
                host.on_no_majority(finding)
            return
        alarmed_members = host.machine.diverged_members  # members with a CORRUPT alarm from an earlier round
        for member in finding.diverged_members:
            if alarms_supported and member not in alarmed_members:
                # raftkv's own action REPLICA_DIFFERS activates the alarm for this member only. etcd's action ACTIVATE,
                # which operators use, affects the whole cluster.
                host.propose_alarm(AlarmRequest(action=REPLICA_DIFFERS, memberID=member, alarm=CORRUPT))  # type: ignore[arg-type]
        for member in alarmed_members:
            if member in host.members() and finding.hashes.get(member) != finding.majority_hash:
                continue  # the member has not reported the correct hash yet
            if member in host.voters() and member not in voters_on_record:
                host.readmit(member)
            elif member not in host.joining_learners():
                host.propose_alarm(AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=member, alarm=CORRUPT))
        verdict = StateHashVerdict(finished_round.request.term, finding.index, finding.majority_hash)
        for member in finding.diverged_members:
            if member == host.node_id and alarms_supported and member not in alarmed_members:
                # Stepping down now could lose the alarm that the leader has just proposed for itself. So reject
                # requests now, and step down in a later round, once the alarm is applied.
                host.machine.is_diverged = True
            elif member == host.node_id:
                self.on_verdict(verdict)
            else:
                host.send(member, verdict)
