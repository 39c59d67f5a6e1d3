"""The state on disk: what `sync` guarantees, and that a power loss leaves a prefix of the history without gaps.

The state is a real LevelDB whose writes are not synced. A *log file* here is one of LevelDB's write-ahead files.
`write_numbers(store, first, count)` makes numbered writes, each of which also sets the key `last`. `history` opens a
state, checks that it has the first writes without a gap, and returns their number. `two_logs` builds a state by hand
from two log files, and `numbers(first, count)` gives the writes for one of them.

`image` copies the files of an open store as a kill would leave them. `cut` removes the last bytes of a file, and `flip`
flips a bit.
"""

from __future__ import annotations

import errno
import itertools
import os
import shutil
import threading
import weakref
from contextlib import suppress
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from raftkv.common.own_files import claim_folder
from raftkv.storage import state_store
from raftkv.storage.data_dir import next_state_name, remove_leftovers
from raftkv.storage.errors import (
    CorruptRecord,
    StoreDamaged,
    StoreMissing,
    StoreUnusable,
    SyncFailed,
    WriteFailed,
)
from raftkv.storage.leveldb.binding import leveldb
from raftkv.storage.leveldb.engine import AFTER_EVERY_KEY, Engine, EngineOptions
from raftkv.storage.leveldb.files import log_files, oldest_needed_log
from raftkv.storage.leveldb.log_format import read_log
from raftkv.storage.state_store import StateStore
from tests.unit.storage.leveldb_writer import batch, write_log
from tests.unit.storage.numbered_writes import history, numbers, two_logs, write_numbers
from tests.unit.storage.stores import cut, flip, image, newest_log_file

SMALL = EngineOptions(write_buffer_bytes=64 << 10, bloom_filter_bits=10)


def test_everything_is_there_after_a_kill(tmp_path: Path) -> None:
    store = StateStore.open(tmp_path / "state-1", create=True)
    write_numbers(store, 0, 50)
    left = image(tmp_path / "state-1", tmp_path / "left")
    store.close()
    assert history(left) == 50
    assert history(tmp_path / "state-1") == 50


def test_a_state_is_created_only_on_request(tmp_path: Path) -> None:
    with pytest.raises(StoreMissing):
        StateStore.open(tmp_path / "state-1", create=False)


def test_sync_covers_every_log_file_that_leveldb_still_needs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Including the log of a memtable that is being turned into a table, which LevelDB's own sync leaves out."""
    path = tmp_path / "state-1"
    StateStore.open(path, create=True).close()
    store = StateStore.open(path, create=False)
    write_numbers(store, 0, 5)
    (current,) = log_files(path)
    older = path / "000002.log"
    older.write_bytes(b"")
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.fstat(fd).st_ino))
    store.sync()
    # The oldest file is synced first, and the directory last.
    assert synced == [each.stat().st_ino for each in (older, current, path)]
    store.close()


@pytest.mark.slow
def test_sync_while_log_files_come_and_go(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_store, "STATE_OPTIONS", SMALL)
    store = StateStore.open(tmp_path / "state-1", create=True)
    ended = threading.Event()
    failures: list[BaseException] = []

    def sync() -> None:
        while not ended.is_set():
            try:
                store.sync()
            except WriteFailed as error:
                failures.append(error)

    syncing = threading.Thread(target=sync)
    syncing.start()
    first = log_files(tmp_path / "state-1")[-1].name
    write_numbers(store, 0, 20_000)
    ended.set()
    syncing.join()
    assert not failures
    # The test has indeed made LevelDB switch to new log files.
    assert log_files(tmp_path / "state-1")[-1].name > first
    left = image(tmp_path / "state-1", tmp_path / "left")
    store.close()
    assert history(left) == 20_000


@pytest.mark.parametrize("lost", [1, 40, 500, 2_000, 1 << 20])
def test_an_unsynced_end_may_be_lost(tmp_path: Path, lost: int) -> None:
    """Cutting `lost` bytes off the log file loses the last writes.

    Only the largest cut removes the whole file's content.
    """
    store = StateStore.open(tmp_path / "state-1", create=True)
    write_numbers(store, 0, 20)
    left = image(tmp_path / "state-1", tmp_path / "left")
    store.close()
    cut(newest_log_file(left), lost)
    found = history(left)
    assert found < 20
    assert (found == 0) == (lost == 1 << 20)


