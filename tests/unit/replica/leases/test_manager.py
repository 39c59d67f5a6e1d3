"""Questions about leases across nodes: who may answer, what is asked again, and what must be in the log first."""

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
from raftkv.state.auth import IDENTITY, NODE_IDENTITY, WITHOUT_LOGIN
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
from raftkv.state.results import Result
from raftkv.state.store import MemoryStore


class Node:
    """A host whose peers, log and rounds the test moves by hand."""

    def __init__(self, node_id: int = 1) -> None:
        self.node_id = node_id
        self.machine = StateMachine(MemoryStore())
        self.leader = 0
        self.term = 1
        self.cloned_election = False
        self.now = 100.0
        self.sent: list[tuple[int, LeaseRequest | LeaseReply]] = []
        self.commands: list[tuple[CommandKind, bytes, Callable[[Result | None], None]]] = []
        self.rounds: list[Callable[[], None]] = []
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

    # What the test does.

    def apply(self, kind: CommandKind, payload: bytes, term: int | None = None) -> Result:
        machine = self.machine
        group = Group(self.node_id, 1, (Command(1, kind, payload),))
        result = machine.apply(machine.applied_index + 1, term or self.term, (group,))[0][0]
        self.leasing.applied()
        return result

    def grant(self, lease: int, ttl_s: int = 60) -> None:
        self.apply(CommandKind.LEASE_GRANT, LeaseGrantRequest(ID=lease, TTL=ttl_s).SerializeToString())

    def commit(self) -> None:
        """What was proposed is committed and applied."""
        proposed, self.commands = self.commands, []
        for kind, payload, then in proposed:
            then(self.apply(kind, payload))

    def confirm_all(self) -> None:
        rounds, self.rounds = self.rounds, []
        for then in rounds:
            then()

    def lead(self, term: int = 1) -> None:
        """Win, and apply the term's first entry."""
        self.leader, self.term = self.node_id, term
        self.leasing.update()
        self.machine.apply(self.machine.applied_index + 1, term, ())
        self.leasing.applied()

    def work(self, seconds: float = 0.1) -> None:
        for _ in range(round(seconds * 10)):
            self.now += 0.1
            self.leasing.propose_due_work()


def asks_of(node: Node) -> list[LeaseRequest]:
    return [message for _, message in node.sent if isinstance(message, LeaseRequest)]


def test_a_leader_asks_itself_and_answers_only_after_a_round() -> None:
    node = Node()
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
    follower, leader = Node(1), Node(2)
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
    assert (ask.term, ask.renew, ask.query) == (1, (7,), (9,))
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
    assert len(follower.told) == 3, "an answer counts once"


def test_keepalives_that_follow_a_round_gather_for_the_next_and_looks_do_not_wait() -> None:
    """Rounds cost everybody messages: their number must not grow with that of nodes and clients."""
    node = Node()
    node.lead()
    for lease in range(1, 20):
        node.grant(lease)
    node.leasing.on_request(2, LeaseRequest(1, 1, (1, 2), ()))
    assert len(node.rounds) == 1, "the first does not wait"
    node.confirm_all()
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
    node.leasing.on_request(2, LeaseRequest(1, 40, (1, 2), ()))
    assert node.rounds == []
    node.leasing.on_request(3, LeaseRequest(1, 41, (), (2,)))
    assert len(node.rounds) == 1
    node.sent.clear()
    node.confirm_all()
    assert sorted(receiver for receiver, _ in node.sent) == [2, 3], "the round is good for those who waited, too"
    node.leasing.on_request(2, LeaseRequest(1, 42, (1,), ()))
    node.leader = 3
    node.leasing.update()
    for _ in range(BATCH_INTERVAL_TICKS):
        node.leasing.tick()
    assert node.rounds == [], "who is deposed answers nobody"


def test_whoever_is_alone_waits_for_nobody() -> None:
    """A client that renews one lease after another was held up by gathering, 20 ms for each."""
    node = Node()
    node.lead()
    for lease in range(1, 9):
        node.grant(lease)
    for lease in range(1, 6):
        node.leasing.on_request(2, LeaseRequest(1, lease, (lease,), ()))
        assert len(node.rounds) == 1
        node.confirm_all()
    node.leasing.on_request(2, LeaseRequest(1, 10, (1,), ()))
    for lease in range(2, 9):  # while that round is under way
        node.leasing.on_request(2, LeaseRequest(1, 10 + lease, (lease,), ()))
    assert len(node.rounds) == 1
    node.confirm_all()
    assert len(node.rounds) == 1, "for all of them"
    node.confirm_all()
    node.leasing.on_request(3, LeaseRequest(1, 31, (1,), ()))
    assert node.rounds == [], "several came, so there may be more"


