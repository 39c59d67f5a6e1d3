"""An error about a damaged state names the store and the fault, but no key or value, because the node logs it."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from raftkv.server.logs.exceptions import describe_exception
from raftkv.storage.checksum import crc32c
from raftkv.storage.errors import DAMAGE_ADVICE, CorruptRecord, StoreDamaged
from raftkv.storage.state_store import StateStore
from raftkv.storage.surviving import errors_naming_original

SECRET = "hunter2"
KEY = f"c{SECRET}".encode()
VALUE = f"value of {SECRET}".encode()

WORKER = f"""
from raftkv.storage import snapshot_worker
snapshot_worker.main({{"look-up": lambda: {{}}[{KEY!r}]}})
"""


def state_with_flipped_bit(path: Path, offset: int, *, fools_leveldb: bool) -> StateStore:
    """Open a state whose only record is damaged at `offset` from the end of its key.

    With `fools_leveldb`, the block's checksum matches, as it does if the bit has flipped in memory.
    """
    for puts in ([(KEY, VALUE)], []):  # the second opening turns the write into a table
        with closing(StateStore.open(path, create=True)) as state:
            state.write(puts, ())
    (table,) = path.glob("*.ldb")
    content = bytearray(table.read_bytes())
    # The value is followed by its checksum (4), the block's restart array (8) and its compression type (1).
    block_end = content.index(VALUE) + len(VALUE) + 13
    content[content.index(KEY) + len(KEY) + offset] ^= 0x10
    if fools_leveldb:
        checksum = crc32c(bytes(content[:block_end]))
        masked = ((checksum >> 15 | checksum << 17) + 0xA282EAD8) & 0xFFFFFFFF
        content[block_end : block_end + 4] = masked.to_bytes(4, "little")
    table.write_bytes(content)
    state = StateStore.open(path, create=False)
    # Without a later write, LevelDB would take an invalid type for a newer entry.
    state.write([(b"a", b"")], ())
    return state


def get(state: StateStore) -> object:
    return state.get(KEY)


def iterate(state: StateStore) -> object:
    return list(state.iterate(KEY, None))


def get_in_view(state: StateStore) -> object:
    with closing(state.view()) as view:
        return view.get(KEY)


def iterate_in_view(state: StateStore) -> object:
    with closing(state.view()) as view:
        return list(view.iterate(KEY, None))


def assert_quotes_nothing(error: Exception) -> None:
    text = f"{error} {error!r} {json.dumps(describe_exception(error))}"
    assert SECRET not in text
    assert SECRET.encode().hex() not in text


@pytest.mark.parametrize("read", [get, iterate, get_in_view, iterate_in_view])
@pytest.mark.parametrize(
    ("offset", "fools_leveldb", "fault"),
    [(8, False, "block checksum mismatch"), (8, True, "checksum does not match"), (0, True, "corrupted .*key")],
    ids=["block", "value", "type of the entry"],
)
def test_a_failed_read_quotes_no_key(
    tmp_path: Path, read: Callable[[StateStore], object], offset: int, fools_leveldb: bool, fault: str
) -> None:
    """The offset 0 damages the entry's type, which follows the key in a table. The offset 8 damages the value."""
    with closing(state_with_flipped_bit(tmp_path / "state-1", offset, fools_leveldb=fools_leveldb)) as state:
        with pytest.raises(CorruptRecord, match=f"state-1: .*{fault}") as caught:
            read(state)
        # The event and the condition `replica_damaged` quote this fault.
        assert SECRET not in state.damage.fault
    assert_quotes_nothing(caught.value)
    assert DAMAGE_ADVICE in str(caught.value)


def test_a_failed_read_of_a_preserved_directory_quotes_no_key(tmp_path: Path) -> None:
    """The event `lost_writes_unknown` quotes this error."""
    with (
        closing(state_with_flipped_bit(tmp_path / "copy", 8, fools_leveldb=True)) as state,
        pytest.raises(StoreDamaged, match=r"original: .*checksum does not match") as caught,
        errors_naming_original(tmp_path / "copy", tmp_path / "original"),
    ):
        state.get(KEY)
    assert_quotes_nothing(caught.value)


def test_a_worker_reports_an_unexpected_error_without_its_message() -> None:
    command = [sys.executable, "-c", WORKER, "look-up"]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True) as worker:
        assert worker.stdin is not None
        assert worker.stdout is not None
        # The worker's stdin stays open, because the worker would otherwise exit.
        print("{}", file=worker.stdin, flush=True)
        output = worker.stdout.read()
    assert SECRET not in output
    assert json.loads(output)["fault"] == "KeyError"
