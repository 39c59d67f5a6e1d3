"""Linearizable reads without writing to the log (ReadIndex, Ongaro 6.4).

The leader records its commit index and then checks that it still leads: a majority must answer a heartbeat sent after
the read arrived. Each round of heartbeats has a sequence number, its *token*, which the replies echo. Only the leader
chooses tokens, and they strictly increase within a term. So a late reply to an old heartbeat cannot confirm a newer
read (etcd #20418). A confirmed round also confirms all earlier rounds, so a lost heartbeat need not be resent.

- On the leader, a read waits for the next round. The leader must first commit an entry of its own term.
- A follower forwards its queued reads to the leader, in one message per `Ready`. The leader's reply confirms the
  reads. (A `Ready` is the pending work that Raft hands to its caller, as in etcd.)
- If the leader or the term changes, unconfirmed reads are dropped, and the caller must request them again.

The caller identifies each read by an integer, its *context*. A follower forwards reads in numbered batches. The numbers
start at a random value after each restart, so that a delayed reply from before the restart cannot confirm a new read.
In `ReadIndex` and `ReadIndexReply` messages, the field `context` holds the batch number.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from raftkv.raft import directories
from raftkv.raft.errors import NoLeader
from raftkv.raft.messages import ReadIndex, ReadIndexReply
from raftkv.raft.types import Index, NodeId, Role

if TYPE_CHECKING:
    from raftkv.raft.core import Raft

# This value stands for the node id of a read that was requested on this node. No real node has the id 0.
_LOCAL = 0


class _Round:
    """The reads that one heartbeat round confirms."""

    __slots__ = ("index", "reads", "token")

    def __init__(self, token: int, index: Index, reads: dict[tuple[NodeId, int], None]) -> None:
        self.token = token
        # The read index, which is the commit index when the round began.
        self.index = index
        self.reads = reads  # as in `ReadIndexQueue._waiting`


class ReadIndexQueue:
    """The pending reads of this node. On a leader, this includes reads forwarded by followers."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        # An ordered set of the reads waiting for the next round. The key is (_LOCAL, context) for a local read, and
        # (follower id, batch number) for a forwarded batch.
        self._waiting: dict[tuple[NodeId, int], None] = {}
        self._rounds: deque[_Round] = deque()  # in-flight rounds, oldest first
        # On a follower, the contexts of the reads that are not forwarded yet.
        self._queued: list[int] = []
        # For each forwarded batch, the contexts of its reads and the tick at which it was last sent.
        self._forwarded: dict[int, tuple[list[int], int]] = {}
        self._next_batch = raft.random.getrandbits(62)
        # The (context, read index) pairs for the next `Ready.reads`.
        self.confirmed: list[tuple[int, Index]] = []
        # The contexts for the next `Ready.dropped_reads`.
        self.dropped: list[int] = []

    def add(self, context: int) -> None:
        """Queue a local linearizable read, identified by `context`.

        Raises:
            NoLeader: no leader is known.
        """
        raft = self._raft
        if raft.role is Role.LEADER:
            self._waiting[_LOCAL, context] = None
        elif raft.leader:
            self._queued.append(context)
        else:
            raise NoLeader("no leader is known")

    @property
    def needs_round(self) -> bool:
        """Whether a heartbeat round should begin for reads."""
        return bool(self._waiting) and len(self._rounds) < self._raft.config.read_rounds_max and self._has_read_index

    @property
    def _has_read_index(self) -> bool:
        raft = self._raft
        # A new leader's commit index may be out of date until it commits an entry of its own term (Ongaro 6.4). A
        # starting cluster may still have a lower revision than its clients have seen.
        return raft.log.commit >= raft.term_start_index and not raft.is_starting

    @property
    def needs_forward(self) -> bool:
        """Whether there are reads to forward to the leader."""
        return bool(self._queued) and self._raft.leader != 0

    @property
    def has_rounds(self) -> bool:
        """Whether any reads are waiting for an in-flight heartbeat round."""
        return bool(self._rounds)

    def begin_round(self, token: int) -> None:
        """Attach all waiting reads to the new heartbeat round `token`, if there is a read index for them."""
        raft = self._raft
        if self._waiting and self._has_read_index:
            self._rounds.append(_Round(token, raft.log.commit, self._waiting))
            self._waiting = {}
            # A leader that is the only voter needs no replies, so it can confirm the round at once.
            self.confirm_rounds()

    def forward(self) -> None:
        """Forward all queued reads to the leader, as one batch."""
        raft = self._raft
        batch = self._next_batch
        self._next_batch += 1
        self._forwarded[batch] = (self._queued, raft.now)
        self._queued = []
        raft.send(raft.leader, ReadIndex(raft.term, batch))

    def confirm_rounds(self) -> None:
        """Confirm the reads of rounds that a majority has answered."""
        raft = self._raft
        if not self._rounds:
            return
        tokens = {peer: progress.acked_token for peer, progress in raft.progress.items()}
        # Find the latest heartbeat round (`token`) to which a quorum has replied. The leader counts as having replied
        # to its own latest round. A voter whose data directory was replaced has forgotten its votes, so it does not
        # count.
        quorum_token = directories.value_reached_by_quorum(raft, raft.heartbeat_token, tokens)
        while self._rounds and self._rounds[0].token <= quorum_token:
            confirmed_round = self._rounds.popleft()
            for origin, context in confirmed_round.reads:
                if origin == _LOCAL:
                    self.confirmed.append((context, confirmed_round.index))
                else:
                    raft.send(origin, ReadIndexReply(raft.term, context, confirmed_round.index))
                    # An append may skip some followers, but this follower needs the entries up to the read index.
                    raft.include_in_next_append(origin)

    def on_read_index(self, sender: NodeId, message: ReadIndex) -> None:
        """Queue a batch of reads that a follower has forwarded."""
        raft = self._raft
        # A healthy follower has only a few batches in flight, so only a faulty follower can fill the queue.
        # Dropping a request is safe because followers retry.
        if raft.role is Role.LEADER and len(self._waiting) < raft.config.reads_max:
            self._waiting[sender, message.context] = None

    def on_read_index_reply(self, sender: NodeId, message: ReadIndexReply) -> None:
        """Mark a forwarded batch of reads as confirmed by the leader."""
        if sender == self._raft.leader:
            contexts, _ = self._forwarded.pop(message.context, ((), 0))
            self.confirmed.extend((context, message.index) for context in contexts)

    def tick(self) -> None:
        """Resend forwarded batches that the leader has not answered."""
        raft = self._raft
        if not self._forwarded or raft.leader == 0:
            return
        # A retry reuses the batch number. A reply to either attempt is valid, because both attempts were sent after the
        # reads arrived.
        for batch, (contexts, sent_tick) in self._forwarded.items():
            if raft.now - sent_tick >= raft.config.read_retry_ticks:
                self._forwarded[batch] = (contexts, raft.now)
                raft.send(raft.leader, ReadIndex(raft.term, batch))

    def drop(self) -> None:
        """Drop all unconfirmed reads, after a change of leader or term."""
        if self._waiting or self._rounds:
            for reads in (*(pending_round.reads for pending_round in self._rounds), self._waiting):
                self.dropped.extend(context for origin, context in reads if origin == _LOCAL)
            self._waiting = {}
            self._rounds.clear()
        if self._queued or self._forwarded:
            for contexts, _ in self._forwarded.values():
                self.dropped.extend(contexts)
            self.dropped.extend(self._queued)
            self._queued = []
            self._forwarded.clear()
