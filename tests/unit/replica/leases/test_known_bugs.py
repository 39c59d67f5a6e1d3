"""raftkv does not have the lease bugs that are known from other systems, and these checks would find them.

Each of three nodes runs the real `LeaseManager` and the real state machine. Raft and the network are faked by
`FakeConsensus`, which guarantees no more than Raft does. A deposed leader keeps believing that it leads, what it
proposes may still be committed in its successor's term, and only its heartbeat rounds never complete.

Only the leader tracks deadlines, in its `Lessor`, and a new leader gives each lease its full TTL again. So that
elections cannot keep an abandoned lease alive forever, the leader writes a *checkpoint* to the log after half a TTL
without a renewal. The checkpoint records the time that is left, and a later leader counts that time from the moment at
which it applied the checkpoint. A renewal is acknowledged only after an entry has cleared the checkpoint.

The file has three checks, followed by mutants, each of which patches one bug into raftkv. `test_sound` runs each check
on the real code. `test_mutant_is_found` expects the check that `MUTANTS` pairs with a mutant to fail.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from typing import Any

import pytest

from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from raftkv.replica.leases.lessor import LeaseTimeLeft, Lessor
from raftkv.replica.leases.manager import LeaseManager
from raftkv.replica.leases.requests import LeaseReply, LeaseRequest
from raftkv.state.commands import Command, CommandKind, Group
from raftkv.state.machine import StateMachine
from raftkv.state.records.leases import LeaseChange, LeaseEvent, LeaseRecord, Leases
from raftkv.state.records.sessions import SessionEvent
from raftkv.state.results import RefusalCode, Result
from raftkv.state.store import MemoryStore
from raftkv.state.writing.overlay import Overlay
from tests.support.mutants import mutation_tests

OnResult = Callable[[Result | None], None]

NODES = (1, 2, 3)
TICK_S = 0.1
TTLS_S = (2, 3, 12, 20)
INCARNATION = 1 << 40


class FakeConsensus:
    """Stands for Raft, the network, the clock and the clients. Every entry of its one log is committed at once.

    It also checks the central promise: `pass_tick` fails if a lease expires before `safe_until`.
    """

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now = 1000.0
        # Each entry is (term, kind, payload). The kind is None for a leader's first entry, which is empty.
        self.log: list[tuple[int, CommandKind | None, bytes]] = []
        # This state machine applies the whole log on every tick, so it shows which leases really exist.
        self.state = StateMachine(MemoryStore())
        self.term = 0
        self.nodes = {node_id: SimulatedLeaseHost(self, node_id) for node_id in NODES}
        # The messages, heartbeat rounds and proposals in flight, each with the time at which it arrives.
        self.under_way: list[tuple[float, Callable[[], None]]] = []
        # For each lease, the time until which its client has been promised that it lasts.
        self.safe_until: dict[int, float] = {}
        # For each lease, the TTL in the answer to its latest keepalive. It is 0 for "lease not found".
        self.answered: dict[int, int] = {}
        self.revoked: set[int] = set()
        self.granted_at: dict[int, float] = {}
        self.ended_at: dict[int, float] = {}
        self.elect(1)

    def later(self, call: Callable[[], None], at_most_s: float = 0.4) -> None:
        """Run `call` after a random delay."""
        self.under_way.append((self.now + self.rng.random() * at_most_s, call))

    def append(self, kind: CommandKind | None, payload: bytes) -> int:
        """Commit an entry in the current term, and return its index."""
        self.log.append((self.term, kind, payload))
        return len(self.log)

    def elect(self, node_id: int) -> None:
        """Make a node the leader of a new term. Followers learn of it within 0.5 s, but a deposed leader within 8 s."""
        self.term += 1
        before = [node for node in self.nodes.values() if node.leader == node.node_id]
        winner = self.nodes[node_id]
        winner.follow(node_id, self.term)
        self.append(None, b"")
        winner.apply_to(len(self.log))
        for node in self.nodes.values():
            if node is not winner:
                delay_s = 8.0 if node in before else 0.5
                self.later(lambda node=node, term=self.term: node.follow(node_id, term), delay_s)  # type: ignore[misc]

    def pass_tick(self) -> None:
        """Advance the time by one tick, and assert that no lease has expired before the time promised to its client."""
        self.now += TICK_S
        due = [call for at, call in self.under_way if at <= self.now]
        self.under_way = [each for each in self.under_way if each[0] > self.now]
        for call in due:
            call()
        for node in self.nodes.values():
            node.tick()
        for term, kind, payload in self.log[self.state.applied_index :]:
            self.state.apply(self.state.applied_index + 1, term, groups(kind, payload))
        for lease in [lease for lease in self.granted_at if lease not in self.ended_at]:
            if lease not in self.state.leases:
                self.ended_at[lease] = self.now
                if lease not in self.revoked:
                    assert self.now >= self.safe_until[lease], f"lease {lease} ended early"

    # What clients do.

    def grant(self, lease: int, ttl_s: int) -> None:
        sent = self.now
        self.append(CommandKind.LEASE_GRANT, LeaseGrantRequest(ID=lease, TTL=ttl_s).SerializeToString())
        self.granted_at[lease] = sent
        self.safe_until[lease] = sent + ttl_s

    def revoke(self, lease: int) -> None:
        self.revoked.add(lease)
        self.append(CommandKind.LEASE_REVOKE, LeaseRevokeRequest(ID=lease).SerializeToString())

    def keep_alive(self, node_id: int, lease: int) -> None:
        """Send a keepalive through any node. The answer arrives later, in that node's `resolve`."""
        waiter = (lease, self.now, lease in self.revoked)
        self.nodes[node_id].leasing.submit_request(lease, waiter, renew=True)