def test_what_comes_while_one_message_is_under_way_shares_the_next() -> None:
    node = Node()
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
    node = Node()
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
    assert (second.term, second.renew, second.query) == (2, (1,), (2,))
    node.leasing.on_reply(LeaseReply(1, first.context, (LeaseTimeLeft(1, 5, 5),)))
    assert node.told == [], "what the old leader said late does not count"
    node.leasing.on_reply(LeaseReply(2, second.context, (LeaseTimeLeft(1, 6, 6), LeaseTimeLeft(2, 0, 0))))
    assert node.told == [("a", LeaseTimeLeft(1, 6, 6)), ("b", LeaseTimeLeft(2, 0, 0))]


@pytest.mark.parametrize("how", ["silence", "stream"])
def test_a_lost_message_is_sent_again(how: str) -> None:
    node = Node()
    node.leader = 2
    node.leasing.submit_request(1, "a", renew=True)
    node.leasing.update()
    if how == "stream":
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
    node = Node()
    node.leasing.submit_request(1, "a", renew=True)
    node.leasing.submit_request(2, "b", renew=True)
    node.gone.add("a")
    node.leader = 2
    node.leasing.update()
    assert asks_of(node)[0].renew == (2,)
    node.gone.add("b")
    node.leasing.connected(2)
    node.leasing.update()
    assert len(node.sent) == 1


def test_a_message_has_a_bounded_number_of_leases() -> None:
    asks = PendingLeaseRequests(1, 10, lambda waiter: False)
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
    node = Node(2)
    ask = LeaseRequest(1, 5, (7,), ())
    node.leasing.on_request(1, ask)  # knows no leader
    node.lead(term=2)
    node.grant(7)
    node.leasing.on_request(1, ask)  # of an earlier term
    assert node.rounds == []
    node.leasing.on_request(1, LeaseRequest(2, 5, (7,), ()))
    node.leader = 3  # deposed while the round was under way
    node.leasing.update()
    node.confirm_all()
    assert node.sent == []
    assert node.leasing.lessor.term == 0
    # And again, deposed and elected anew meanwhile: the round says nothing about the new term.
    node.lead(term=4)
    node.leasing.on_request(1, LeaseRequest(4, 6, (7,), ()))
    node.lead(term=5)
    node.confirm_all()
    assert node.sent == []


def test_the_first_entry_of_the_term_must_be_applied() -> None:
    node = Node()
    node.grant(7)
    node.leader = node.node_id
    node.term = 2
    node.leasing.applied()
    assert node.leasing.lessor.term == 0, "what the earlier leader did may not all be applied"
    node.lead(term=2)
    assert node.leasing.lessor.term == 2
    assert node.leasing.lessor.time_left(7).granted_ms == 60_000


def test_what_runs_out_is_proposed_in_the_name_of_the_term() -> None:
    node = Node()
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
    node = Node()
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
    # Of another term it is not ours to try again.
    (_, _, then) = node.commands.pop()
    node.lead(term=2)
    then(None)
    node.work(0.5)
    assert node.commands == []


def test_a_checkpoint_is_undone_in_the_log_before_a_renewal_is_told() -> None:
    node = Node()
    node.lead()
    node.grant(7, 60)
    node.grant(8, 60)
    node.work(32)
    ((kind, payload, _),) = node.commands
    assert kind is CommandKind.LEASE_CHECKPOINT
    noted = LeaseCheckpoints.FromString(payload)
    assert noted.proposer_term == 1
    assert sorted(each.id for each in noted.leases) == [7, 8]
    # It is still on its way, and may be applied yet: that counts too.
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
    # Once undone, nothing is to be written.
    for _ in range(BATCH_INTERVAL_TICKS):
        node.leasing.tick()
    node.leasing.on_request(2, LeaseRequest(1, 10, (7, 8), ()))
    node.confirm_all()
    ((_, answer),) = node.sent
    assert isinstance(answer, LeaseReply)
    assert [left.lease for left in answer.leases] == [7]
    assert len(node.commands) == 1
    # A leader that lost its term meanwhile says nothing.
    (_, _, then) = node.commands.pop()
    node.sent.clear()
    node.lead(term=2)
    then(node.apply(CommandKind.LEASE_CHECKPOINT, LeaseCheckpoints(proposer_term=1).SerializeToString()))
    assert node.sent == []


