"""Checks the invariants of consensus and durability after every step of every node.

In one *step*, a node processes one batch of work: it writes to its disk (a `Persist`), sends messages and applies
entries.

Each violation carries the id of the broken rule (such as R1) from docs/internals/invariants.md. `Invariants` remembers
facts such as the leader of each term. It compares each step with those facts, which keeps the checks cheap.

A log prefix (all entries up to an index) is identified by a number, its *prefix id*. Two prefixes have the same id if
and only if they have the same entries.

A `DirectoryIdentity` is the identity of a node's disk, and `DirectoryIdentity.id` (a `DirectoryId`) changes when the
disk is replaced. A new disk lacks the old disk's votes and entries, so the checks track terms, votes and durable logs
per (node, directory id). The conf state (the membership) records the directory of each voter in `conf.directories`.
During joint consensus, `conf.outgoing` lists the old voters.

In violation texts, `3/7` means the entry with term 3 and index 7.
"""

from __future__ import annotations

from typing import Protocol

from raftkv.raft.core import Raft
from raftkv.raft.messages import AppendReply, PreVote, PreVoteReply, VoteReply
from raftkv.raft.types import (
    ConfState,
    DirectoryId,
    DirectoryIdentity,
    Entry,
    EntryKind,
    Index,
    LogReader,
    NodeId,
    Role,
    Term,
)
from raftkv.replica.effects import Forward, PeerMessage, Persist
from raftkv.sim.disk import SimLog
from raftkv.sim.history import InvariantViolation
from raftkv.state.machine import StateMachine

# This byte limit is large enough for `LogReader.entries` to return all entries.
_NO_LIMIT = 1 << 40


class Node(Protocol):
    """The parts of a simulated node that the checks read."""

    @property
    def id(self) -> NodeId: ...
    @property
    def directory(self) -> DirectoryIdentity: ...
    @property
    def raft(self) -> Raft: ...
    @property
    def machine(self) -> StateMachine: ...
    @property
    def durable(self) -> SimLog:
        """The part of the log that is guaranteed to survive a crash."""


class _TrackedLog:
    """A mirror of one node's log, including writes that are not durable yet."""

    def __init__(self, base_index: Index, prefix_id: int, term: Term) -> None:
        # The index of the last compacted entry.
        self.base_index = base_index
        # The ids of the log prefixes that end at `base_index`, `base_index + 1`, and so on.
        self.prefix_ids = [prefix_id]
        # The terms of the entries at `base_index`, `base_index + 1`, and so on.
        self.terms = [term]
        # The node's term if it was the leader after its latest step, otherwise 0.
        self.leading_term: Term = 0
        self.commit: Index = 0

    @property
    def last_index(self) -> Index:
        return self.base_index + len(self.prefix_ids) - 1

    def prefix_id(self, index: Index) -> int | None:
        position = index - self.base_index
        return self.prefix_ids[position] if 0 <= position < len(self.prefix_ids) else None

    def truncate(self, last_kept_index: Index) -> None:
        position = last_kept_index - self.base_index + 1
        del self.prefix_ids[position:]
        del self.terms[position:]


