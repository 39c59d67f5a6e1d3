"""Tracks each state machine command submitted on this node, such as a put, until its outcome is known.

A new command gets this node's next sequence number, and is QUEUED until a leader is known. Then it is SENT in that
leader's term: this node proposes the command if it is the leader, and otherwise forwards the command to the leader. The
command completes when it appears in an applied entry.

If an entry of a *later* term is applied first, the command can never be committed, because terms never decrease along
the log. The command is then queued again under a new sequence number. So when a leader fails, the caller waits a little
longer instead of getting an unknown outcome.

    QUEUED --leader known--> SENT --applied--> answered
       ^                      |
       +--later term applied--+

A leader also creates *leader-only* commands, such as lease expiries. These are valid only in that leader's term (rule
Z7 in docs/internals/invariants.md). They are proposed before client commands, and are never forwarded or requeued. If
such a command is lost, its caller gets an unknown outcome.

An *incarnation* is one run of a node's process. An incarnation never reuses a sequence number, and the leader accepts
each incarnation's numbers only in increasing order. So if the stream to the leader breaks, commands can be resent
under the same numbers without being executed twice.

A log entry takes all commands that are waiting. If no entry is in flight, the leader does not wait for more commands,
because that would cost much when there are few callers, and gain little when there are many. Nor are the waiting
commands spread over several small entries, because each entry has a fixed cost. Only a command whose caller is in no
hurry waits briefly for another one.

See docs/internals/raft.md. Section 6.3 of Ongaro's Raft dissertation explains how a retry can execute a command twice.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass

from raftkv.raft.types import NodeId
from raftkv.state.commands import Command, Group


@dataclass(slots=True)
class PendingCommand:
    """A handle for a submitted command.

    `Replica`, the node's Raft logic, returns the handle from `propose`. Pass it to `Replica.abandon` to stop waiting.
    An abandoned command may still take effect if it was already sent.
    """

    kind: int
    """The type of the command, such as `CommandKind.PUT`."""
    payload: bytes
    waiter: object
    """An opaque object that identifies the caller. It is returned with the result."""
    leader_only: bool = False
    """Whether the command is valid only during this node's current term as leader."""
    due_tick: int = 0
    """The tick until which the command may wait for another command to share its log entry; 0 if it may not."""
    term: int = 0
    """The term in which the command was sent; 0 while it is queued."""
    abandoned: bool = False
    """Whether the caller has stopped waiting."""


