"""Reads of one key share the session stream with the writes, but need no session.

The tests run in virtual time. The fixture `table` starts three fake raftkv nodes, of which the first leads. They share
a table of sessions, whose `executed` lists the keys that were really put, and whose `answers` has an entry for each
open session. A node records the `requests` of its session streams and the sizes of their `batches`, and `count` counts
its RPCs.

A node's `rule` decides the fate of each request. "break" executes it and then breaks the stream, "break-before" breaks
the stream first, "mute" executes it without a response, and a `refusal` (with a reason, a gRPC code, and whether it was
executed) rejects it. `puts_only(fate, n)` is a rule for the first n puts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from raftkv._pb import session_pb2
from raftkv.client import AsyncClient, Timeout
from raftkv.client.errors import Closed, DeadlineExceeded, FutureRevision, Unavailable
from tests.support.waiting import eventually
from tests.unit.client.fake_cluster import FakeCluster, quiet
from tests.unit.client.session_nodes import Table, nodes_of, refusal

MakeClient = Callable[..., AsyncClient]
RANGE = session_pb2.SESSION_METHOD_RANGE


def reads_of(fake_cluster: FakeCluster) -> list[session_pb2.SessionRequest]:
    return [request for node in nodes_of(fake_cluster) for request in node.requests if request.method == RANGE]


async def test_concurrent_reads_leave_in_one_message_and_open_no_session(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    client = make_client()
    assert await client.get("k") is None
    nodes = nodes_of(fake_cluster)
    before = [len(node.batches) for node in nodes]
    assert await asyncio.gather(*(client.get(f"k{n}") for n in range(100))) == [None] * 100
    new = [count for node, known in zip(nodes, before, strict=True) for count in node.batches[known:]]
    assert sum(new) == 100
    assert len(new) < 10
    assert not table.answers
    assert all(node.count("Range") == 0 for node in nodes)


async def test_serializable_reads_share_a_stream_to_a_follower(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    client = make_client()
    await client.put("k", "v")
    await quiet()
    found = await asyncio.gather(*(client.get("k", serializable=True) for _ in range(50)))
    assert {item.text for item in found if item} == {"v"}
    leader, *followers = nodes_of(fake_cluster)
    assert sum(request.method == RANGE for node in followers for request in node.requests) == 50
    assert not any(request.method == RANGE for request in leader.requests)


async def test_reads_of_ranges_and_long_keys_are_calls_of_their_own(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    """A key of more than 1,024 bytes is too long for the session stream."""
    client = make_client()
    await client.put("a/1", "x")
    assert [item.text async for item in client.scan("a/")] == ["x"]
    assert await client.get("k" * 1_025) is None
    assert not reads_of(fake_cluster)


async def test_a_read_does_not_wait_for_writes_without_a_session(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    """The nodes never confirm the opening of a session, so the write stays in the queue."""
    for node in nodes_of(fake_cluster):
        node.rule = lambda request: "mute" if request.method == session_pb2.SESSION_METHOD_OPEN else None
    client = make_client()
    writing = asyncio.create_task(client.put("k", "v"))
    await eventually(lambda: any(node.requests for node in nodes_of(fake_cluster)))
    assert await client.get("k") is None
    assert not writing.done()
    writing.cancel()


async def test_a_read_is_sent_again_when_its_stream_breaks(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    client = make_client()
    await client.put("k", "v")
    breaks = [True, True]

    def rule(request: session_pb2.SessionRequest) -> str | None:
        return "break" if request.method == RANGE and breaks and breaks.pop() else None

    for node in nodes_of(fake_cluster):
        node.rule = rule
    assert (await client.get("k")).text == "v"
    assert not breaks


async def test_a_read_that_failed_or_ended_is_never_of_unknown_outcome(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    """A read fails in four ways: by a final refusal, by repeated refusals, by its deadline, and by a close."""
    client = make_client()
    await client.put("k", "v")
    for node in nodes_of(fake_cluster):
        node.rule = lambda request: refusal("FUTURE_REVISION", 11) if request.method == RANGE else None
    with pytest.raises(FutureRevision):
        await client.get("k", revision=1)
    for node in nodes_of(fake_cluster):
        node.rule = lambda request: refusal("NOT_LEADER", 14, "unknown") if request.method == RANGE else None
    with pytest.raises(Unavailable) as refused:
        await client.get("k", timeout=2)
    assert refused.value.attempts > 1
    for node in nodes_of(fake_cluster):
        node.rule = lambda request: "mute" if request.method == RANGE else None
    with pytest.raises(DeadlineExceeded):
        await client.get("k", timeout=Timeout(total=0.3))
    count = len(reads_of(fake_cluster))
    reading = asyncio.create_task(client.get("k"))
    await eventually(lambda: len(reads_of(fake_cluster)) > count)
    await client.close()
    with pytest.raises(Closed) as closed:
        await reading
    assert not closed.value.perhaps_done
