"""`LeaseManager`, which takes keepalives and TTL queries to the leader, and proposes the expiry of leases and sessions.

The manager and the state machine are real. `FakeLeaseHost` stands for the rest of the node. It only records the
manager's messages, proposals and heartbeat rounds, and the test decides when each of them completes.

The leader answers only after a heartbeat round has confirmed that it still leads. A lease expires after its TTL and a
grace of 0.5 s (or 2% of the TTL, if that is longer). After half a TTL without a renewal, the leader proposes a
*checkpoint*, which tells later leaders the time left. A renewal is acknowledged only once the checkpoint is cleared.

The messages are `LeaseRequest(term, context, renew, query)` and `LeaseReply(term, context, leases)`. The context is the
request's ID, and `renew` and `query` list lease IDs. An answer is `LeaseTimeLeft(lease, remaining ms, TTL in ms)`,
where both times are 0 if the lease does not exist. A *waiter* is any object that identifies a caller.
"""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace

import pytest
from google.protobuf.message import Message

from raftkv._pb.kv_pb2 import PutRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from raftkv._pb.maintenance_pb2 import CORRUPT, NOSPACE, AlarmRequest
from raftkv._pb.state_pb2 import AuthChange, LeaseCheckpoints, LeaseExpire, SessionExpire, SessionOpen, SessionOpened
from raftkv.raft.log import Log
from raftkv.raft.types import ConfState, Entry, EntryKind, HardState
from raftkv.replica.leases import lookahead, unwanted_sessions
from raftkv.replica.leases.lessor import LeaseTimeLeft
from raftkv.replica.leases.manager import BATCH_INTERVAL_TICKS, FORGET_TICKS, RETRY_TICKS, LeaseManager
from raftkv.replica.leases.requests import REQUEST_LEASES_MAX, LeaseReply, LeaseRequest, PendingLeaseRequests
from raftkv.sim.disk import SimLog
from raftkv.state.commands import (
    Command,
    CommandKind,
    Group,
    decode_batch,
    encode_as_user,
    encode_batch,
    encode_session_call,
)
from raftkv.state.machine import StateMachine
from raftkv.state.records.auth import IDENTITY, NODE_IDENTITY, WITHOUT_LOGIN
from raftkv.state.results import Result
from raftkv.state.store import MemoryStore


class FakeLeaseHost:
    """The node around a real `LeaseManager`, which is `leasing`. It starts in term 1, and knows no leader."""

    def __init__(self, node_id: int = 1) -> None:
        self.node_id = node_id
        self.machine = StateMachine(MemoryStore())
        self.leader = 0
        self.term = 1
        self.cloned_election = False
        self.now = 100.0
        # The messages to peers, each with its receiver.
        self.sent: list[tuple[int, LeaseRequest | LeaseReply]] = []
        # The proposals that are not committed yet, each with the callback for its result.
        self.commands: list[tuple[CommandKind, bytes, Callable[[Result | None], None]]] = []
        # The callbacks of the heartbeat rounds in flight.
        self.rounds: list[Callable[[], None]] = []
        # The answers to this node's own callers, and the callers that have stopped waiting.
        self.told: list[tuple[object, LeaseTimeLeft]] = []
        self.gone: set[object] = set()
        self.leasing = LeaseManager(self, lambda: self.now, 1 << 62, self.gone.__contains__)

    def send(self, peer: int, message: LeaseRequest | LeaseReply) -> None:
        self.sent.append((peer, message))

    def submit_as_leader(self, kind: CommandKind, payload: bytes, then: Callable[[Result | None], None]) -> None:
        self.commands.append((kind, payload, then))

    def read_barrier(self, then: Callable[[], None]) -> None:
        self.rounds.append(then)

    def resolve(self, waiter: object, time_left: LeaseTimeLeft) -> None:
        self.told.append((waiter, time_left))

    # The tests call the following methods.

    def apply(self, kind: CommandKind, payload: bytes, term: int | None = None) -> Result:
        """Apply an entry with this one command, and return the command's result."""
        machine = self.machine
        group = Group(self.node_id, 1, (Command(1, kind, payload),))
        result = machine.apply(machine.applied_index + 1, term or self.term, (group,))[0][0]
        self.leasing.applied()
        return result

    def grant(self, lease: int, ttl_s: int = 60) -> None:
        self.apply(CommandKind.LEASE_GRANT, LeaseGrantRequest(ID=lease, TTL=ttl_s).SerializeToString())

    def commit(self) -> None:
        """Commit and apply all pending proposals."""
        proposed, self.commands = self.commands, []
        for kind, payload, then in proposed:
            then(self.apply(kind, payload))

    def confirm_all(self) -> None:
        """Complete the heartbeat rounds in flight."""
        rounds, self.rounds = self.rounds, []
        for then in rounds:
            then()

    def lead(self, term: int = 1) -> None:
        """Become the leader of `term`, and apply the term's first entry."""
        self.leader, self.term = self.node_id, term
        self.leasing.update()
        self.machine.apply(self.machine.applied_index + 1, term, ())
        self.leasing.applied()

    def work(self, seconds: float = 0.1) -> None:
        """Let time pass, and let the manager propose what is due every 0.1 s. Nothing is committed."""
        for _ in range(round(seconds * 10)):
            self.now += 0.1
            self.leasing.propose_due_work()


