"""A damaged header never makes LevelDB discard the records behind it, and a torn write is not taken for one.

LevelDB's write-ahead files and manifests consist of blocks of 32 KiB. Each record, or fragment of a record, has a
header of 7 bytes: a checksum (4), a length (2) and a type (1). LevelDB takes some damaged headers for the end of the
file. Only the last write can be torn, and only if the *watermark* file does not list it as durable.

`new_log` and `open_log` create and reopen a real Raft log, and `fill` appends entries, one record each. `read_log`
parses a file into records with their offsets, and `log_of_deletes` returns the bytes of a valid record.
"""

import shutil
from contextlib import closing

import pytest

from raftkv.raft.types import HardState
from raftkv.storage.errors import StoreDamaged
from raftkv.storage.leveldb.files import current_manifest
from raftkv.storage.leveldb.folders import DIAGNOSTIC_FILES
from raftkv.storage.leveldb.log_format import file_of_record, log_of_deletes, read_log
from raftkv.storage.log.opening import readable_lineage
from raftkv.storage.state_store import StateStore
from raftkv.storage.surviving import Survivor
from raftkv.storage.watermark import Watermark
from tests.unit.storage.contracts import entry, everything
from tests.unit.storage.stores import IDENTITY, fill, image, new_log, newest_log_file, open_log

pytestmark = pytest.mark.slow

HEADER_BYTES, BLOCK_BYTES = 7, 32768


def damaged_headers(data, offset):
    """Yield the file's content with each bit of one header flipped, and with the header set to zeros and to ones."""
    header = int.from_bytes(data[offset : offset + HEADER_BYTES])
    for damaged in (*(header ^ 1 << bit for bit in range(56)), 0, (1 << 56) - 1):
        yield data[:offset] + damaged.to_bytes(HEADER_BYTES) + data[offset + HEADER_BYTES :]


def contents(database):
    return {file.name: file.read_bytes() for file in database.iterdir() if file.name not in DIAGNOSTIC_FILES}


def set_watermark_back(data_dir):
    """Reset the watermark to its initial state. It is not synced, so a power cut may leave an old one."""
    Watermark.create(data_dir / "log.watermark", IDENTITY.cluster_id, IDENTITY.node_id).close()


def assert_refused_and_unchanged(data_dir, file, offset):
    """Check that each damage to the header at `offset` makes the log refuse to open, without a change to its files."""
    for data in damaged_headers(file.read_bytes(), offset):
        file.write_bytes(data)
        before = contents(data_dir / "log")
        # A start with --rejoin calls this before it has asked the cluster, so it must change nothing either.
        readable_lineage(data_dir / "log")
        with pytest.raises(StoreDamaged, match="nothing was changed"):
            open_log(data_dir).close()
        assert contents(data_dir / "log") == before, data[offset : offset + HEADER_BYTES].hex()


@pytest.fixture
def file(tmp_path):
    """Return the write-ahead file of a closed log of 16 entries. It has one and a half blocks."""
    with closing(new_log(tmp_path)) as log:
        fill(log, 16, 3000)
    return newest_log_file(tmp_path / "log")


@pytest.mark.parametrize("is_watermark_old", [False, True])
@pytest.mark.parametrize("place", ["first block", "second fragment", "last block"])
def test_a_record_before_others(tmp_path, file, place, is_watermark_old):
    """Later records prove that the damaged one was durable, even if the watermark does not."""
    records = read_log(file).records
    offsets = {"first block": records[5].start, "second fragment": BLOCK_BYTES, "last block": records[-3].start}
    if is_watermark_old:
        set_watermark_back(tmp_path)
    assert_refused_and_unchanged(tmp_path, file, offsets[place])


def test_the_last_record(tmp_path, file):
    """No record follows the damaged one, but the watermark shows that it was acknowledged."""
    assert_refused_and_unchanged(tmp_path, file, read_log(file).records[-1].start)


def test_the_last_record_of_an_older_file(tmp_path, tmp_path_factory, file):
    """The last record is moved to a second file, as LevelDB has one while it turns the older into a table."""
    *_, damaged, last = read_log(file).records
    file.write_bytes(file.read_bytes()[: damaged.end])
    file.with_stem("000099").write_bytes(file_of_record(last.payload))
    # Without damage, the two files open.
    open_log(image(tmp_path, tmp_path_factory.mktemp("whole") / "copy")).close()
    assert_refused_and_unchanged(tmp_path, file, damaged.start)


def test_an_edit_of_the_manifest(tmp_path):
    with closing(new_log(tmp_path)) as log:
        for _ in range(3):
            fill(log, 3)
            # Compacting an empty range only writes the memtable to a table, which adds an edit to the manifest.
            log._engine.compact(b"\xff", b"\xff\xff")
    manifest = current_manifest(tmp_path / "log")
    assert_refused_and_unchanged(tmp_path, manifest, read_log(manifest).records[-2].start)


