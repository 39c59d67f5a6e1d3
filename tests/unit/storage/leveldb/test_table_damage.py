"""Whichever byte of a table goes bad, and whenever, a read gives the right answer or an error."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.settings.config import NodeConfig
from raftkv.storage.errors import CorruptRecord
from raftkv.storage.state_store import STATE_OPTIONS, StateStore

OPTIONS = replace(STATE_OPTIONS, block_bytes=1024)
NEW = {b"k%d" % number: b"new" * 120 for number in range(8)}


def prepare(path: Path) -> Path:
    """Make a state in which a table of several blocks replaces and deletes older values. Return that table."""
    for puts, deletes in (({b"k1": b"old", b"k7": b"old", b"k9": b"old"}, ()), (NEW, (b"k9",)), ({}, ())):
        # Each opening turns the previous write into a table.
        with closing(StateStore.open(path, create=True, options=OPTIONS)) as state:
            state.write(puts.items(), deletes)
    return max(path.glob("*.ldb"))


def reads(state: StateStore) -> Iterator[tuple[Callable[[], object], object]]:
    """Yield every kind of read, each with its right answer."""

    def listed(start: bytes, stop: bytes | None, reverse: bool) -> object:
        return list(state.iterate(start, stop, reverse=reverse))

    with closing(state.view()) as view:
        for key in (*NEW, b"k9"):
            yield partial(state.get, key), NEW.get(key)
            yield partial(view.get, key), NEW.get(key)
            for start, stop in ((key, None), (key, key + b"0"), (b"", key)):
                pairs = [pair for pair in NEW.items() if start <= pair[0] < (stop or b"z")]
                yield partial(listed, start, stop, False), pairs
                yield partial(listed, start, stop, True), pairs[::-1]
                yield lambda span=(start, stop): list(view.iterate(*span)), pairs


def damage_everywhere(directory: Path, *, while_open: bool) -> None:
    """Damage one byte of the table at a time, before or after the state is opened, and try every read.

    The opening or a read may raise `CorruptRecord`, but no read may give a wrong answer.
    """
    table = prepare(directory / "whole")
    content = table.read_bytes()
    # The Bloom filter, the index and the footer lie behind this offset, and each of their bytes is tried.
    end = len(content) - 220
    noticed = 0
    for offset in (*range(0, end, 101), *range(end, len(content))):
        copy = shutil.copytree(table.parent, directory / "copy")
        damaged = content[:offset] + bytes((content[offset] ^ 0x11,)) + content[offset + 1 :]
        (copy / table.name).write_bytes(content if while_open else damaged)
        with (
            suppress(CorruptRecord),
            closing(StateStore.open(copy, create=False, options=OPTIONS)) as state,
        ):
            with (copy / table.name).open("r+b") as file:
                file.write(damaged)
            for read, right in reads(state):
                try:
                    assert read() == right, (offset, read)
                except CorruptRecord:
                    noticed += 1
        shutil.rmtree(copy)
    assert noticed or not while_open


@pytest.mark.slow
def test_damage_before_a_table_is_opened(tmp_path: Path) -> None:
    damage_everywhere(tmp_path, while_open=False)


@pytest.mark.slow
def test_damage_to_an_open_table(tmp_path: Path) -> None:
    """This runs the end of this file in a new process, which first opens its storage as a node does.

    That step stops LevelDB from mapping tables into memory, where later damage to an index would go unverified.
    """
    subprocess.run([sys.executable, __file__, tmp_path], check=True, timeout=100)


@pytest.mark.parametrize("reverse", [False, True])
def test_damage_is_not_taken_for_the_end(tmp_path: Path, reverse: bool) -> None:
    """The last block that the iteration reaches is damaged. The iteration must fail instead of ending early."""
    for puts in (NEW, {}):
        with closing(StateStore.open(tmp_path, create=True, options=OPTIONS)) as state:
            state.write(puts.items(), ())
    (table,) = tmp_path.glob("*.ldb")
    content = bytearray(table.read_bytes())
    content[content.index(b"new") if reverse else content.rindex(b"new")] ^= 1
    table.write_bytes(content)
    with closing(StateStore.open(tmp_path, create=False)) as state, closing(state.view()) as view:
        with pytest.raises(CorruptRecord):
            list(state.iterate(b"", None, reverse=reverse))
        with pytest.raises(CorruptRecord):
            list(view.iterate(b"", None, reverse=reverse))


if __name__ == "__main__":
    storage = NodeStorage(NodeConfig(name="n1", data_dir=Path(sys.argv[1]) / "node"))
    damage_everywhere(Path(sys.argv[1]), while_open=True)