def asks_of(node: FakeLeaseHost) -> list[LeaseRequest]:
    """Return the requests that the node has sent to a leader."""
    return [message for _, message in node.sent if isinstance(message, LeaseRequest)]


def test_a_leader_asks_itself_and_answers_only_after_a_round() -> None:
    node = FakeLeaseHost()
    node.lead()
    node.grant(7)
    node.work(5)
    node.leasing.submit_request(7, "renew", renew=True)
    node.leasing.submit_request(8, "unknown", renew=True)
    node.leasing.update()
    assert node.told == []
    node.confirm_all()
    assert node.told == [("renew", LeaseTimeLeft(7, 60_000, 60_000)), ("unknown", LeaseTimeLeft(8, 0, 0))]
    assert node.sent == []


def test_a_follower_asks_the_leader_once_for_all_that_came() -> None:
    """Three callers share one request. Lease 7 is both queried and renewed, and the renewal answers both callers."""
    follower = FakeLeaseHost(1)
    leader = FakeLeaseHost(2)
    leader.lead()
    leader.grant(7)
    follower.leader = 2
    for waiter in ("a", "b"):
        follower.leasing.submit_request(7, waiter, renew=waiter == "b")
    follower.leasing.submit_request(9, "c", renew=False)
    follower.leasing.update()
    ((receiver, ask),) = follower.sent
    assert receiver == 2
    assert isinstance(ask, LeaseRequest)
    assert ask.term == 1
    assert ask.renew == (7,)
    assert ask.query == (9,)
    leader.leasing.on_request(1, ask)
    assert leader.sent == []
    leader.confirm_all()
    ((receiver, answer),) = leader.sent
    assert receiver == 1
    assert isinstance(answer, LeaseReply)
    follower.leasing.on_reply(answer)
    assert sorted(follower.told) == [
        ("a", LeaseTimeLeft(7, 60_000, 60_000)),
        ("b", LeaseTimeLeft(7, 60_000, 60_000)),
        ("c", LeaseTimeLeft(9, 0, 0)),
    ]
    follower.leasing.on_reply(answer)
    assert len(follower.told) == 3, "a repeated reply must answer nobody again"


def test_keepalives_that_follow_a_round_gather_for_the_next_and_looks_do_not_wait() -> None:
    """Rounds for keepalives are `BATCH_INTERVAL_TICKS` apart, but a TTL query starts a round at once.

    Each round costs messages to every node, so their number must not grow with that of the clients.
    """
    node = FakeLeaseHost()
    node.lead()
    for lease in range(1, 20):
        node.grant(lease)
    node.leasing.on_request(2, LeaseRequest(1, 1, (1, 2), ()))
    assert len(node.rounds) == 1, "the first request does not wait"
    node.confirm_all()
    # Ten requests wait until the interval is over, and then share one round.
    for sender in range(2, 12):
        node.leasing.on_request(sender, LeaseRequest(1, sender, (sender,), ()))
    node.leasing.tick()
    assert node.rounds == []
    node.sent.clear()
    for _ in range(BATCH_INTERVAL_TICKS):
        node.leasing.tick()
    assert len(node.rounds) == 1
    node.confirm_all()
    assert sorted(receiver for receiver, _ in node.sent) == list(range(2, 12))
    # A keepalive waits again, until a query starts a round that serves both.
    node.leasing.on_request(2, LeaseRequest(1, 40, (1, 2), ()))
    assert node.rounds == []
    node.leasing.on_request(3, LeaseRequest(1, 41, (), (2,)))
    assert len(node.rounds) == 1
    node.sent.clear()
    node.confirm_all()
    assert sorted(receiver for receiver, _ in node.sent) == [2, 3]
    # A leader that is deposed starts no round for the requests that were waiting.
    node.leasing.on_request(2, LeaseRequest(1, 42, (1,), ()))
    node.leader = 3
    node.leasing.update()
    for _ in range(BATCH_INTERVAL_TICKS):
        node.leasing.tick()
    assert node.rounds == []


def test_whoever_is_alone_waits_for_nobody() -> None:
    """If the last round has renewed only one lease, the next keepalive starts a round without waiting for a tick.

    Otherwise a client that renews one lease after another would wait for the batching interval each time.
    """
    node = FakeLeaseHost()
    node.lead()
    for lease in range(1, 9):
        node.grant(lease)
    for lease in range(1, 6):
        node.leasing.on_request(2, LeaseRequest(1, lease, (lease,), ()))
        assert len(node.rounds) == 1
        node.confirm_all()
    node.leasing.on_request(2, LeaseRequest(1, 10, (1,), ()))
    # Seven keepalives arrive during one round, and share the next.
    for lease in range(2, 9):
        node.leasing.on_request(2, LeaseRequest(1, 10 + lease, (lease,), ()))
    assert len(node.rounds) == 1
    node.confirm_all()
    assert len(node.rounds) == 1
    node.confirm_all()
    # That round has renewed several leases, so the next keepalive waits for others.
    node.leasing.on_request(3, LeaseRequest(1, 31, (1,), ()))
    assert node.rounds == []


