"""Three replicas, moved step by step by Hypothesis, on disks that lose unsynced writes.

The simulator runs long histories; this test searches for the shortest one that fails. Each move is an event of a
replica: a message (delivered, repeated or lost), a finished write, a crash, a tick, or a client's call.

`Raft`, `Replica` and `StateMachine` are real. They do no I/O: a replica returns *effects*, such as writes and messages,
and this file carries them out on disks and links in memory.

Two of the simulator's checkers see every event, and raise at the first violation. `Invariants` checks Raft's safety
rules, and `SimHistory` checks that the clients' answers are linearizable. `teardown` finally checks progress.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.raft.messages import InstallSnapshot
from raftkv.raft.types import UNKNOWN_DIRECTORY, ConfState, NodeId, SnapshotMeta
from raftkv.replica.effects import Answers, Apply, Effects, Forward, PeerMessage, Persist
from raftkv.replica.proposals import PendingCommand
from raftkv.replica.replica import Replica
from raftkv.sim import operations
from raftkv.sim.checkers import Invariants
from raftkv.sim.disk import SimLog
from raftkv.sim.history import READ_KINDS, OperationKind, Outcome, SimHistory, SimOperation
from raftkv.state.machine import StateMachine
from raftkv.state.store import MemoryStore

CONF = ConfState((1, 2, 3))
CONFIG = RaftConfig(heartbeat_ticks=1, election_ticks=4, disk_stall_ticks=30, read_retry_ticks=3, append_bytes_max=100)
KINDS = [OperationKind.PUT, OperationKind.PUT, OperationKind.SWAP, OperationKind.DELETE, OperationKind.READ]
KEYS = [b"a", b"b"]

nodes = st.integers(1, 3)
picks = st.integers(0, 1 << 16)
"""Chooses one of however many items there are."""


class Member:
    """One replica with its disk. Nothing happens until a move of the test causes it."""

    def __init__(self, node_id: NodeId) -> None:
        self.id = node_id
        self.directory = UNKNOWN_DIRECTORY
        self.durable = SimLog(CONF)
        # These writes have been requested, but are not durable yet.
        self.writes: list[Persist] = []
        self.state = MemoryStore()  # the state as of its last sync
        # These are the states that leaders have sent as snapshots, by their index.
        self.received: dict[int, MemoryStore] = {}
        self.lives = 0
        self.start()

    def start(self) -> None:
        """Start a new process from what is on the disk."""
        self.lives += 1
        self.machine = StateMachine(self.state.copy())
        # These are the unanswered operations, each with its pending command, or None for a read.
        self.calls: dict[SimOperation, PendingCommand | None] = {}
        self.raft = Raft(self.id, CONFIG, self.durable, self.machine.applied_index, Random(10 * self.id + self.lives))
        self.replica = Replica(self.raft, 100 * self.id + self.lives, batch_commands_min=2, entry_bytes_max=60)

    def done(self, count: int) -> None:
        """Make the oldest `count` writes durable."""
        for write in self.writes[:count]:
            self.write(write)
            if write.snapshot_to_install is not None:
                self.turn_to_received(write.snapshot_to_install)
        if count:
            number = self.writes[count - 1].number
            del self.writes[:count]
            self.replica.persisted(number)

    def write(self, write: Persist) -> None:
        """Store one write in the durable log."""
        if write.snapshot_to_install is not None:
            self.durable.install(
                write.snapshot_to_install, write.hard_state, f"state-{write.snapshot_to_install.index}"
            )
            self.durable.append(None, write.entries)
        else:
            self.durable.append(write.hard_state, write.entries)

    def turn_to_received(self, meta: SnapshotMeta) -> None:
        """Replace the state with the received snapshot that `meta` describes."""
        self.state = self.received[meta.index]
        self.machine = StateMachine(self.state.copy())
        self.replica.installed(meta)

    def crash(self, kept: int) -> None:
        """Stop the process. Only the oldest `kept` unfinished writes survive, and the state as of its last sync."""
        for write in self.writes[:kept]:
            self.write(write)
            if write.snapshot_to_install is not None:
                self.state = self.received[write.snapshot_to_install.index]
        self.writes.clear()


class Replicas(RuleBasedStateMachine):
    """The moves of the test. `links` holds the messages in flight, by (sender, receiver)."""

    @initialize()
    def begin(self) -> None:
        self.checks = Invariants(CONF)
        self.history = SimHistory()
        self.members = {node_id: Member(node_id) for node_id in CONF.voters}
        self.links: dict[tuple[NodeId, NodeId], list[PeerMessage]] = {
            (a, b): [] for a in CONF.voters for b in CONF.voters if a != b
        }
        self.by_payload: dict[bytes, SimOperation] = {}
        # This node gets and sends no messages in `all_goes_well_for_a_while`. 0 means no node.
        self.away = 0
        for member in self.members.values():
            self.checks.check_start(member)

    # Moves.

    @rule(node=nodes, count=st.integers(1, 8))
    def time_passes(self, node: int, count: int) -> None:
        for _ in range(count):
            self.members[node].replica.tick()
            self.turn(node)

    @rule(node=nodes, count=st.integers(1, 3))
    def writes_are_done(self, node: int, count: int) -> None:
        member = self.members[node]
        member.done(min(count, len(member.writes)))
        self.turn(node)

    @rule(pick=picks)
    def a_message_arrives(self, pick: int) -> None:
        self.hand_over(pick, keep=False)

    @rule(pick=picks)
    def a_message_arrives_and_will_come_again(self, pick: int) -> None:
        self.hand_over(pick, keep=True)

    @rule(count=st.integers(1, 30))
    def all_goes_well_for_a_while(self, count: int) -> None:
        """Complete all writes and deliver all messages, `count` times. Without this, few runs would have a leader."""
        for _ in range(count):
            for node, member in self.members.items():
                member.done(len(member.writes))
                self.turn(node)
            for link, messages in self.links.items():
                if self.away in link:
                    continue
                arriving = list(messages)
                messages[:] = []
                for message in arriving:
                    self.members[link[1]].replica.receive(link[0], message)
                    self.turn(link[1])

    @rule(node=st.integers(0, 3))
    def a_node_goes_away(self, node: int) -> None:
        """Cut off `node`, or nobody if it is 0. The node that was away before returns, with new streams."""
        for link in sorted(self.links):
            if self.away in link:
                self.renew(link, kept=0)
        self.away = node

    @rule(pick=picks)
    def a_stream_breaks(self, pick: int) -> None:
        """The stream loses its last messages, and a new one begins."""
        link = sorted(self.links)[pick % len(self.links)]
        self.renew(link, kept=pick // len(self.links) % (len(self.links[link]) + 1))

    @rule(node=nodes, pick=picks)
    def a_node_crashes(self, node: int, pick: int) -> None:
        """Crash and restart a node. Its clients' outcomes are unknown, and the messages on their way to it are lost."""
        member = self.members[node]
        member.crash(pick % (len(member.writes) + 1))
        for operation in list(member.calls):
            self.history.record_return(operation, Outcome.UNKNOWN)
        member.start()
        self.checks.check_start(member)
        for link in sorted(self.links):
            if node in link:
                if link[1] == node:
                    self.links[link].clear()
                self.members[link[0]].replica.connected(link[1])
                self.turn(link[0])

    @rule(node=nodes)
    def a_leader_is_said_to_be_gone(self, node: int) -> None:
        """Tell a node that its leader's process has died, which may be false."""
        self.members[node].replica.peer_died(self.members[node].raft.leader)
        self.turn(node)

    @rule(node=nodes, kinds=st.lists(st.sampled_from(KINDS), min_size=1, max_size=4), key=st.sampled_from(KEYS))
    def callers_come(self, node: int, kinds: list[OperationKind], key: bytes) -> None:
        """Start one client operation of each of the `kinds` on a node."""
        member = self.members[node]
        for kind in kinds:
            operation = SimOperation(len(self.history.operations) + 1, kind, key, node=node)
            if kind in (OperationKind.PUT, OperationKind.SWAP):
                operation.value = b"%d" % operation.id
            self.history.record_call(operation)
            if kind in READ_KINDS:
                member.calls[operation] = None
                member.replica.read(operation)
            else:
                command_kind, payload = operations.encode_command(operation)
                self.by_payload[payload] = operation
                member.calls[operation] = member.replica.propose(command_kind, payload, operation)
        self.turn(node)

    @rule(node=nodes)
    def callers_lose_patience(self, node: int) -> None:
        """Time out all operations of a node."""
        member = self.members[node]
        for operation, pending in member.calls.items():
            if pending is not None:
                Replica.abandon(pending)
            # A read, or a command that has not been sent in any term, has certainly had no effect.
            failed = pending is None or pending.term == 0
            self.history.record_return(operation, Outcome.FAILED if failed else Outcome.UNKNOWN)
        member.calls.clear()

    @precondition(lambda self: any(member.machine.applied_index for member in self.members.values()))
    @rule(kept=st.integers(0, 2))
    def the_logs_are_cut(self, kept: int) -> None:
        for node, member in self.members.items():
            if node != self.away:
                self.cut_log(member, kept)

    def cut_log(self, member: Member, kept: int) -> None:
        """Sync the member's state, and compact its log except for the last `kept` applied entries."""
        index = member.machine.applied_index - kept
        if member.writes or index < member.durable.first_index():
            return
        member.state = self.store_of(member)
        member.durable.compact(SnapshotMeta(index, member.durable.term(index), member.raft.conf_at(index)))
        member.raft.compacted(index)
        self.turn(member.id)

    # The effects of a move.

    def renew(self, link: tuple[NodeId, NodeId], *, kept: int) -> None:
        """Replace the link's stream with a new one. Only the oldest `kept` messages of the old stream still arrive."""
        del self.links[link][kept:]
        sender, receiver = link
        self.members[sender].replica.disconnected(receiver)
        self.members[sender].replica.connected(receiver)
        self.turn(sender)

    def hand_over(self, pick: int, *, keep: bool) -> None:
        """Deliver any one message in flight. With `keep`, it also stays in flight, to arrive again."""
        waiting = [(link, place) for link in sorted(self.links) for place in range(len(self.links[link]))]
        if not waiting:
            return
        link, place = waiting[pick % len(waiting)]
        messages = self.links[link]
        # Forwarded commands are the only messages that rely on the order of their stream, so deliver the oldest.
        if isinstance(messages[place], Forward):
            place = next(i for i, message in enumerate(messages) if isinstance(message, Forward))
        message = messages[place] if keep else messages.pop(place)
        self.members[link[1]].replica.receive(link[0], message)
        self.turn(link[1])

    def turn(self, node: int) -> None:
        """Carry out and check the node's effects until it has no more."""
        member = self.members[node]
        while (effects := member.replica.next_effects()) is not None:
            self.obey(member, effects)
            self.checks.check_step(member)

    def obey(self, member: Member, effects: Effects) -> None:
        """Check and queue the write and the messages of one batch of effects, apply its entries, and answer clients."""
        if effects.persist is not None:
            self.checks.check_persist(member, effects.persist)
            member.writes.append(effects.persist)
        self.checks.check_commit(member)
        for receiver, message in effects.send:
            self.checks.check_send(member, receiver, message)
            self.links[member.id, receiver].append(message)
        self.answer(member, member.replica.applied(effects.apply, self.apply(member, effects.apply)))
        for peer, _ in effects.send_snapshots:
            self.send_snapshot(member, peer)

    def apply(self, member: Member, applies: Sequence[Apply]) -> Sequence[Sequence[Sequence[object]]]:
        """Apply entries, and return their results. The first node to apply an entry adds it to the history."""
        if not applies:
            return ()
        for apply in applies:
            if self.checks.check_apply(member, apply.entry):
                commands = [command for group in apply.groups for command in group.commands]
                self.history.record_applied(apply.entry.index, [self.by_payload[payload] for _, _, payload in commands])
        results = member.machine.apply_many([(a.entry.index, a.entry.term, a.groups) for a in applies])
        self.checks.check_state(member)
        return results

    def answer(self, member: Member, answers: Answers) -> None:
        """Record the finished writes, the reads that may now be served, and the writes whose outcome is unknown."""
        for waiter, result in answers.results:
            self.tell(member, waiter, lambda _, result=result: operations.to_answer(result))
        for waiter in answers.reads:
            if waiter in member.calls:
                self.tell(member, waiter, lambda operation: operations.serve_read(member.machine, operation))
        for waiter in answers.unknown_outcome_waiters:
            assert isinstance(waiter, SimOperation)
            del member.calls[waiter]
            self.history.record_return(waiter, Outcome.UNKNOWN)

    def tell(self, member: Member, waiter: object, answer: object) -> None:
        """Record that the operation `waiter` has succeeded, with the result of the function `answer`."""
        assert isinstance(waiter, SimOperation)
        assert callable(answer)
        del member.calls[waiter]
        self.history.record_return(waiter, Outcome.OK, answer(waiter))

    def send_snapshot(self, member: Member, peer: NodeId) -> None:
        """The snapshot is transferred at once. Its arrival is reported by a message like any other."""
        index = member.machine.applied_index
        term = member.machine.applied_term
        self.members[peer].received[index] = self.store_of(member)
        self.links[member.id, peer].append(InstallSnapshot(member.raft.term, SnapshotMeta(index, term, CONF)))
        member.raft.snapshot_sent(peer, index, True)

    @staticmethod
    def store_of(member: Member) -> MemoryStore:
        store = member.machine.store
        assert isinstance(store, MemoryStore)
        return store.copy()

    def teardown(self) -> None:
        """End all faults, and check that all replicas catch up and every client gets its answer."""
        if not hasattr(self, "members"):
            return
        self.away = 0
        for link in sorted(self.links):
            self.renew(link, kept=0)
        # 60 ticks are 15 election timeouts.
        for _ in range(60):
            for node in self.members:
                self.time_passes(node, 1)
            self.all_goes_well_for_a_while(4)
        assert len({member.machine.applied_index for member in self.members.values()}) == 1
        for member in self.members.values():
            assert not member.calls, f"node {member.id} still owes {[str(operation) for operation in member.calls]}"


@pytest.mark.slow
def test_replicas() -> None:
    """No sequence of up to 80 moves breaks an invariant, or keeps the replicas from recovering."""
    run_state_machine_as_test(
        Replicas,
        settings=settings(
            max_examples=60,
            stateful_step_count=80,
            deadline=None,
            suppress_health_check=list(HealthCheck),
            print_blob=True,
        ),
    )