def groups(kind: CommandKind | None, payload: bytes) -> list[Group]:
    """Return an entry's commands in the form that the state machine takes."""
    return [] if kind is None else [Group(1, 1, (Command(1, kind, payload),))]


class SimulatedLeaseHost:
    """One node. It applies the shared log at its own pace, and is the `LeaseHost` of a real `LeaseManager`."""

    def __init__(self, consensus: FakeConsensus, node_id: int) -> None:
        self.node_id = node_id
        self.machine = StateMachine(MemoryStore())
        self.leader = 0
        self.term = 0
        self.cloned_election = False
        # Until this time, the node applies no entries as a follower.
        self.deaf_until = 0.0
        self._consensus = consensus
        # The callbacks of this node's proposals, each with the index of its entry.
        self._waiting: list[tuple[int, OnResult]] = []
        self.leasing = LeaseManager(self, lambda: consensus.now, INCARNATION, lambda waiter: False)

    def restart(self) -> None:
        """Keep the stored state, and lose all that the lease manager had in memory."""
        assert isinstance(self.machine.store, MemoryStore)
        self.machine = StateMachine(self.machine.store.copy())
        self.leasing = LeaseManager(self, lambda: self._consensus.now, INCARNATION, lambda waiter: False)

    def install(self) -> None:
        """Catch up by installing a snapshot, without seeing the entries that it covers."""
        assert isinstance(self._consensus.state.store, MemoryStore)
        if not self.leads_truly() and self.machine.applied_index < self._consensus.state.applied_index:
            self.machine = StateMachine(self._consensus.state.store.copy())

    def leads_truly(self) -> bool:
        """Return whether this node is the leader of the latest term, and does not merely believe that it leads."""
        return self.leader == self.node_id and self.term == self._consensus.term

    def follow(self, leader: int, term: int) -> None:
        """Learn who leads in `term`. The outcome of this node's pending proposals becomes unknown."""
        if term > self.term:
            self.leader, self.term = leader, term
            self.leasing.update()
            waiting, self._waiting = self._waiting, []
            for _, then in waiting:
                then(None)

    def apply_to(self, index: int) -> None:
        while self.machine.applied_index < index:
            at = self.machine.applied_index
            term, kind, payload = self._consensus.log[at]
            results = self.machine.apply(at + 1, term, groups(kind, payload))
            self.leasing.applied()
            for _, then in [each for each in self._waiting if each[0] == at + 1]:
                then(results[0][0])
            self._waiting = [each for each in self._waiting if each[0] > at + 1]

    def tick(self) -> None:
        """Apply a random part of the new entries, which a follower does only now and then, and run
        the lease manager.
        """
        consensus = self._consensus
        if self.leads_truly() or (consensus.rng.random() < 0.3 and consensus.now >= self.deaf_until):
            behind = len(consensus.log) - self.machine.applied_index
            self.apply_to(len(consensus.log) - (consensus.rng.randrange(behind + 1) if behind else 0))
        self.leasing.tick()
        self.leasing.update()
        self.leasing.propose_due_work()

    # The lease manager calls the following methods.

    def send(self, peer: int, message: LeaseRequest | LeaseReply) -> None:
        node = self._consensus.nodes[peer]
        if isinstance(message, LeaseRequest):
            self._consensus.later(lambda: node.leasing.on_request(self.node_id, message))
        else:
            self._consensus.later(lambda: node.leasing.on_reply(message))

    def submit_as_leader(self, kind: CommandKind, payload: bytes, then: OnResult) -> None:
        """Commit a command after a delay. That of a deposed leader takes up to 6 s, and lands in the new term."""

        def propose() -> None:
            index = self._consensus.append(kind, payload)
            if self.machine.applied_index < index:
                self._waiting.append((index, then))

        self._consensus.later(propose, 0.2 if self.leads_truly() else 6.0)

    def read_barrier(self, then: Callable[[], None]) -> None:
        """Run a heartbeat round. It completes, and calls `then`, only if this node really leads until its end."""
        begun_at, term = len(self._consensus.log), self.term

        def end() -> None:
            if self.leads_truly() and self.term == term:
                self.apply_to(begun_at)
                then()

        if self.leads_truly():
            self._consensus.later(end)

    def resolve(self, waiter: object, time_left: LeaseTimeLeft) -> None:
        """Take the answer to a keepalive as a client does, which counts the promised time from when
        it sent the request.
        """
        assert isinstance(waiter, tuple)
        lease, sent, was_revoked = waiter
        self._consensus.answered[lease] = time_left.granted_ms
        if time_left.granted_ms:
            assert not was_revoked, f"lease {lease} was revoked before its keepalive was sent"
            safe = self._consensus.safe_until
            safe[lease] = max(safe[lease], sent + time_left.remaining_ms / 1000)