@pytest.mark.parametrize("at", [0.2, 0.5, 0.99])
def test_a_page_that_was_not_written_back_ends_the_history(tmp_path: Path, at: float) -> None:
    """The file system may write a later page and lose an earlier one. LevelDB alone would refuse the whole state."""
    store = StateStore.open(tmp_path / "state-1", create=True)
    write_numbers(store, 0, 300)
    left = image(tmp_path / "state-1", tmp_path / "left")
    store.close()
    file = newest_log_file(left)
    content = bytearray(file.read_bytes())
    offset = int(len(content) * at) // 512 * 512
    content[offset : offset + 512] = bytes(len(content[offset : offset + 512]))
    file.write_bytes(bytes(content))
    with pytest.raises(leveldb.CorruptionError):
        leveldb.DB(str(image(left, tmp_path / "plain")), paranoid_checks=True)
    assert 0 < history(left) < 300


def test_zeros_within_a_write_end_the_history(tmp_path: Path) -> None:
    """The file has its full length, but the blocks after the first were never written."""
    store = StateStore.open(tmp_path / "state-1", create=True)
    write_numbers(store, 0, 2)
    write_numbers(store, 2, 1, value_bytes=100_000)
    left = image(tmp_path / "state-1", tmp_path / "left")
    store.close()
    file = newest_log_file(left)
    content = file.read_bytes()
    file.write_bytes(content[:32768] + bytes(len(content) - 32768))
    assert history(left) == 2


def test_two_log_files_that_follow_each_other(tmp_path: Path) -> None:
    two_logs(tmp_path / "state-1", numbers(0, 10), numbers(10, 10))
    assert history(tmp_path / "state-1") == 20


@pytest.mark.parametrize("kept", range(10))
def test_an_older_log_file_that_lost_its_end_takes_the_newer_along(tmp_path: Path, kept: int) -> None:
    """Without a sync, the older log may lose writes although the newer one keeps later ones.

    LevelDB alone would show the gap. The state drops the newer file's writes instead, and can be written again.
    """
    path = tmp_path / "state-1"
    two_logs(path, numbers(0, kept), numbers(10, 10))
    assert history(path) == kept
    store = StateStore.open(path, create=False)
    write_numbers(store, kept, 5)
    store.close()
    assert history(path) == kept + 5


def test_the_repair_says_what_it_cut(tmp_path: Path) -> None:
    two_logs(tmp_path / "state-1", numbers(0, 3), numbers(10, 10))
    store = StateStore.open(tmp_path / "state-1", create=False)
    assert store.repaired is not None
    # Each write takes two of LevelDB's sequence numbers, so the missing writes 3 to 9 are its numbers 7 to 20.
    assert "cut at offset 0: writes 7 to 20 are missing before it" in store.repaired
    store.close()


def test_an_older_log_file_that_is_gone_takes_the_newer_along(tmp_path: Path) -> None:
    path = tmp_path / "state-1"
    two_logs(path, numbers(0, 10), numbers(10, 10))
    log_files(path)[0].unlink()
    assert history(path) == 0


def test_a_log_file_that_leveldb_needs_no_more_does_not_matter(tmp_path: Path) -> None:
    path = tmp_path / "state-1"
    store = StateStore.open(path, create=True)
    write_numbers(store, 0, 30)
    store.compact()
    write_numbers(store, 30, 10)
    left = image(path, tmp_path / "left")
    store.close()
    # An obsolete log file comes back, because its removal was not durable.
    write_log(left / "000003.log", numbers(500, 3))
    needed = oldest_needed_log(left)
    assert needed is not None
    assert needed > 3
    assert history(left) == 40


