"""A damaged Raft log is refused with the reason, whichever file is damaged. It is never silently shorter.

The log is a real LevelDB in `log`, and a *log file* here is one of LevelDB's write-ahead files. Each write is a
numbered, synced batch with a *tail*, a record of the hard state and the last index. Once a batch is durable, its number
goes into the *watermark*, the file `log.watermark`, which has two slots at the offsets 0 and 4096. A write counts as
acknowledged if the watermark includes it. Each entry also stores its predecessor's term, which chains the entries.

The damage is done to an `image`, a copy of the files as `kill -9` would leave them. `flip` flips a bit, and `cut`
removes a file's last bytes. `fill` appends entries of term 1, one batch each, whose data is their index followed by
zeros. `entries(first, *terms)` makes entries, and `everything` reads all entries of a log.
"""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from raftkv.raft.types import Entry, HardState, SnapshotMeta
from raftkv.storage.errors import CorruptRecord, StoreDamaged
from raftkv.storage.leveldb.files import log_files
from raftkv.storage.leveldb.log_format import read_log
from raftkv.storage.log import keys
from raftkv.storage.log import store as log_store
from raftkv.storage.log.opening import log_has_members
from raftkv.storage.log.store import LogStore
from raftkv.storage.watermark import Watermark
from tests.unit.storage.contracts import CONF, entries, entry, everything
from tests.unit.storage.stores import IDENTITY, cut, fill, flip, image, new_log, newest_log_file, open_log, place

DATA_BYTES = 400


