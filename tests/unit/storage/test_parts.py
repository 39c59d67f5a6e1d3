"""A state is rewritten in parts, each of which takes no more space than was announced."""

from __future__ import annotations

import random
import re
from contextlib import closing

import pytest

from raftkv.storage.leveldb.engine import AFTER_EVERY_KEY
from raftkv.storage.state_store import StateStore

MIB = 1 << 20


def compactions(state):
    """The bytes that each of LevelDB's compactions has written, according to its own log."""
    return [int(size) for size in re.findall(r"Compacted .* => (\d+) bytes", (state.path / "LOG").read_text())]


@pytest.mark.slow
@pytest.mark.parametrize("prefix", [b"r", b"c/a/long/prefix/that/all/keys/share/"], ids=["records", "keys"])
def test_unevenly_sized_data_is_divided_by_its_size(tmp_path, prefix):
    with closing(StateStore.open(tmp_path, create=True)) as state:
        for number in range(2000):
            value = random.randbytes(MIB // 2 if number < 140 else 1)
            state.write([(b"a", b"head"), (prefix + number.to_bytes(8), value)], ())
        state.compact(b"b", b"b")  # waits for LevelDB's own compactions
        before, start, parts = list(state.iterate(b"", None)), b"", 0
        while start != AFTER_EVERY_KEY:
            stop, announced_bytes = state.next_part(start, 8 * MIB)
            earlier = len(compactions(state))
            state.compact(start, stop)
            assert max(compactions(state)[earlier:]) <= announced_bytes < 60 * MIB
            start, parts = stop, parts + 1
        assert 8 <= parts <= 13
        assert list(state.iterate(b"", None)) == before
