"""A state remembers damage, and keeps LevelDB's compactions away from it.

After a compaction has met damage, LevelDB accepts no more writes.
"""

import errno
import os
from contextlib import closing

import pytest

from raftkv.common.unreadable import Unreadable
from raftkv.storage.state_damage import StateDamage
from raftkv.storage.state_store import StateStore
from tests.support.tables import flip_bit


@pytest.fixture
def state(tmp_path):
    """Return an open state with the keys a, b and c in a table, in which one bit of b's value is flipped."""
    with closing(StateStore.open(tmp_path, create=True)) as state:
        state.write([(key, key * 9000) for key in (b"a", b"b", b"c")], ())
        state.compact()
        flip_bit(tmp_path, b"b" * 9000)
        yield state


def test_known_damage_is_not_compacted_so_writes_go_on(state):
    """Once a read finds the damage, `compact_prefixes` does nothing and `compact` refuses. The last write works."""
    with pytest.raises(Unreadable):
        state.get(b"b")
    state.write([(b"b2", b"")], ())
    state.compact_prefixes([b"b"])
    with pytest.raises(Unreadable):
        state.compact()
    state.write([(b"d", b"")], ())


def test_damage_that_a_compaction_has_met_is_reported_and_known_at_the_next_start(state, tmp_path):
    with pytest.raises(Unreadable):
        state.compact()
    state.close()
    with closing(StateStore.open(tmp_path, create=False)) as reopened:
        assert "LevelDB compaction" in reopened.damage.fault


def test_a_lack_of_descriptors_is_no_damage(tmp_path):
    """`found` turns LevelDB's message into the error to raise, and records a fault only if the files are damaged."""
    damage = StateDamage(tmp_path)
    assert not isinstance(damage.found(b"k", f"IO error: 5.ldb: {os.strerror(errno.EMFILE)}"), Unreadable)
    assert not damage.fault