class Original:
    """An open log with the entries 1 to 40 in a table and 41 to 80 in its newest log file, and images of it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._images = 0
        log = new_log(directory / "original")
        self.written = fill(log, 40, DATA_BYTES)
        log._engine.compact()  # moves them to a table
        self.written += fill(log, 40, DATA_BYTES)
        self.log = log

    def image(self) -> Path:
        self._images += 1
        return image(self._directory / "original", self._directory / f"image-{self._images}")


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Original]:
    made = Original(tmp_path_factory.mktemp("original"))
    yield made
    made.log.close()


def refused(data_dir: Path) -> StoreDamaged:
    """Check that the log is refused as damaged, with its path and the remedy, and return the error."""
    with pytest.raises(StoreDamaged) as caught:
        open_log(data_dir).close()
    text = str(caught.value)
    assert text.startswith(str(data_dir)), text
    assert "`raftkv member replace NAME`" in text
    return caught.value


def test_an_image_is_whole(original: Original) -> None:
    log = open_log(original.image())
    assert everything(log) == original.written
    assert log.repaired is None
    log.close()


@pytest.mark.parametrize("index", [41, 60, 79, 80])
def test_a_flipped_bit_in_the_newest_log_file(original: Original, index: int) -> None:
    data_dir = original.image()
    file = newest_log_file(data_dir / "log")
    flip(file, place(file, original.written[index - 1].data[:2] + bytes(DATA_BYTES)) + 100)
    assert "log" in str(refused(data_dir).path)


@pytest.mark.parametrize("part", [0.02, 0.3, 0.6, 0.97])
def test_a_flipped_bit_in_a_table(original: Original, part: float) -> None:
    data_dir = original.image()
    table = max((data_dir / "log").glob("*.ldb"), key=lambda file: file.stat().st_size)
    flip(table, int(table.stat().st_size * part))
    refused(data_dir)


def test_every_table_byte_matters_or_changes_nothing(original: Original) -> None:
    data_dir = original.image()
    table = max((data_dir / "log").glob("*.ldb"), key=lambda file: file.stat().st_size)
    for offset in range(0, table.stat().st_size, table.stat().st_size // 25):
        damaged = image(data_dir, data_dir.with_name("flipped"))
        flip(damaged / "log" / table.name, offset)
        try:
            log = open_log(damaged)
        except StoreDamaged:
            pass
        else:
            assert everything(log) == original.written
            log.close()
        shutil.rmtree(damaged)


@pytest.mark.parametrize("name", ["CURRENT", "MANIFEST"])
@pytest.mark.parametrize("damage", ["flip", "truncate", "remove"])
def test_a_damaged_manifest(original: Original, name: str, damage: str) -> None:
    data_dir = original.image()
    (file,) = (data_dir / "log").glob(f"{name}*")
    if damage == "flip":
        flip(file, file.stat().st_size // 2)
    elif damage == "truncate":
        cut(file, file.stat().st_size - 3)
    else:
        file.unlink()
    refused(data_dir)


def test_a_table_that_is_gone(original: Original) -> None:
    data_dir = original.image()
    for table in (data_dir / "log").glob("*.ldb"):
        table.unlink()
    refused(data_dir)


def test_a_newest_log_file_that_is_gone(original: Original) -> None:
    """LevelDB opens such a database without complaint, at an earlier moment."""
    data_dir = original.image()
    newest_log_file(data_dir / "log").unlink()
    assert "was durable: the newest part of the log is lost" in refused(data_dir).fault


@pytest.mark.parametrize("bytes_off", [1, 30, 500, 5_000, 20_000])
def test_a_newest_log_file_that_lost_its_end(original: Original, bytes_off: int) -> None:
    data_dir = original.image()
    cut(newest_log_file(data_dir / "log"), bytes_off)
    assert "was durable: the newest part of the log is lost" in refused(data_dir).fault


def test_a_log_that_is_gone_beside_its_watermark(original: Original) -> None:
    data_dir = original.image()
    shutil.rmtree(data_dir / "log")
    with pytest.raises(StoreDamaged, match=r"is empty, but had \d+ durable batches"):
        open_log(data_dir, create=True)


@pytest.mark.parametrize("counter", ["boot count", "batch number"])
def test_a_counter_that_would_overflow(tmp_path: Path, counter: str) -> None:
    log = new_log(tmp_path)
    if counter == "boot count":
        log.boot_count = (1 << 64) - 1
    else:
        log._tail = replace(log._tail, batch=(1 << 64) - 2)
    log._save_boot_count()
    log.close()
    assert f"the {counter} {(1 << 64) - 1} exceeds" in str(refused(tmp_path))


def test_an_old_log_under_a_new_watermark(tmp_path: Path) -> None:
    log = new_log(tmp_path / "a")
    fill(log, 5)
    old = image(tmp_path / "a", tmp_path / "old")
    fill(log, 5)
    new = image(tmp_path / "a", tmp_path / "new")
    log.close()
    shutil.rmtree(new / "log")
    shutil.copytree(old / "log", new / "log")
    refused(new)


def test_a_watermark_that_is_gone_or_unreadable(original: Original) -> None:
    data_dir = original.image()
    file = data_dir / "log.watermark"
    flip(file, 20)
    flip(file, 4096 + 20)
    assert "neither of its two records is readable" in refused(data_dir).fault
    file.unlink()
    assert "the file is missing" in refused(data_dir).fault


def test_one_slot_of_the_watermark_is_enough(original: Original) -> None:
    for slot in (0, 4096):
        data_dir = original.image()
        flip(data_dir / "log.watermark", slot + 20)
        log = open_log(data_dir)
        assert everything(log) == original.written
        log.close()


def test_the_watermark_keeps_the_newer_slot(tmp_path: Path) -> None:
    path = tmp_path / "w"
    watermark = Watermark.create(path, 1, 2)
    for batch in range(1, 8):
        watermark.advance(batch)
        assert Watermark.open(path, 1, 2).batch == batch
    watermark.close()


# A torn last write was never acknowledged, so it is no damage.


def torn(original: Original, tear: Callable[[Path, int], None], *, acknowledged: bool) -> Path:
    """Return an image of the original log with a further entry of 7,680 bytes, whose write `tear` has damaged.

    `tear` gets the log file and the offset of that write. Only if `acknowledged` does the watermark include the write.
    """
    source = original.image()
    log = open_log(source)
    index = log.last_index() + 1
    if not acknowledged:
        log._watermark.advance = lambda batch: None  # type: ignore[method-assign]
    size = newest_log_file(source / "log").stat().st_size
    log.append(HardState(1, 0, index - 1), [entry(index, 1, bytes(range(256)) * 30)])
    data_dir = original.image()
    shutil.rmtree(data_dir)
    image(source, data_dir)
    log.close()
    tear(newest_log_file(data_dir / "log"), size)
    return data_dir


def cut_it(file: Path, start: int) -> None:
    cut(file, (file.stat().st_size - start) // 2)


def flip_it(file: Path, start: int) -> None:
    flip(file, start + 2000)


def zero_it(file: Path, start: int) -> None:
    content = bytearray(file.read_bytes())
    content[start + 1024 : start + 1536] = bytes(512)
    file.write_bytes(bytes(content))


def zero_all_of_it(file: Path, start: int) -> None:
    content = file.read_bytes()
    file.write_bytes(content[:start] + bytes(len(content) - start))


TEARS = [cut_it, flip_it, zero_it, zero_all_of_it]


@pytest.mark.parametrize("tear", TEARS)
def test_a_torn_write_that_was_not_acknowledged_is_cut_off(
    original: Original, tear: Callable[[Path, int], None]
) -> None:
    data_dir = torn(original, tear, acknowledged=False)
    if tear in (flip_it, zero_it):
        # A node that has joined a cluster asks this first, so the question must tolerate the torn write too.
        assert log_has_members(data_dir / "log")
    log = open_log(data_dir)
    assert everything(log) == original.written
    # LevelDB itself takes the other tears for the end of the file, so they need no repair.
    if tear in (flip_it, zero_it):
        assert log.repaired is not None
        assert "cut at offset" in log.repaired
    more = fill(log, 3)
    log.close()
    log = open_log(data_dir)
    assert everything(log) == original.written + more
    log.close()


@pytest.mark.parametrize("tear", TEARS)
def test_a_torn_write_that_was_acknowledged_is_damage(original: Original, tear: Callable[[Path, int], None]) -> None:
    refused(torn(original, tear, acknowledged=True))


@pytest.mark.parametrize("acknowledged", [False, True])
def test_a_torn_write_may_be_followed_by_the_empty_file_of_an_interrupted_start(
    original: Original, acknowledged: bool
) -> None:
    """A kill leaves the write unsynced, and the power fails while the next start reads it."""
    data_dir = torn(original, flip_it, acknowledged=acknowledged)
    (data_dir / "log" / "000099.log").touch()
    if acknowledged:
        refused(data_dir)
    else:
        log = open_log(data_dir)
        assert everything(log) == original.written
        log.close()


def unacknowledged(data_dir: Path, written: list[Entry], *, in_new_file: bool) -> tuple[Path, int]:
    """Leave an image in `left` of a log with `written`, and with one write of 100 KB that the watermark lacks.

    Return the newest log file, and the offset at which that write begins in it.
    """
    log = new_log(data_dir / "running")
    log.append(HardState(1, 0, 0), written)
    if in_new_file:
        # A compaction makes LevelDB begin a new log file.
        log._engine.compact()
    log._watermark.advance = lambda batch: None  # type: ignore[method-assign]
    start = newest_log_file(data_dir / "running" / "log").stat().st_size
    log.append(HardState(1, 0, 0), [entry(index, 1, bytes(range(1, 256)) * 40) for index in range(11, 21)])
    image(data_dir / "running", data_dir / "left")
    log.close()
    return newest_log_file(data_dir / "left" / "log"), start


@pytest.mark.slow
@pytest.mark.parametrize("in_new_file", [False, True])
def test_a_large_write_may_be_torn_anywhere(tmp_path: Path, in_new_file: bool) -> None:
    """A file system may write the pages of a file in any order. Those that are missing are zero, or after its end."""
    written = entries(1, *[1] * 10)
    file, start = unacknowledged(tmp_path, written, in_new_file=in_new_file)
    whole = file.read_bytes()
    pages = range(start // 4096 * 4096, len(whole), 4096)
    assert len(pages) > 20
    for page in pages:
        kept = max(page, start)
        rest = whole[page + 4096 :]
        hole = bytes(min(page + 4096, len(whole)) - kept)
        # From this page on, the file is cut off, or is all zeros, or lacks only this page.
        for end in (b"", bytes(len(whole) - kept), hole + rest):
            left = image(tmp_path / "left", tmp_path / "torn")
            (left / "log" / file.name).write_bytes(whole[:kept] + end)
            log = open_log(left)
            assert everything(log) == written, (page, end[:1])
            log.close()
            assert sorted(path.name for path in left.iterdir()) == ["log", "log.watermark"]
            shutil.rmtree(left)


def test_a_damaged_write_before_another_is_never_cut_off(tmp_path: Path) -> None:
    """The watermark includes neither write, but the second began only after the first was durable."""
    unacknowledged(tmp_path, entries(1, *[1] * 10), in_new_file=False)
    log = open_log(tmp_path / "left")
    log._watermark.advance = lambda batch: None  # type: ignore[method-assign]
    log.append(HardState(1, 0, 0), [entry(21, 1, bytes(range(1, 256)) * 200)])
    log.append(HardState(1, 0, 0), entries(22, 1))
    left = image(tmp_path / "left", tmp_path / "damaged")
    log.close()
    file = newest_log_file(left / "log")
    flip(file, 20_000)
    damaged = file.read_bytes()
    assert "a checksum that does not match" in refused(left).fault
    assert file.read_bytes() == damaged


def test_the_removal_of_many_entries_is_torn_in_its_last_write_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each write to a log begins after the previous one is durable, or a power loss could tear an earlier one."""
    monkeypatch.setattr(log_store, "_PURGE_CHUNK", 10)
    log = new_log(tmp_path)
    log.append(HardState(1, 0, 50), entries(1, *[1] * 50))
    synced: list[bool] = []
    make = log._engine.batch
    monkeypatch.setattr(log._engine, "batch", lambda *, sync: (synced.append(sync), make(sync=sync))[1])
    log.compact(SnapshotMeta(45, 1, CONF))
    assert len(synced) > 4
    assert all(synced)
    log.close()