def disturb(node: SimulatedLeaseHost) -> None:
    """Restart the node, or make it fall behind for a while and then catch up by a snapshot."""
    consensus = node._consensus
    choice = consensus.rng.random()
    if choice < 0.3:
        node.restart()
    else:
        node.deaf_until = consensus.now + consensus.rng.choice((3.0, 12.0, 25.0))
        consensus.under_way.append((node.deaf_until, node.install))


def no_lease_ends_early_and_none_that_is_gone_is_renewed() -> None:
    """Grant, renew and revoke leases at random for 90 s, while nodes restart, fall behind and are deposed.

    `pass_tick` asserts that no lease expires early, and `resolve` that no revoked lease is renewed. These are the
    invariants L2 and L3.
    """
    for seed in range(12):
        consensus = FakeConsensus(seed)
        rng = consensus.rng
        kept: list[int] = []
        for step in range(900):
            choice = rng.random()
            if choice < 0.05:
                lease = len(consensus.granted_at) + 1
                consensus.grant(lease, rng.choice(TTLS_S))
                if rng.random() < 0.7:
                    kept.append(lease)
            elif choice < 0.06 and kept:
                consensus.revoke(kept[0])
                gone = kept.pop(0)
                for node_id in NODES:
                    consensus.keep_alive(node_id, gone)
            elif choice < 0.08:
                node = consensus.nodes[rng.choice(NODES)]
                if not node.leads_truly():
                    disturb(node)
            elif choice < 0.095:
                consensus.elect(rng.choice([each for each in NODES if not consensus.nodes[each].leads_truly()]))
            if step % 5 == 0:
                for lease in [each for each in kept if each not in consensus.ended_at]:
                    # Every third lease is renewed only in its last 5 s, so that a long one gets a checkpoint first.
                    if lease % 3 or consensus.safe_until[lease] - consensus.now < 5:
                        consensus.keep_alive(rng.choice(NODES), lease)
            consensus.pass_tick()
        # The run proves something only if leases have ended and leaders have changed.
        assert len(consensus.ended_at) > 5
        assert consensus.term > 5


def leases_end_however_often_leaders_change() -> None:
    """A lease that nobody renews expires within three TTLs, although no leader stays for a whole TTL (invariant L4)."""
    # Each pair is (seconds between elections, TTL). A long term lasts until the checkpoint at half the TTL is due.
    long_terms = ((13, 24), (7, 12), (31, 60), (20, 30))
    # Most of these terms end before that, so their leaders must write a checkpoint at once.
    short_terms = ((4, 24), (3, 5), (1, 5), (1, 2), (0.8, 20), (2, 60), (25, 3600))
    for seed, (every_s, ttl_s) in enumerate(long_terms + short_terms):
        consensus = FakeConsensus(seed)
        consensus.grant(1, ttl_s)
        while 1 not in consensus.ended_at:
            assert consensus.now - consensus.granted_at[1] < 3 * ttl_s, f"still there after three times {ttl_s} s"
            for _ in range(round(every_s / TICK_S)):
                consensus.pass_tick()
            consensus.elect(next(each for each in NODES if not consensus.nodes[each].leads_truly()))