@pytest.mark.parametrize("find", [current_manifest, newest_log_file])
def test_the_state_is_refused_or_saved_before_it_loses_anything(tmp_path, find):
    """The state's files are unchanged when it refuses to open, or when it calls `before_loss`, which here aborts it."""
    with closing(StateStore.open(tmp_path, create=True)) as state:
        for number in range(6):
            state.write([(b"%d" % number, b"value")], ())
            if number < 3:
                state._engine.compact(b"\xff", b"\xff\xff")

    def save():
        raise StopIteration

    file = find(tmp_path)
    for data in damaged_headers(file.read_bytes(), read_log(file).records[-2].start):
        file.write_bytes(data)
        before = contents(tmp_path)
        with pytest.raises((StoreDamaged, StopIteration)):
            StateStore.open(tmp_path, create=False, before_loss=save).close()
        assert contents(tmp_path) == before


def test_a_state_that_cannot_open_keeps_its_newest_writes(tmp_path):
    """The manifest's edits before the damaged one list a table that has been merged since, so the state cannot open.

    The attempt must not repair, and thereby cut, any file.
    """
    with closing(StateStore.open(tmp_path, create=True)) as state:
        for _ in range(3):
            state.compact()
            state.write([(b"key", b"value")], ())
    manifest = current_manifest(tmp_path)
    for data in damaged_headers(manifest.read_bytes(), read_log(manifest).records[-6].start):
        manifest.write_bytes(data)
        before = contents(tmp_path)
        with pytest.raises(StoreDamaged):
            StateStore.open(tmp_path, create=False).close()
        assert contents(tmp_path) == before


def test_a_damaged_length_and_checksum(tmp_path, file):
    data = bytearray(file.read_bytes())
    offset = read_log(file).records[-2].start
    data[offset] ^= 1
    # The damaged length still lets the record fit into its block.
    data[offset + 5] ^= 0x20
    file.write_bytes(data)
    set_watermark_back(tmp_path)
    with pytest.raises(StoreDamaged, match="later records follow"):
        open_log(tmp_path)


def test_a_damaged_header_before_a_torn_write(tmp_path, file):
    offset = read_log(file).records[-3].start
    file.write_bytes(file.read_bytes()[:-100])
    set_watermark_back(tmp_path)
    assert_refused_and_unchanged(tmp_path, file, offset)


@pytest.mark.parametrize("is_acknowledged", [False, True])
def test_a_last_record_that_has_lost_both_its_headers(tmp_path, is_acknowledged):
    """A record of two fragments loses both headers, and its value looks like further records.

    It is damage if the watermark includes it, and otherwise a torn write.
    """
    with closing(new_log(tmp_path)) as log:
        log.append(HardState(1, 0, 0), [entry(1, 1, log_of_deletes(1, [b"key"]) * 2000)])
    file = newest_log_file(tmp_path / "log")
    data = bytearray(file.read_bytes())
    for offset in (read_log(file).records[-1].start, BLOCK_BYTES):
        data[offset : offset + 512] = bytes(512)
    file.write_bytes(data)
    if is_acknowledged:
        with pytest.raises(StoreDamaged, match="may have been acknowledged"):
            open_log(tmp_path)
        assert file.read_bytes() == data
    else:
        set_watermark_back(tmp_path)
        with closing(open_log(tmp_path)) as log:
            assert log.last_index() == 0


def test_a_recovery_reports_a_damaged_length_and_uses_the_records_before_it(tmp_path, file):
    """The length of entry 14 of 16 is damaged. A strict recovery refuses the log, and a lenient one keeps 13."""
    data = bytearray(file.read_bytes())
    data[read_log(file).records[-3].start + 5] ^= 0x80
    file.write_bytes(data)
    set_watermark_back(tmp_path)
    with pytest.raises(StoreDamaged, match="later records follow") as caught:
        Survivor(tmp_path).open_log(tmp_path / "strict", require_complete=True)
    assert caught.value.path == file
    with closing(Survivor(tmp_path).open_log(tmp_path / "lenient", require_complete=False)) as log:
        assert log.last_index() == 13


def test_a_torn_write_whose_value_looks_like_records_is_no_damage(tmp_path):
    record = log_of_deletes(1000, [b"key"])
    with closing(new_log(tmp_path / "whole")) as log:
        written = fill(log, 3)
        log.append(HardState(1, 0, 3), [entry(4, 1, record * 100)])
    set_watermark_back(tmp_path / "whole")
    file = newest_log_file(tmp_path / "whole" / "log")
    data = file.read_bytes()
    start = read_log(file).records[-1].start
    # The last write is cut off within its header or within an imitated record, or its beginning is zeroed.
    sizes = (*range(start, start + 9), *range(start + 500, start + 500 + len(record)))
    for torn in (*(data[:size] for size in sizes), data[:start] + bytes(512) + data[start + 512 :]):
        left = image(tmp_path / "whole", tmp_path / "torn")
        (left / "log" / file.name).write_bytes(torn)
        with closing(open_log(left)) as log:
            assert everything(log) == written
        shutil.rmtree(left)