class Proposals:
    """The pending commands of this node's callers."""

    def __init__(self, origin: NodeId, incarnation: int) -> None:
        """
        Args:
            origin: this node's id.
            incarnation: the number of this node's current incarnation.
        """
        self._origin = origin
        self._incarnation = incarnation
        self._seqs = itertools.count(1)
        # The pending commands by sequence number, in increasing order.
        self._pending: dict[int, PendingCommand] = {}
        self.queue: list[int] = []
        """Sequence numbers of the queued commands, except leader-only ones."""
        self.leader_only_queue: list[int] = []
        """Sequence numbers of the queued leader-only commands, which are sent first."""
        # The latest term in which commands were sent.
        self._sent_term = 0
        # The number of pending commands that were sent in `_sent_term`.
        self._sent_count = 0

    def __len__(self) -> int:
        return len(self._pending)

    @property
    def queued(self) -> int:
        """How many commands wait to be sent."""
        return len(self.queue) + len(self.leader_only_queue)

    def has_sent(self, term: int) -> bool:
        """Return whether a command that was sent in `term` has not been applied yet."""
        return self._sent_term == term and self._sent_count > 0

    def can_all_wait(self, tick: int) -> bool:
        """Return whether all queued commands may wait during `tick` for another command."""
        return not self.leader_only_queue and all(self._pending[seq].due_tick > tick for seq in self.queue)

    @property
    def has_waited(self) -> bool:
        """Whether the oldest queued command is one that could wait for another command."""
        return bool(self.queue) and self._pending[self.queue[0]].due_tick > 0

    def add(self, kind: int, payload: bytes, waiter: object, *, leader_only: bool = False) -> PendingCommand:
        """Queue one command."""
        pending = PendingCommand(kind, payload, waiter, leader_only)
        seq = next(self._seqs)
        self._pending[seq] = pending
        (self.leader_only_queue if leader_only else self.queue).append(seq)
        return pending

    def take(self, term: int) -> tuple[Command, ...]:
        """Take the queued commands, except leader-only ones, and mark them as sent in `term`.

        Abandoned commands are dropped.
        """
        return self._drain_queue(self.queue, term)

    def take_leader_only(self, term: int) -> tuple[Command, ...]:
        """Take the queued leader-only commands, and mark them as sent in `term`. This node must be the leader."""
        return self._drain_queue(self.leader_only_queue, term)

    def drop_leader_only(self) -> list[object]:
        """Drop the queued leader-only commands and return their waiters. Call this if the node is not the leader."""
        dropped_commands = [self._pending.pop(seq) for seq in self.leader_only_queue]
        self.leader_only_queue.clear()
        return [pending.waiter for pending in dropped_commands if not pending.abandoned]

    def _drain_queue(self, queue: list[int], term: int) -> tuple[Command, ...]:
        if term != self._sent_term:
            self._sent_term = term
            self._sent_count = 0
        commands = []
        for seq in queue:
            pending = self._pending[seq]
            if pending.abandoned:
                del self._pending[seq]
            else:
                pending.term = term
                commands.append(Command(seq, pending.kind, pending.payload))
        queue.clear()
        self._sent_count += len(commands)
        return tuple(commands)

    def commands_to_resend(self, term: int) -> tuple[Command, ...]:
        """Return the pending commands of `term`, in their original order, for resending after a broken stream.

        Abandoned commands are not resent, and are forgotten. Such a command may still take effect, if it reached the
        leader when it was first sent.
        """
        sent_commands = [(seq, pending) for seq, pending in self._pending.items() if pending.term == term]
        for seq, pending in sent_commands:
            if pending.abandoned:
                del self._pending[seq]
                self._sent_count -= 1
        return tuple(
            Command(seq, pending.kind, pending.payload) for seq, pending in sent_commands if not pending.abandoned
        )

    def forget_abandoned(self) -> None:
        """Drop abandoned commands from the queue. Otherwise they would accumulate while there is no leader."""
        abandoned_seqs = {seq for seq in self.queue if self._pending[seq].abandoned}
        if abandoned_seqs:
            self.queue = [seq for seq in self.queue if seq not in abandoned_seqs]
            for seq in abandoned_seqs:
                del self._pending[seq]

    def applied(self, group: Group, results: Sequence[object], out: list[tuple[object, object]]) -> None:
        """Complete the commands in `group`, which were applied. Ignore a group from another node or incarnation.

        Args:
            group: the part of a log entry that holds the commands from one incarnation of one node.
            results: the result of each command.
            out: a list to which the (waiter, result) pairs are appended.
        """
        if group.origin != self._origin or group.incarnation != self._incarnation:
            return
        pop = self._pending.pop
        for (seq, _, _), result in zip(group.commands, results, strict=True):
            pending = pop(seq, None)
            if pending is None:
                continue
            if pending.term == self._sent_term:
                self._sent_count -= 1
            if not pending.abandoned:
                out.append((pending.waiter, result))

    def requeue_lost(self, term: int) -> list[object]:
        """Requeue the commands that were sent before `term`. Call this when the first entry of `term` is applied.

        At that point, any pending command of an earlier term is known to be lost.

        Returns:
            The waiters of lost leader-only commands, which are not queued again.
        """
        lost_commands = [(seq, pending) for seq, pending in self._pending.items() if 0 < pending.term < term]
        leader_only_waiters: list[object] = []
        # Lost commands need new sequence numbers, because the leader accepts only increasing numbers and may already
        # have seen higher numbers from this node.
        for seq, pending in lost_commands:
            del self._pending[seq]
            if pending.leader_only:
                leader_only_waiters.append(pending.waiter)
                continue
            pending.term = 0
            seq = next(self._seqs)
            self._pending[seq] = pending
            self.queue.append(seq)
        return leader_only_waiters

    def drop_possibly_in_snapshot(self, term: int) -> list[object]:
        """Drop the commands that a received snapshot may include. Their results cannot be recovered from a snapshot.

        Args:
            term: the term of the last entry in the snapshot.
        Returns:
            The waiters of these commands.
        """
        dropped_commands = [(seq, pending) for seq, pending in self._pending.items() if 0 < pending.term <= term]
        for seq, pending in dropped_commands:
            del self._pending[seq]
            if pending.term == self._sent_term:
                self._sent_count -= 1
        return [pending.waiter for _, pending in dropped_commands if not pending.abandoned]


class ForwardFilter:
    """Deduplicates forwarded commands on the leader, within one term.

    The filter remembers the last sequence number from each incarnation of each peer. A peer's earlier incarnations are
    kept too, because their messages may still arrive after the peer has restarted.
    """

    INCARNATIONS_MAX = 1024
    """The maximum number of incarnations tracked per term. A full filter evicts the least recently seen incarnation,
    whose process presumably exited long ago."""

    def __init__(self) -> None:
        self._term = 0
        # (node, incarnation) -> last sequence number, ordered from least to most recently seen.
        self._seen: dict[tuple[NodeId, int], int] = {}

    def unseen(self, term: int, origin: NodeId, incarnation: int, commands: Sequence[Command]) -> Sequence[Command]:
        """Return the commands not seen before in `term`, and mark them as seen."""
        if term != self._term:
            self._term = term
            self._seen.clear()
        if not commands:
            return commands
        sender = (origin, incarnation)
        last_seq = self._seen.pop(sender, 0)
        if commands[0].seq <= last_seq:
            commands = [command for command in commands if command.seq > last_seq]
        if len(self._seen) >= self.INCARNATIONS_MAX:
            # The first key is the least recently seen incarnation.
            del self._seen[next(iter(self._seen))]
        self._seen[sender] = commands[-1].seq if commands else last_seq
        return commands
