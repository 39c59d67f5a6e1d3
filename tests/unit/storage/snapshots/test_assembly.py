"""A snapshot is assembled from local and requested data. The state is right, and a small difference needs little data.

A snapshot file is a header, *blocks* of sorted records of 32 KiB or more, and a trailer that is padded to
`ALIGNMENT_BYTES`. The receiver gets the digests of all blocks, and builds those that it can from its own state or from
an earlier transfer in `incoming`. It *wants* the rest. If it has a similar block, it sends the digests of that block's
*pieces*, and gets a *recipe* with only the new bytes. `finish` builds the state, and returns its folder's name.

The files are real, and `transfer` stands for the network. `image` copies a directory as a kill would leave it.
"""

from __future__ import annotations

import io
import os
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.raft.types import ConfState, SnapshotMeta
from raftkv.state.store import MemoryStore
from raftkv.storage.checksum import crc32c
from raftkv.storage.errors import ChunkRefused, SnapshotFailed
from raftkv.storage.snapshots import format as snapshot_format
from raftkv.storage.snapshots import received_file
from raftkv.storage.snapshots.assembly import AssembledSnapshot, LocalRecords
from raftkv.storage.snapshots.blocks import Pieces, decode_block_list, list_blocks, make_recipe
from raftkv.storage.snapshots.files import SnapshotFile, SnapshotSpool
from raftkv.storage.snapshots.format import Records
from raftkv.storage.state_store import StateStore
from tests.unit.storage.snapshots.transfers import transfer
from tests.unit.storage.stores import flip, image

META = SnapshotMeta(120, 7, ConfState((1, 2, 3)))
Content = dict[bytes, bytes]


def view_of(content: Mapping[bytes, bytes]) -> Records:
    store = MemoryStore()
    store.write(content.items(), ())
    return store.view()


@pytest.fixture(scope="module")
def content() -> Content:
    """Return a state of about 4 MB, mostly in short records."""
    random = Random(1)
    short = {b"c%06d" % number: random.randbytes(36) for number in range(20_000)}
    long = {b"r%06d" % number: random.randbytes(random.randrange(100, 400)) for number in range(10_000)}
    return short | long | {b"": b"empty key", b"big": random.randbytes(600_000)}


@pytest.fixture
def file(tmp_path: Path, content: Content) -> SnapshotFile:
    return spooled(tmp_path / "sender", content)


def spooled(directory: Path, content: Mapping[bytes, bytes], meta: SnapshotMeta = META) -> SnapshotFile:
    return SnapshotSpool(directory).create(view_of(content), meta)


def begin(receiver: Path, file: SnapshotFile, state: Records) -> AssembledSnapshot:
    """Begin to receive `file` in the directory `receiver`, whose node has the records `state`."""
    return AssembledSnapshot.open(receiver, file.snapshot_id, file.meta, file.size, file.blocks(), state)


def state_in(directory: Path) -> Content:
    with closing(StateStore.open(directory, create=False)) as store:
        return dict(store.iterate(b"", None))


def test_a_node_without_a_state_gets_all_of_it(tmp_path: Path, file: SnapshotFile, content: Content) -> None:
    receiving = begin(tmp_path / "receiver", file, view_of({}))
    assert transfer(file, receiving) == file.size
    assert state_in(tmp_path / "receiver" / receiving.finish()) == content
    assert {path.name for path in (tmp_path / "receiver").iterdir()} - {"incoming"} == {"owns-state-1", "state-1"}
    assert list((tmp_path / "receiver" / "incoming").iterdir()) == []