def a_lease_can_be_kept_alive_by_any_node_as_soon_as_it_is_granted() -> None:
    """A keepalive right after the grant gets the full TTL, even if the leader has yet to apply the
    grant (invariant L5).
    """
    for seed in range(10):
        consensus = FakeConsensus(seed)
        for lease in range(1, 40):
            consensus.grant(lease, 60)
            consensus.keep_alive(consensus.rng.choice(NODES), lease)
            if consensus.rng.random() < 0.1:
                consensus.elect(
                    consensus.rng.choice([each for each in NODES if not consensus.nodes[each].leads_truly()])
                )
            consensus.pass_tick()
        # Within these 30 s every keepalive is answered, and no lease reaches its TTL of 60 s.
        for _ in range(300):
            consensus.pass_tick()
        assert consensus.answered == dict.fromkeys(range(1, 40), 60_000)


def an_expiry_of_an_earlier_term_is_applied(patch: pytest.MonkeyPatch) -> None:
    """The state machine applies an expiry that a deposed leader has proposed in an earlier term."""
    original = Leases.expire

    def expire(self: Leases, overlay: Overlay, request: Any, entry_term: int) -> RefusalCode | None:
        return original(self, overlay, request, request.proposer_term)

    patch.setattr(Leases, "expire", expire)


def keepalives_are_acknowledged_without_a_heartbeat_round(patch: pytest.MonkeyPatch) -> None:
    """A node that believes that it leads acknowledges keepalives without confirming that by a heartbeat round."""

    def on_request(self: LeaseManager, sender: int, ask: LeaseRequest) -> None:
        if self._host.leader == self._host.node_id and ask.term == self._host.term:
            self._reply_to(sender, ask)

    patch.setattr(LeaseManager, "on_request", on_request)


def a_renewal_leaves_the_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """The leader acknowledges a renewal but leaves the checkpoint, by which the next leader ends the lease early."""
    patch.setattr(Lessor, "checkpoint_to_clear", lambda self, lease: 0)


def a_new_leader_counts_from_before_its_election(patch: pytest.MonkeyPatch) -> None:
    """A new leader counts the TTLs from 1.5 s before its election, when its predecessor could still renew leases."""
    original = Lessor.promote

    def promote(self: Lessor, term: int, leases: Mapping[int, LeaseRecord], sessions: Mapping[int, int]) -> None:
        original(self, term, leases, sessions)
        self._promoted_at -= 1.5

    patch.setattr(Lessor, "promote", promote)


def a_revoked_lease_keeps_its_timer(patch: pytest.MonkeyPatch) -> None:
    """The leader keeps the timer of a revoked lease, and so goes on acknowledging keepalives for it."""
    original = Lessor.update_timers

    def update_timers(self: Lessor, leases: list[LeaseEvent], sessions: list[SessionEvent]) -> None:
        original(self, [each for each in leases if each[0] is not LeaseChange.REVOKED], sessions)

    patch.setattr(Lessor, "update_timers", update_timers)


def checkpoint_times_survive_a_snapshot(patch: pytest.MonkeyPatch) -> None:
    """After a snapshot, a node counts a lease's new checkpoint from the time at which it applied an older one."""
    patch.setattr(Lessor, "state_replaced", lambda self: None)


def no_checkpoint_is_written(patch: pytest.MonkeyPatch) -> None:
    """No leader writes a checkpoint, so each new leader gives each lease its full TTL."""
    patch.setattr(Lessor, "_take_checkpoints", lambda self, now, due: None)


def a_new_leader_ignores_checkpoints(patch: pytest.MonkeyPatch) -> None:
    """Leaders write checkpoints, but a new leader ignores them and gives each lease its full TTL."""
    original = Lessor._start_timer

    def start_timer(self: Lessor, lease: int, record: LeaseRecord, since: float, hurry_from: float | None) -> Any:
        return original(self, lease, LeaseRecord(record.ttl_ms, 0), self._clock(), hurry_from=hurry_from)

    patch.setattr(Lessor, "_start_timer", start_timer)


def a_leader_does_not_checkpoint_early_after_a_short_term(patch: pytest.MonkeyPatch) -> None:
    """A new leader waits half a TTL before it writes a checkpoint, so a series of shorter terms writes none."""
    original = Lessor._start_timer

    def start_timer(self: Lessor, lease: int, record: LeaseRecord, since: float, hurry_from: float | None) -> Any:
        return original(self, lease, record, since, hurry_from=None)

    patch.setattr(Lessor, "_start_timer", start_timer)


