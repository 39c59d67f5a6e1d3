"""The rules of `recover` that tests/unit/server/recovery/test_recover.py does not reach with files.

A *survivor* is a data directory of a lost cluster, and its *lineage* is the ID of the bootstrap or restore that it
stems from, or 0 if that is unknown. `Conflict(reason, position, other)` names two survivors by their positions.
"""

from __future__ import annotations

from dataclasses import replace

from raftkv.raft.types import ConfState, DirectoryRecord
from raftkv.replica.recovery import Conflict, SurvivorFacts, find_conflict, has_every_write

# Each of three voters has a data directory on record, which is known to have reached index 5.
CONF = ConfState((1, 2, 3), directories=tuple(DirectoryRecord(node, 10 * node, 5) for node in (1, 2, 3)))
ONE = SurvivorFacts(node=1, directory=10, last_index=5)
TWO = SurvivorFacts(node=2, directory=20, last_index=5)


def test_two_known_histories_are_not_compared() -> None:
    """An unknown lineage conflicts with none, but the lineages 7 and 8 conflict."""
    assert find_conflict([SurvivorFacts(lineage=lineage) for lineage in (0, 7, 0, 7)]) is None
    assert find_conflict([SurvivorFacts(lineage=lineage) for lineage in (0, 7, 8)]) == Conflict("history", 2, 1)


def test_a_majority_needs_whole_stores_in_both_halves_of_a_joint_change() -> None:
    assert has_every_write([ONE, TWO], CONF, conf_changes_follow=False)
    # A directory that ends before its recorded index has lost entries, and does not count.
    assert not has_every_write([ONE, replace(TWO, last_index=4)], CONF, conf_changes_follow=False)
    # The outgoing voters need node 3 for their majority.
    assert not has_every_write([ONE, TWO], replace(CONF, outgoing=(1, 3)), conf_changes_follow=False)
    # Without records, no directory is known to be whole.
    assert not has_every_write([ONE, TWO], replace(CONF, directories=()), conf_changes_follow=False)


def test_a_damaged_survivor_is_named_beside_another_one_and_may_be_used_alone() -> None:
    damaged = replace(ONE, is_damaged=True)
    assert find_conflict([damaged]) is None
    assert find_conflict([damaged, TWO]) == Conflict("damaged", 0, other=1)
    assert find_conflict([TWO, damaged]) == Conflict("damaged", 1, other=0)