def test_what_comes_while_one_message_is_under_way_shares_the_next() -> None:
    node = FakeLeaseHost()
    node.leader = 2
    node.leasing.submit_request(1, "a", renew=True)
    node.leasing.update()
    for lease in range(2, 50):
        node.leasing.submit_request(lease, lease, renew=True)
        node.leasing.update()
    assert len(node.sent) == 1
    first = asks_of(node)[0]
    node.leasing.on_reply(LeaseReply(1, first.context, (LeaseTimeLeft(1, 5, 5),)))
    node.leasing.update()
    assert len(node.sent) == 2
    assert asks_of(node)[1].renew == tuple(range(2, 50))
    assert asks_of(node)[1].context != first.context


def test_a_lost_leader_is_asked_no_more_but_its_successor_about_everything() -> None:
    node = FakeLeaseHost()
    node.leader = 2
    node.leasing.submit_request(1, "a", renew=True)
    node.leasing.update()
    first = asks_of(node)[0]
    node.leader, node.term = 0, 2
    node.leasing.submit_request(2, "b", renew=False)
    node.leasing.update()
    assert len(node.sent) == 1
    node.leader = 3
    node.leasing.update()
    assert node.sent[1][0] == 3
    second = asks_of(node)[1]
    assert second.term == 2
    assert second.renew == (1,)
    assert second.query == (2,)
    node.leasing.on_reply(LeaseReply(1, first.context, (LeaseTimeLeft(1, 5, 5),)))
    assert node.told == [], "a late reply of the old leader must not count"
    node.leasing.on_reply(LeaseReply(2, second.context, (LeaseTimeLeft(1, 6, 6), LeaseTimeLeft(2, 0, 0))))
    assert node.told == [("a", LeaseTimeLeft(1, 6, 6)), ("b", LeaseTimeLeft(2, 0, 0))]


@pytest.mark.parametrize("how", ["silence", "stream"])
def test_a_lost_message_is_sent_again(how: str) -> None:
    """An unanswered request is repeated after `RETRY_TICKS`, or at once when a new stream to the leader is opened."""
    node = FakeLeaseHost()
    node.leader = 2
    node.leasing.submit_request(1, "a", renew=True)
    node.leasing.update()
    if how == "stream":
        # Node 3 is not the leader, so a new stream to it changes nothing.
        node.leasing.connected(3)
        node.leasing.update()
        assert len(node.sent) == 1
        node.leasing.connected(2)
    else:
        for _ in range(RETRY_TICKS):
            node.leasing.tick()
            node.leasing.update()
        assert len(node.sent) == 1
        node.leasing.tick()
    node.leasing.update()
    assert len(node.sent) == 2
    assert asks_of(node)[1].renew == (1,)


def test_nothing_is_asked_for_those_who_have_gone() -> None:
    node = FakeLeaseHost()
    node.leasing.submit_request(1, "a", renew=True)
    node.leasing.submit_request(2, "b", renew=True)
    node.gone.add("a")
    node.leader = 2
    node.leasing.update()
    assert asks_of(node)[0].renew == (2,)
    # When the second caller has gone too, even a new stream to the leader causes no retry.
    node.gone.add("b")
    node.leasing.connected(2)
    node.leasing.update()
    assert len(node.sent) == 1


def test_a_message_has_a_bounded_number_of_leases() -> None:
    asks = PendingLeaseRequests(1, retry_ticks=10, is_abandoned=lambda waiter: False)
    for lease in range(2 * REQUEST_LEASES_MAX + 1):
        asks.add(lease, lease, renew=True)
    seen: list[int] = []
    while ask := asks.next_request(1, 1, 0):
        assert len(ask.renew) <= REQUEST_LEASES_MAX
        seen += ask.renew
        asks.take_answered(LeaseReply(1, ask.context, tuple(LeaseTimeLeft(lease, 1, 1) for lease in ask.renew)))
    assert seen == list(range(2 * REQUEST_LEASES_MAX + 1))
    assert asks.idle


def test_who_does_not_lead_in_that_term_answers_nothing() -> None:
    node = FakeLeaseHost(2)
    ask = LeaseRequest(1, 5, (7,), ())
    # The node does not lead yet.
    node.leasing.on_request(1, ask)
    node.lead(term=2)
    node.grant(7)
    # The node leads, but the request is of an earlier term.
    node.leasing.on_request(1, ask)
    assert node.rounds == []
    # The node is deposed while the round for a valid request is in flight.
    node.leasing.on_request(1, LeaseRequest(2, 5, (7,), ()))
    node.leader = 3
    node.leasing.update()
    node.confirm_all()
    assert node.sent == []
    assert node.leasing.lessor.term == 0
    # The node is elected again while a round is in flight. That round proves nothing about the new term.
    node.lead(term=4)
    node.leasing.on_request(1, LeaseRequest(4, 6, (7,), ()))
    node.lead(term=5)
    node.confirm_all()
    assert node.sent == []