@pytest.mark.slow
def test_power_losses_at_any_moment_leave_a_beginning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Images are taken while memtables are switched and tables are built. None loses a synced write.

    In each image, the log files lose a random part of their unsynced ends.
    """
    monkeypatch.setattr(state_store, "STATE_OPTIONS", SMALL)
    path = tmp_path / "state-1"
    store = StateStore.open(path, create=True)
    random = Random(7)
    synced = 0
    synced_sizes: dict[str, int] = {}
    for moment in range(60):
        write_numbers(store, moment * 50, 50, value_bytes=1200)
        if moment % 5 == 2:
            store.sync()
            synced = moment * 50 + 50
            for file in log_files(path):
                # A table may have replaced the file meanwhile.
                with suppress(FileNotFoundError):
                    synced_sizes[file.name] = file.stat().st_size
        left = image(path, tmp_path / f"left-{moment}")
        for file in log_files(left):
            size = file.stat().st_size
            cut(file, random.randint(0, size - synced_sizes.get(file.name, 0)))
        assert history(left) >= synced
    store.close()


def test_a_value_that_went_bad_is_noticed(tmp_path: Path) -> None:
    """Each stored value ends with a checksum of key and value. Every read detects a cut, changed or misplaced value."""
    store = StateStore.open(tmp_path / "state-1", create=True)
    store.write([(b"a", b"1"), (b"b", b"2"), (b"c", b"3")], ())
    stored = store._engine.get(b"b")
    assert stored is not None
    for bad in (b"", b"abc", stored[:-1] + b"\x00", b"3" + stored[1:], store._engine.get(b"a") or b""):
        raw = store._engine.batch(sync=False)
        raw.put(b"b", bad)
        store._engine.write(raw, sync=False)
        with pytest.raises(CorruptRecord, match=r"state-1: a record cannot be read: checksum does not match") as caught:
            store.get(b"b")
        assert caught.value.key == b"b"
        for reverse in (False, True):
            with pytest.raises(CorruptRecord, match="checksum does not match"):
                list(store.iterate(b"", None, reverse=reverse))
        view = store.view()
        with pytest.raises(CorruptRecord, match="checksum does not match"):
            view.get(b"b")
        view.close()
    assert store.get(b"a") == b"1"
    store.close()


def test_a_table_that_went_bad_is_noticed(tmp_path: Path) -> None:
    path = tmp_path / "state-1"
    store = StateStore.open(path, create=True)
    store.write([(b"%04d" % number, os.urandom(100)) for number in range(500)], ())
    store.compact()
    store.close()
    (table,) = path.glob("*.ldb")
    flip(table, table.stat().st_size // 2)
    store = StateStore.open(path, create=False)
    with pytest.raises(CorruptRecord):
        list(store.iterate(b"", None))
    with pytest.raises(CorruptRecord):
        [store.get(b"%04d" % number) for number in range(500)]
    store.close()


def test_a_torn_manifest_costs_nothing(tmp_path: Path) -> None:
    """The power fails while LevelDB appends the edit that replaces a log file by a table. The log file still counts."""
    path = tmp_path / "state-1"
    store = StateStore.open(path, create=True)
    write_numbers(store, 0, 10)
    store.sync()
    before = image(path, tmp_path / "before")
    store.compact()
    store.close()
    (manifest,) = before.glob("MANIFEST-*")
    edits = read_log(path / manifest.name).records
    # The torn record is the first edit that the compaction has added.
    torn = edits[len(read_log(manifest).records)]
    whole = (path / manifest.name).read_bytes()
    assert torn.end - torn.start > 20
    for kept in range(torn.start, torn.end):
        if not any(whole[kept : torn.end]):
            break  # the edit is complete, because its last bytes are zeros
        left = image(before, tmp_path / "left")
        (left / manifest.name).write_bytes(whole[:kept] + bytes(torn.end - kept))
        assert history(left) == 10
        shutil.rmtree(left)


def test_a_damaged_manifest_costs_no_log_file(tmp_path: Path) -> None:
    """A start that refuses a damaged manifest leaves the log files unchanged.

    The manifest names the oldest log file that is needed. Without that record, the present file would seem to follow a
    gap, and the repair would cut it.
    """
    path = tmp_path / "state-1"
    store = StateStore.open(path, create=True)
    write_numbers(store, 0, 10)
    store.compact()
    write_numbers(store, 10, 10)
    store.close()
    (manifest,) = path.glob("MANIFEST-*")
    for record in read_log(manifest).records[1:]:
        damaged = image(path, tmp_path / "damaged")
        flip(damaged / manifest.name, record.start + 10)
        before = {file.name: file.read_bytes() for file in log_files(damaged)}
        with pytest.raises(StoreDamaged):
            StateStore.open(damaged, create=False)
        assert {file.name: file.read_bytes() for file in log_files(damaged)} == before
        shutil.rmtree(damaged)


@pytest.mark.parametrize("damage", ["manifest", "current", "table"])
def test_a_damaged_state_is_refused(tmp_path: Path, damage: str) -> None:
    path = tmp_path / "state-1"
    store = StateStore.open(path, create=True)
    write_numbers(store, 0, 10)
    store.compact()
    store.close()
    if damage == "manifest":
        (file,) = path.glob("MANIFEST-*")
        flip(file, file.stat().st_size // 2)
    elif damage == "current":
        (path / "CURRENT").unlink()
    else:
        (file,) = path.glob("*.ldb")
        file.unlink()
    with pytest.raises(StoreDamaged, match="`raftkv member replace NAME`"):
        StateStore.open(path, create=True)


def test_a_failed_sync_stops_every_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = StateStore.open(tmp_path / "state-1", create=True)
    write_numbers(store, 0, 3)

    def fail(descriptor: int) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(SyncFailed, match="Input/output error"):
        store.sync()
    monkeypatch.undo()
    for attempt in (store.sync, store.compact, lambda: store.write([(b"a", b"")], ())):
        with pytest.raises(SyncFailed):
            attempt()
    assert store.poisoned
    assert store.get(b"last") == b"%08d" % 2


def test_compaction_gives_space_back(tmp_path: Path) -> None:
    store = StateStore.open(tmp_path / "state-1", create=True)
    keys = [b"%06d" % number for number in range(3000)]
    store.write([(key, os.urandom(500)) for key in keys], ())
    store.compact()
    before = store.size_bytes()
    store.write((), keys[100:])
    store.compact()
    assert store.size_bytes() < before / 5
    assert sum(1 for _ in store.iterate(b"", None)) == 100
    store.close()


@pytest.mark.parametrize("cuts", [(), (b"001000", b"002000")], ids=["at once", "in parts"])
def test_compaction_gives_back_what_was_deleted_before_it_was_in_any_table(
    tmp_path: Path, cuts: tuple[bytes, ...]
) -> None:
    """LevelDB by itself leaves the tables of the lowest level unchanged."""
    store = StateStore.open(tmp_path / "state-1", create=True)
    keys = [b"%06d" % number for number in range(3000)]
    for _ in range(2):
        store.write([(key, os.urandom(500)) for key in keys], ())
        store.write((), keys[100:])
        for start, stop in itertools.pairwise((b"", *cuts, AFTER_EVERY_KEY)):
            store.compact(start, stop)
        assert store.size_bytes() < 200_000
        assert sum(1 for _ in store.iterate(b"", None)) == 100
    store.close()


def test_closing_waits_for_one_part_of_a_compaction(tmp_path: Path) -> None:
    """A state is closed while another thread compacts it in parts.

    That thread ends without an error, and no key is lost.
    """
    path = tmp_path / "state-1"
    store = StateStore.open(path, create=True)
    keys = [b"%06d" % number for number in range(20_000)]
    store.write([(key, os.urandom(500)) for key in keys], ())

    def compact() -> None:
        start = b""
        while start != AFTER_EVERY_KEY:
            stop, _ = store.next_part(start, 50_000)
            store.compact(start, stop)
            start = stop

    thread = threading.Thread(target=compact)
    thread.start()
    store.close()
    thread.join()
    store = StateStore.open(path, create=False)
    assert sum(1 for _ in store.iterate(b"", None)) == len(keys)
    store.close()


def test_leftovers_of_other_states_are_removed(tmp_path: Path) -> None:
    for name in ("state-1", "state-2", "state-7.tmp", "log", "incoming", "snapshots", "state-x"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "000003.log").write_text("")
    claim_folder(tmp_path / "state-1")
    # The number follows that of the node's own state, and passes over the names that are taken.
    assert next_state_name(tmp_path) == "state-3"
    assert remove_leftovers(tmp_path, "state-2") == ["state-1", "state-7.tmp"]
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        "incoming",
        "log",
        "owns-state-2",
        "snapshots",
        "state-2",
        "state-x",
    ]


def test_the_hand_made_log_files_are_leveldbs(tmp_path: Path) -> None:
    """The files that these tests write by hand are well-formed, also where a record spans blocks of 32 KiB."""
    write_log(tmp_path / "000005.log", [batch(1, [(b"k", bytes(size))]) for size in (0, 100, 32_740, 70_000)])
    content = read_log(tmp_path / "000005.log")
    assert content.fault is None
    assert len(content.records) == 4


def test_a_replaced_state_is_removed_once_no_view_is_open(tmp_path: Path) -> None:
    store = StateStore.open(tmp_path / "state-1", create=True)
    write_numbers(store, 0, 10)
    first = store.view()
    second = store.view()
    # `retire` returns the thread that waits for the views and then deletes the state.
    removing = store.retire()
    first.close()
    # Closing a view twice counts once.
    first.close()
    removing.join(0.1)
    assert removing.is_alive()
    assert second.get(b"last") == b"%08d" % 9
    second.close()
    removing.join(30)
    assert not (tmp_path / "state-1").exists()
    # A late sync or compaction from another thread does nothing.
    store.sync()
    store.compact()
    assert not (tmp_path / "state-1").exists()


@pytest.mark.parametrize("is_followed_by_an_empty_one", [False, True])
def test_nothing_is_cut_if_no_write_follows_a_log_file_that_is_gone(
    tmp_path: Path, is_followed_by_an_empty_one: bool
) -> None:
    """The only file with writes is lost. The state opens empty and reports no repair, because it discards nothing."""
    path = tmp_path / "state-1"
    two_logs(path, numbers(0, 10), [])
    for file in log_files(path)[: 1 if is_followed_by_an_empty_one else 2]:
        file.unlink()
    store = StateStore.open(path, create=False)
    assert store.repaired is None
    assert store.get(b"last") is None
    store.close()


def test_a_state_whose_directory_cannot_be_synced_is_refused_and_left_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(descriptor: int) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail)
        with pytest.raises(StoreUnusable, match="Input/output error") as refusal:
            StateStore.open(tmp_path / "state-1", create=True)
    # The traceback in `refusal` would keep an unclosed database alive and locked, so this opening would fail.
    assert history(tmp_path / "state-1") == 0, refusal


def test_a_gap_takes_all_later_log_files_along(tmp_path: Path) -> None:
    path = tmp_path / "state-1"
    two_logs(path, numbers(0, 5), numbers(10, 10))
    write_log(path / "000099.log", numbers(20, 10))
    assert history(path) == 5


def test_a_state_that_cannot_be_repaired_is_not_opened(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    two_logs(tmp_path / "state-1", numbers(0, 5), numbers(10, 10))
    monkeypatch.setattr(state_store, "repair_unsynced_tail", fail)
    with pytest.raises(StoreUnusable, match="Input/output error"):
        StateStore.open(tmp_path / "state-1", create=False)


def test_a_failed_compaction_is_a_failed_write_and_stops_all_further_ones(tmp_path: Path) -> None:
    def fail(**bounds: bytes) -> None:
        raise OSError("No space left on device")

    engine = Engine.open(tmp_path / "state-1", SMALL, create=True)
    engine.handle.close()
    engine.handle = SimpleNamespace(compact_range=fail)
    with pytest.raises(WriteFailed, match=": write failed: No space left"):
        engine.compact()
    assert engine.poisoned


def test_a_database_is_never_freed_after_a_failed_write(tmp_path: Path) -> None:
    """The engine keeps its handle alive for ever.

    Freeing it would close LevelDB, and write what is left in its buffers.
    """

    class Handle: ...

    engine = Engine.open(tmp_path / "state-1", SMALL, create=True)
    engine.handle.close()
    engine.handle = Handle()
    handle = weakref.ref(engine.handle)
    engine.poison(OSError("No space left on device"), sync=False)
    del engine.handle
    assert handle() is not None
