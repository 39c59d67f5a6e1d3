"""`Replica`, which connects the Raft core (`raftkv.raft`) to the commands and reads of this node's callers.

A replica performs no I/O and uses no clock or asyncio, so the simulator can run it unchanged. Its *driver*
(`raftkv.replica.driver`) calls `Replica.next_effects` to get the I/O to perform, and reports events through the other
methods.

A *command* is a write to the state machine, such as a put. A log entry holds a batch of commands, divided into
*groups*. The commands of a group come from one node, its `origin`.

With each command or read, the caller passes a *waiter*: an opaque object that comes back with the outcome, in
`Answers`. A command or read is *abandoned* if its caller has cancelled it or timed out.

Reads share their read index requests. One request and its reads are a *round*, and the round's id is its `context`.
Each disk write has a *write number*, which increases from one write to the next. Messages to a peer travel on a
*stream*, a long-lived connection.

The replica enforces three ordering rules:
  - a reply that promises durability is sent only after the write it depends on is durable (rule D1 in
    docs/internals/invariants.md);
  - a command is resent in a later term only if the earlier attempt is known to be lost (see proposals.py);
  - a read's index is requested only after the read has arrived (see reads.py).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import TypeVar

from raftkv.raft.core import Raft
from raftkv.raft.errors import NoLeader
from raftkv.raft.messages import Message
from raftkv.raft.ready import Ready
from raftkv.raft.types import UNKNOWN_DIRECTORY, DirectoryIdentity, Entry, EntryKind, NodeId, Role, SnapshotMeta
from raftkv.replica.effects import Answers, Apply, Effects, Forward, PeerMessage, Persist
from raftkv.replica.proposals import ForwardFilter, PendingCommand, Proposals
from raftkv.replica.reads import PendingRead, PendingReads
from raftkv.state.commands import Command, CommandFields, Group, decode_batch_or_empty, encode_batch

# A command, as a (sequence number, kind, payload) tuple.
_Fields = TypeVar("_Fields", bound=CommandFields)

BATCH_COMMANDS_MIN = 256
"""While earlier commands are in flight, new commands are held back until this many have accumulated. Batching pays off
because the cost is per message, not per byte. A lone caller that waits for each result is never delayed, since nothing
is in flight when it submits its next command."""

BATCH_HOLD_TICKS = 1
"""The longest time after the previous batch of commands for which a small batch is held back.

Without this limit, concurrent writes on a slow network would take two round trips: that of the previous batch, and
their own.
"""

PATIENT_HOLD_TICKS = 2
"""The longest time for which a command that can wait is held back. The first of these ticks may come at once."""

ENTRIES_IN_FLIGHT_MAX = 16
"""The number of uncommitted entries at which the leader stops proposing, so that further commands stay queued.