def test_the_first_entry_of_the_term_must_be_applied() -> None:
    """A new leader starts its timers only then, because before that it may not have applied all earlier grants."""
    node = FakeLeaseHost()
    node.grant(7)
    node.leader = node.node_id
    node.term = 2
    node.leasing.applied()
    assert node.leasing.lessor.term == 0, "the lessor must still be stopped"
    node.lead(term=2)
    assert node.leasing.lessor.term == 2
    assert node.leasing.lessor.time_left(7).granted_ms == 60_000


def test_what_runs_out_is_proposed_in_the_name_of_the_term() -> None:
    node = FakeLeaseHost()
    node.lead(term=3)
    node.grant(7, 2)
    node.work(3)
    *checkpoints, (kind, payload, _) = node.commands
    assert {each for each, _, _ in checkpoints} == {CommandKind.LEASE_CHECKPOINT}
    assert kind is CommandKind.LEASE_EXPIRE
    assert LeaseExpire.FromString(payload) == LeaseExpire(proposer_term=3, ids=[7])
    node.commit()
    assert node.machine.leases == {}
    node.work(3)
    assert node.commands == []


def test_a_proposal_that_came_to_nothing_is_made_again() -> None:
    """If the outcome of an expiry is unknown (None), the leader proposes it again after one second."""
    node = FakeLeaseHost()
    node.lead()
    node.grant(7, 2)
    node.work(3)
    _, _, then = node.commands[-1]
    node.commands.clear()
    then(None)
    node.work(0.5)
    assert node.commands == []
    node.work(1)
    assert len(node.commands) == 1
    # If the node leads in a later term by then, the lease has its full TTL again, and nothing is proposed.
    (_, _, then) = node.commands.pop()
    node.lead(term=2)
    then(None)
    node.work(0.5)
    assert node.commands == []


def test_a_checkpoint_is_undone_in_the_log_before_a_renewal_is_told() -> None:
    node = FakeLeaseHost()
    node.lead()
    node.grant(7, 60)
    node.grant(8, 60)
    node.work(32)
    ((kind, payload, _),) = node.commands
    assert kind is CommandKind.LEASE_CHECKPOINT
    noted = LeaseCheckpoints.FromString(payload)
    assert noted.proposer_term == 1
    assert sorted(each.id for each in noted.leases) == [7, 8]
    # The checkpoints are only proposed, but may still be applied. So the reply for lease 7 waits until an entry that
    # clears its checkpoint is committed.
    node.leasing.on_request(2, LeaseRequest(1, 9, (7,), ()))
    node.confirm_all()
    assert node.sent == []
    node.commit()
    ((_, answer),) = node.sent
    assert isinstance(answer, LeaseReply)
    assert answer.leases == (LeaseTimeLeft(7, 60_000, 60_000),)
    assert node.machine.leases[7].remaining_ms == 0
    assert node.machine.leases[8].remaining_ms > 0
    node.sent.clear()
    # Lease 7 is now renewed without a proposal, whereas lease 8 waits for one.
    for _ in range(BATCH_INTERVAL_TICKS):
        node.leasing.tick()
    node.leasing.on_request(2, LeaseRequest(1, 10, (7, 8), ()))
    node.confirm_all()
    ((_, answer),) = node.sent
    assert isinstance(answer, LeaseReply)
    assert [left.lease for left in answer.leases] == [7]
    assert len(node.commands) == 1
    # If the term changes before that proposal is applied, the proposal is refused, and no reply is sent.
    (_, _, then) = node.commands.pop()
    node.sent.clear()
    node.lead(term=2)
    then(node.apply(CommandKind.LEASE_CHECKPOINT, LeaseCheckpoints(proposer_term=1).SerializeToString()))
    assert node.sent == []


def test_sessions_that_nobody_uses_are_ended() -> None:
    node = FakeLeaseHost()
    node.lead()
    opened = node.apply(CommandKind.SESSION_OPEN, SessionOpen(ttl_ms=10_000).SerializeToString())
    assert isinstance(opened, SessionOpened)
    # The session is due after its TTL of 10 s and a grace of 30 s.
    node.work(39)
    assert node.commands == []
    node.work(2)
    ((kind, payload, _),) = node.commands
    assert kind is CommandKind.SESSION_EXPIRE
    assert SessionExpire.FromString(payload) == SessionExpire(proposer_term=1, sessions=[opened.session])
    node.commit()
    assert node.machine.sessions == {}


def test_a_revoked_lease_is_not_told_alive() -> None:
    """A lease that is revoked while its keepalive waits for a round is reported as nonexistent."""
    node = FakeLeaseHost()
    node.lead()
    node.grant(7)
    node.leasing.submit_request(7, "a", renew=True)
    node.leasing.update()
    node.apply(CommandKind.LEASE_REVOKE, LeaseRevokeRequest(ID=7).SerializeToString())
    node.confirm_all()
    assert node.told == [("a", LeaseTimeLeft(7, 0, 0))]


