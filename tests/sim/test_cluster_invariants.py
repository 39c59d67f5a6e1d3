"""`Invariants`, the simulator's check of Raft, reports each rule when hand-made steps of fake nodes break it.

The methods `check_...` of `Invariants` remember what each node has done, and raise `InvariantViolation` at the first
step that contradicts it. No real Raft code runs here. A violation names one of these rules:

    R1   A term has at most one leader.
    R2   A leader never overwrites its own log.
    R3   Entries with the same index and term are identical, as are all preceding entries.
    R4   A new leader has every committed entry.
    R5   All nodes apply the same entry at each index, without gaps.
    R6   A log has no gaps, and its terms never decrease.
    R7   The commit index never decreases, stays within the log, and committed entries never change.
    R8   A leader commits only by counting replicas of an entry of its own term.
    R9   A follower commits only what a leader has committed.
    R10  A snapshot represents a committed prefix, and moves a node forward.
    R11  A node's term never decreases, even across restarts.
    R12  A node votes at most once per term, even across restarts.
    R14  A node sends no message in a term that is not durable on its disk.
    R15  A follower has all entries up to the leader's `match` on disk, and `match` is below `next`.
    D1   A vote, an acknowledgement or a commit rests only on durable data.
    S1   Nodes at the same applied index have the same state.
    C3   Nodes at the same applied index have the same membership (conf state).

The messages are `VoteReply(term, granted)`, `AppendReply(term, index)`, `Heartbeat(term, commit, token)` and
`Append(term, prev_index, prev_term, entries, commit)`. A snapshot is `SnapshotMeta(index, term, conf)`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.raft.messages import Append, AppendReply, Heartbeat, PreVote, PreVoteReply, VoteReply
from raftkv.raft.types import ConfState, DirectoryIdentity, Entry, EntryKind, HardState, Role, SnapshotMeta
from raftkv.replica.effects import Persist
from raftkv.sim.checkers import Invariants
from raftkv.sim.disk import SimLog
from raftkv.sim.history import InvariantViolation

CONF = ConfState((1, 2, 3))


def entry(index: int, term: int, data: bytes = b"x") -> Entry:
    return Entry(index, term, EntryKind.NORMAL, data)


@dataclass
class FakeNode:
    """The attributes of a node that `Invariants` reads. `durable` is the log on its disk."""

    id: int
    directory: DirectoryIdentity = DirectoryIdentity(1)  # noqa: RUF009 - it is immutable
    durable: SimLog = field(default_factory=lambda: SimLog(CONF))
    raft: Any = field(
        default_factory=lambda: SimpleNamespace(
            term=0, commit=0, role=Role.FOLLOWER, conf=CONF, conf_at=lambda _: CONF, log=SimpleNamespace(first=1)
        )
    )
    machine: Any = field(default_factory=lambda: SimpleNamespace(applied_index=0, rolling_hash=0))


class NodeScript:
    """Three fake voters that start in term 0 with empty logs. Each method shows one step to `Invariants`."""

    def __init__(self) -> None:
        self.invariants = Invariants(CONF)
        self.nodes = {node_id: FakeNode(node_id) for node_id in CONF.voters}
        self._number = 0
        for node in self.nodes.values():
            self.invariants.check_start(node)

    def write(self, node_id: int, term: int, *entries: Entry, vote: int = 0, durable: bool = True) -> None:
        """Write a term, a vote and entries. Unless `durable` is set, the write has not reached the disk yet."""
        node = self.nodes[node_id]
        self._number += 1
        hard_state = HardState(term, vote, node.raft.commit)
        self.invariants.check_persist(node, Persist(self._number, hard_state, entries, None))
        if durable:
            node.durable.append(hard_state, entries)

    def install(self, node_id: int, meta: SnapshotMeta) -> None:
        """Install a snapshot."""
        self.invariants.check_persist(self.nodes[node_id], Persist(0, None, (), meta))

    def turn(self, node_id: int, term: int, commit: int = 0, role: Role = Role.FOLLOWER) -> None:
        """End a step of the node with this term, commit index and role."""
        node = self.nodes[node_id]
        node.raft.term = term
        node.raft.commit = commit
        node.raft.role = role
        self.invariants.check_commit(node)
        self.invariants.check_step(node)

    def lead(self, node_id: int, term: int, commit: int = 0) -> None:
        """End a step of the node as the leader of `term`."""
        self.turn(node_id, term, commit, Role.LEADER)

    def send(self, node_id: int, message: Any, to: int = 2) -> None:
        self.invariants.check_send(self.nodes[node_id], to, message)

    def apply(self, node_id: int, applied: Entry) -> None:
        self.invariants.check_apply(self.nodes[node_id], applied)

    def state(self, node_id: int, index: int, rolling_hash: int) -> None:
        """Show that the node has applied up to `index`, and that its state then has the hash `rolling_hash`."""
        node = self.nodes[node_id]
        node.machine = SimpleNamespace(applied_index=index, rolling_hash=rolling_hash)
        self.invariants.check_state(node)

    def restart(self, node_id: int) -> None:
        """Restart the node from its `durable` log."""
        self.invariants.check_start(self.nodes[node_id])

    def agree(self) -> None:
        """Make node 1 the leader of term 1, and let it commit entry 1, which nodes 1 and 2 have on disk."""
        for node_id in (1, 2):
            self.write(node_id, 1, entry(1, 1))
        self.lead(1, 1)
        self.lead(1, 1, commit=1)


def test_correct_steps_are_no_violation() -> None:
    """A legal run with two terms raises nothing."""
    script = NodeScript()
    # Nodes 1 and 2 commit and apply entry 1, and reach the same state.
    script.agree()
    script.turn(2, 1, commit=1)
    for node_id in (1, 2):
        script.apply(node_id, entry(1, 1))
        script.state(node_id, 1, 77)
    # Node 2 is elected for term 2, and sends its entry 2.
    script.write(3, 2, vote=2)
    script.send(3, VoteReply(2, True), to=2)
    script.write(2, 2, entry(2, 2), vote=2)
    script.lead(2, 2, commit=1)
    script.send(2, Append(2, 1, 1, (entry(2, 2),), 1), to=3)
    script.send(2, Heartbeat(2, 1, 1), to=3)
    # Pre-vote messages may carry a future term, which is not durable.
    script.send(1, PreVote(9, 1, 1))
    script.send(1, PreVoteReply(9, True))
    # Node 3 acknowledges entry 2, which commits it. Node 1 gets it as a snapshot.
    script.write(3, 2, entry(1, 1), entry(2, 2), vote=2)
    script.send(3, AppendReply(2, 2), to=2)
    script.lead(2, 2, commit=2)
    script.install(1, SnapshotMeta(2, 2, CONF))
    script.restart(3)


def test_the_index_of_the_latest_conf_state_after_a_long_run() -> None:
    """`conf_index` is the applied index at which the membership last changed, however many entries have followed.

    The simulator reads it for each voter. If its cost grew with the square of the run's length, 30,000 entries would
    make this test very slow.
    """
    script = NodeScript()
    changed = 10
    for index in range(1, 30_000):
        if index == changed:
            script.nodes[1].raft.conf_at = lambda _: ConfState((1, 2))
        script.state(1, index, 77)
    assert script.invariants.conf == ConfState((1, 2))
    assert script.invariants.conf_index == changed


def two_leaders(script: NodeScript) -> None:
    script.write(1, 1)
    script.write(2, 1)
    script.lead(1, 1)
    script.lead(2, 1)


def a_leader_overwrites_its_log(script: NodeScript) -> None:
    """The leader of term 1 writes entry 2, and then writes it again with other data."""
    script.agree()
    script.write(1, 1, entry(2, 1))
    script.write(1, 1, entry(2, 1, b"other"))


def same_place_other_content(script: NodeScript) -> None:
    """Two nodes have different data in the entry with index 1 and term 1."""
    script.write(1, 1, entry(1, 1))
    script.write(2, 1, entry(1, 1, b"other"))


def same_place_other_past(script: NodeScript) -> None:
    """Two nodes have the same entry 2, but their entries 1 differ in term."""
    script.write(1, 2, entry(1, 1), entry(2, 2))
    script.write(2, 2, entry(1, 2), entry(2, 2))


def a_leader_lacks_what_is_committed(script: NodeScript) -> None:
    """Node 3 leads term 2 with its own entry 1 in place of the committed one."""
    script.agree()
    script.write(3, 2, entry(1, 2))
    script.lead(3, 2)


def nodes_apply_different_entries(script: NodeScript) -> None:
    script.apply(1, entry(1, 1))
    script.apply(2, entry(1, 2))


def an_entry_is_skipped(script: NodeScript) -> None:
    script.apply(1, entry(2, 1))


def a_hole_in_the_log(script: NodeScript) -> None:
    script.write(1, 1, entry(2, 1), durable=False)


def terms_fall_along_the_log(script: NodeScript) -> None:
    script.write(1, 2, entry(1, 2), entry(2, 1), durable=False)


def commit_falls(script: NodeScript) -> None:
    script.agree()
    script.lead(1, 1, commit=0)


def commit_beyond_the_log(script: NodeScript) -> None:
    script.turn(1, 1, commit=1)


def commit_of_another_entry(script: NodeScript) -> None:
    """Node 3 commits an entry 1 that differs from the one that the leader has committed."""
    script.agree()
    script.write(3, 1, entry(1, 0, b"other"))
    script.turn(3, 1, commit=1)


def commits_before_the_leader(script: NodeScript) -> None:
    """A follower commits entry 1 while the leader's commit index is still 0."""
    script.write(1, 1, entry(1, 1))
    script.lead(1, 1)
    script.write(2, 1, entry(1, 1))
    script.turn(2, 1, commit=1)


