"""In the state machine, a call of a session is executed once, whatever happens between its retries.

A call carries its sequence number and `first_incomplete`, by which the client acknowledges the answers of all lower
numbers. The session stores every other answer, up to `ANSWERS_MAX`, and repeats it for a retry.

A mutant patches one bug into the real code. `test_sound` runs each check of `CHECKS` on the real code.
`test_mutant_is_found` requires that each mutant of `MUTANTS` fails the check with which it is paired.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest

from raftkv._pb.kv_pb2 import Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, TxnResponse
from raftkv._pb.state_pb2 import SessionExpire, SessionOpen, SessionOpened
from raftkv.state.commands import Command, CommandKind, Group
from raftkv.state.machine import StateMachine
from raftkv.state.records.sessions import ANSWERS_MAX, SessionAnswers, Sessions
from raftkv.state.results import PutDone, Refusal, RefusalCode, Result, encode_result
from raftkv.state.store import KeyValueStore, MemoryStore
from tests.support.mutants import mutation_tests
from tests.unit.state.driver import SessionCall

Request = PutRequest | DeleteRangeRequest | TxnRequest

KINDS: dict[type, CommandKind] = {
    PutRequest: CommandKind.PUT,
    DeleteRangeRequest: CommandKind.DELETE_RANGE,
    TxnRequest: CommandKind.TXN,
    SessionOpen: CommandKind.SESSION_OPEN,
    SessionExpire: CommandKind.SESSION_EXPIRE,
    SessionCall: CommandKind.SESSION_CALL,
}


class Replica:
    """A state machine that can be restarted, and replaced by a copy of another."""

    def __init__(self) -> None:
        self.store = MemoryStore()
        self.machine = StateMachine(self.store)

    def apply(self, request: Request | SessionOpen | SessionExpire | SessionCall) -> Result:
        group = Group(1, 1, (Command(1, KINDS[type(request)], request.SerializeToString()),))
        return self.machine.apply(self.machine.applied_index + 1, 1, (group,))[0][0]

    def open(self) -> int:
        opened = self.apply(SessionOpen())
        assert isinstance(opened, SessionOpened)
        return opened.session

    def go_on(self) -> None:
        """Do nothing, as the alternative to a restart or a snapshot."""

    def restart(self) -> None:
        self.machine = StateMachine(self.store)

    def install_snapshot(self) -> None:
        """Copy the store to another node, byte by byte."""
        self.store = self.store.copy()
        self.restart()


LATER: list[Callable[[Replica], None]] = [Replica.go_on, Replica.restart, Replica.install_snapshot]


def call_of(session: int, seq: int, request: Request, first_incomplete: int = 1) -> SessionCall:
    return SessionCall(
        session=session,
        seq=seq,
        first_incomplete=first_incomplete,
        kind=KINDS[type(request)],
        payload=request.SerializeToString(),
    )


def increment(old: int) -> TxnRequest:
    """Return a compare-and-set that writes the key `n` only if its version is `old`."""
    return TxnRequest(
        compare=[Compare(key=b"n", target=Compare.VERSION, version=old)],
        success=[RequestOp(request_put=PutRequest(key=b"n"))],
    )


def repeated_calls_are_done_once() -> None:
    """Calls are retried at random, late and in any order, across restarts and snapshots (invariants X1 and X2).

    Each retry gets the first answer and makes no revision.
    """
    for seed in range(30):
        rng = random.Random(seed)
        replica = Replica()
        session = replica.open()
        answers: dict[int, bytes] = {}
        done = seq = 0
        first_incomplete = 1
        for _ in range(150):
            choice = rng.random()
            if choice < 0.05:
                replica.restart()
            elif choice < 0.1:
                replica.install_snapshot()
            elif choice < 0.15:
                first_incomplete = rng.randint(first_incomplete, seq + 1)
                answers = {each: answer for each, answer in answers.items() if each >= first_incomplete}
            elif choice < 0.5 and answers:
                again = rng.choice(sorted(answers))
                # The retry has a random payload, because only the sequence number may decide its answer.
                result = replica.apply(call_of(session, again, increment(rng.randint(0, done)), first_incomplete))
                assert encode_result(result) == answers[again], "the retry got another answer than the first attempt"
            elif len(answers) < ANSWERS_MAX:
                seq += 1
                result = replica.apply(call_of(session, seq, increment(done), first_incomplete))
                assert isinstance(result, TxnResponse)
                assert result.succeeded, "a retry has changed the key"
                done += 1
                answers[seq] = encode_result(result)
        # The state starts at revision 1, and each executed call adds one.
        assert replica.machine.revision == done + 1, "done more than once"


def calls_of_an_ended_session_are_never_done() -> None:
    """Old and new calls of an expired session are refused, also after a restart or a snapshot (invariant X3)."""
    for happens in LATER:
        replica = Replica()
        session = replica.open()
        other = replica.open()
        replica.apply(call_of(session, 1, PutRequest(key=b"a")))
        replica.apply(call_of(other, 1, PutRequest(key=b"a")))
        revision = replica.machine.revision
        replica.apply(SessionExpire(proposer_term=1, sessions=[session]))
        happens(replica)
        for seq in (1, 2, 3):
            for request in (PutRequest(key=b"a"), DeleteRangeRequest(key=b"a"), increment(0)):
                result = replica.apply(call_of(session, seq, request))
                assert isinstance(result, Refusal)
                assert result.code is RefusalCode.SESSION_EXPIRED
        assert replica.machine.revision == revision
        assert isinstance(replica.apply(call_of(other, 2, PutRequest(key=b"a"))), PutDone)


def what_is_acknowledged_is_not_done_again() -> None:
    """A retry that arrives after its answer was acknowledged and dropped is refused as stale."""
    for happens in LATER:
        replica = Replica()
        session = replica.open()
        for seq in range(1, 6):
            replica.apply(call_of(session, seq, PutRequest(key=b"a"), first_incomplete=seq))
        happens(replica)
        revision = replica.machine.revision
        for seq in range(1, 5):
            result = replica.apply(call_of(session, seq, PutRequest(key=b"a"), first_incomplete=1))
            assert isinstance(result, Refusal)
            assert result.code is RefusalCode.STALE_SEQUENCE
        assert replica.machine.revision == revision


def keeps_no_answers(patch: pytest.MonkeyPatch) -> None:
    """The session stores no answers, so each attempt of a call is executed."""
    patch.setattr(Sessions, "store_answer", lambda self, *arguments: None)


def keeps_answers_in_memory_only(patch: pytest.MonkeyPatch) -> None:
    """The answers are not written to the store, so a retry after a restart is executed again."""
    patch.setattr(Sessions, "flush", lambda self, overlay: self.unwritten_answers.clear())


class _Everybody(dict[int, int]):
    def __contains__(self, session: object) -> bool:
        return True


def knows_every_session(patch: pytest.MonkeyPatch) -> None:
    """Every session id counts as an open session."""
    original = Sessions.__init__

    def init(self: Sessions, store: KeyValueStore) -> None:
        original(self, store)
        self.ttls = _Everybody(self.ttls)

    patch.setattr(Sessions, "__init__", init)


def forgets_what_was_acknowledged(patch: pytest.MonkeyPatch) -> None:
    """The session drops acknowledged answers without remembering their numbers, so a late retry is executed again."""
    original = SessionAnswers.forget

    def forget(self: SessionAnswers, first_incomplete: int) -> list[int]:
        gone = original(self, first_incomplete)
        self.acknowledged = 0
        return gone

    patch.setattr(SessionAnswers, "forget", forget)


def repeated_calls_are_done_again(patch: pytest.MonkeyPatch) -> None:
    """The session executes a retry although it has stored the answer of that call."""
    original = Sessions.check_call

    def check_call(self: Sessions, overlay: Any, session: int, seq: int, *others: Any) -> Any:
        if session in self.ttls and seq in self._answers_of(overlay, session).items:
            return None
        return original(self, overlay, session, seq, *others)

    patch.setattr(Sessions, "check_call", check_call)


def answers_are_forgotten_in_a_restart(patch: pytest.MonkeyPatch) -> None:
    """The stored answers of a session are not read back after a restart."""
    patch.setattr(SessionAnswers, "decode", classmethod(lambda cls, session, data: cls(session)))


def an_ended_session_goes_on(patch: pytest.MonkeyPatch) -> None:
    """A call of an expired session opens that session again."""
    original = Sessions.check_call

    def check_call(self: Sessions, overlay: Any, session: int, seq: int, *others: Any) -> Any:
        if session not in self.ttls:
            self.ttls[session] = 10_000
            self._answers[session] = SessionAnswers(session)
        return original(self, overlay, session, seq, *others)

    patch.setattr(Sessions, "check_call", check_call)


CHECKS = [
    repeated_calls_are_done_once,
    calls_of_an_ended_session_are_never_done,
    what_is_acknowledged_is_not_done_again,
]
MUTANTS = [
    (repeated_calls_are_done_again, repeated_calls_are_done_once),
    (answers_are_forgotten_in_a_restart, repeated_calls_are_done_once),
    (an_ended_session_goes_on, calls_of_an_ended_session_are_never_done),
    (keeps_no_answers, repeated_calls_are_done_once),
    (keeps_answers_in_memory_only, repeated_calls_are_done_once),
    (knows_every_session, calls_of_an_ended_session_are_never_done),
    (forgets_what_was_acknowledged, what_is_acknowledged_is_not_done_again),
]
test_sound, test_mutant_is_found = mutation_tests(CHECKS, MUTANTS)