@pytest.mark.parametrize("leader", [0, 2], ids=["no leader", "a leader that is silent"])
def test_those_who_come_and_go_leave_nothing(leader: int) -> None:
    """1,000 callers give up on unanswered keepalives. The periodic purge keeps only the one caller that still waits."""
    node = FakeLeaseHost(1)
    node.leader = leader
    for number in range(1000):
        node.leasing.submit_request(7, waiter := f"waiter {number}", renew=True)
        node.leasing.update()
        node.gone.add(waiter)
    node.leasing.submit_request(7, "the last", renew=True)
    for _ in range(FORGET_TICKS):
        node.leasing.tick()
    assert len(node.leasing._requests) == 1


@pytest.mark.parametrize("is_local", [False, True], ids=["from a follower", "queued on the leader"])
def test_a_lease_does_not_expire_while_its_keepalive_waits_for_a_round(is_local: bool) -> None:
    node = FakeLeaseHost()
    node.lead()
    node.grant(7, 2)
    node.work(1.9)
    if is_local:
        # The request for lease 8 is in flight, so the one for lease 7 stays in the node's own queue.
        node.leasing.submit_request(8, "in flight", renew=True)
        node.leasing.update()
        node.leasing.submit_request(7, "queued", renew=True)
    else:
        node.leasing.on_request(2, LeaseRequest(1, 1, (7,), ()))
    # The lease's deadline of 2.5 s passes while the keepalive waits.
    node.work(1.5)
    # A queued keepalive needs the second round.
    for _ in range(2):
        node.confirm_all()
        node.commit()
        node.leasing.update()
    assert node.leasing.lessor.time_left(7).remaining_ms == pytest.approx(2000, abs=1)
    # The lease expires in the usual way after that renewal.
    node.work(2.7)
    node.commit()
    assert node.machine.leases == {}


def test_an_unconfirmed_keepalive_promises_nothing_and_delays_the_expiry_by_one_ttl() -> None:
    """At 2.1 s, a keepalive for lease 7 and a query for lease 8 arrive, but their round never completes.

    Lease 8 expires on time. Lease 7 expires one TTL and one grace after the keepalive, at 4.6 s.
    """
    node = FakeLeaseHost()
    node.lead()
    node.grant(7, 2)
    node.grant(8, 2)
    node.work(2.1)
    node.leasing.on_request(2, LeaseRequest(1, 1, renew=(7,), query=(8,)))
    assert node.leasing.lessor.time_left(7).remaining_ms == 0
    node.work(2.4)
    node.commit()
    assert list(node.machine.leases) == [7]
    node.work(0.3)
    node.commit()
    assert node.machine.leases == {}
    assert node.sent == []


def test_a_reply_after_the_retry_answers_only_the_callers_of_its_own_request() -> None:
    """A request is repeated twice, and all three replies come late. Each answers those who asked before it was sent.

    If late replies were ignored, no keepalive would be acknowledged while rounds take longer than the retry timeout.
    """
    requests = PendingLeaseRequests(1, retry_ticks=10, is_abandoned=lambda waiter: False)
    renewed = LeaseTimeLeft(7, 5, 5)
    requests.add(7, "early", renew=True)
    first = requests.next_request(2, 1, tick=0)
    requests.add(7, "late", renew=True)
    second = requests.next_request(2, 1, tick=11)
    third = requests.next_request(2, 1, tick=22)
    answers = [requests.take_answered(LeaseReply(1, each.context, (renewed,))) for each in (first, second, third)]
    assert answers == [[("early", renewed)], [("late", renewed)], []]
    assert requests.idle


def test_a_keepalive_that_waits_for_its_round_needs_no_commit() -> None:
    """A waiting keepalive postpones the lease's checkpoint, so the reply need not wait until one is cleared."""
    node = FakeLeaseHost()
    node.lead()
    node.grant(7, 2)
    node.work(0.7)
    node.leasing.on_request(2, LeaseRequest(1, 1, (7,), ()))
    # This is past half of the TTL, when a lease without a keepalive gets a checkpoint.
    node.work(0.7)
    node.confirm_all()
    assert node.sent == [(2, LeaseReply(1, 1, (LeaseTimeLeft(7, 2000, 2000),)))]


def test_lease_time_does_not_run_until_a_cloned_cluster_is_on_record() -> None:
    """A cluster that starts from copied data directories (`cloned_election`) counts TTLs from its revision jump.

    The jump is the entry with which such a cluster resumes service.
    """
    node = FakeLeaseHost()
    node.grant(7, ttl_s=10)
    node.cloned_election = True
    node.lead(term=2)
    node.work(20)
    assert node.commands == []
    node.cloned_election = False
    node.apply(CommandKind.REVISION_JUMP, b"")
    node.work(10)
    node.commit()
    assert 7 in node.machine.leases
    node.work(1)
    node.commit()
    assert 7 not in node.machine.leases


