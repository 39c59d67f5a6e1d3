"""Finds replicas whose state is wrong, and has them repaired.

The leader runs a *round* periodically:

    1. It sends a StateHashRequest with its applied index to all members that are up.
    2. Once a member has applied the entry at that index, it sends a StateHashReply. The reply has the member's *rolling
       hash* at the index, which is chained over the changes of all entries, and the result of its last *scrub*, which
       covers what it stores (`raftkv.replica.scrub`).
    3. After the last reply or a timeout, the leader judges the replies (`raftkv.replica.comparison`). It sends a
       StateHashVerdict to each wrong member, and asks for a pass of the scrub if one is due.

A *verdict* is the result of that comparison for one member. Its *sentence* is the action that the member must take: to
repair itself, to stop serving, or to serve again (see `Sentence`).

A member that finds damage in its own data sends a reply with the round number 0, so that the leader begins the next
round at once.

Late and repeated messages never cause a healthy member to be taken for corrupt:

- Each reply carries the term and the round number. A process starts at a random round number, so a restarted leader
  does not reuse earlier numbers.
- A node replies only if it remembers the requested hash. It remembers the last few thousand, until it restarts or
  installs a snapshot.
- A member accepts a verdict only if it has replied in that round and its state has not been replaced since, or if its
  own hash contradicts the verdict.

A wrong or suspect member stops serving at once. So does one that has failed its own check, if a sound voter can serve
instead. A leader that stops serving transfers its leadership to a sound voter. A voter is repaired in four steps:

1. The leader raises a CORRUPT alarm for the node, unless another voter has one. So voters are repaired one at a time,
   even across leader changes.
2. The node moves its data aside, restarts with an empty data directory, and receives a snapshot. The membership
   registers each voter's data directory, so Raft now ignores the node's votes and acknowledgements.
3. Once the node's hash is correct, the leader demotes it to learner. Only a promotion registers a new data directory.
4. Once the node has caught up, the leader promotes it and clears the alarm.

A learner takes the first two steps without waiting for its turn, and stays a learner. Its alarm is cleared once its
hash is correct, and that of a removed member in the next round.

A cluster with data of log format 2 initially registers no data directories. Raft would then count the votes of an
emptied node, so the leader raises no alarms, and a wrong member keeps its data.

If no voter is sound, the damaged members keep serving. But a member that has already stopped serving, while another
voter was still sound, does not resume.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Protocol

from raftkv._pb.maintenance_pb2 import CORRUPT, AlarmRequest
from raftkv.raft.types import NodeId
from raftkv.replica.comparison import Finding, judge
from raftkv.replica.scrub import Scrub, ScrubPass, ScrubReport, ScrubRequest, needs_pass
from raftkv.state.integrity.consistency import DIGEST_FORMAT
from raftkv.state.integrity.hashing import HASH_FORMAT, RecentHashes
from raftkv.state.integrity.soundness import Divergence
from raftkv.state.machine import StateMachine
from raftkv.state.records.alarms import REPLICA_DIFFERS

ROUND_PAUSE_S = 20.0
"""The pause between two rounds of the corruption check."""
SHORT_PAUSE_S = 1.0
"""Replaces `ROUND_PAUSE_S` after an election, after a member connects, and during a scrub pass or a repair."""
REPLY_MAX_S = 5.0
"""A member that is up but does not reply within this time is left out of the round."""
PASS_GAP_S = 5.0
PASS_GAP_S_MAX = 1800.0
"""The upper limit for the gap between two requests for a scrub pass.

The gap starts at `PASS_GAP_S`, and doubles while a member keeps failing to finish a pass.
"""


class Sentence(enum.IntEnum):
    """The action that the leader demands of a member after it has compared the replicas."""

    REPAIR = 0
    WAIT = 1
    """Stop serving, and keep the data until the repair."""
    SUSPECT = 2
    """Stop serving until the leader sends another `StateHashVerdict`."""
    CLEARED = 3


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
    is_disputed: bool = False
    """Whether the voters differ and nothing shows which is right; see `Soundness.is_disputed`.

    The leader sends this flag because its successor must know of the dispute before it has compared the replicas
    itself.
    """


@dataclass(frozen=True, slots=True)
class StateHashReply:
    """The rolling hash at the requested index."""

    term: int
    round: int
    index: int
    hash: int
    scrub: ScrubReport | None = None
    """The result of the sender's last scrub. None if the message only asks the leader for a round."""


