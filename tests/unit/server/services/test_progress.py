"""Status reports the progress of long work, which a command can then wait for.

`served` is one real node with gRPC stubs. An empty `MaintenanceProgress` means that no such work is running.
"""

from __future__ import annotations

import asyncio
import time

import pytest

from raftkv._pb import maintenance_pb2 as pb
from raftkv.server.disk.defragmenter import PART_BYTES_MAX
from raftkv.state.integrity import hashing
from raftkv.storage.leveldb.engine import AFTER_EVERY_KEY
from tests.support.waiting import eventually
from tests.unit.server.served import Served


async def progress(served: Served) -> pb.MaintenanceProgress:
    status = await served.maintenance.Status(pb.StatusRequest())
    assert status.HasField("progress")
    return status.progress


async def test_a_hash_is_reported_and_ends_with_its_caller(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    events = []

    def endless(*_):
        """Stand in for the hashing of a state that is so large that the hashing never ends."""
        try:
            while True:
                time.sleep(0.001)
                yield
                events.append("step")
        finally:
            events.append("end")

    monkeypatch.setattr(hashing, "hash_kv_steps", endless)
    call = asyncio.ensure_future(served.maintenance.HashKV(pb.HashKVRequest()))
    await eventually(lambda: events)
    assert (await progress(served)).hashed_records
    call.cancel()
    await eventually(lambda: "end" in events)
    assert await progress(served) == pb.MaintenanceProgress()


async def test_a_defragmentation_counts_down(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    """A fake state has three parts. Before each is rewritten, `bytes_left` is the size of those that remain."""
    state = served.parts.storage.state
    stops = iter((b"a", b"b", AFTER_EVERY_KEY))
    left = []
    monkeypatch.setattr(state, "size_bytes", lambda: 3 * PART_BYTES_MAX)
    # The node must not start a defragmentation of its own.
    monkeypatch.setattr(served.node.space.tables, "check", lambda: None)
    monkeypatch.setattr(state, "next_part", lambda *_: (next(stops), 0))
    monkeypatch.setattr(state, "compact", lambda *_: left.append(served.node.space.defragmenter.bytes_left))
    await served.maintenance.Defragment(pb.DefragmentRequest())
    assert left == [parts * PART_BYTES_MAX for parts in (3, 2, 1)]
    assert await progress(served) == pb.MaintenanceProgress()