def test_the_leader_ends_sessions_that_have_no_user() -> None:
    """A session is ended if it was opened before authentication was enabled, or if its user is deleted."""
    node = FakeLeaseHost()
    node.lead()

    def change(**what: object) -> None:
        command = AuthChange(**what).SerializeToString()
        node.apply(CommandKind.AS_USER, encode_as_user(NODE_IDENTITY, CommandKind.AUTH_CHANGE, command))

    def open_as(name: str) -> int:
        identity = IDENTITY.pack(node.machine.auth.users[name].id, WITHOUT_LOGIN)
        return node.apply(CommandKind.AS_USER, encode_as_user(identity, CommandKind.SESSION_OPEN, b"")).session

    def remaining() -> list[int]:
        """Let the leader propose and commit what is due, and return the sessions that are left."""
        node.leasing.propose_due_work()
        node.commit()
        return list(node.machine.sessions)

    for name in ("root", "shop"):
        change(user_add={"name": name})
    change(user_grant_role={"user": "root", "role": "root"})
    from_before = open_as("root")
    assert remaining() == [from_before]
    change(enable={})
    sessions = [open_as("root"), open_as("shop")]
    assert remaining() == sessions
    change(user_delete={"name": "shop"})
    assert remaining() == sessions[:1]


def test_each_session_without_a_user_is_proposed_for_its_end_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sessions 1 and 2 have no owner, and the owner of 3 no longer exists. Only session 4 belongs to a user."""
    monkeypatch.setattr(unwanted_sessions, "SESSIONS_PER_PROPOSAL", 2)
    auth = SimpleNamespace(revision=1, enabled=True, users_by_id={7: "user"})
    machine = SimpleNamespace(auth=auth, sessions=[1, 2, 3, 4], session_owners={3: 8, 4: 7}, stored_result_bytes=0)
    unwanted = unwanted_sessions.UnwantedSessions(0)
    assert [unwanted.take(machine) for _ in range(3)] == [[2, 3], [1], []]
    # After `forget`, which is called when a proposal may have been lost, the sessions are offered again.
    unwanted.forget()
    assert unwanted.take(machine) == [2, 3]


@pytest.mark.parametrize(("limit", "ended"), [(60, []), (59, [2]), (30, [2]), (29, [2, 3])])
def test_the_largest_sessions_are_ended_until_the_stored_results_fit(limit: int, ended: list[int]) -> None:
    """Three sessions store results of 10, 30 and 20 bytes. `ended` are those that must go to fit into `limit` bytes."""
    sizes = {1: 10, 2: 30, 3: 20}
    auth = SimpleNamespace(revision=0, start_id=0)
    machine = SimpleNamespace(auth=auth, session_owners={}, session_sizes=sizes, stored_result_bytes=60)
    assert unwanted_sessions.UnwantedSessions(limit).take(machine) == ended


def test_of_equally_large_sessions_the_newest_ends_first_whatever_the_start_id() -> None:
    auth = SimpleNamespace(revision=0, start_id=7)
    sizes = {number ^ 7: 10 for number in (1, 2, 3)}
    machine = SimpleNamespace(auth=auth, session_owners={}, session_sizes=sizes, stored_result_bytes=30)
    assert unwanted_sessions.UnwantedSessions(20).take(machine) == [3 ^ 7]


@pytest.mark.parametrize("is_refused", [False, True], ids=["lost", "refused"])
def test_the_end_of_a_session_without_a_user_is_proposed_again_if_it_has_failed(is_refused: bool) -> None:
    node = FakeLeaseHost()
    node.lead()
    session = node.apply(CommandKind.SESSION_OPEN, b"").session
    # The session has no user, so enabling authentication makes the leader end it.
    for what in ({"user_add": {"name": "root"}}, {"user_grant_role": {"user": "root", "role": "root"}}, {"enable": {}}):
        command = AuthChange(**what).SerializeToString()
        node.apply(CommandKind.AS_USER, encode_as_user(NODE_IDENTITY, CommandKind.AUTH_CHANGE, command))
    node.work(1)
    kind, payload, then = node.commands.pop()
    assert list(SessionExpire.FromString(payload).sessions) == [session]
    assert node.commands == []
    # The state machine refuses an expiry that names another term. A lost proposal has the result None.
    stale = SessionExpire(proposer_term=9, sessions=[session]).SerializeToString()
    then(node.apply(kind, stale) if is_refused else None)
    node.work()
    node.commit()
    assert node.machine.sessions == {}


def test_without_a_limit_no_session_is_ended_for_its_stored_results() -> None:
    node = FakeLeaseHost()
    node.lead()
    session = node.apply(CommandKind.SESSION_OPEN, b"").session
    put = PutRequest(key=b"k").SerializeToString()
    node.apply(CommandKind.SESSION_CALL, encode_session_call(session, 1, 1, CommandKind.PUT, put))
    node.work()
    assert node.machine.stored_result_bytes > 0
    assert node.commands == []


class BusyLeader:
    """A leader that is stuck in applying a large command, so that its log runs ahead of its state machine.

    Renewals must not wait for that. `renew_while_applying` reads the unapplied entries, and answers for each lease that
    they cannot create or end. This class stands for the `Replica` that the method takes.

    Leases 1 and 2 exist with a TTL of 60 s. With `term` 1 the node has running timers. With a later term it is a new
    leader that has not applied its first entry, and has none. The commands `applied` are applied beforehand.
    """

    confirmed_read_round = 0

    def __init__(self, term: int, *applied: tuple[CommandKind, Message]) -> None:
        self.node = node = FakeLeaseHost()
        node.lead()
        for lease in (1, 2):
            node.grant(lease)
        for kind, message in applied:
            node.apply(kind, message.SerializeToString())
        if term > 1:
            node.leasing.lessor.demote()
            node.term = term
        node.leasing.next_read_round = lambda: self.confirmed_read_round + 1
        self.raft = self
        self.log = Log(SimLog(ConfState(voters=(1,))), HardState(0, 0, 0), 0, 1 << 20)
        # These entries stand for those that are already applied. If the manager read them, it would hold back lease 1.
        for _ in range(node.machine.applied_index):
            self.append(CommandKind.LEASE_REVOKE, LeaseRevokeRequest(ID=1), term=1)

    @property
    def has_queued_leader_commands(self) -> bool:
        return bool(self.node.commands)

    def append(self, kind: CommandKind, message: Message | bytes, *, term: int = 0, commits: bool = True) -> None:
        """Append an entry without applying it. With `commits`, the whole log is committed."""
        payload = message if isinstance(message, bytes) else message.SerializeToString()
        data = encode_batch([Group(2, 1, (Command(1, kind, payload),))])
        self.log.append([Entry(self.log.last + 1, term or self.node.term, EntryKind.NORMAL, data)])
        self.log.commit_to(self.log.last * commits)

    def ask(self, *leases: int) -> dict[int, int]:
        """Send a follower's keepalives for `leases`, confirm the round, and return the answers.

        The request also queries the nonexistent lease 9, because a query starts a round at once.
        """
        self.node.leasing.on_request(2, LeaseRequest(self.node.term, 9, leases, query=(9,)))
        self.node.leasing.renew_while_applying(self)
        assert self.answers() == {}, "the round is not confirmed yet"
        return self.confirm()

    def confirm(self) -> dict[int, int]:
        """Confirm the next heartbeat round while the apply is still stuck, and return the answers."""
        for _ in range(BATCH_INTERVAL_TICKS):
            self.node.leasing.tick()
        self.confirmed_read_round += 1
        self.node.leasing.renew_while_applying(self)
        return self.answers()

    def answers(self) -> dict[int, int]:
        """Return the TTL in seconds of each lease that was answered since the last call. It is 0 for "not found"."""
        sent, self.node.sent = self.node.sent, []
        return {left.lease: left.granted_ms // 1000 for _, reply in sent for left in reply.leases}

    def apply_next(self) -> None:
        machine = self.node.machine
        [entry] = self.log.slice(machine.applied_index + 1, machine.applied_index + 2, 0)
        machine.apply(entry.index, entry.term, decode_batch(entry.data))
        self.node.leasing.applied()


def checkpoint(lease: int, remaining_ms: int, term: int = 1) -> tuple[CommandKind, Message]:
    """Return a command that gives the lease a checkpoint. A `remaining_ms` of 0 clears the checkpoint."""
    leases = [{"id": lease, "remaining_ms": remaining_ms}]
    return CommandKind.LEASE_CHECKPOINT, LeaseCheckpoints(proposer_term=term, leases=leases)


any_leader = pytest.mark.parametrize("term", [1, 2], ids=["old leader", "new leader"])
REVOKE_CALL = encode_session_call(5, 1, 1, CommandKind.LEASE_REVOKE, LeaseRevokeRequest(ID=2).SerializeToString())


@any_leader
@pytest.mark.parametrize(
    "ending",
    [
        (CommandKind.LEASE_REVOKE, LeaseRevokeRequest(ID=2)),
        (CommandKind.AS_USER, encode_as_user(bytes(16), CommandKind.SESSION_CALL, REVOKE_CALL)),
        (CommandKind.LEASE_EXPIRE, LeaseExpire(proposer_term=1, ids=[2])),
    ],
    ids=["revoked", "revoked in a session", "expired"],
)
@pytest.mark.parametrize("commits", [True, False], ids=["committed", "in flight"])
def test_a_long_apply_holds_up_only_the_leases_that_it_may_create_or_end(
    term: int, ending: tuple[CommandKind, Message], commits: bool
) -> None:
    """Unapplied entries grant lease 3 and may end lease 2.

    Only the keepalives for leases 1 and 4 are answered early.
    """
    busy = BusyLeader(term)
    # Neither a malformed command nor the grant of an ID that exists can affect lease 1.
    busy.append(CommandKind.LEASE_REVOKE, b"\xff", term=1)
    busy.append(CommandKind.LEASE_GRANT, LeaseGrantRequest(ID=1, TTL=5), term=1)
    busy.append(CommandKind.LEASE_GRANT, LeaseGrantRequest(ID=3, TTL=5), term=1)
    busy.append(*ending, term=1, commits=commits)
    assert busy.ask(1, 2, 3, 4) == {1: 60, 4: 0}
    # Once all five entries are applied, one of them of the leader's own term, the other answers follow.
    busy.append(CommandKind.PUT, PutRequest(key=b"k"))
    for _ in range(5):
        busy.apply_next()
    busy.node.confirm_all()
    # The revocation within a session is refused, because that session does not exist.
    is_refused = ending[0] is CommandKind.AS_USER
    assert busy.answers() == {2: 60 if is_refused else 0, 3: 5, 9: 0}


@any_leader
@pytest.mark.parametrize("is_applied", [True, False])
def test_during_a_long_apply_a_renewal_waits_until_its_checkpoint_is_cleared_in_the_committed_log(
    term: int, is_applied: bool
) -> None:
    """Lease 1 has a checkpoint of 1 s, applied or not.

    Its renewal needs a clearing entry that is committed, not applied.
    """
    busy = BusyLeader(term, *[checkpoint(1, 1000)] * is_applied)
    node = busy.node
    if not is_applied:
        busy.append(*checkpoint(1, 1000), term=1)
    # This command names another term than its entry's, so it clears nothing.
    busy.append(*checkpoint(1, 0, term=7))
    node.now += 0.9
    assert busy.ask(1, 2) == {2: 60}
    assert busy.confirm() == {}
    # The leader has proposed to clear the checkpoint. While that entry is uncommitted, it neither answers nor proposes
    # again.
    [(kind, payload, _)] = node.commands
    node.commands.clear()
    busy.append(kind, payload, commits=False)
    assert busy.confirm() == {}
    assert node.commands == []
    busy.log.commit_to(busy.log.last)
    assert busy.confirm() == {1: 60}
    # Even if the clearing entry stays unapplied, the lease lasts for the promised 60 s, and expires after its grace.
    while node.machine.applied_index < busy.log.last - 1:
        busy.apply_next()
    node.work(60)
    assert CommandKind.LEASE_EXPIRE not in [kind for kind, _, _ in node.commands]
    node.work(2)
    node.commit()
    assert node.machine.leases == {}


@any_leader
@pytest.mark.full
def test_the_mutant_is_found_whose_checkpoints_wait_for_a_long_apply(
    term: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The mutant treats a committed entry that clears a checkpoint as uncommitted, so the test above gets no answer."""
    monkeypatch.setattr(lookahead.Lookahead, "is_checkpoint_changing", lambda self, lease: lease in self._checkpoints)
    with pytest.raises(AssertionError, match=r"\{\} == \{1: 60\}"):
        test_during_a_long_apply_a_renewal_waits_until_its_checkpoint_is_cleared_in_the_committed_log(term, True)


