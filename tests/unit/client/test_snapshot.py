"""A snapshot is saved complete or not at all.

A snapshot ends with the SHA-256 of its body. The server is a fake etcd, which streams the chunks in
`fake_cluster.snapshot`.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import socket

import grpc
import pytest

from raftkv.client import RaftkvError, SnapshotDamaged, Unavailable
from raftkv.raft.types import ConfState, SnapshotMeta
from raftkv.state.store import MemoryStore
from tests.unit.storage.backups import sealed, write_backup

BODY = b"x" * 5000
WHOLE = BODY + hashlib.sha256(BODY).digest()


@pytest.mark.parametrize("cuts", [(), (4990,), (5000,), (5016,), (1, 2, 3)])
async def test_a_whole_snapshot_is_saved_however_it_is_cut(fake_cluster, make_client, tmp_path, cuts):
    """The chunks end inside the body, at its end, or inside the checksum."""
    edges = [0, *cuts, len(WHOLE)]
    fake_cluster.snapshot = [WHOLE[a:b] for a, b in itertools.pairwise(edges)]
    target = tmp_path / "snap"
    saved = await make_client().maintenance.save_snapshot(target)
    assert target.read_bytes() == WHOLE
    assert saved.size_bytes == len(WHOLE)
    assert [path.name for path in tmp_path.iterdir()] == ["snap"]


@pytest.mark.parametrize("damaged", [WHOLE[:-1], BODY, b"", b"short", b"y" + WHOLE[1:]])
async def test_a_damaged_one_leaves_nothing_behind(fake_cluster, make_client, tmp_path, damaged):
    fake_cluster.snapshot = [damaged]
    with pytest.raises(SnapshotDamaged):
        await make_client().maintenance.save_snapshot(tmp_path / "snap")
    assert list(tmp_path.iterdir()) == []


async def test_nothing_is_overwritten(fake_cluster, make_client, tmp_path):
    fake_cluster.snapshot = [WHOLE]
    (tmp_path / "snap").write_text("precious")
    with pytest.raises(FileExistsError):
        await make_client().maintenance.save_snapshot(tmp_path / "snap")
    assert (tmp_path / "snap").read_text() == "precious"


async def test_its_time_limit_holds_while_it_waits_for_a_connection(make_client, tmp_path):
    # The socket does not listen, so connections are refused.
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        client = make_client(f"127.0.0.1:{bound.getsockname()[1]}", timeout=3600.0)
        async with asyncio.timeout(30):
            with pytest.raises(Unavailable):
                await client.maintenance.save_snapshot(tmp_path / "snap", timeout=0.2)


@pytest.mark.parametrize(
    ("index", "offset", "fault"), [(0, None, "is empty"), (9, 0, "disk"), (9, 6, "disk"), (9, 99, "disk")]
)
async def test_an_unusable_one_from_an_older_node_is_refused(fake_cluster, make_client, tmp_path, index, offset, fault):
    """Such a node sends whatever its file holds, with a matching checksum.

    The test writes a real backup, with the log index 0 of an empty node or with one flipped bit. `sealed` appends a new
    checksum.
    """
    file = write_backup(tmp_path / "sent", MemoryStore().view(), SnapshotMeta(index, 0, ConfState((1,))))
    content = bytearray(file.read_bytes()[:-32])
    if offset is not None:
        content[offset] ^= 1
    fake_cluster.snapshot = [bytes(content[:10]), sealed(bytes(content))[10:]]
    with pytest.raises(SnapshotDamaged, match=fault):
        await make_client().maintenance.save_snapshot(tmp_path / "snap")
    assert list(tmp_path.iterdir()) == [file]


async def test_the_next_node_is_tried_if_one_has_no_quorum(fake_cluster, make_client, tmp_path):
    """The first two nodes that the client asks have no leader, whichever they are."""
    fake_cluster.snapshot = [WHOLE]
    refusals = ["etcdserver: no leader"] * 2

    async def refuse(name, request, context):
        if name == "Alarm" and refusals:
            await context.abort(grpc.StatusCode.UNAVAILABLE, refusals.pop())

    for node in fake_cluster.nodes:
        node.script = refuse
    await make_client().maintenance.save_snapshot(tmp_path / "snap")
    assert (tmp_path / "snap").read_bytes() == WHOLE
    assert [node.calls.count("Alarm") for node in fake_cluster.nodes] == [1, 1, 1]
    assert sorted(node.calls.count("Snapshot") for node in fake_cluster.nodes) == [0, 0, 1]


async def test_no_other_node_is_tried_once_a_byte_has_arrived(fake_cluster, make_client):
    def break_off():
        yield BODY
        raise ConnectionError("the node has failed")

    fake_cluster.snapshot = break_off()
    chunks = make_client().maintenance.snapshot()
    assert await anext(chunks) == BODY
    with pytest.raises(RaftkvError):
        await anext(chunks)
    assert sum(node.calls.count("Snapshot") for node in fake_cluster.nodes) == 1
