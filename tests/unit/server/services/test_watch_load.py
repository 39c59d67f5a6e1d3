"""How the Watch service treats its watches when the node or a stream is busy."""

import asyncio

from raftkv._pb.watch_pb2 import WatchCreateRequest, WatchRequest
from raftkv.server.services.watch import _Watches
from tests.support.waiting import eventually
from tests.unit.server.watch.stepped import CheckingStream, SteppedHub


async def test_a_write_is_in_flight_only_while_it_can_still_be_committed(virtual):
    """Such a write slows down catching up, which must not go on for the whole of an outage."""
    members = await virtual.start(3)
    [leader] = virtual.leaders()
    hub = leader.node.services.watches
    async with virtual.client(leader, discover="none") as client:
        await client.put("key", "first")
        assert not hub.has_writes_in_flight()
        for member in members:
            if member is not leader:
                member.loop.stall(60)
        put = asyncio.create_task(client.put("key", "second", timeout=None))
        await eventually(hub.has_writes_in_flight)
        await asyncio.sleep(20)
        assert not hub.has_writes_in_flight()
        await put


def test_a_quiet_watch_gets_one_report_although_a_busy_one_has_filled_the_stream():
    """Without the report after a compaction, the quiet watch could not resume on another node."""
    node = SteppedHub()
    stream = CheckingStream(node, bytes_max=1_000)
    watches = _Watches(node.hub, stream.buffer)
    for key in (b"quiet", b"busy"):
        watches.handle(WatchRequest(create_request=WatchCreateRequest(key=key, keep_resumable=key == b"quiet")))
        stream.buffer.pop()
    node.put(b"busy", bytes(2_000))
    assert len(stream.buffer.responses) == 1
    # The client reads nothing, so only the first of these rounds may add a report.
    for _ in range(3):
        node.put(b"other")
        list(watches.report_to_resumable())
        assert len(stream.buffer.responses) == 2