def a_committed_entry_is_overwritten(script: NodeScript) -> None:
    script.agree()
    script.turn(2, 1, commit=1)
    script.write(2, 2, entry(1, 2), durable=False)


def a_leader_commits_an_earlier_term(script: NodeScript) -> None:
    """The leader of term 2 commits an entry of term 1, with no entry of its own term behind it."""
    for node_id in (1, 2):
        script.write(node_id, 2, entry(1, 1))
    script.lead(1, 2)
    script.lead(1, 2, commit=1)


def a_snapshot_of_something_else(script: NodeScript) -> None:
    """Node 2 installs a snapshot of node 3's uncommitted entry 1 of term 0, whereas that of term 1 is committed."""
    script.agree()
    script.write(3, 1, entry(1, 0, b"other"))
    script.install(2, SnapshotMeta(1, 0, CONF))


def a_snapshot_that_goes_back(script: NodeScript) -> None:
    """Node 2 installs a snapshot at index 1, which it has committed already."""
    script.agree()
    script.turn(2, 1, commit=1)
    script.install(2, SnapshotMeta(1, 1, CONF))


def a_term_is_forgotten(script: NodeScript) -> None:
    """A node that has reached term 3 restarts with an empty log, in term 0."""
    script.write(1, 3)
    script.turn(1, 3)
    script.nodes[1].durable = SimLog(CONF)
    script.restart(1)


