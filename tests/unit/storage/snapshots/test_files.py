"""Snapshots from disk to disk: complete or not at all. `test_assembly.py` tests how little data a transfer needs.

The sender's *spool* writes a state into a snapshot file, whose size is a multiple of 512. Its id is the index, the term
and the start of its digest, in 16 hex digits each. The receiver writes what it has requested to `incoming/<id>.part`.
`finish` builds the state in the next folder `state-<n>`, freeing the file's space as it goes, and returns the folder's
name.

The files and databases are real. `transfer` stands for the network, and returns the number of bytes that it has sent.
`image` copies a directory as a kill would leave it.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.raft.types import ConfState, HardState, SnapshotMeta
from raftkv.state.store import MemoryStore
from raftkv.storage.data_dir import remove_leftovers
from raftkv.storage.errors import SnapshotFailed, SyncFailed
from raftkv.storage.snapshots import received_file
from raftkv.storage.snapshots.assembly import AssembledSnapshot
from raftkv.storage.snapshots.files import SnapshotFile, SnapshotSpool
from raftkv.storage.snapshots.format import SnapshotParser
from raftkv.storage.state_store import STATE_OPTIONS, StateStore
from tests.unit.storage.snapshots.transfers import transfer
from tests.unit.storage.stores import flip, image, new_log, open_log

META = SnapshotMeta(120, 7, ConfState((1, 2, 3), (2, 3, 4), (9,), (3,), auto_leave=True))


@pytest.fixture
def content() -> dict[bytes, bytes]:
    pairs = {b"%05d" % number: os.urandom(number % 700) for number in range(2000)}
    return pairs | {b"": b"empty key", b"big": os.urandom(300_000), b"\xff" * 40: b""}


@pytest.fixture
def state(tmp_path: Path, content: dict[bytes, bytes]) -> Iterator[StateStore]:
    with closing(StateStore.open(tmp_path / "sender" / "state-1", create=True)) as store:
        store.write(content.items(), ())
        yield store


def parsed(path: Path) -> SnapshotFile:
    with path.open("rb") as file:
        list(parser := SnapshotParser(file))
        return SnapshotFile(path, parser.meta, file.tell(), parser.digest)


@pytest.fixture
def spool(tmp_path: Path) -> SnapshotSpool:
    return SnapshotSpool(tmp_path / "sender" / "snapshots")


@pytest.fixture
def file(state: StateStore, spool: SnapshotSpool) -> SnapshotFile:
    with closing(state.view()) as view:
        return spool.create(view, META)


@pytest.fixture
def receiver(tmp_path: Path) -> Path:
    """Return the data directory of a node whose current state is `state-1`."""
    directory = tmp_path / "receiver"
    (directory / "state-1").mkdir(parents=True)
    return directory


def incoming(receiver: Path, file: SnapshotFile) -> AssembledSnapshot:
    """Begin or resume receiving `file` on a node whose state is empty."""
    return AssembledSnapshot.open(receiver, file.snapshot_id, file.meta, file.size, file.blocks(), MemoryStore())


def pairs_in(directory: Path) -> dict[bytes, bytes]:
    with closing(StateStore.open(directory, create=False)) as store:
        return dict(store.iterate(b"", None))


def test_a_state_arrives(file: SnapshotFile, receiver: Path, content: dict[bytes, bytes]) -> None:
    receiving = incoming(receiver, file)
    transfer(file, receiving)
    name = receiving.finish()
    assert name == "state-2"
    assert pairs_in(receiver / name) == content
    assert list((receiver / "incoming").iterdir()) == []
    assert sorted(path.name for path in receiver.iterdir()) == ["incoming", "owns-state-2", "state-1", "state-2"]


def test_an_empty_state_arrives(tmp_path: Path, spool: SnapshotSpool, receiver: Path) -> None:
    file = spool.create(MemoryStore().view(), META)
    assert file.size % 512 == 0
    receiving = incoming(receiver, file)
    transfer(file, receiving)
    assert pairs_in(receiver / receiving.finish()) == {}


def test_a_snapshot_has_no_later_writes(state: StateStore, spool: SnapshotSpool, content: dict[bytes, bytes]) -> None:
    class ViewDuringWrites:
        """A view during which the state changes with every record that is read."""

        def __init__(self) -> None:
            self.view = state.view()

        def iterate(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
            for key, value in self.view.iterate(start, stop):
                state.write([(key + b"!", b"new"), (key, b"changed")], [key + b"gone"])
                yield key, value

    busy = ViewDuringWrites()
    file = spool.create(busy, META)
    busy.view.close()
    expected = MemoryStore()
    expected.write(content.items(), ())
    digest = file.digest
    assert spool.create(expected.view(), META).digest == digest


@settings(max_examples=30, deadline=None)
@given(st.dictionaries(st.binary(max_size=40), st.binary(max_size=2000), max_size=60))
def test_equal_states_give_equal_bytes(tmp_path_factory: pytest.TempPathFactory, pairs: dict[bytes, bytes]) -> None:
    directory = tmp_path_factory.mktemp("equal")
    files = []
    for number, items in enumerate((list(pairs.items()), list(reversed(pairs.items())))):
        store = MemoryStore()
        for item in items:
            store.write([item], ())
        files.append(SnapshotSpool(directory / str(number)).create(store.view(), META))
    assert files[0].path.read_bytes() == files[1].path.read_bytes()
    assert files[0].snapshot_id == files[1].snapshot_id
    assert files[0].size % 512 == 0
    again = parsed(files[0].path)
    assert again.meta == META
    assert again.size == files[0].size
    assert again.digest == files[0].digest
    shutil.rmtree(directory)


def test_a_restarted_sender_goes_on_with_the_same_bytes(
    state: StateStore, file: SnapshotFile, receiver: Path, content: dict[bytes, bytes]
) -> None:
    receiving = incoming(receiver, file)
    transfer(file, receiving, file.size // 2)
    again = SnapshotSpool(file.path.parent).create(state, META)
    assert again.snapshot_id == file.snapshot_id
    assert again.meta == META
    assert again.size == file.size
    receiving.release()
    receiving = incoming(receiver, again)
    assert transfer(again, receiving) < file.size
    assert pairs_in(receiver / receiving.finish()) == content


def test_a_spool_keeps_only_the_newest_snapshot_of_its_process(
    state: StateStore, spool: SnapshotSpool, file: SnapshotFile
) -> None:
    directory = file.path.parent
    newer = spool.create(state, SnapshotMeta(121, 7, META.conf))
    assert list(directory.iterdir()) == [newer.path]
    # A transfer that is under way can still read the removed file.
    assert file.read(0, 8).data == b"rkvSNAP1"
    # A new spool, as after a restart, removes all earlier files.
    (directory / "00000000000000ff-0000000000000009.tmp").write_bytes(b"half")
    assert SnapshotSpool(directory).latest() is None
    assert list(directory.iterdir()) == []


def test_a_spool_may_be_dropped(spool: SnapshotSpool, file: SnapshotFile) -> None:
    spool.discard()
    assert spool.latest() is None
    assert not file.path.exists()
    spool.discard()


def test_an_incomplete_snapshot_is_refused(file: SnapshotFile, receiver: Path) -> None:
    receiving = incoming(receiver, file)
    receiving.next_wants()
    with pytest.raises(SnapshotFailed, match="have not arrived"):
        receiving.finish()


@pytest.mark.parametrize("part", [0.0, 0.001, 0.1, 0.5, 0.9, 0.9999])
def test_a_snapshot_that_went_bad_on_the_disk_is_refused(file: SnapshotFile, receiver: Path, part: float) -> None:
    receiving = incoming(receiver, file)
    transfer(file, receiving)
    (stored,) = (receiver / "incoming").glob("*.part")
    flip(stored, int(file.size * part))
    with pytest.raises(SnapshotFailed):
        receiving.finish()
    assert sorted(path.name for path in receiver.iterdir()) == ["incoming", "state-1"]
    # The damaged file is gone, so the next transfer starts from the beginning.
    again = incoming(receiver, file)
    assert transfer(file, again) == file.size
    again.finish()


def test_every_byte_of_a_snapshot_file_counts(tmp_path: Path) -> None:
    store = MemoryStore()
    store.write([(b"k%d" % number, b"value") for number in range(20)], ())
    file = SnapshotSpool(tmp_path).create(store.view(), META)
    whole = file.path.read_bytes()
    damaged = tmp_path / "damaged"
    for offset in range(0, len(whole), 3):
        content = bytearray(whole)
        content[offset] ^= 1 << offset % 8
        damaged.write_bytes(bytes(content))
        with pytest.raises(SnapshotFailed):
            parsed(damaged)
    for length in range(0, len(whole), 29):
        damaged.write_bytes(whole[:length])
        with pytest.raises(SnapshotFailed):
            parsed(damaged)
    damaged.write_bytes(whole + b"x")
    with pytest.raises(SnapshotFailed, match="unexpected data after"):
        parsed(damaged)


ID = f"{120:016x}-{7:016x}-{'ab' * 8}".encode()


@pytest.mark.parametrize(
    ("snapshot_id", "total", "fault"),
    [
        (b"", 512, "is not a valid id"),
        (b"../../etc/passwd", 512, "is not a valid id"),
        (ID.replace(b"-", b"/"), 512, "is not a valid id"),
        (ID + b"\n", 512, "is not a valid id"),
        (ID[:-1] + b"\xff", 512, "is not a valid id"),
        (b"0" + ID[:-1], 512, "is not a valid id"),
        (f"{121:016x}".encode() + ID[16:], 512, "is not a valid id for a snapshot at index 120"),
        (ID, 0, "not a positive multiple"),
        (ID, -512, "not a positive multiple"),
        (ID, 513, "not a positive multiple"),
    ],
)
def test_an_invalid_announcement_is_refused(receiver: Path, snapshot_id: bytes, total: int, fault: str) -> None:
    with pytest.raises(SnapshotFailed, match=fault):
        AssembledSnapshot.open(receiver, snapshot_id, META, total, b"", MemoryStore())
    assert not list((receiver / "incoming").glob("*"))


def test_a_snapshot_must_match_its_announcement(file: SnapshotFile, receiver: Path) -> None:
    for wrong_id, wrong_meta, fault in (
        (file.snapshot_id[:34] + b"0" * 16, META, "digest is not the one"),
        (file.snapshot_id, SnapshotMeta(120, 7, ConfState((1,))), "metadata differs"),
    ):
        receiving = AssembledSnapshot.open(receiver, wrong_id, wrong_meta, file.size, file.blocks(), MemoryStore())
        transfer(file, receiving)
        with pytest.raises(SnapshotFailed, match=fault):
            receiving.finish()


def test_reads_outside_the_file_are_refused(file: SnapshotFile) -> None:
    for offset in (-1, file.size, 1 << 62):
        with pytest.raises(SnapshotFailed, match="is not within"):
            file.read(offset, 10)
    assert len(file.read(file.size - 5, 100).data) == 5
    with file.path.open("r+b") as opened:
        opened.truncate(1000)
    with pytest.raises(SnapshotFailed, match="ends at 1000"):
        file.read(500, 1000)
    file.close()


def test_a_full_disk_ends_the_transfer_and_not_the_node(
    file: SnapshotFile, receiver: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`SnapshotFailed` only ends the transfer, whereas `SyncFailed` in a test below stops the node."""
    receiving = incoming(receiver, file)

    def full(*_: object) -> int:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "pwrite", full)
    with pytest.raises(SnapshotFailed, match="No space left"):
        transfer(file, receiving)
    assert list((receiver / "incoming").iterdir()) == []


