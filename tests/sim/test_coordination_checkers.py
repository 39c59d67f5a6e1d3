"""The checks for coordinating clients are tested themselves: each broken guarantee is reported with the right rule."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftkv._pb.state_pb2 import LeaseExpire, SessionExpire
from raftkv.client.clock import lease_deadline
from raftkv.sim.clients import _ClientLease
from raftkv.sim.coordination import CoordinationChecker, CoordinationModel, HeldLock
from raftkv.sim.history import Answer, InvariantViolation, OperationKind, SimOperation
from raftkv.sim.requests import (
    CloseSession,
    CreateLockKey,
    DeleteLockKey,
    GrantLease,
    Mutation,
    OpenSession,
    Request,
    RevokeLease,
    SessionCall,
    SimPut,
)
from raftkv.state.commands import CommandKind
from raftkv.state.results import RefusalCode

S = 1 << 20  # the first session of entry 1


def call(seq: int, mutation: Mutation, first_incomplete: int = 1, session: int = S) -> SessionCall:
    return SessionCall(session, seq, first_incomplete, mutation)


def write(value: bytes = b"1", token: int = 0) -> SimPut:
    return SimPut(b"a", value, (b"lock", token) if token else None)


@pytest.mark.parametrize("ttl_s", [0.5, 2.0, 4.0, 12.0, 3600.0])
def test_simulated_clients_rely_on_a_lease_as_long_as_the_sdk_does(ttl_s: float) -> None:
    """The simulator cannot import the SDK, so the formula exists twice."""
    lease = _ClientLease(1, round(ttl_s * 1000), 0.0)
    lease.extend(100.0, ttl_s)
    assert lease.deadline_s == pytest.approx(lease_deadline(100.0, ttl_s))


# Kept guarantees.


def test_holders_one_after_another() -> None:
    checker = CoordinationChecker()
    checker.record_grant(1, 10.0, 2.0)
    checker.check_renewal(1, 11.0, 2.0, 11.5)
    first, second = HeldLock(b"l", 1, 5), HeldLock(b"l", 2, 7)
    checker.record_lock_holder(first, 12.7, 11.5)
    checker.check_execution(call(1, write(token=5)), Answer(6, None), alive=True)
    checker.record_lease_end(1, True, 13.1)
    checker.check_renewal(1, 12.9, 0, 13.2)
    checker.record_grant(2, 11.0, 4.0)
    checker.record_lock_holder(second, 14.8, 13.3)
    checker.record_lock_holder(second, 15.8, 13.4)
    checker.check_execution(call(2, write(token=7)), Answer(9, None), alive=True)
    checker.check_execution(call(3, write(token=5)), Answer(9, RefusalCode.GUARD_FAILED), alive=True)
    checker.check_execution(call(1, write(token=5)), Answer(6, None), alive=True)  # repeated, but not executed again
    checker.record_lease_end(2, False, 14.0)  # revoked, which may happen at any time


def test_calls_that_are_not_done() -> None:
    checker = CoordinationChecker()
    checker.check_execution(call(1, write()), Answer(2, None), alive=True)
    checker.check_execution(call(1, write()), Answer(3, RefusalCode.STALE_SEQUENCE), alive=True)
    checker.check_execution(call(1, write()), Answer(4, RefusalCode.SESSION_EXPIRED), alive=False)
    checker.check_client_answer(S, 1, Answer(2, None))
    checker.check_ledger(b"a", 3, 2, 1)


# Broken guarantees.


def done_again(checker: CoordinationChecker) -> None:
    """X1"""
    checker.check_execution(call(1, write()), Answer(2, None), alive=True)
    checker.check_execution(call(1, write()), Answer(3, None), alive=True)


def two_calls_in_one_revision(checker: CoordinationChecker) -> None:
    """X1"""
    checker.check_execution(call(1, write()), Answer(2, None), alive=True)
    checker.check_execution(call(2, write()), Answer(2, None), alive=True)


def done_more_often_than_asked(checker: CoordinationChecker) -> None:
    """X1"""
    checker.check_ledger(b"a", 4, 2, 1)


def acknowledged_and_not_done(checker: CoordinationChecker) -> None:
    """X1"""
    checker.check_ledger(b"a", 1, 2, 1)


def another_answer(checker: CoordinationChecker) -> None:
    """X2"""
    checker.check_execution(call(1, CreateLockKey(b"k", b"", 1)), Answer(2, True), alive=True)
    checker.check_execution(call(1, CreateLockKey(b"k", b"", 1)), Answer(2, None), alive=True)


def acknowledged_otherwise(checker: CoordinationChecker) -> None:
    """X2"""
    checker.check_execution(call(1, write()), Answer(2, None), alive=True)
    checker.check_client_answer(S, 1, Answer(3, None))


def done_in_an_ended_session(checker: CoordinationChecker) -> None:
    """X3"""
    checker.check_execution(call(1, write()), Answer(2, None), alive=False)


def an_earlier_token_after_a_later_one(checker: CoordinationChecker) -> None:
    """L1"""
    checker.record_lock_holder(HeldLock(b"l", 1, 5), 2.0, 1.0)
    checker.record_lock_holder(HeldLock(b"l", 2, 4), 4.0, 3.0)


def expired_before_its_time(checker: CoordinationChecker) -> None:
    """L2"""
    checker.record_grant(1, 10.0, 2.0)
    checker.record_lease_end(1, True, 11.9)


def expired_although_renewed(checker: CoordinationChecker) -> None:
    """L2"""
    checker.record_grant(1, 10.0, 2.0)
    checker.check_renewal(1, 11.0, 2.0, 11.5)
    checker.record_lease_end(1, True, 12.9)


def renewed_after_it_had_expired_too_early(checker: CoordinationChecker) -> None:
    """L2"""
    checker.record_grant(1, 10.0, 2.0)
    checker.record_lease_end(1, True, 12.5)
    checker.check_renewal(1, 11.0, 2.0, 13.5)


def renewed_although_it_is_gone(checker: CoordinationChecker) -> None:
    """L3"""
    checker.record_grant(1, 10.0, 2.0)
    checker.record_lease_end(1, False, 11.0)
    checker.check_renewal(1, 11.1, 2.0, 11.2)


def told_gone_while_it_lives(checker: CoordinationChecker) -> None:
    """L5"""
    checker.record_grant(1, 10.0, 2.0)
    checker.check_renewal(1, 11.0, 0, 11.5)


def two_holders(checker: CoordinationChecker) -> None:
    """L6"""
    checker.record_lock_holder(HeldLock(b"l", 1, 5), 4.0, 1.0)
    checker.record_lock_holder(HeldLock(b"l", 2, 6), 5.0, 3.0)


def a_holder_learns_that_it_still_holds_what_another_has(checker: CoordinationChecker) -> None:
    """L6"""
    first = HeldLock(b"l", 1, 5)
    checker.record_lock_holder(first, 2.0, 1.0)
    checker.record_lock_holder(HeldLock(b"l", 2, 6), 5.0, 3.0)
    checker.record_lock_holder(first, 4.0, 3.5)


def a_former_holder_writes(checker: CoordinationChecker) -> None:
    """L7"""
    checker.check_execution(call(1, write(token=7)), Answer(8, None), alive=True)
    checker.check_execution(call(2, write(token=5)), Answer(9, None), alive=True)


BREACHES: list[Callable[[CoordinationChecker], None]] = [
    done_again,
    two_calls_in_one_revision,
    done_more_often_than_asked,
    acknowledged_and_not_done,
    another_answer,
    acknowledged_otherwise,
    done_in_an_ended_session,
    an_earlier_token_after_a_later_one,
    expired_before_its_time,
    expired_although_renewed,
    renewed_after_it_had_expired_too_early,
    renewed_although_it_is_gone,
    told_gone_while_it_lives,
    two_holders,
    a_holder_learns_that_it_still_holds_what_another_has,
    a_former_holder_writes,
]


@pytest.mark.parametrize("breach", BREACHES, ids=lambda breach: breach.__name__)
def test_each_breach_is_reported(breach: Callable[[CoordinationChecker], None]) -> None:
    with pytest.raises(InvariantViolation) as found:
        breach(CoordinationChecker())
    assert found.value.rule == breach.__doc__


# The model.


class Story:
    """A log, built entry by entry."""

    def __init__(self) -> None:
        self.model = CoordinationModel()
        self._index = 0

    def does(self, request: Request) -> Answer:
        self._index += 1
        return self.model.apply(SimOperation(self._index, OperationKind.COMMAND, b"", request=request), self._index)


def test_a_call_is_done_once_until_its_client_has_the_answer() -> None:
    story = Story()
    assert story.does(OpenSession(10_000)) == (0, (S, 10_000))
    assert story.does(call(1, write(b"1"))) == (2, None)
    assert story.does(call(2, write(b"2"))) == (3, None)
    assert story.does(call(1, write(b"1"))) == (2, None)
    assert story.does(call(3, write(b"3"), first_incomplete=2)) == (4, None)
    assert story.does(call(1, write(b"1"))) == (4, RefusalCode.STALE_SEQUENCE)
    assert story.model.apply_leader_command(CommandKind.SESSION_EXPIRE, expire_session(2), 3) == (
        4,
        RefusalCode.STALE_TERM,
    )
    assert story.does(call(2, write(b"2"))) == (3, None)
    assert story.does(CloseSession(S)) == (4, None)
    assert story.does(call(2, write(b"2"))) == (4, RefusalCode.SESSION_EXPIRED)


def test_a_lease_takes_its_keys_along_and_guards_fall_with_them() -> None:
    story = Story()
    story.does(OpenSession(10_000))
    assert story.does(call(1, CreateLockKey(b"lock", b"", 1))) == (1, RefusalCode.LEASE_NOT_FOUND)
    assert story.does(call(2, GrantLease(1, 2000))) == (1, (1, 2000))
    assert story.does(call(3, CreateLockKey(b"lock", b"", 1))) == (2, True)
    assert story.does(call(4, CreateLockKey(b"lock", b"", 1))) == (2, (b"lock", b"", 2, 2, 1))
    assert story.does(call(5, write(token=2))) == (3, None)
    assert story.model.apply_leader_command(CommandKind.LEASE_EXPIRE, expire_lease(1), 2) == (3, RefusalCode.STALE_TERM)
    assert story.model.apply_leader_command(CommandKind.LEASE_EXPIRE, expire_lease(1), 1) == (4, None)
    assert story.model.ended_leases == [(1, True)]
    assert story.does(call(6, write(token=2))) == (4, RefusalCode.GUARD_FAILED)
    assert story.does(call(7, RevokeLease(1))) == (4, RefusalCode.LEASE_NOT_FOUND)
    assert story.does(call(8, GrantLease(2, 2000))) == (4, (2, 2000))
    assert story.does(call(9, CreateLockKey(b"lock", b"", 2))) == (5, True)
    assert story.does(call(10, DeleteLockKey(b"lock", 2))) == (5, (b"lock", b"", 5, 5, 1))
    assert story.does(call(11, DeleteLockKey(b"lock", 5))) == (6, True)
    assert story.does(call(12, RevokeLease(2))) == (6, None)


def expire_lease(lease: int) -> bytes:
    return LeaseExpire(proposer_term=1, ids=[lease]).SerializeToString()


def expire_session(term: int) -> bytes:
    return SessionExpire(proposer_term=term, sessions=[S]).SerializeToString()