def test_a_node_killed_while_building_the_state_requests_only_the_lost_part(
    tmp_path: Path, file: SnapshotFile, content: Content, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The received file's space is freed while the state grows, so after a kill only the freed part is sent again."""
    monkeypatch.setattr(received_file, "FREE_STEP_BYTES", file.size // 10)
    receiving = begin(tmp_path / "receiver", file, view_of({}))
    transfer(file, receiving)
    write = StateStore.write
    written = 0

    def watched(self: StateStore, *batch: Any) -> None:
        nonlocal written
        written += 1
        if written == 30:
            image(tmp_path / "receiver", tmp_path / "killed")
        write(self, *batch)

    monkeypatch.setattr(StateStore, "write", watched)
    receiving.finish()
    monkeypatch.undo()
    again = begin(tmp_path / "killed", file, view_of({}))
    assert 0 < transfer(file, again) < file.size
    assert state_in(tmp_path / "killed" / again.finish()) == content


def test_a_node_with_the_same_state_gets_head_and_end(tmp_path: Path, file: SnapshotFile, content: Content) -> None:
    receiving = begin(tmp_path, file, view_of(content))
    assert transfer(file, receiving) < 2 * snapshot_format.ALIGNMENT_BYTES
    assert state_in(tmp_path / receiving.finish()) == content


def changed(content: Content, share: float, seed: int = 3) -> Content:
    """Change some records, remove some and add some, all over the key space."""
    random = Random(seed)
    other = dict(content)
    for key in random.sample(sorted(content), int(len(content) * share)):
        match random.randrange(4):
            case 0:
                del other[key]
            case 1:
                other[key + b"+"] = b"new"
            case _:
                other[key] = random.randbytes(len(content[key]))
    return other


@pytest.mark.slow
@pytest.mark.parametrize(("share", "most"), [(0.0001, 0.01), (0.01, 0.10)])
def test_an_older_state_costs_about_what_has_changed(
    tmp_path: Path, file: SnapshotFile, content: Content, share: float, most: float
) -> None:
    """If `share` of the records differ, less than the fraction `most` of the file is sent."""
    older = changed({key: value for key, value in content.items() if key != b"big"}, share)
    older[b"big"] = content[b"big"]
    receiving = begin(tmp_path, file, view_of(older))
    assert transfer(file, receiving) < most * file.size
    assert state_in(tmp_path / receiving.finish()) == content


records = st.dictionaries(st.binary(max_size=6), st.binary(max_size=300), max_size=80)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(records, records, st.booleans())
def test_any_state_leads_to_that_of_the_snapshot(
    tmp_path_factory: pytest.TempPathFactory, wanted: Content, other: Content, related: bool
) -> None:
    directory = tmp_path_factory.mktemp("any")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(snapshot_format, "BLOCK_BYTES_MIN", 200)
        file = spooled(directory / "sender", wanted)
        receiving = begin(directory, file, view_of(wanted | other if related else other))
        transfer(file, receiving)
        assert state_in(directory / receiving.finish()) == wanted
    shutil.rmtree(directory)


@pytest.mark.slow
@pytest.mark.parametrize("at", [0.0, 0.1, 0.3, 0.4, 0.5, 0.55, 0.7, 0.9])
def test_damaged_blocks_are_requested(tmp_path: Path, file: SnapshotFile, content: Content, at: float) -> None:
    """The receiver has the same state, but with a flipped bit in a table. It requests only what it cannot read."""
    with closing(StateStore.open(tmp_path / "state-1", create=True)) as store:
        store.write(content.items(), ())
        store.compact()
    tables = sorted((tmp_path / "state-1").glob("*.ldb"), key=lambda path: path.stat().st_size)
    flip(tables[-1], int(tables[-1].stat().st_size * at))
    with closing(StateStore.open(tmp_path / "state-1", create=False)) as store:
        receiving = begin(tmp_path, file, LocalRecords(store))
        # The record `big` alone is about 15% of the file, and the damage may hit it.
        assert transfer(file, receiving) < 0.2 * file.size
    assert state_in(tmp_path / receiving.finish()) == content


def test_a_broken_transfer_goes_on_with_what_has_arrived(tmp_path: Path, file: SnapshotFile, content: Content) -> None:
    """Four attempts each send a sixth of the file. The fifth needs only the rest, and little is sent twice."""
    sent = 0
    for _ in range(4):
        receiving = begin(tmp_path, file, view_of({}))
        sent += transfer(file, receiving, file.size // 6)
        receiving.release()
    receiving = begin(tmp_path, file, view_of({}))
    rest = transfer(file, receiving)
    assert rest < 0.4 * file.size
    assert sent + rest < 1.2 * file.size
    assert state_in(tmp_path / receiving.finish()) == content


def test_blocks_that_a_power_loss_took_are_requested_again(
    tmp_path: Path, file: SnapshotFile, content: Content
) -> None:
    receiving = begin(tmp_path, file, view_of({}))
    transfer(file, receiving, file.size // 2)
    receiving.release()
    (part,) = (tmp_path / "incoming").glob("*.part")
    with part.open("r+b") as opened:
        opened.seek(100_000)
        opened.write(os.urandom(100))
        opened.seek(300_000)
        opened.write(bytes(4096))
    receiving = begin(tmp_path, file, view_of({}))
    # The missing half and the two damaged blocks are sent.
    assert transfer(file, receiving) < 0.7 * file.size
    assert state_in(tmp_path / receiving.finish()) == content


def test_another_snapshot_takes_over_the_blocks_of_the_one_before(
    tmp_path: Path, file: SnapshotFile, content: Content
) -> None:
    receiving = begin(tmp_path, file, view_of({}))
    transfer(file, receiving, file.size // 2)
    receiving.release()
    newer = changed(content, 0.0002) | {b"big": content[b"big"]}
    other = spooled(tmp_path / "other", newer, SnapshotMeta(150, 8, META.conf))
    receiving = begin(tmp_path, other, view_of({}))
    assert {path.stem for path in (tmp_path / "incoming").iterdir()} == {other.snapshot_id.decode()}
    # Little more than the missing half is sent.
    assert transfer(other, receiving) < 0.65 * other.size
    assert state_in(tmp_path / receiving.finish()) == newer


def test_unrequested_data_is_refused(tmp_path: Path, file: SnapshotFile, content: Content) -> None:
    """Each wrong chunk is refused, and the transfer still completes afterwards."""
    older = {**content, b"c000100": b"older"}
    receiving = begin(tmp_path, file, view_of(older))
    with pytest.raises(SnapshotFailed, match="unrequested bytes"):
        receiving.add(0, b"x", crc32c(b"x"), ())
    wants = receiving.next_wants()
    head = file.read(0, wants[0].length)
    # The checksum, the offset or the length is wrong, or the chunk is empty.
    for offset, data, checksum in (
        (0, head.data, head.crc32c ^ 1),
        (1, head.data, head.crc32c),
        (0, head.data + b"x", crc32c(head.data + b"x")),
        (0, b"", 0),
    ):
        with pytest.raises(ChunkRefused):
            receiving.add(offset, data, checksum, ())
    receiving.add(0, head.data, head.crc32c, ())
    with pytest.raises(SnapshotFailed, match="have not arrived"):
        receiving.finish()
    block = next(want for want in wants if want.pieces is not None)
    with pytest.raises(ChunkRefused):
        receiving.add(block.offset + 1, b"", 0, ())
    # A recipe that does not give the block makes the receiver request the whole block.
    receiving.add(block.offset, b"", 0, (0, 0, 1 << 30))
    assert transfer(file, receiving) < 0.1 * file.size
    assert state_in(tmp_path / receiving.finish()) == content


@pytest.mark.parametrize(
    "spoil",
    [
        lambda listed: b"",
        lambda listed: listed[:-1],
        lambda listed: listed + b"x",
        lambda listed: listed + listed[8:],
        lambda listed: b"\x7f" + listed[1:],
        lambda listed: listed[:8] + bytes(4) + listed[12:],
    ],
)
def test_a_list_that_is_none_is_refused(tmp_path: Path, file: SnapshotFile, spoil: Callable[[bytes], bytes]) -> None:
    """A list of blocks is the first block's offset (8 bytes), then each block's length (4 bytes), digest and first key.

    `spoil` cuts or extends the list, or makes that offset huge, or makes the first length zero.
    """
    with pytest.raises(SnapshotFailed, match="list of the snapshot's blocks is damaged"):
        transfer(
            file,
            AssembledSnapshot.open(tmp_path, file.snapshot_id, META, file.size, spoil(file.blocks()), view_of({})),
        )


def test_few_blocks_change_with_few_records(tmp_path: Path, file: SnapshotFile, content: Content) -> None:
    """Added and removed records do not move the ends of later blocks."""
    other = spooled(tmp_path / "other", {b"a": b"1", **content, b"c010000+": b"", b"r005000+": bytes(100)})
    blocks, others = ({block.digest for block in _blocks(each)} for each in (file, other))
    assert len(blocks) > 50
    # Each of the three added records changes at most two blocks.
    assert len(others - blocks) <= 6


def _blocks(file: SnapshotFile) -> Iterator[object]:
    return decode_block_list(file.blocks(), file.size)[1]


@given(records, records)
def test_a_recipe_gives_the_block(wanted: Content, other: Content) -> None:
    """From the pieces of any other block, the recipe and its new bytes build exactly the wanted block."""
    payload, present = (
        snapshot_format.pack_payload(iter(sorted(each.items())), 1 << 30) for each in (wanted, wanted | other)
    )
    pieces = Pieces(present)
    recipe, data = make_recipe(payload, pieces.digests)
    assert pieces.build(recipe, data, len(payload)) == payload


def test_a_block_whose_length_was_damaged_is_not_listed(file: SnapshotFile) -> None:
    content = bytearray(file.path.read_bytes())
    start, _ = decode_block_list(file.blocks(), file.size)
    content[start : start + 4] = (3).to_bytes(4)
    with pytest.raises(SnapshotFailed, match="damaged"):
        list_blocks(io.BytesIO(content))
