"""Mutation tests with coordinating clients: some seed must find each mutant, by the rule that it breaks."""

from __future__ import annotations

import re
from functools import partial
from typing import Any

import pytest

from raftkv.replica.leases.lessor import LeaseTimeLeft, Lessor, _LeaseTimer
from raftkv.replica.leases.manager import LeaseManager
from raftkv.replica.replica import Replica
from raftkv.sim.clients import _Client
from raftkv.sim.coordination import CoordinationModel
from raftkv.sim.history import InvariantViolation
from raftkv.sim.lease_host import SimLeaseHost
from raftkv.state import txn
from raftkv.state.leases import Leases
from raftkv.state.sessions import SessionAnswers, Sessions
from tests.support.mutants import Patch, find_by_seed, named
from tests.support.seeds import play


def repeated_calls_are_done_again(patch: pytest.MonkeyPatch) -> None:
    """X1 X2"""
    original = Sessions.check_call

    def check_call(self: Sessions, overlay: Any, session: int, seq: int, first_incomplete: int, kind: int) -> Any:
        if session in self.ttls and seq in self._answers_of(overlay, session).items:
            return None
        return original(self, overlay, session, seq, first_incomplete, kind)

    patch.setattr(Sessions, "check_call", check_call)


def answers_are_forgotten_in_a_restart(patch: pytest.MonkeyPatch) -> None:
    """X1 X2 S1"""
    patch.setattr(SessionAnswers, "decode", classmethod(lambda cls, session, data: cls(session)))


def an_ended_session_goes_on(patch: pytest.MonkeyPatch) -> None:
    """X3"""
    original = Sessions.check_call

    def check_call(self: Sessions, overlay: Any, session: int, seq: int, first_incomplete: int, kind: int) -> Any:
        if session not in self.ttls:
            self.ttls[session] = 10_000
            self._answers[session] = SessionAnswers(session)
        return original(self, overlay, session, seq, first_incomplete, kind)

    patch.setattr(Sessions, "check_call", check_call)


def renewals_are_told_without_a_round(patch: pytest.MonkeyPatch) -> None:
    """L2 L3 L5"""
    patch.setattr(SimLeaseHost, "read_barrier", lambda self, then: then())


def renewals_are_not_remembered(patch: pytest.MonkeyPatch) -> None:
    """L2 L5"""
    patch.setattr(_LeaseTimer, "renew", lambda self, now: None)


def a_new_leader_gives_leases_less_than_their_time(patch: pytest.MonkeyPatch) -> None:
    """L2"""
    original = Lessor.promote

    def lead(self: Lessor, *args: Any) -> None:
        original(self, *args)
        self._promoted_at -= 1.5

    patch.setattr(Lessor, "promote", lead)


def a_checkpoint_outlives_a_renewal(patch: pytest.MonkeyPatch) -> None:
    """L2 L5"""
    patch.setattr(Lessor, "checkpoint_to_clear", lambda self, lease: 0)


def leases_that_are_gone_are_renewed(patch: pytest.MonkeyPatch) -> None:
    """L2 L3"""
    original = Lessor.renew

    def renew(self: Lessor, lease: int) -> LeaseTimeLeft:
        left = original(self, lease)
        return left if left.granted_ms else LeaseTimeLeft(lease, 2000, 2000)

    patch.setattr(Lessor, "renew", renew)


def nothing_expires(patch: pytest.MonkeyPatch) -> None:
    """L4"""
    patch.setattr(LeaseManager, "propose_due_work", lambda self: None)


def expiry_counts_in_any_term(patch: pytest.MonkeyPatch) -> None:
    """K1 L2"""
    original = Leases.expire

    def expire(self: Leases, overlay: Any, request: Any, entry_term: int) -> Any:
        return original(self, overlay, request, request.proposer_term)

    patch.setattr(Leases, "expire", expire)
    # A deposed leader's lease commands then reach the next leader, like those of clients.
    propose = Replica.propose
    patch.setattr(Replica, "propose", lambda self, *args, leader_only=False: propose(self, *args))


def guards_are_not_looked_at(patch: pytest.MonkeyPatch) -> None:
    """L7"""
    patch.setattr(txn, "guards_hold", lambda reader, guards: True)
    patch.setattr(CoordinationModel, "guard_holds", lambda self, key, token: True)


def whoever_stands_in_the_queue_believes_it_holds(patch: pytest.MonkeyPatch) -> None:
    """L1 L6"""

    def wait(self: _Client, *args: Any) -> Any:
        return True
        yield  # a program, as the original is

    patch.setattr(_Client, "_wait_for_lock", wait)


# Each mutant, and a seed that finds it.
MUTANTS = {
    repeated_calls_are_done_again: 0,
    answers_are_forgotten_in_a_restart: 0,
    an_ended_session_goes_on: 6,
    renewals_are_not_remembered: 0,
    a_new_leader_gives_leases_less_than_their_time: 28,
    leases_that_are_gone_are_renewed: 9,
    nothing_expires: 1,
    guards_are_not_looked_at: 20,
    whoever_stands_in_the_queue_believes_it_holds: 2,
}
RARE = {
    renewals_are_told_without_a_round: 30,
    a_checkpoint_outlives_a_renewal: 2,
    expiry_counts_in_any_term: 8,
}
"""The mutants that only long runs find."""


@pytest.mark.parametrize("mutant", MUTANTS, ids=named)
@pytest.mark.full
def test_some_seed_finds_it(mutant: Patch) -> None:
    find(mutant, MUTANTS[mutant], 60, ticks=300)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("mutant", RARE, ids=named)
@pytest.mark.full
def test_some_seed_finds_even_this(mutant: Patch) -> None:
    find(mutant, RARE[mutant], 500, ticks=1000, nodes=3)


def find(mutant: Patch, known: int, seeds_max: int, **run: int) -> None:
    _, found = find_by_seed(mutant, partial(play, coordination=True, stored_as=named(mutant), **run), known, seeds_max)
    assert re.search(r"python -m tests.simulator --seed \d+ --ticks \d+ .*--coordination", str(found)), (
        "how to replay it"
    )
    broken = found.__cause__
    assert isinstance(broken, InvariantViolation), found
    assert broken.rule in (mutant.__doc__ or "").split(), found