def a_term_falls(script: NodeScript) -> None:
    script.write(1, 3)
    script.turn(1, 3)
    script.turn(1, 2)


def two_votes(script: NodeScript) -> None:
    script.write(1, 1, vote=2)
    script.send(1, VoteReply(1, True), to=2)
    script.send(1, VoteReply(1, True), to=3)


def a_vote_is_forgotten(script: NodeScript) -> None:
    """A node grants its vote in term 1, and restarts with that term but without the vote."""
    script.write(1, 1, vote=2)
    script.send(1, VoteReply(1, True), to=2)
    script.nodes[1].durable = SimLog(CONF)
    script.nodes[1].durable.append(HardState(1, 0, 0), ())
    script.restart(1)


def a_vote_before_the_disk(script: NodeScript) -> None:
    """A node grants a vote while its disk has only the term."""
    script.write(1, 1)
    script.send(1, VoteReply(1, True), to=2)


def speaks_in_a_term_that_is_not_durable(script: NodeScript) -> None:
    script.send(1, Heartbeat(1, 0, 1))


def acknowledges_before_the_disk(script: NodeScript) -> None:
    script.write(2, 1)
    script.write(2, 1, entry(1, 1), durable=False)
    script.send(2, AppendReply(1, 1), to=1)


def acknowledges_another_entry(script: NodeScript) -> None:
    """A follower acknowledges index 1, where it has an entry of term 1 and the leader has one of term 2."""
    script.write(1, 2, entry(1, 2))
    script.lead(1, 2)
    script.write(2, 2, entry(1, 1))
    script.send(2, AppendReply(2, 1), to=1)


