"""Builds each `Ready`: a batch of writes, messages and committed entries for the Raft core's caller to process.

A message may be sent only when the sender's term and vote are durable (invariant R14). An acknowledgement must also
wait until the acknowledged entries are durable.

See: Ongaro 3.8, 10.2.1; R14 in docs/internals/invariants.md.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from raftkv.raft.messages import Message
from raftkv.raft.ready import RaftEvent, Ready
from raftkv.raft.types import EntryKind, HardState, Index, NodeId, Term

if TYPE_CHECKING:
    from raftkv.raft.core import Raft

# This alias exists for speed, because Python looks up the members of an enum slowly.
_CONF_CHANGE: Final = EntryKind.CONF_CHANGE


class ReadyBuilder:
    """Collects the output of the Raft core until the next Ready is taken."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self.messages: list[tuple[NodeId, Message]] = []
        # The messages to send once the pending writes are on disk.
        self.messages_when_durable: list[tuple[NodeId, Message]] = []
        # The snapshots to send, as (peer, index that the snapshot must reach).
        self.send_snapshots: list[tuple[NodeId, Index]] = []
        # The events for the caller to log.
        self.events: list[RaftEvent] = []
        # The sequence number of the last Ready.
        self._number = 0
        # The latest term and vote that were put in a Ready.
        self._submitted_vote: tuple[Term, NodeId] = (raft.term, raft.vote)
        # The term and the vote that are on disk.
        self.durable_vote = self._submitted_vote
        # The latest commit index that was put in a Ready to be persisted.
        self._submitted_commit = raft.log.commit
        # In-flight writes that change the term or the vote, as (Ready number, (term, vote)).
        self._vote_writes: deque[tuple[int, tuple[Term, NodeId]]] = deque()
        self.holds_committed = False
        """The caller sets this while it is still applying earlier entries. A Ready then contains no committed entries,
        so that they wait in the log instead of piling up in memory.
        """

    @property
    def pending(self) -> bool:
        """Whether `take` would return anything besides reads. `Raft.has_ready` checks the reads separately."""
        raft = self._raft
        log = self._raft.log
        return bool(
            self.messages
            # Some entries have not been handed out for writing.
            or log.last_submitted < log.last
            # Some committed entries can be handed out for applying.
            or (log.has_committed and self._may_apply)
            or self.messages_when_durable
            or self._submitted_vote != (raft.term, raft.vote)
            or log.snapshot_to_install is not None
            or self.send_snapshots
            or self.events
        )

    @property
    def _may_apply(self) -> bool:
        """Whether committed entries may be applied: the current term is durable, and `holds_committed` is not set.

        If a node applied entries before its term was durable, a crash could leave it with a commit that it had learned
        in a later term than the term on its disk. A deposed leader would mistake that commit for proof that its own log
        lacks committed entries.
        """
        return self._raft.term == self.durable_vote[0] and not self.holds_committed

    def take(self) -> Ready:
        """Return the collected output as a Ready, and reset the builder."""
        raft = self._raft
        log = self._raft.log
        self._number += 1
        snapshot = log.take_snapshot_to_install()
        entries = log.take_unstable()
        term_and_vote = (raft.term, raft.vote)
        must_sync = bool(entries) or snapshot is not None or term_and_vote != self._submitted_vote
        committed = log.take_committed(raft.config.committed_bytes_max) if self._may_apply else ()
        for entry in committed:
            # Persist the commit of a conf change at once. If the change removes members, no peer may be left to tell
            # this node after a restart that the change is committed.
            if entry.kind is _CONF_CHANGE and entry.index > self._submitted_commit:
                must_sync = True
        hard_state = None
        if must_sync:
            # The commit index must be saved together with the entries, or membership changes would be unsafe:
            # 1. The leader appends change B only after the previous change A is committed.
            # 2. So whenever B is on a node's disk, the saved commit index covers A, and a restarted node applies A.
            # 3. So once a node has applied its committed entries, at most one change in its log is not yet in effect.
            # This limit keeps the majorities of competing candidates and leaders overlapping (docs/internals/raft.md).
            hard_state = HardState(raft.term, raft.vote, log.commit)
            self._submitted_commit = log.commit
            log.write_begins(self._number)
            if term_and_vote != self._submitted_vote:
                self._vote_writes.append((self._number, term_and_vote))
                self._submitted_vote = term_and_vote
        messages = self.messages
        when_durable = self.messages_when_durable
        if term_and_vote != self.durable_vote:
            # All messages wait until the term and the vote are durable (invariant R14).
            messages, when_durable = [], messages + when_durable
        elif when_durable and not log.writing:
            # No disk write is in flight, so no message has to wait.
            messages, when_durable = messages + when_durable, []
        ready = Ready(
            self._number,
            hard_state,
            entries,
            snapshot,
            tuple(messages),
            tuple(when_durable),
            committed,
            # These ReadIndex requests now have their read index.
            tuple(raft.reads.confirmed),
            # These ReadIndex requests must be retried, because the leader has changed.
            tuple(raft.reads.dropped),
            tuple(self.send_snapshots),
            tuple(self.events),
            must_sync,
        )
        self._clear()
        return ready

    def _clear(self) -> None:
        reads = self._raft.reads
        self.messages = []
        self.messages_when_durable = []
        # These lists are usually empty, so avoid allocating new lists unless necessary.
        if reads.confirmed:
            reads.confirmed = []
        if reads.dropped:
            reads.dropped = []
        if self.send_snapshots:
            self.send_snapshots = []
        if self.events:
            self.events = []

    def persisted(self, number: int) -> bool:
        """Record that all Readys up to `number` are durable. Return whether the durable log has grown."""
        # Update the average duration of this node's writes.
        self._raft.disk_latencies.write_done()
        writes = self._vote_writes
        while writes and writes[0][0] <= number:
            _, self.durable_vote = writes.popleft()
        return self._raft.log.persisted(number)
