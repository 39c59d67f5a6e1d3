"""The rules of `recover` that tests/unit/server/recovery/test_recover.py does not reach with files."""

from __future__ import annotations

from dataclasses import replace

from raftkv.raft.types import ConfState, StoreRecord
from raftkv.replica.recovery import Conflict, SurvivorFacts, find_conflict, has_every_write

CONF = ConfState((1, 2, 3), stores=tuple(StoreRecord(node, 10 * node, 5) for node in (1, 2, 3)))
ONE, TWO = (SurvivorFacts(node=node, store=10 * node, last_index=5) for node in (1, 2))


def test_two_known_histories_are_not_compared() -> None:
    assert find_conflict([SurvivorFacts(history=history) for history in (0, 7, 0, 7)]) is None
    assert find_conflict([SurvivorFacts(history=history) for history in (0, 7, 8)]) == Conflict("history", 2, 1)


def test_a_majority_needs_whole_stores_in_both_halves_of_a_joint_change() -> None:
    assert has_every_write([ONE, TWO], CONF, conf_changes_follow=False)
    assert not has_every_write([ONE, replace(TWO, last_index=4)], CONF, conf_changes_follow=False)
    assert not has_every_write([ONE, TWO], replace(CONF, outgoing=(1, 3)), conf_changes_follow=False)
    assert not has_every_write([ONE, TWO], replace(CONF, stores=()), conf_changes_follow=False)


def test_a_damaged_survivor_is_named_beside_another_one_and_may_be_used_alone() -> None:
    damaged = replace(ONE, is_damaged=True)
    assert find_conflict([damaged]) is None
    assert find_conflict([damaged, TWO]) == Conflict("damaged", 0, other=1)
    assert find_conflict([TWO, damaged]) == Conflict("damaged", 1, other=0)