def test_sessions_that_nobody_uses_are_ended() -> None:
    node = Node()
    node.lead()
    opened = node.apply(CommandKind.SESSION_OPEN, SessionOpen(ttl_ms=10_000).SerializeToString())
    assert isinstance(opened, SessionOpened)
    node.work(39)
    assert node.commands == []
    node.work(2)
    ((kind, payload, _),) = node.commands
    assert kind is CommandKind.SESSION_EXPIRE
    assert SessionExpire.FromString(payload) == SessionExpire(proposer_term=1, sessions=[opened.session])
    node.commit()
    assert node.machine.sessions == {}


def test_a_revoked_lease_is_not_told_alive() -> None:
    node = Node()
    node.lead()
    node.grant(7)
    node.leasing.submit_request(7, "a", renew=True)
    node.leasing.update()
    node.apply(CommandKind.LEASE_REVOKE, LeaseRevokeRequest(ID=7).SerializeToString())
    node.confirm_all()
    assert node.told == [("a", LeaseTimeLeft(7, 0, 0))]


@pytest.mark.parametrize("leader", [0, 2], ids=["no leader", "a leader that is silent"])
def test_those_who_come_and_go_leave_nothing(leader: int) -> None:
    node = Node(1)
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
    node = Node()
    node.lead()
    node.grant(7, 2)
    node.work(1.9)
    if is_local:
        node.leasing.submit_request(8, "in flight", renew=True)
        node.leasing.update()
        node.leasing.submit_request(7, "queued", renew=True)
    else:
        node.leasing.on_request(2, LeaseRequest(1, 1, (7,), ()))
    node.work(1.5)
    for _ in range(2):
        node.confirm_all()
        node.commit()
        node.leasing.update()
    assert node.leasing.lessor.time_left(7).remaining_ms == pytest.approx(2000, abs=1)
    node.work(2.7)
    node.commit()
    assert node.machine.leases == {}


def test_an_unconfirmed_keepalive_promises_nothing_and_delays_the_expiry_by_one_ttl() -> None:
    node = Node()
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
    assert (node.machine.leases, node.sent) == ({}, [])


def test_a_reply_after_the_retry_answers_only_the_callers_of_its_own_request() -> None:
    """Otherwise no keepalive is ever acknowledged while heartbeat rounds take longer than the retry timeout."""
    requests, renewed = PendingLeaseRequests(1, 10, lambda waiter: False), LeaseTimeLeft(7, 5, 5)
    requests.add(7, "early", renew=True)
    first = requests.next_request(2, 1, tick=0)
    requests.add(7, "late", renew=True)
    second, third = (requests.next_request(2, 1, tick) for tick in (11, 22))
    answers = [requests.take_answered(LeaseReply(1, each.context, (renewed,))) for each in (first, second, third)]
    assert answers == [[("early", renewed)], [("late", renewed)], []]
    assert requests.idle


def test_a_keepalive_that_waits_for_its_round_needs_no_commit() -> None:
    node = Node()
    node.lead()
    node.grant(7, 2)
    node.work(0.7)
    node.leasing.on_request(2, LeaseRequest(1, 1, (7,), ()))
    node.work(0.7)  # past half of the TTL, when a lease without a keepalive gets a checkpoint
    node.confirm_all()
    assert node.sent == [(2, LeaseReply(1, 1, (LeaseTimeLeft(7, 2000, 2000),)))]


def test_lease_time_does_not_run_until_a_cloned_cluster_is_on_record() -> None:
    node = Node()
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
    node = Node()
    node.lead()

    def change(**what: object) -> None:
        command = AuthChange(**what).SerializeToString()
        node.apply(CommandKind.AS_USER, encode_as_user(NODE_IDENTITY, CommandKind.AUTH_CHANGE, command))

    def open_as(name: str) -> int:
        identity = IDENTITY.pack(node.machine.auth.users[name].id, WITHOUT_LOGIN)
        return node.apply(CommandKind.AS_USER, encode_as_user(identity, CommandKind.SESSION_OPEN, b"")).session

    def remaining() -> list[int]:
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
    monkeypatch.setattr(unwanted_sessions, "SESSIONS_PER_PROPOSAL", 2)
    auth = SimpleNamespace(revision=1, enabled=True, users_by_id={7: "user"})
    machine = SimpleNamespace(auth=auth, sessions=[1, 2, 3, 4], session_owners={3: 8, 4: 7}, stored_result_bytes=0)
    unwanted = unwanted_sessions.UnwantedSessions(0)
    assert [unwanted.take(machine) for _ in range(3)] == [[2, 3], [1], []]
    unwanted.forget()
    assert unwanted.take(machine) == [2, 3], "the proposal may have been lost"