def test_a_repair_never_touches_a_store_that_is_open(tmp_path: Path) -> None:
    """A write that is under way looks like a torn one. A second opener is refused before it cuts that write off."""
    log = new_log(tmp_path)
    file = newest_log_file(tmp_path / "log")
    start = file.stat().st_size
    log._watermark.advance = lambda batch: None  # type: ignore[method-assign]
    log.append(HardState(1, 0, 0), [entry(1, 1, bytes(range(256)) * 30)])
    flip_it(file, start)
    before = file.read_bytes()
    with pytest.raises(Exception, match="open in this process"):
        open_log(tmp_path)
    assert file.read_bytes() == before
    log.close()


# Records that LevelDB finds intact, but that do not form the chain.


def rewrite(data_dir: Path, change: Callable[[LogStore], None]) -> None:
    log = open_log(data_dir)
    change(log)
    log.close()


def put(log: LogStore, key: bytes, value: bytes | None) -> None:
    """Write or delete a raw record of the log's database, bypassing all checks."""
    batch = log._engine.batch(sync=True)
    if value is None:
        batch.delete(key)
    else:
        batch.put(key, value)
    log._engine.write(batch, sync=True)


def swapped(log: LogStore) -> None:
    """Store the bytes of entry 30 under the key of entry 31."""
    value = log._engine.get(keys.entry_key(30))
    assert value is not None
    put(log, keys.entry_key(31), value)