def test_a_full_disk_leaves_no_half_spool(state: StateStore, spool: SnapshotSpool, file: SnapshotFile) -> None:
    class ViewOnFullDisk:
        def iterate(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
            yield b"a", b"b"
            raise OSError(28, "No space left on device")

    with pytest.raises(SnapshotFailed, match="No space left"):
        spool.create(ViewOnFullDisk(), SnapshotMeta(500, 9, META.conf))
    assert spool.latest() is file
    assert list(file.path.parent.iterdir()) == [file.path]


def test_a_failing_disk_stops_the_node(file: SnapshotFile, receiver: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    receiving = incoming(receiver, file)
    transfer(file, receiving)

    def fail(directory: Path) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(received_file, "sync_directory", fail)
    with pytest.raises(SyncFailed, match="Input/output error"):
        receiving.finish()


def test_the_switch_to_an_installed_state_is_atomic(
    tmp_path: Path, file: SnapshotFile, content: dict[bytes, bytes]
) -> None:
    """A node killed before `LogStore.install` has its old log and state, and one killed after it the new ones."""
    data_dir = tmp_path / "node"
    log = new_log(data_dir)
    # A node's start claims its state in this way.
    remove_leftovers(data_dir, log.state_name)
    StateStore.open(data_dir / log.state_name, create=True).close()
    receiving = incoming(data_dir, file)
    transfer(file, receiving)
    name = receiving.finish()
    before = image(data_dir, tmp_path / "before")
    log.install(META, HardState(8, 0, META.index), name)
    after = image(data_dir, tmp_path / "after")
    log.close()

    log = open_log(before)
    assert log.state_name == "state-1"
    assert log.last_index() == 0
    assert remove_leftovers(before, log.state_name) == ["state-2"]
    assert pairs_in(before / log.state_name) == {}
    log.close()

    log = open_log(after)
    assert log.state_name == "state-2"
    assert log.first_index() == META.index + 1
    assert log.snapshot() == META
    assert remove_leftovers(after, log.state_name) == ["state-1"]
    assert pairs_in(after / log.state_name) == content
    log.close()


def test_a_receiver_killed_while_building_builds_again(
    tmp_path: Path, file: SnapshotFile, receiver: Path, content: dict[bytes, bytes]
) -> None:
    receiving = incoming(receiver, file)
    transfer(file, receiving)
    killed = image(receiver, tmp_path / "killed")
    remove_leftovers(killed, "state-1")
    receiving.finish()
    half = killed / "state-2.tmp"
    StateStore.open(half, create=True).close()
    again = incoming(killed, file)
    # Only the header and the trailer are sent again.
    assert transfer(file, again) < 1024
    name = again.finish()
    assert pairs_in(killed / name) == content
    assert remove_leftovers(killed, name) == ["state-1", "state-2.tmp"]


def test_the_file_gives_its_room_to_the_state(
    tmp_path: Path, file: SnapshotFile, receiver: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The received file shrinks while the state is built, so both together never take much more space than one."""
    monkeypatch.setattr(received_file, "FREE_STEP_BYTES", file.size // 10)
    receiving = incoming(receiver, file)
    transfer(file, receiving)
    left: list[int] = []
    write = StateStore.write

    def watched(self: StateStore, *batch: Any) -> None:
        left.append(sum(path.stat().st_blocks * 512 for path in (receiver / "incoming").glob("*.part")))
        write(self, *batch)

    monkeypatch.setattr(StateStore, "write", watched)
    receiving.finish()
    assert left == sorted(left, reverse=True)
    assert left[-1] < file.size / 3 < left[0]


def test_a_received_state_is_synced(tmp_path: Path, file: SnapshotFile, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each of LevelDB's write-ahead files is cut to its synced length, as by a power cut. The state is still whole."""
    synced: dict[int, int] = {}

    def record(descriptor: int) -> None:
        found = os.fstat(descriptor)
        synced[found.st_ino] = found.st_size

    receiving = incoming(tmp_path / "receiver", file)
    transfer(file, receiving)
    monkeypatch.setattr(os, "fsync", record)
    # With the larger memtable of these options, nothing reaches a table.
    monkeypatch.setattr(received_file, "BUILD_OPTIONS", STATE_OPTIONS)
    directory = tmp_path / "receiver" / receiving.finish()
    assert directory.parent.stat().st_ino in synced
    for log in directory.glob("*.log"):
        os.truncate(log, synced.get(log.stat().st_ino, 0))
    with closing(StateStore.open(directory, create=False)) as made, file.path.open("rb") as sent:
        assert list(made.iterate(b"", None)) == [record for block in SnapshotParser(sent) for record in block]


@pytest.mark.parametrize("offset", [0, 100_000, -33, -1])
def test_a_file_that_has_changed_fails_its_verification(file: SnapshotFile, offset: int) -> None:
    file.verify()
    flip(file.path, offset)
    with pytest.raises(SnapshotFailed, match="has changed"):
        file.verify()