@pytest.mark.parametrize(("limit", "ended"), [(60, []), (59, [2]), (30, [2]), (29, [2, 3])])
def test_the_largest_sessions_are_ended_until_the_stored_results_fit(limit: int, ended: list[int]) -> None:
    sizes, auth = {1: 10, 2: 30, 3: 20}, SimpleNamespace(revision=0)
    machine = SimpleNamespace(auth=auth, session_owners={}, session_sizes=sizes, stored_result_bytes=60)
    assert unwanted_sessions.UnwantedSessions(limit).take(machine) == ended


@pytest.mark.parametrize("is_refused", [False, True], ids=["lost", "refused"])
def test_the_end_of_a_session_without_a_user_is_proposed_again_if_it_has_failed(is_refused: bool) -> None:
    node = Node()
    node.lead()
    session = node.apply(CommandKind.SESSION_OPEN, b"").session
    for what in ({"user_add": {"name": "root"}}, {"user_grant_role": {"user": "root", "role": "root"}}, {"enable": {}}):
        command = AuthChange(**what).SerializeToString()
        node.apply(CommandKind.AS_USER, encode_as_user(NODE_IDENTITY, CommandKind.AUTH_CHANGE, command))
    node.work(1)
    kind, payload, then = node.commands.pop()
    assert (list(SessionExpire.FromString(payload).sessions), node.commands) == ([session], [])
    stale = SessionExpire(proposer_term=9, sessions=[session]).SerializeToString()
    then(node.apply(kind, stale) if is_refused else None)
    node.work()
    node.commit()
    assert node.machine.sessions == {}


def test_without_a_limit_no_session_is_ended_for_its_stored_results() -> None:
    node = Node()
    node.lead()
    session, put = node.apply(CommandKind.SESSION_OPEN, b"").session, PutRequest(key=b"k").SerializeToString()
    node.apply(CommandKind.SESSION_CALL, encode_session_call(session, 1, 1, CommandKind.PUT, put))
    node.work()
    assert (node.machine.stored_result_bytes > 0, node.commands) == (True, [])