def of_another_term(log: LogStore) -> None:
    put(log, *keys.encode_entry(Entry(30, 1, entry(30, 1).kind, b"x"), prev_term=7))


def of_no_kind(log: LogStore) -> None:
    key = keys.entry_key(30)
    # The record has the previous term 1, the term 1 and the undefined kind 9.
    put(log, key, keys.append_checksum(key, bytes(7) + b"\x01" + bytes(7) + b"\x01" + b"\x09data"))


def without_tails(log: LogStore) -> None:
    for index in range(81):
        put(log, keys.tail_key(index), None)


# Each row has a change to the original's 80 entries, and a part of the expected fault.
CHAIN_FAULTS: list[tuple[Callable[[LogStore], None], str]] = [
    (lambda log: put(log, keys.entry_key(30), None), "log entry 30: the entry is missing; the next entry is 31"),
    (lambda log: put(log, keys.entry_key(80), None), "the entries end at index 79, term 1; the last write ended at"),
    (lambda log: put(log, *keys.encode_entry(entry(81, 1), 1)), "the entries end at index 81"),
    (lambda log: put(log, keys.entry_key(30), b"short"), "log entry 30: checksum does not match"),
    (swapped, "log entry 31: checksum does not match"),
    (of_another_term, "log entry 30: follows an entry of term 7, but the one before it has term 1"),
    (of_no_kind, "log entry 30: unknown kind 9"),
    (lambda log: put(log, keys.KEY_ENTRY + b"junk", b"junk"), "the entry's key has 5 bytes, expected 9"),
    (lambda log: put(log, keys.tail_key(80), None), "but batch "),
    (lambda log: put(log, keys.tail_key(80), bytes(52)), "checksum does not match"),
    (without_tails, "the record with the hard state is missing"),
    (lambda log: put(log, keys.KEY_SNAPSHOT_META, keys.append_checksum(keys.KEY_SNAPSHOT_META, b"short")), "too short"),
    (lambda log: put(log, keys.KEY_STATE_NAME, b"state-1"), "checksum does not match"),
    (lambda log: put(log, keys.KEY_IDENTITY, keys.encode_identity(IDENTITY)[:-1] + b"?"), "identity: checksum"),
]


@pytest.mark.parametrize(("change", "fault"), CHAIN_FAULTS)
def test_a_broken_chain(original: Original, change: Callable[[LogStore], None], fault: str) -> None:
    data_dir = original.image()
    rewrite(data_dir, change)
    assert fault in refused(data_dir).fault