def commits_without_a_quorum(script: NodeScript) -> None:
    """The leader commits an entry that only its own disk has."""
    script.write(1, 1, entry(1, 1))
    script.lead(1, 1)
    script.lead(1, 1, commit=1)


def conf_states_differ(script: NodeScript) -> None:
    script.nodes[1].raft.conf_at = lambda _: ConfState((1, 2))
    script.state(1, 1, 77)
    script.state(2, 1, 77)


def states_differ(script: NodeScript) -> None:
    script.state(1, 1, 77)
    script.state(2, 1, 78)


def lead_with_progress(script: NodeScript, match: int, next_index: int) -> None:
    """Let the leader believe that node 2 has this `match` and `next`. In fact, node 2's log ends at entry 1."""
    script.agree()
    progress = SimpleNamespace(match=match, next=next_index, directory=script.nodes[2].directory)
    script.nodes[1].raft.status = lambda: SimpleNamespace(progress={2: progress})
    script.invariants.check_progress(script.nodes[1])


def match_is_beyond_the_followers_disk(script: NodeScript) -> None:
    lead_with_progress(script, match=2, next_index=3)


def next_is_not_after_match(script: NodeScript) -> None:
    lead_with_progress(script, match=1, next_index=1)


# Each row has the rule that must be reported, and the function whose last step breaks it.
BAD: list[tuple[str, Callable[[NodeScript], None]]] = [
    ("R1", two_leaders),
    ("R2", a_leader_overwrites_its_log),
    ("R3", same_place_other_content),
    ("R3", same_place_other_past),
    ("R4", a_leader_lacks_what_is_committed),
    ("R5", nodes_apply_different_entries),
    ("R5", an_entry_is_skipped),
    ("R6", a_hole_in_the_log),
    ("R6", terms_fall_along_the_log),
    ("R7", commit_falls),
    ("R7", commit_beyond_the_log),
    ("R7", commit_of_another_entry),
    ("R9", commits_before_the_leader),
    ("R7", a_committed_entry_is_overwritten),
    ("R8", a_leader_commits_an_earlier_term),
    ("R10", a_snapshot_of_something_else),
    ("R10", a_snapshot_that_goes_back),
    ("R11", a_term_is_forgotten),
    ("R11", a_term_falls),
    ("R12", two_votes),
    ("R12", a_vote_is_forgotten),
    ("D1", a_vote_before_the_disk),
    ("R14", speaks_in_a_term_that_is_not_durable),
    ("R15", match_is_beyond_the_followers_disk),
    ("R15", next_is_not_after_match),
    ("D1", acknowledges_before_the_disk),
    ("D1", acknowledges_another_entry),
    ("D1", commits_without_a_quorum),
    ("S1", states_differ),
    ("C3", conf_states_differ),
]


@pytest.mark.parametrize(("rule", "act"), BAD, ids=[act.__name__ for _, act in BAD])
def test_a_broken_invariant_is_reported(rule: str, act: Callable[[NodeScript], None]) -> None:
    with pytest.raises(InvariantViolation) as caught:
        act(NodeScript())
    assert caught.value.rule == rule