@dataclass(frozen=True, slots=True)
class StateHashVerdict:
    """The leader's message to a member whose state is wrong, is suspect, or has been cleared of suspicion.

    `hash` is the majority's rolling hash at `index`.
    """

    term: int
    index: int
    hash: int
    format: int = HASH_FORMAT
    round: int = 0
    """The number of the comparison round that led to this verdict."""
    sentence: Sentence = Sentence.REPAIR


CheckMessage = StateHashRequest | StateHashReply | StateHashVerdict | ScrubRequest


def is_wrong(local_hashes: RecentHashes, verdict: StateHashVerdict) -> bool:
    """Return whether `verdict` contradicts the hashes that this node remembers."""
    # `at` returns None if the hash at that index is not remembered.
    local_hash = local_hashes.at(verdict.index)
    return verdict.format == HASH_FORMAT and local_hash is not None and local_hash != verdict.hash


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
        self._reports: dict[NodeId, ScrubReport] = {}

    def add(self, sender: NodeId, reply: StateHashReply) -> None:
        """Record a reply, unless it belongs to a different round."""
        request = self.request
        matches_request = (reply.term, reply.round, reply.index) == (request.term, request.round, request.index)
        if matches_request and sender in self._expected_members:
            self._hashes[sender] = reply.hash
            if reply.scrub is not None and reply.scrub.format == DIGEST_FORMAT:
                self._reports[sender] = reply.scrub

    @property
    def is_complete(self) -> bool:
        """Whether all expected members have replied."""
        return len(self._hashes) == len(self._expected_members)

    def judge(self, voters: Collection[NodeId], voters_on_record: Collection[NodeId]) -> Finding:
        """Evaluate the replies received so far."""
        return judge(self.request.index, self._hashes, self._reports, voters, voters_on_record)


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

    @property
    def last_index(self) -> int:
        """The last index of this node's log."""
        ...

    def members(self) -> Collection[NodeId]: ...

    def voters(self) -> Collection[NodeId]: ...

    def learners(self) -> Collection[NodeId]: ...

    def joining_learners(self) -> Collection[NodeId]:
        """Return the learners that will be promoted automatically once they have caught up."""
        ...

    def voters_on_record(self) -> Collection[NodeId]:
        """Return the voters that still use the data directory that the cluster has registered for them."""
        ...

    def has_directory_records(self) -> bool:
        """Return whether the membership registers each voter's data directory.

        If so, all members support alarms that affect only one replica.
        """
        ...

    def active_members(self) -> Collection[NodeId]:
        """Return the members that are up, this node included."""
        ...

    def send(self, peer: NodeId, message: CheckMessage) -> None: ...

    def run_scrub(self, scrub: Scrub, scrub_pass: ScrubPass) -> None:
        """Start running the steps of `scrub_pass`. `Scrub.__init__` describes what the implementation must call."""
        ...

    def hand_over(self, successor: NodeId) -> None:
        """Try to transfer the leadership to `successor`."""
        ...

    def propose_alarm(self, request: AlarmRequest) -> None:
        """Propose the alarm, as the leader."""
        ...

    def readmit(self, member: NodeId) -> None:
        """Demote a voter to a learner because its data directory has changed. Promote it after it catches up."""
        ...

    def on_no_majority(self, finding: Finding) -> None:
        """Report that the replicas differ, and that nothing shows which is right."""
        ...

    def on_corrupt_state(self, verdict: StateHashVerdict) -> None:
        """Handle the discovery that this node's own state is wrong or suspect.

        Begin the repair of this node if `verdict.sentence` is REPAIR.
        """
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
        self.scrub = Scrub(lambda: host.machine, clock, host.run_scrub)
        # The number of the last round that this node has begun, or `first_round` if there was none.
        self._round_number = first_round
        # The round in progress. It is only set on the leader.
        self._round: Round | None = None
        # The state machine, term and round number of this node's last reply to a hash request.
        self._last_reply: tuple[StateMachine, int, int] | None = None
        # The state machine that the last accepted `StateHashVerdict` was about, and the action that it demanded.
        self._last_reported: tuple[StateMachine, Sentence] | None = None
        # The last leader that has asked this node for a hash.
        self._asked_by: NodeId | None = None
        self._has_announced_damage = False
        self._is_round_wanted = False
        self._round_deadline = 0.0
        self._next_round_at = 0.0
        self._next_pass_at = -math.inf
        self._pass_gap_s = PASS_GAP_S
        # Whether this node was the leader at the last call of `work`.
        self._was_leading = False
        # A hash request and its sender, kept until this node has applied the requested index.
        self._pending_request: tuple[NodeId, StateHashRequest] | None = None
        self.lacks_majority = False
        """Whether the replicas differed when this node last compared them, and nothing showed which is right."""

    def receive(self, sender: NodeId, message: CheckMessage) -> None:
        """Handle a message from a peer."""
        if isinstance(message, StateHashRequest):
            if message.format == HASH_FORMAT:
                self._pending_request = (sender, message)
                self._asked_by = sender
                self.scrub.led_at = self._clock()
                self._host.machine.soundness.set_disputed(message.is_disputed)
                self.applied()
        elif isinstance(message, StateHashReply):
            if not message.round:
                self._is_round_wanted = True
            elif self._round is not None:
                self._round.add(sender, message)
        elif isinstance(message, ScrubRequest):
            self.scrub.on_request(message)
        else:
            self._on_verdict(message)

    def applied(self) -> None:
        """Begin a scrub pass or reply to a hash request, if either was waiting for an index that is now applied.

        Call this after applying entries.
        """
        if self.scrub.wanted_index:
            self.scrub.applied()
        if self._pending_request is None:
            return
        machine = self._host.machine
        (sender, request) = self._pending_request
        if request.index <= machine.applied_index:
            self._pending_request = None
            if (local_hash := machine.hashes.at(request.index)) is not None:
                self._last_reply = (machine, request.term, request.round)
                reply = StateHashReply(request.term, request.round, request.index, local_hash, self.scrub.report())
                self._send(sender, reply)

    def _send(self, member: NodeId, message: CheckMessage) -> None:
        if member == self._host.node_id:
            self.receive(member, message)
        else:
            self._host.send(member, message)

    def _on_verdict(self, verdict: StateHashVerdict) -> None:
        machine = self._host.machine
        if self._last_reply != (machine, verdict.term, verdict.round) and not is_wrong(machine.hashes, verdict):
            return
        is_final = machine.soundness.divergence is Divergence.CONFIRMED
        if is_final and verdict.sentence in (Sentence.SUSPECT, Sentence.CLEARED):
            return
        if self._last_reported not in ((machine, Sentence.REPAIR), (machine, verdict.sentence)):
            self._last_reported = (machine, verdict.sentence)
            machine.soundness.set_divergence(_divergence_after(verdict.sentence))
            if machine.soundness.is_diverged:
                self._host.on_corrupt_state(verdict)

    def connected(self) -> None:
        """Schedule a round soon after a member has reconnected, because its disk may have changed meanwhile."""
        self._next_round_at = min(self._next_round_at, self._clock() + SHORT_PAUSE_S)
        self._next_pass_at = min(self._next_pass_at, self._clock() + PASS_GAP_S)
        self._pass_gap_s = PASS_GAP_S

    def work(self) -> None:
        """Start or conclude a round if that is due. Call this several times a second."""
        host = self._host
        now = self._clock()
        self.scrub.work()
        if host.machine.soundness.damage and not self._has_announced_damage and self._asked_by is not None:
            self._send(self._asked_by, StateHashReply(host.term, round=0, index=0, hash=0))
        self._has_announced_damage = bool(host.machine.soundness.damage)
        if not host.is_leader:
            self._round = None
            self._was_leading = False
            return
        if not self._was_leading:
            self._was_leading = True
            self._next_round_at = now + SHORT_PAUSE_S
        if self._round is None:
            if now >= self._next_round_at or self._is_round_wanted:
                self._begin_round(now)
        elif self._round.request.term != host.term:
            self._round = None
        elif self._round.is_complete or now >= self._round_deadline:
            finished_round, self._round = self._round, None
            finding = finished_round.judge(host.voters(), host.voters_on_record())
            self._conclude(finished_round.request, finding)
            is_scrubbing = self._keep_scrubbing(finding, now)
            alarmed = host.machine.alarms.diverged_members
            is_repairing = finding.wrong or finding.suspects or alarmed
            self._next_round_at = now + (SHORT_PAUSE_S if is_scrubbing or is_repairing else ROUND_PAUSE_S)

    def _begin_round(self, now: float) -> None:
        host = self._host
        self._is_round_wanted = False
        self._round_number = self._round_number % (1 << 63) + 1
        machine = host.machine
        request = StateHashRequest(
            host.term, self._round_number, machine.applied_index, is_disputed=machine.soundness.is_disputed
        )
        self._round = Round(request, host.active_members())
        self._round_deadline = now + REPLY_MAX_S
        for member in host.active_members():
            self._send(member, request)

    def _keep_scrubbing(self, finding: Finding, now: float) -> bool:
        """Ask the members for a scrub pass if one is due. Return whether a pass is running or will begin soon."""
        reports = finding.reports.values()
        if all(report.index for report in reports) and len({report.index for report in reports}) == 1:
            self._pass_gap_s = PASS_GAP_S
        if not needs_pass(reports):
            return any(report.is_running for report in reports)
        if now < self._next_pass_at:
            return self._next_pass_at - now < ROUND_PAUSE_S
        self._next_pass_at, self._pass_gap_s = now + self._pass_gap_s, min(2 * self._pass_gap_s, PASS_GAP_S_MAX)
        for member in finding.reports:
            self._send(member, ScrubRequest(self._host.last_index))
        return True

    def _conclude(self, request: StateHashRequest, finding: Finding) -> None:
        """Act on the result of a comparison: send verdicts to the affected members, and advance the repairs."""
        host = self._host
        if finding.is_disputed is not None:
            host.machine.soundness.set_disputed(finding.is_disputed)
        # A dispute between the replicas lasts until it is settled, even while a voter is down or the next scrub pass is
        # still running.
        is_unsettled = host.machine.soundness.is_disputed and (self.lacks_majority or finding.is_disputed is None)
        self.lacks_majority = finding.lacks_majority or is_unsettled
        if finding.lacks_majority:
            host.on_no_majority(finding)
        sentences = {
            member: Sentence.CLEARED
            for member, report in finding.reports.items()
            if report.is_suspect and finding.hashes[member] == finding.right_hash
        }
        sentences |= dict.fromkeys(finding.suspects, Sentence.SUSPECT)
        sentences |= dict.fromkeys(
            finding.wrong | finding.unsound if finding.sound_voters else finding.wrong, Sentence.WAIT
        )
        if sentences.get(host.node_id) in (Sentence.WAIT, Sentence.SUSPECT):
            # This leader's own state is wrong or suspect, so it must not supply the snapshot for a repair.
            if finding.sound_voters:
                host.hand_over(min(finding.sound_voters))
        else:
            sentences |= dict.fromkeys(self._advance_repairs(finding), Sentence.REPAIR)
        for member, sentence in sorted(sentences.items()):
            if sentence is Sentence.REPAIR or member in finding.reports:
                right_hash = finding.hashes[member] if finding.right_hash is None else finding.right_hash
                verdict = StateHashVerdict(
                    request.term, finding.index, right_hash, round=request.round, sentence=sentence
                )
                self._send(member, verdict)

    def _advance_repairs(self, finding: Finding) -> Collection[NodeId]:
        """Raise and clear CORRUPT alarms. Return the members that may now set their data aside to be repaired."""
        host = self._host
        if not host.has_directory_records():
            # In a cluster that registers no data directories, the wrong members keep their data, so they need not be
            # repaired one at a time.
            return finding.wrong
        if finding.right_hash is None:
            return ()
        alarmed = host.machine.alarms.diverged_members
        learners = host.learners()
        joining = host.joining_learners()
        for member in sorted(alarmed - finding.wrong - finding.unsound):
            if member in host.members() and finding.hashes.get(member) != finding.right_hash:
                # The member has not reported the correct hash yet.
                continue
            if member in host.voters() and member not in host.voters_on_record():
                host.readmit(member)
            elif member not in joining:
                host.propose_alarm(AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=member, alarm=CORRUPT))
        # A learner that is about to be promoted is repaired only once it is a voter. Otherwise its promotion could
        # register a data directory that the repair has just discarded.
        repairs = [member for member in sorted(finding.wrong) if member in learners and member not in joining]
        wrong_voters = finding.wrong.difference(learners)
        alarmed_voters = {member for member in alarmed if member not in learners or member in joining}
        if wrong_voters and alarmed_voters <= wrong_voters:
            repairs.append(min(alarmed_voters or wrong_voters))
        for member in repairs:
            if member not in alarmed:
                # raftkv's own action REPLICA_DIFFERS activates the alarm for this member only. etcd's action ACTIVATE,
                # which operators use, affects the whole cluster.
                host.propose_alarm(AlarmRequest(action=REPLICA_DIFFERS, memberID=member, alarm=CORRUPT))  # type: ignore[arg-type]
        return alarmed.intersection(repairs)


def _divergence_after(sentence: Sentence) -> Divergence:
    if sentence is Sentence.CLEARED:
        return Divergence.NONE
    return Divergence.SUSPECTED if sentence is Sentence.SUSPECT else Divergence.CONFIRMED