def a_checkpoint_counts_from_the_election(patch: pytest.MonkeyPatch) -> None:
    """A new leader counts a checkpoint's time from its own election, so the time since the
    checkpoint is not deducted.
    """
    patch.setattr(Lessor, "note_applied", lambda self, term, events, leases: setattr(self, "_previous_term_s", 0.0))


def the_time_of_the_first_checkpoint_is_kept(patch: pytest.MonkeyPatch) -> None:
    """A node counts every checkpoint of a lease from the time at which it applied the first, even
    if that was cleared.
    """
    original = Lessor.note_applied

    def note_applied(self: Lessor, term: int, events: list[LeaseEvent], leases: Mapping[int, LeaseRecord]) -> None:
        before = dict(self._checkpoint_applied_at)
        original(self, term, events, leases)
        self._checkpoint_applied_at = self._checkpoint_applied_at | before

    patch.setattr(Lessor, "note_applied", note_applied)


def every_second_leader_ignores_checkpoints(patch: pytest.MonkeyPatch) -> None:
    """Every second leader ignores the checkpoints. Likewise, etcd's first fix lasted for only one change of leader."""
    original = Lessor.promote

    def promote(self: Lessor, term: int, leases: Mapping[int, LeaseRecord], sessions: Mapping[int, int]) -> None:
        fresh = {
            lease: LeaseRecord(each.ttl_ms, 0 if term % 2 else each.remaining_ms) for lease, each in leases.items()
        }
        original(self, term, fresh, sessions)

    patch.setattr(Lessor, "promote", promote)


def an_unapplied_grant_is_denied(patch: pytest.MonkeyPatch) -> None:
    """The leader answers before its read barrier completes, so it denies a lease whose grant it has not applied yet."""

    def on_request(self: LeaseManager, sender: int, ask: LeaseRequest) -> None:
        if self._host.leader == self._host.node_id and ask.term == self._host.term:
            self._host.read_barrier(lambda: None)
            self._reply_to(sender, ask)

    patch.setattr(LeaseManager, "on_request", on_request)


def leases_that_are_gone_are_renewed(patch: pytest.MonkeyPatch) -> None:
    """The leader acknowledges a keepalive for a lease that does not exist."""
    original = Lessor.renew

    def renew(self: Lessor, lease: int) -> LeaseTimeLeft:
        left = original(self, lease)
        return left if left.granted_ms else LeaseTimeLeft(lease, 2000, 2000)

    patch.setattr(Lessor, "renew", renew)


def nothing_expires(patch: pytest.MonkeyPatch) -> None:
    """The leader never proposes an expiry or a checkpoint."""
    patch.setattr(LeaseManager, "propose_due_work", lambda self: None)


CHECKS = [
    no_lease_ends_early_and_none_that_is_gone_is_renewed,
    leases_end_however_often_leaders_change,
    a_lease_can_be_kept_alive_by_any_node_as_soon_as_it_is_granted,
]
MUTANTS = [
    (leases_that_are_gone_are_renewed, no_lease_ends_early_and_none_that_is_gone_is_renewed),
    (nothing_expires, leases_end_however_often_leaders_change),
    (an_expiry_of_an_earlier_term_is_applied, no_lease_ends_early_and_none_that_is_gone_is_renewed),
    (keepalives_are_acknowledged_without_a_heartbeat_round, no_lease_ends_early_and_none_that_is_gone_is_renewed),
    (a_renewal_leaves_the_checkpoint, no_lease_ends_early_and_none_that_is_gone_is_renewed),
    (a_new_leader_counts_from_before_its_election, no_lease_ends_early_and_none_that_is_gone_is_renewed),
    (a_revoked_lease_keeps_its_timer, no_lease_ends_early_and_none_that_is_gone_is_renewed),
    (checkpoint_times_survive_a_snapshot, no_lease_ends_early_and_none_that_is_gone_is_renewed),
    (the_time_of_the_first_checkpoint_is_kept, no_lease_ends_early_and_none_that_is_gone_is_renewed),
    (a_leader_does_not_checkpoint_early_after_a_short_term, leases_end_however_often_leaders_change),
    (a_checkpoint_counts_from_the_election, leases_end_however_often_leaders_change),
    (no_checkpoint_is_written, leases_end_however_often_leaders_change),
    (a_new_leader_ignores_checkpoints, leases_end_however_often_leaders_change),
    (every_second_leader_ignores_checkpoints, leases_end_however_often_leaders_change),
    (an_unapplied_grant_is_denied, a_lease_can_be_kept_alive_by_any_node_as_soon_as_it_is_granted),
]
test_sound, test_mutant_is_found = mutation_tests(CHECKS, MUTANTS)