class Busy:
    """The replica of a leader that is applying a large command. Leases 1 and 2 exist, and were granted in term 1."""

    confirmed_read_round = 0

    def __init__(self, term: int, *applied: tuple[CommandKind, Message]) -> None:
        self.node = node = Node()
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
        for _ in range(node.machine.applied_index):
            self.append(CommandKind.LEASE_REVOKE, LeaseRevokeRequest(ID=1), term=1)  # applied, so it must not be read

    @property
    def has_queued_leader_commands(self) -> bool:
        return bool(self.node.commands)

    def append(self, kind: CommandKind, message: Message | bytes, *, term: int = 0, commits: bool = True) -> None:
        payload = message if isinstance(message, bytes) else message.SerializeToString()
        data = encode_batch([Group(2, 1, (Command(1, kind, payload),))])
        self.log.append([Entry(self.log.last + 1, term or self.node.term, EntryKind.NORMAL, data)])
        self.log.commit_to(self.log.last * commits)

    def ask(self, *leases: int) -> dict[int, int]:
        self.node.leasing.on_request(2, LeaseRequest(self.node.term, 9, leases, query=(9,)))
        self.node.leasing.renew_while_applying(self)
        assert self.answers() == {}, "the round is not confirmed yet"
        return self.confirm()

    def confirm(self) -> dict[int, int]:
        for _ in range(BATCH_INTERVAL_TICKS):
            self.node.leasing.tick()
        self.confirmed_read_round += 1
        self.node.leasing.renew_while_applying(self)
        return self.answers()

    def answers(self) -> dict[int, int]:
        sent, self.node.sent = self.node.sent, []
        return {left.lease: left.granted_ms // 1000 for _, reply in sent for left in reply.leases}

    def apply_next(self) -> None:
        machine = self.node.machine
        [entry] = self.log.slice(machine.applied_index + 1, machine.applied_index + 2, 0)
        machine.apply(entry.index, entry.term, decode_batch(entry.data))
        self.node.leasing.applied()


def checkpoint(lease: int, remaining_ms: int, term: int = 1) -> tuple[CommandKind, Message]:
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
    busy = Busy(term)
    busy.append(CommandKind.LEASE_REVOKE, b"\xff", term=1)
    busy.append(CommandKind.LEASE_GRANT, LeaseGrantRequest(ID=1, TTL=5), term=1)  # it exists, so this is refused
    busy.append(CommandKind.LEASE_GRANT, LeaseGrantRequest(ID=3, TTL=5), term=1)
    busy.append(*ending, term=1, commits=commits)
    assert busy.ask(1, 2, 3, 4) == {1: 60, 4: 0}
    busy.append(CommandKind.PUT, PutRequest(key=b"k"))
    for _ in range(5):
        busy.apply_next()
    busy.node.confirm_all()
    is_refused = ending[0] is CommandKind.AS_USER  # the session does not exist
    assert busy.answers() == {2: 60 * is_refused, 3: 5, 9: 0}


@any_leader
@pytest.mark.parametrize("is_applied", [True, False])
def test_during_a_long_apply_a_renewal_waits_until_its_checkpoint_is_cleared_in_the_committed_log(
    term: int, is_applied: bool
) -> None:
    busy = Busy(term, *[checkpoint(1, 1000)] * is_applied)
    node = busy.node
    if not is_applied:
        busy.append(*checkpoint(1, 1000), term=1)
    busy.append(*checkpoint(1, 0, term=7))  # not from this entry's term, so it clears nothing
    node.now += 0.9
    assert busy.ask(1, 2) == {2: 60}
    assert busy.confirm() == {}
    [(kind, payload, _)] = node.commands
    node.commands.clear()
    busy.append(kind, payload, commits=False)
    assert (busy.confirm(), node.commands) == ({}, [])
    busy.log.commit_to(busy.log.last)
    assert busy.confirm() == {1: 60}
    while node.machine.applied_index < busy.log.last - 1:  # all but the entry that clears the checkpoint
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
    monkeypatch.setattr(lookahead.Lookahead, "is_checkpoint_changing", lambda self, lease: lease in self._checkpoints)
    with pytest.raises(AssertionError, match=r"\{\} == \{1: 60\}"):
        test_during_a_long_apply_a_renewal_waits_until_its_checkpoint_is_cleared_in_the_committed_log(term, True)


def test_during_a_long_apply_a_checkpoint_counts_before_it_is_in_the_log() -> None:
    busy = Busy(1)
    busy.node.work(31)
    assert [kind for kind, _, _ in busy.node.commands] == [CommandKind.LEASE_CHECKPOINT]
    assert busy.ask(1) == {}


@pytest.mark.parametrize("is_applied", [True, False])
@pytest.mark.parametrize(("alarm", "answers"), [(CORRUPT, {}), (NOSPACE, {1: 60})])
def test_during_a_long_apply_a_checkpoint_is_not_cleared_by_an_entry_that_an_alarm_refuses(
    alarm: int, answers: dict[int, int], is_applied: bool
) -> None:
    activation = (CommandKind.ALARM, AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=alarm))
    busy = Busy(1, checkpoint(1, 1000), *[activation] * is_applied)
    if not is_applied:
        busy.append(*activation)
    busy.append(*checkpoint(1, 0))
    assert (busy.ask(1), busy.node.commands) == (answers, [])


@pytest.mark.parametrize("change", [{"leader": 2}, {"term": 3}, {"cloned_election": True}], ids=str)
def test_during_a_long_apply_only_the_leader_of_the_requests_term_answers(change: dict[str, int]) -> None:
    busy = Busy(2)
    busy.node.leasing.on_request(2, LeaseRequest(2, 9, (1,), ()))
    vars(busy.node).update(change)
    assert busy.confirm() == {}


def test_the_log_is_read_ahead_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookahead, "STEP_BYTES", 1)
    busy = Busy(1)
    for lease in (7, 8, 2):
        busy.append(CommandKind.LEASE_REVOKE, LeaseRevokeRequest(ID=lease))
    assert [busy.ask(1, 2), busy.confirm(), busy.confirm()] == [{}, {}, {1: 60}]


def test_a_long_apply_needs_no_renewal_to_be_waiting() -> None:
    assert Busy(1).confirm() == {}


def test_a_long_apply_answers_a_confirmed_round_although_a_later_one_waits() -> None:
    busy = Busy(1)
    for lease in (1, 2):
        busy.node.leasing.next_read_round = lambda lease=lease: lease
        busy.node.leasing.on_request(2, LeaseRequest(term=1, context=lease, renew=(lease,), query=(9,)))
    assert busy.confirm() == {1: 60}