def test_a_record_that_goes_bad_while_the_node_runs(original: Original) -> None:
    data_dir = original.image()
    # After a restart, no entry is in memory.
    log = open_log(data_dir)
    put(log, keys.entry_key(30), b"rotten, but LevelDB knows no better")
    assert len(log.entries(1, 30, 1 << 20)) == 29
    with pytest.raises(CorruptRecord, match="log entry 30: checksum does not match") as caught:
        log.entries(1, 40, 1 << 20)
    assert caught.value.index == 30
    assert caught.value.key == keys.entry_key(30)
    put(log, keys.entry_key(50), None)
    with pytest.raises(CorruptRecord, match="log entry 50: the entry is missing"):
        log.entries(50, 51, 1 << 20)
    log.close()


# Reading LevelDB's files.


def test_log_files_are_read_as_leveldb_writes_them(tmp_path: Path) -> None:
    log = new_log(tmp_path)
    for index, size in enumerate([0, 1, 300, 32_700, 32_760, 33_000, 100_000, 5], start=1):
        log.append(HardState(1, 0, 0), [entry(index, 1, bytes([index]) * size)])
    (file,) = log_files(tmp_path / "log")
    content = read_log(file)
    assert content.fault is None
    assert content.end == file.stat().st_size
    sequences = [record.sequences for record in content.records]
    # Each record's range of LevelDB's sequence numbers begins where the previous one ends.
    assert all(one[1] == other[0] for one, other in itertools.pairwise(sequences))
    key, value = keys.encode_entry(entry(7, 1, b"\x07" * 100_000), 1)
    assert key in content.records[-2].payload
    assert value in content.records[-2].payload
    log.close()


def test_any_prefix_of_a_log_file_reads_as_a_prefix(tmp_path: Path) -> None:
    log = new_log(tmp_path)
    log.append(HardState(1, 0, 0), entries(1, 1))
    log.append(HardState(1, 0, 0), [entry(2, 1, bytes(40_000)), entry(3, 1)])
    (file,) = log_files(tmp_path / "log")
    whole = read_log(file)
    content = file.read_bytes()
    log.close()
    ends = [0, *(record.end for record in whole.records)]
    for length in range(0, len(content), 97):
        file.write_bytes(content[:length])
        part = read_log(file)
        assert part.fault is None
        assert len(part.records) == sum(end <= length for end in ends[1:])


@pytest.mark.parametrize("key", [keys.KEY_IDENTITY, keys.KEY_STATE_NAME, keys.KEY_TERM_STARTS])
def test_a_malformed_record_with_a_right_checksum(tmp_path: Path, key: bytes) -> None:
    log = new_log(tmp_path)
    body = (log._engine.get(key) or b"")[: -keys.CHECKSUM_BYTES]
    batch = log._engine.batch(sync=False)
    batch.put(key, keys.append_checksum(key, body + b"\xff"))
    batch.write()
    log.close()
    refused(tmp_path)


def test_the_watermark_has_its_full_size_from_the_start(tmp_path: Path) -> None:
    """Advancing the watermark therefore needs no space, and changes no metadata that a power cut could lose."""
    watermark = Watermark.create(tmp_path / "watermark", 1, 1)
    size = watermark.path.stat().st_size
    watermark.advance(1)
    watermark.close()
    assert watermark.path.stat().st_size == size


def test_a_term_a_vote_a_truncation_and_new_entries_survive_a_crash_together_or_not_at_all(tmp_path: Path) -> None:
    """The crash keeps any prefix of the write's bytes. Only the whole write takes effect (invariant Z4)."""
    source = tmp_path / "source"
    log = new_log(source)
    before = (HardState(1, 1, 1), [entry(index, 1) for index in (1, 2, 3, 4)])
    after = (HardState(2, 3, 1), [entry(1, 1), entry(2, 2), entry(3, 2)])
    log.append(*before)
    file = newest_log_file(source / "log")
    size = file.stat().st_size
    # The crash comes before the watermark is advanced.
    log._watermark.advance = lambda batch: None  # type: ignore[method-assign]
    log.append(after[0], after[1][1:])
    added = file.stat().st_size - size
    for lost in (*range(0, added, 8), added):
        data_dir = image(source, tmp_path / f"lost-{lost}")
        cut(newest_log_file(data_dir / "log"), lost)
        restarted = open_log(data_dir)
        assert (restarted.initial_state()[0], everything(restarted)) == (before if lost else after), lost
        restarted.close()
    log.close()