def test_during_a_long_apply_a_checkpoint_counts_before_it_is_in_the_log() -> None:
    """A checkpoint that is proposed after half the TTL holds up the renewal, although reading the
    log cannot show it.
    """
    busy = BusyLeader(1)
    busy.node.work(31)
    assert [kind for kind, _, _ in busy.node.commands] == [CommandKind.LEASE_CHECKPOINT]
    assert busy.ask(1) == {}


@pytest.mark.parametrize("is_applied", [True, False])
@pytest.mark.parametrize(("alarm", "answers"), [(CORRUPT, {}), (NOSPACE, {1: 60})])
def test_during_a_long_apply_a_checkpoint_is_not_cleared_by_an_entry_that_an_alarm_refuses(
    alarm: int, answers: dict[int, int], is_applied: bool
) -> None:
    """A committed entry clears lease 1's checkpoint after an alarm.

    CORRUPT refuses such entries, but NOSPACE does not.
    """
    activation = (CommandKind.ALARM, AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=alarm))
    busy = BusyLeader(1, checkpoint(1, 1000), *[activation] * is_applied)
    if not is_applied:
        busy.append(*activation)
    busy.append(*checkpoint(1, 0))
    assert busy.ask(1) == answers
    assert busy.node.commands == []


@pytest.mark.parametrize("change", [{"leader": 2}, {"term": 3}, {"cloned_election": True}], ids=str)
def test_during_a_long_apply_only_the_leader_of_the_requests_term_answers(change: dict[str, int]) -> None:
    """A keepalive gets no answer if, before its round is confirmed, the node is deposed, enters another term, or finds
    that its cluster has started from copied data directories.
    """
    busy = BusyLeader(2)
    busy.node.leasing.on_request(2, LeaseRequest(2, 9, (1,), ()))
    vars(busy.node).update(change)
    assert busy.confirm() == {}


def test_the_log_is_read_ahead_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each call reads one of three unapplied entries, and nothing is answered before all are read.

    The last entry revokes lease 2, so only lease 1 is renewed.
    """
    monkeypatch.setattr(lookahead, "STEP_BYTES", 1)
    busy = BusyLeader(1)
    for lease in (7, 8, 2):
        busy.append(CommandKind.LEASE_REVOKE, LeaseRevokeRequest(ID=lease))
    assert busy.ask(1, 2) == {}
    assert busy.confirm() == {}
    assert busy.confirm() == {1: 60}


def test_a_long_apply_needs_no_renewal_to_be_waiting() -> None:
    """Without any request, `renew_while_applying` neither fails nor sends anything."""
    assert BusyLeader(1).confirm() == {}


def test_a_long_apply_answers_a_confirmed_round_although_a_later_one_waits() -> None:
    """The keepalive for lease 1 waits for round 1, and that for lease 2 for round 2. Only round 1 is confirmed."""
    busy = BusyLeader(1)
    for lease in (1, 2):
        busy.node.leasing.next_read_round = lambda lease=lease: lease
        busy.node.leasing.on_request(2, LeaseRequest(term=1, context=lease, renew=(lease,), query=(9,)))
    assert busy.confirm() == {1: 60}