Likewise, a follower holds small batches back once it has forwarded this many without applying an entry. Keeping
commands queued helps when nothing is committed and the callers time out: a queued command can be dropped and reported
as not executed, whereas a command that was sent may still take effect.
"""

ENTRY_BYTES_MAX = 1 << 20
"""The maximum size of an entry or a forwarded message. Only a single oversized command may exceed it. Larger messages
would delay heartbeats or be rejected by peers."""

READ_RETRY_TICKS = 50
"""The timeout after which a read index request is retried."""

COMMAND_KIND_MAX = 255
"""The highest `CommandKind` value that the command encoding supports."""

FORGET_TICKS = 64
"""The interval at which abandoned commands and reads are purged."""


class Replica:
    """One node's replica of the log and the state, without its disk and network."""

    def __init__(
        self,
        raft: Raft,
        incarnation: int,
        *,
        read_retry_ticks: int = READ_RETRY_TICKS,
        batch_commands_min: int = BATCH_COMMANDS_MIN,
        batch_hold_ticks: int = BATCH_HOLD_TICKS,
        entries_in_flight_max: int = ENTRIES_IN_FLIGHT_MAX,
        entry_bytes_max: int = ENTRY_BYTES_MAX,
    ) -> None:
        """
        Args:
            raft: the Raft core, recovered from disk.
            incarnation: a number that no earlier process of this node has used; 64 random bits in production.

        The module's constants describe the other arguments.
        """
        self.raft = raft
        self.incarnation = incarnation
        self._batch_commands_min = batch_commands_min
        self._batch_hold_ticks = batch_hold_ticks
        self._entries_in_flight_max = entries_in_flight_max
        self._entry_bytes_max = entry_bytes_max
        self._proposals = Proposals(raft.node_id, incarnation)
        self._forward_filter = ForwardFilter()
        self._reads = PendingReads(read_retry_ticks)
        # Commands that other nodes have forwarded, as one `Group` per message. `_forwarded_term` is the term in which
        # they were forwarded. They must not be proposed in any other term.
        self._forwarded_groups: deque[Group] = deque()
        self._forwarded_term = 0
        # The messages for the next `Effects`.
        self._outbox: list[tuple[NodeId, PeerMessage]] = []
        # The peers that have reconnected. Commands that were sent to them before the reconnect may be lost.
        self._reconnected_peers: set[NodeId] = set()
        # For each in-flight write: (write number, messages to send once the write is durable).
        self._held_messages: deque[tuple[int, tuple[tuple[NodeId, Message], ...]]] = deque()
        # Index -> (term, command groups) for each entry that this node has proposed. With this cache, the node need not
        # decode its own entries when it applies them.
        self._proposed: dict[int, tuple[int, Sequence[Group]]] = {}
        # The term of the last applied entry; 0 until an entry is applied.
        self._applied_term = 0
        self._applied = raft.status().applied  # the applied index
        self._ticks = 0
        # From this tick on, a small batch of commands no longer waits for the previous batch.
        self._batch_due_tick = batch_hold_ticks
        # The number of batches that this node has forwarded to the leader since it last applied an entry.
        self._forwards_since_apply = 0
        # The commit index at the last tick.
        self._commit = 0
        # Whether the commit index has advanced, and followers may not know that yet.
        self._commit_unannounced = False
        # Waiters whose command has an unknown outcome, for the next `Answers`.
        self._unknown_outcome_waiters: list[object] = []

    # Inputs from the driver and from callers.

    def propose(
        self, kind: int, payload: bytes, waiter: object, *, leader_only: bool = False, can_wait: bool = False
    ) -> PendingCommand:
        """Submit a command. Its outcome is later reported in `Answers` with `waiter`.

        Args:
            kind: a `CommandKind`.
            payload: the command itself, encoded.
            leader_only: the command is valid only in the current term, and only if this node is its leader; see
                proposals.py.
            can_wait: a leader may keep the command for `PATIENT_HOLD_TICKS`, to share an entry with a later one.
        """
        pending = self._proposals.add(kind, payload, waiter, leader_only=leader_only)
        if can_wait:
            pending.due_tick = self._ticks + PATIENT_HOLD_TICKS
        return pending

    def read(self, waiter: object) -> PendingRead:
        """Request a linearizable read. Once it may be served, `Answers.reads` contains `waiter`."""
        return self._reads.add(waiter)

    @staticmethod
    def abandon(pending: PendingCommand | PendingRead) -> None:
        """Mark `pending` as cancelled or timed out. A command that is still queued will not be sent."""
        pending.abandoned = True

    @property
    def awaited_index(self) -> int:
        """The index that must be applied before the next read is served; 0 if no read has a read index yet."""
        return self._reads.awaited_index

    @property
    def next_read_round(self) -> int:
        """The id of the next read index request. A read that arrives now is served by that request or a later one."""
        return self._reads.next_context

    @property
    def confirmed_read_round(self) -> int:
        """The id of the latest read index request that a quorum has confirmed."""
        return self._reads.last_confirmed

    @property
    def has_queued_leader_commands(self) -> bool:
        """Whether a leader-only command has been submitted, but is not in the log yet."""
        return bool(self._proposals.leader_only_queue)

    def receive(self, sender: NodeId, message: PeerMessage, directory: DirectoryIdentity = UNKNOWN_DIRECTORY) -> None:
        """Handle a message from a peer. Never raises, whatever the message contains.

        Args:
            store: the identity of the sender's data directory.
        """
        if isinstance(message, Forward):
            self._receive_forward(sender, message)
        else:
            self.raft.step(sender, message, directory)

    def tick(self) -> None:
        """Advance the logical clock by one tick."""
        self._ticks += 1
        if self._ticks % FORGET_TICKS == 0:
            self._proposals.forget_abandoned()
            self._reads.forget_abandoned()
        self.raft.tick()
        self._announce_stable_commit()

    def _announce_stable_commit(self) -> None:
        """Send followers a new commit index once it has stayed unchanged for a whole tick.

        Under load, the next append carries the commit index. When the writes stop, there is no next append. Without
        this announcement, watchers on followers would see the last write only at the next heartbeat.
        """
        commit = self.raft.log.commit
        if commit > self._commit:
            self._commit = commit
            self._commit_unannounced = True
        elif self._commit_unannounced:
            self._commit_unannounced = False
            # The keys of `progress` are the ids of all followers.
            self.raft.notify_commit(self.raft.progress)

    def persisted(self, number: int) -> None:
        """Record that all writes up to `number` are durable, and release the messages that waited for them."""
        self.raft.persisted(number)
        while self._held_messages and self._held_messages[0][0] <= number:
            _, messages = self._held_messages.popleft()
            self._outbox.extend(messages)

    def connected(self, peer: NodeId) -> None:
        """Handle a new stream to `peer`, by retrying requests that may have been lost on the old stream."""
        # Commands are resent only to the leader. Remember `peer` even if it is not the known leader, because this node
        # may learn later that `peer` leads the current term.
        self._reconnected_peers.add(peer)
        if peer == self.raft.leader:
            # The read index must be requested again.
            self._reads.cancel_round()

    def disconnected(self, peer: NodeId) -> None:
        """Handle a broken stream to `peer`."""
        self.raft.peer_unreachable(peer)

    def peer_died(self, peer: NodeId) -> None:
        """Handle proof that the process of `peer` is dead: its port refuses connections."""
        # This call does nothing unless `peer` is the leader.
        self.raft.leader_unreachable(peer)

    def applied(self, applies: Sequence[Apply], results: Sequence[Sequence[Sequence[object]]]) -> Answers:
        """Record that the driver has applied entries, and collect the resulting answers.

        Args:
            applies: the entries; may be empty, to get the answers that are ready.
            results: the command results, indexed as [entry][group][command].
        Returns:
            The answers for this node's callers, including reads that may be served now.
        """
        # The two empty lists, for the results and the reads, are filled below.
        answers = Answers([], [], self._unknown_outcome_waiters)
        self._unknown_outcome_waiters = []
        for apply, results_by_group in zip(applies, results, strict=True):
            entry = apply.entry
            if entry.term > self._applied_term:
                self._applied_term = entry.term
                # Commands of earlier terms that are still pending are lost, so requeue them. Leader-only commands are
                # not requeued: their waiters are told that the outcome is unknown.
                answers.unknown_outcome_waiters.extend(self._proposals.requeue_lost(entry.term))
            for group, group_results in zip(apply.groups, results_by_group, strict=True):
                self._proposals.applied(group, group_results, answers.results)
        if applies:
            self._applied = applies[-1].entry.index
            self._forwards_since_apply = 0
            self.raft.applied_to(self._applied)
        self._reads.take_served(self._applied, answers.reads)
        return answers

    @property
    def has_answers(self) -> bool:
        """Whether answers are ready without applying more entries."""
        return bool(self._unknown_outcome_waiters) or self._reads.can_serve(self._applied)

    def installed(self, meta: SnapshotMeta) -> None:
        """Record that a received snapshot has durably replaced the log and the state of this node."""
        # The snapshot may include pending commands, but it does not contain their results.
        self._unknown_outcome_waiters.extend(self._proposals.drop_possibly_in_snapshot(meta.term))
        self._applied = max(self._applied, meta.index)
        self._applied_term = max(self._applied_term, meta.term)
        for index in [index for index in self._proposed if index <= meta.index]:
            del self._proposed[index]

    # Output for the driver.

    def next_effects(self) -> Effects | None:
        """Return the driver's next work, or None. If `Effects.has_more` is set, call this method again."""
        raft = self.raft
        proposals = self._proposals
        reads = self._reads
        # This method runs after every event, and usually there is nothing to propose. This check saves the cost of
        # calling `_send_proposals` in that case.
        if (
            proposals.queue
            or proposals.leader_only_queue
            or self._forwarded_groups
            or raft.leader in self._reconnected_peers
        ):
            self._send_proposals()
        # Request a read index for new reads (`waiting`), or retry the in-flight request (`in_round`) if it timed out.
        if (reads.waiting or reads.in_round) and raft.leader:
            reads.start_round(self._ticks, self._read_index)
        if raft.has_ready():
            return self._handle_ready(raft.ready())
        if self._outbox:
            outgoing_messages, self._outbox = self._outbox, []
            return Effects(persist=None, send=outgoing_messages, apply=[], send_snapshots=(), events=(), has_more=False)
        return None

    def _handle_ready(self, ready: Ready) -> Effects:
        """Convert a `Ready` (a batch of work from the Raft core) to `Effects`."""
        raft = self.raft
        for context, index in ready.reads:
            self._reads.confirmed(context, index)
        for context in ready.dropped_reads:
            self._reads.dropped(context)
        persist = None
        if ready.hard_state is not None or ready.entries or ready.snapshot_to_install is not None:
            persist = Persist(ready.number, ready.hard_state, ready.entries, ready.snapshot_to_install)
            self._held_messages.append((ready.number, ready.messages_when_durable))
        else:
            # This Ready writes nothing, so its `messages_when_durable` wait for the last in-flight write.
            assert not ready.messages_when_durable or self._held_messages, (
                "a reply is waiting for a write that was never started"
            )
            if ready.messages_when_durable:
                number, messages = self._held_messages[-1]
                self._held_messages[-1] = (number, messages + ready.messages_when_durable)
        outgoing_messages, self._outbox = self._outbox, []
        outgoing_messages.extend(ready.messages)
        applies = [Apply(entry, self._groups_of(entry)) for entry in ready.committed]
        if applies and raft.role is Role.LEADER:
            self._notify_waiting_followers(applies)
        # There is more to do if reads have progressed, or if Raft still has messages to send or entries to apply.
        has_more = bool(ready.reads or ready.dropped_reads or raft.ready_builder.messages or raft.log.has_committed)
        return Effects(persist, outgoing_messages, applies, ready.send_snapshots, ready.events, has_more)

    # Proposals.

    def _receive_forward(self, sender: NodeId, forward: Forward) -> None:
        """Queue forwarded commands for this leader's next proposal."""
        raft = self.raft
        if raft.role is not Role.LEADER or forward.term != raft.term:
            # It is safe to drop the commands, because the sender resends them once it has applied an entry of a later
            # term.
            return
        if any(command.kind > COMMAND_KIND_MAX for command in forward.commands):
            # The message is malformed, because a log entry cannot hold such a high `kind`.
            return
        commands = self._forward_filter.unseen(forward.term, sender, forward.incarnation, forward.commands)
        if commands:
            if self._forwarded_term != raft.term:
                self._forwarded_groups.clear()
                self._forwarded_term = raft.term
            self._forwarded_groups.append(Group(sender, forward.incarnation, tuple(commands)))

    def _send_proposals(self) -> None:
        """Propose the waiting commands if this node is the leader; otherwise forward them to the leader.

        The commands stay queued if there is no leader. A small batch also stays queued for a short time while earlier
        commands are in flight.
        """
        raft = self.raft
        leader = raft.leader
        if leader != raft.node_id:
            self._unknown_outcome_waiters.extend(self._proposals.drop_leader_only())
        if leader in self._reconnected_peers:
            self._reconnected_peers.discard(leader)
            self._forward(leader, self._proposals.commands_to_resend(raft.term))
        if leader == 0 or not (self._proposals.queued or self._forwarded_groups):
            return
        if leader != raft.node_id:
            self._forwarded_groups.clear()
            is_due = not self._proposals.has_sent(raft.term) or self._is_batch_due()
            # `take` returns no commands if their callers have abandoned all of them.
            if is_due and (commands := self._proposals.take(raft.term)):
                self._batch_due_tick = self._ticks + self._batch_hold_ticks
                self._forwards_since_apply += 1
                self._forward(leader, commands)
            return
        if not self._forwarded_groups and self._proposals.can_all_wait(self._ticks):
            return
        uncommitted_count = raft.log.last - raft.log.commit
        if uncommitted_count == 0 or (uncommitted_count < self._entries_in_flight_max and self._is_batch_due()):
            self._batch_due_tick = self._ticks + self._batch_hold_ticks
            self._propose()

    def _forward(self, leader: NodeId, commands: tuple[Command, ...]) -> None:
        for part, _ in _split(commands, self._entry_bytes_max):
            self._outbox.append((leader, Forward(self.raft.term, self.incarnation, part)))

    def _is_batch_due(self) -> bool:
        """Return whether to send the waiting commands although earlier ones are in flight."""
        count = self._proposals.queued + sum([len(group.commands) for group in self._forwarded_groups])
        return count >= self._batch_commands_min or (
            self._ticks >= self._batch_due_tick and self._forwards_since_apply < self._entries_in_flight_max
        )

    def _propose(self) -> None:
        """Propose all waiting commands in one entry, or in several if they are large."""
        raft = self.raft
        if not raft.accepts_proposals():
            # The commands stay queued during a leadership transfer, a new cluster's bootstrap or an overload.
            return
        groups: list[Group] = []
        # Leader-only commands come first. An overloaded leader must not delay lease expiries, because clients may be
        # waiting for them (etcd #20492).
        leader_only = self._proposals.take_leader_only(raft.term)
        if leader_only:
            groups.append(Group(raft.node_id, self.incarnation, leader_only))
        # Commands that have waited for a forwarded one arrived before it, and stay ahead of it.
        local_index = len(groups) if self._proposals.has_waited else None
        if self._forwarded_term == raft.term:
            groups.extend(self._forwarded_groups)
        self._forwarded_groups.clear()
        local_commands = self._proposals.take(raft.term)
        if local_commands:
            local_group = Group(raft.node_id, self.incarnation, local_commands)
            groups.insert(len(groups) if local_index is None else local_index, local_group)
        batches = list(_batches(groups, self._entry_bytes_max))
        if batches:
            # `force` skips the limit on uncommitted bytes, since `accepts_proposals` was checked above.
            term, first_index = raft.propose([encode_batch(batch) for batch in batches], force=True)
            for offset, batch in enumerate(batches):
                self._proposed[first_index + offset] = (term, batch)
            for group in groups:
                if group.origin != raft.node_id:
                    # Raft may send a new entry to only a majority at first. Include the follower that forwarded this
                    # group, because its clients are waiting.
                    raft.include_in_next_append(group.origin)

    def _groups_of(self, entry: Entry) -> Sequence[Group]:
        """Return the decoded commands of a committed entry."""
        proposed = self._proposed.pop(entry.index, None)
        if proposed is not None:
            term, groups = proposed
            # If the terms differ, another leader has replaced the entry that this node proposed.
            if term == entry.term:
                return groups
        return decode_batch_or_empty(entry.data) if entry.kind is EntryKind.NORMAL else ()

    def _notify_waiting_followers(self, applies: Sequence[Apply]) -> None:
        """Send the commit index immediately to followers whose callers or watchers are waiting for these entries."""
        raft = self.raft
        waiting_peers = {
            group.origin: None for apply in applies for group in apply.groups if group.origin != raft.node_id
        }
        for peer, progress in raft.progress.items():
            # `wants_commit_notice` means that a client of this follower is waiting for commits.
            if progress.wants_commit_notice:
                waiting_peers[peer] = None
        if waiting_peers:
            raft.notify_commit(waiting_peers)

    # Reads.

    def _read_index(self, context: int) -> None:
        try:
            self.raft.read_index(context)
        except NoLeader:
            self._reads.dropped(context)


def _split(commands: tuple[_Fields, ...], bytes_max: int) -> Iterable[tuple[tuple[_Fields, ...], int]]:
    """Split `commands` into parts of at most `bytes_max`, and yield (part, size). A lone command may be larger."""
    start = size = 0
    for index, (_, _, payload) in enumerate(commands):
        command_bytes = len(payload)
        if index > start and size + command_bytes > bytes_max:
            yield commands[start:index], size
            start = index
            size = 0
        size += command_bytes
    if start < len(commands):
        yield commands[start:], size


def _batches(groups: Sequence[Group], bytes_max: int) -> Iterable[Sequence[Group]]:
    """Split `groups` into batches of at most `bytes_max`, one for each entry; a single command may be larger."""
    batch: list[Group] = []
    size = 0
    for origin, incarnation, commands in groups:
        for part, part_bytes in _split(commands, bytes_max):
            if batch and size + part_bytes > bytes_max:
                yield batch
                batch = []
                size = 0
            batch.append(Group(origin, incarnation, part))
            size += part_bytes
    if batch:
        yield batch