class Invariants:
    """Raises `InvariantViolation` if a step contradicts earlier observations."""

    def __init__(self, conf: ConfState) -> None:
        self._nodes: dict[NodeId, Node] = {}
        self._tracked_logs: dict[NodeId, _TrackedLog] = {}
        self._leaders: dict[Term, NodeId] = {}  # term -> its leader
        # Maps (voter, directory id, term) to the candidate that received the vote.
        self._votes: dict[tuple[NodeId, DirectoryId, Term], NodeId] = {}
        # Maps (node, directory id) to the latest term that is durable on that disk.
        self._terms: dict[tuple[NodeId, DirectoryId], Term] = {}
        # (prefix id, entry term, entry kind, entry data) -> id of the prefix extended by that entry
        self._prefix_id_by_content: dict[tuple[int, Term, EntryKind, bytes], int] = {}
        # The id of each known log prefix, by the index and term of its last entry.
        self._prefix_ids: dict[tuple[Index, Term], int] = {(0, 0): 0}
        # The ids of the committed log prefixes, by their last index.
        self._committed_prefix_ids: dict[Index, int] = {0: 0}
        # The durable logs of the disks that have been replaced.
        self._replaced_disk_logs: dict[tuple[NodeId, DirectoryId], SimLog] = {}
        self.highest_commit_index: Index = 0
        """The highest index that a leader has committed."""
        self.applied_entries: list[Entry] = []
        """All entries that any node has applied, in order."""
        # Maps an applied index to the hash of all changes up to that index.
        self._state_hashes: dict[Index, int] = {}
        self._confs: dict[Index, ConfState] = {0: conf}  # by applied index

    @property
    def conf(self) -> ConfState:
        """The latest conf state that any node has applied."""
        return self._confs[max(self._confs)]

    @property
    def conf_index(self) -> Index:
        """The applied index at which `conf` took effect."""
        latest_conf = self.conf
        last_different_index = max((index for index, conf in self._confs.items() if conf != latest_conf), default=-1)
        return min(index for index in self._confs if index > last_different_index)

    @property
    def first_conf_with_directories_index(self) -> Index:
        """The index of the first conf state that registers the voters' disks; 0 if there is none."""
        return min((index for index, conf in self._confs.items() if conf.directories), default=0)

    # Node starts and disk replacements.

    def check_start(self, node: Node) -> None:
        """Check that a restarted node has kept its term and vote, and start tracking its log."""
        self._nodes[node.id] = node
        log = node.durable
        hard_state = log.hard_state
        snapshot = log.snapshot()
        node_and_directory = node.id, node.directory.id
        if hard_state.term < self._terms.get(node_and_directory, 0):
            raise InvariantViolation(
                "R11",
                f"node {node.id} restarts in term {hard_state.term}, but had reached {self._terms[node_and_directory]}",
            )
        vote = self._votes.get((*node_and_directory, hard_state.term))
        if vote not in (None, hard_state.vote):
            raise InvariantViolation("R12", f"node {node.id} forgot its vote for {vote} in term {hard_state.term}")
        prefix_id = self._prefix_ids.get((snapshot.index, snapshot.term))
        if prefix_id is None:
            raise InvariantViolation(
                "R10", f"node {node.id} starts with the unknown prefix {snapshot.term}/{snapshot.index}"
            )
        self._tracked_logs[node.id] = _TrackedLog(snapshot.index, prefix_id, snapshot.term)
        self._extend(node, log.entries(log.first_index(), log.last_index() + 1, _NO_LIMIT))
        self._tracked_logs[node.id].commit = node.raft.commit

    def record_lost_disk(self, node_id: NodeId, directory: DirectoryId, durable: SimLog) -> None:
        """Save the log of a disk that is about to be replaced."""
        self._replaced_disk_logs[node_id, directory] = durable

    # Steps of a node.

    def check_persist(self, node: Node, persist: Persist) -> None:
        """Check and track a write that a node is about to submit to its disk."""
        tracked = self._tracked_logs[node.id]
        if persist.snapshot_to_install is not None:
            snapshot = persist.snapshot_to_install
            prefix_id = self._prefix_ids.get((snapshot.index, snapshot.term))
            if prefix_id is None or self._committed_prefix_ids.get(snapshot.index, prefix_id) != prefix_id:
                raise InvariantViolation(
                    "R10", f"node {node.id} installs {snapshot.term}/{snapshot.index}, which was not committed"
                )
            if snapshot.index <= tracked.commit:
                raise InvariantViolation(
                    "R10", f"node {node.id} goes back from commit index {tracked.commit} to snapshot {snapshot.index}"
                )
            leading_term = tracked.leading_term
            self._tracked_logs[node.id] = tracked = _TrackedLog(snapshot.index, prefix_id, snapshot.term)
            tracked.leading_term = leading_term
            tracked.commit = snapshot.index
        if persist.entries:
            first_index = persist.entries[0].index
            if first_index <= tracked.last_index:
                if node.raft.role is Role.LEADER and tracked.leading_term == node.raft.term:
                    raise InvariantViolation(
                        "R2", f"leader {node.id} overwrites {first_index}..{tracked.last_index} of its own log"
                    )
                if first_index <= tracked.commit:
                    raise InvariantViolation(
                        "R7", f"node {node.id} overwrites {first_index}, but {tracked.commit} is committed"
                    )
                tracked.truncate(first_index - 1)
            self._extend(node, persist.entries)

    def _extend(self, node: Node, entries: list[Entry] | tuple[Entry, ...]) -> None:
        """Append entries to the tracked log, checking log matching (R3) and the order of indexes and terms (R6)."""
        tracked = self._tracked_logs[node.id]
        for entry in entries:
            if entry.index != tracked.last_index + 1 or entry.term < tracked.terms[-1]:
                raise InvariantViolation(
                    "R6", f"node {node.id} appends {entry.term}/{entry.index} out of order after {tracked.last_index}"
                )
            key = (tracked.prefix_ids[-1], entry.term, entry.kind, entry.data)
            prefix_id = self._prefix_id_by_content.setdefault(key, len(self._prefix_id_by_content) + 1)
            if self._prefix_ids.setdefault((entry.index, entry.term), prefix_id) != prefix_id:
                raise InvariantViolation(
                    "R3", f"the log of node {node.id} up to {entry.term}/{entry.index} differs from another node's"
                )
            tracked.prefix_ids.append(prefix_id)
            tracked.terms.append(entry.term)

    def check_send(self, node: Node, receiver: NodeId, message: PeerMessage) -> None:
        """Check that an outgoing message is backed by durable state."""
        if isinstance(message, Forward):
            # A client command that is forwarded to the leader says nothing about the sender's log or vote.
            return
        durable = node.durable.hard_state
        # These pre-vote messages carry the term of a possible future election, which need not be durable.
        has_future_term = isinstance(message, PreVote) or (isinstance(message, PreVoteReply) and message.granted)
        if message.term > durable.term and not has_future_term:
            raise InvariantViolation(
                "R14", f"node {node.id} sends {message} to {receiver}, but its durable term is only {durable.term}"
            )
        if isinstance(message, VoteReply) and message.granted:
            if self._votes.setdefault((node.id, node.directory.id, message.term), receiver) != receiver:
                raise InvariantViolation("R12", f"node {node.id} votes twice in term {message.term}")
            if durable.term == message.term and durable.vote != receiver:
                raise InvariantViolation("D1", f"node {node.id} grants {receiver} a vote that is not durable")
        # Skip an acknowledgement from an earlier term, because a later leader may have overwritten its entries since.
        if isinstance(message, AppendReply) and not message.rejected and durable.term == message.term:
            self._check_acknowledged(node, message)

    def _check_acknowledged(self, node: Node, message: AppendReply) -> None:
        """Check that an acknowledged entry is durable on the follower, and that the leader has the same entry (D1)."""
        index = message.index
        log = node.durable
        if index > log.last_index():
            raise InvariantViolation(
                "D1", f"node {node.id} acknowledges {index}, but only {log.last_index()} is durable"
            )
        leader = self._leaders.get(message.term)
        tracked = self._tracked_logs.get(leader) if leader else None
        if (
            tracked is None
            or tracked.leading_term != message.term
            or index < max(log.first_index(), tracked.base_index)
        ):
            # The acknowledged entry's term cannot be compared with the leader's log if the leader has stepped down, or
            # if either node has compacted the entry.
            return
        if log.term(index) != tracked.terms[index - tracked.base_index]:
            raise InvariantViolation(
                "D1", f"node {node.id} acknowledges {index}, but its entry has term {log.term(index)}"
            )

    def check_apply(self, node: Node, entry: Entry) -> bool:
        """Check that all nodes apply the same entry at this index. Return whether `node` is the first to apply it."""
        position = entry.index - 1
        if position < len(self.applied_entries):
            expected_entry = self.applied_entries[position]
            if expected_entry is not entry and expected_entry != entry:
                raise InvariantViolation("R5", f"node {node.id} applies {entry}, another node applied {expected_entry}")
            return False
        if position > len(self.applied_entries):
            raise InvariantViolation(
                "R5", f"node {node.id} applies {entry.index}, but no node has applied {len(self.applied_entries) + 1}"
            )
        self.applied_entries.append(entry)
        return True

    def check_state(self, node: Node) -> None:
        """After a node has applied entries or a snapshot, check its state and conf state against other nodes."""
        machine = node.machine
        # `rolling_hash` covers all changes that the state machine has applied so far.
        expected = self._state_hashes.setdefault(machine.applied_index, machine.rolling_hash)
        if expected != machine.rolling_hash:
            raise InvariantViolation(
                "S1", f"the state of node {node.id} at index {machine.applied_index} differs from another node's"
            )
        if node.raft.log.first > machine.applied_index + 1:
            # Raft has already switched to a newer snapshot and its conf state, but the state machine has not.
            return
        node_conf = node.raft.conf_at(machine.applied_index)
        if not node_conf.members() or not machine.applied_index:
            # The node still has its initial conf state, which may differ between nodes.
            return
        conf = self._confs.setdefault(machine.applied_index, node_conf)
        if node_conf.directories and {record.node for record in node_conf.directories} != {
            *node_conf.voters,
            *node_conf.outgoing,
        }:
            raise InvariantViolation("C3", f"{node_conf} does not record the store of each voter")
        if conf != node_conf:
            raise InvariantViolation(
                "C3", f"node {node.id} has {node_conf} at {machine.applied_index}, another node has {conf}"
            )

    def check_step(self, node: Node) -> None:
        """Check a finished step. The term must not decrease, and a leader must be unique and have a complete log."""
        raft = node.raft
        tracked = self._tracked_logs[node.id]
        node_and_directory = node.id, node.directory.id
        if raft.term < self._terms.get(node_and_directory, 0):
            raise InvariantViolation("R11", f"node {node.id} went back to term {raft.term}")
        self._terms[node_and_directory] = node.durable.hard_state.term
        is_leader = raft.role is Role.LEADER
        if is_leader:
            if self._leaders.setdefault(raft.term, node.id) != node.id:
                raise InvariantViolation(
                    "R1", f"nodes {self._leaders[raft.term]} and {node.id} both lead term {raft.term}"
                )
            if tracked.leading_term != raft.term:
                self._check_leader_completeness(node, tracked)
        tracked.leading_term = raft.term if is_leader else 0

    def _check_leader_completeness(self, node: Node, tracked: _TrackedLog) -> None:
        """Check that a new leader has all committed entries (R4)."""
        index = self.highest_commit_index
        if index >= tracked.base_index and tracked.prefix_id(index) != self._committed_prefix_ids[index]:
            raise InvariantViolation(
                "R4", f"node {node.id} leads term {node.raft.term} without the committed entry {index}"
            )

    def check_commit(self, node: Node) -> None:
        """Check a new commit index. Call this before the node applies entries, which may change the voters."""
        raft = node.raft
        tracked = self._tracked_logs[node.id]
        commit = raft.commit
        if commit == tracked.commit:
            return
        if commit < tracked.commit:
            raise InvariantViolation("R7", f"the commit index of node {node.id} fell from {tracked.commit} to {commit}")
        prefix_id = tracked.prefix_id(commit)
        if prefix_id is None:
            raise InvariantViolation(
                "R7", f"node {node.id} commits {commit}, but its log is {tracked.base_index}..{tracked.last_index}"
            )
        if self._committed_prefix_ids.setdefault(commit, prefix_id) != prefix_id:
            raise InvariantViolation(
                "R7", f"node {node.id} and another node commit different entries at index {commit}"
            )
        term = tracked.terms[commit - tracked.base_index]
        if term == tracked.leading_term:
            # The node committed this entry as leader, and may have stepped down since.
            self._check_durable(raft.conf, commit, term)
            self.highest_commit_index = max(self.highest_commit_index, commit)
        elif raft.role is Role.LEADER and tracked.leading_term == raft.term:
            raise InvariantViolation("R8", f"leader {node.id} commits entry {commit}, which is not from its own term")
        elif commit > self.highest_commit_index:
            raise InvariantViolation(
                "R9", f"node {node.id} commits {commit}, but no leader has committed beyond {self.highest_commit_index}"
            )
        tracked.commit = commit

    def _check_durable(self, conf: ConfState, index: Index, term: Term) -> None:
        """Check that an entry would survive if all nodes lost power now (D1)."""
        recorded_directories = {record.node: record.directory for record in conf.directories}
        if all(_contains_entry(self._nodes[voter].durable, index, term) for voter in (*conf.voters, *conf.outgoing)):
            # All voters have the entry, so there is no need to look at replaced disks.
            return
        for voters in (conf.voters, conf.outgoing):
            holders = []
            for voter in voters:
                node = self._nodes[voter]
                directory = recorded_directories.get(voter, node.directory.id)
                # An acknowledgement still counts if the disk was replaced afterwards, so check the old disk's log.
                log = (
                    node.durable if directory == node.directory.id else self._replaced_disk_logs.get((voter, directory))
                )
                if log is not None and _contains_entry(log, index, term):
                    holders.append(voter)
            if voters and len(holders) <= len(voters) // 2:
                raise InvariantViolation(
                    "D1", f"{term}/{index} is committed, but durable only on {holders} of {voters}"
                )

    def check_progress(self, node: Node) -> None:
        """Check that a leader does not overestimate the logs of its followers (R15)."""
        for peer, progress in node.raft.status().progress.items():
            if not 0 <= progress.match < progress.next:
                raise InvariantViolation(
                    "R15", f"leader {node.id} has invalid match={progress.match}, next={progress.next} for {peer}"
                )
            if progress.directory != self._nodes[peer].directory:
                # The peer's disk has been replaced, and the leader does not know that yet.
                continue
            peer_log = self._nodes[peer].durable
            if peer_log.hard_state.term == node.raft.term and progress.match > peer_log.last_index():
                raise InvariantViolation(
                    "R15",
                    f"leader {node.id}: match={progress.match} for {peer}, whose log ends at {peer_log.last_index()}",
                )


def _contains_entry(log: LogReader, index: Index, term: Term) -> bool:
    """Return whether a log has the committed entry with this index and term."""
    if index < log.first_index():
        # Only applied entries are compacted, so the state machine already includes this entry.
        return True
    return index <= log.last_index() and log.term(index) == term
