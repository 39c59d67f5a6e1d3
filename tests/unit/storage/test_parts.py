"""A state is rewritten in parts, each of which takes no more space than was announced.

`next_part(start, size)` returns the end of a key range of about that size, and the free space that compacting it needs.
That space includes up to 44 MiB for the neighbouring tables that LevelDB may rewrite.
"""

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
    """Nearly all of 70 MiB lie in the first 140 of 2,000 keys. Parts of 8 MiB must still give about nine parts."""
    with closing(StateStore.open(tmp_path, create=True)) as state:
        for number in range(2000):
            value = random.randbytes(MIB // 2 if number < 140 else 1)
            state.write([(b"a", b"head"), (prefix + number.to_bytes(8), value)], ())
        # Compacting an empty range waits for LevelDB's own compactions.
        state.compact(b"b", b"b")
        before = list(state.iterate(b"", None))
        start = b""
        parts = 0
        while start != AFTER_EVERY_KEY:
            stop, announced_bytes = state.next_part(start, 8 * MIB)
            earlier = len(compactions(state))
            state.compact(start, stop)
            assert max(compactions(state)[earlier:]) <= announced_bytes < 60 * MIB
            start = stop
            parts = parts + 1
        assert 8 <= parts <= 13
        assert list(state.iterate(b"", None)) == before
