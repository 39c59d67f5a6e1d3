"""Writes over the session stream: how they are sent, and to which node.

Each test runs in virtual time with raftkv's own channel, and again in real time with grpc.aio's. The fixture `table`
starts three fake raftkv nodes, of which the first leads. They share a table of sessions, whose `executed` lists the
keys that were really put, and whose `answers` has an entry for each open session. A node records the `requests` of its
session streams and the sizes of their `batches`, and `count` counts its RPCs.

A node's `rule` decides the fate of each request. "break" executes it and then breaks the stream, "break-before" breaks
the stream first, "mute" executes it without a response, and a `refusal` (with a reason, a gRPC code, and whether it was
executed) rejects it. `puts_only(fate, n)` is a rule for the first n puts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.client import AsyncClient, Closed, DeadlineExceeded, RequestTooLarge
from raftkv.client.calls import pipeline
from raftkv.client.calls import session as sessions
from raftkv.client.calls.pipeline import BATCH_BYTES_MAX, Pipeline
from raftkv.client.calls.session import WINDOW, ServerSession
from raftkv.client.connections.participants import Participant
from tests.support.ports import own_port
from tests.support.waiting import eventually
from tests.unit.client.fake_cluster import FakeCluster, FakeNode, Proxy
from tests.unit.client.session_nodes import SessionNode, Table, nodes_of, puts_only, refusal

MakeClient = Callable[..., AsyncClient]


@pytest.fixture(params=["own channel", pytest.param("grpc.aio", marks=pytest.mark.real_time)])
def make_client(request: pytest.FixtureRequest, make_client: MakeClient) -> MakeClient:
    """Run each test with raftkv's own channel, and again in real time with that of grpc.aio."""
    if request.param == "own channel":
        return make_client
    return partial(make_client, transport="grpcio")


def asked_for(node: SessionNode, key: bytes) -> int:
    """Return how many requests for this key the node has received on session streams."""
    return sum(key in request.payload for request in node.requests)


async def write_through(node: SessionNode, client: AsyncClient) -> None:
    """Write until the client's stream has moved to this node."""
    while not asked_for(node, b"before"):
        await client.put("before", "1")


async def test_concurrent_calls_leave_together(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    """500 puts share a few messages, make no unary call, and leave at most `WINDOW` results in a session."""
    client = make_client()
    results = await asyncio.gather(*(client.put(f"k{number}", "v") for number in range(500)))
    assert len({result.revision for result in results}) == 500
    assert sorted(table.executed) == sorted(b"k%d" % number for number in range(500))
    assert table.kept_most <= WINDOW
    batches = [size for node in nodes_of(fake_cluster) for size in node.batches]
    assert len(batches) < 100
    assert sum(node.count("Put") for node in fake_cluster.nodes) == 0


@pytest.mark.parametrize("how", ["break", "break-before"])
async def test_unanswered_calls_of_a_broken_stream_are_sent_again_and_done_once(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient, how: str
) -> None:
    for node in nodes_of(fake_cluster):
        node.rule = puts_only(how, 2)
    client = make_client()
    results = await asyncio.gather(*(client.put(f"k{number}", "v") for number in range(100)))
    assert sorted(table.executed) == sorted(b"k%d" % number for number in range(100))
    assert len({result.revision for result in results}) == 100
    assert client.stats().outcomes_unknown == 0
    assert client.stats().retries > 0


@pytest.mark.parametrize("how", ["break", "break-before"])
async def test_a_large_put_is_repeated_through_a_broken_stream_and_done_once(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient, how: str
) -> None:
    for node in nodes_of(fake_cluster):
        node.rule = puts_only(how, 1)
    client = make_client()
    await asyncio.gather(*(client.put(f"k{number}", bytes(1_000_000 if number % 3 else 1)) for number in range(9)))
    assert sorted(table.executed) == [b"k%d" % number for number in range(9)]
    assert client.stats().outcomes_unknown == 0
    assert client.stats().retries > 0
    assert sum(node.count("Put") for node in fake_cluster.nodes) == 0


async def test_a_large_request_goes_alone(fake_cluster: FakeCluster, table: Table, make_client: MakeClient) -> None:
    node = nodes_of(fake_cluster)[0]
    client = make_client(node)
    await client.put("a", "1")
    sizes = (1, 1, BATCH_BYTES_MAX + 1, 1, BATCH_BYTES_MAX // 2, BATCH_BYTES_MAX // 2, 1, 1)
    await asyncio.gather(*(client.put(f"k{number}", bytes(size)) for number, size in enumerate(sizes)))
    # The first two batches were the opening of the session and the first put. A batch ends before it would exceed
    # `BATCH_BYTES_MAX`.
    assert node.batches[2:] == [2, 1, 2, 3]


async def test_a_request_that_grpc_refuses_is_refused_alone(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    """A message over the node's limit ends the stream. The other calls in flight are sent again without it."""
    for node in nodes_of(fake_cluster):
        await node.stop()
        node.message_bytes_max = 1_000_000
        await node.start()
    # The client gets one node, because a refusal after a move to another node would prove nothing.
    client = make_client(nodes_of(fake_cluster)[0])
    await client.put("a", "1")
    sizes = {"small": 1, "large": 900_000, "too large": 1_000_001, "larger": 3_000_000, "medium": 400_000}
    results = await asyncio.gather(
        *(client.put(key, bytes(size)) for key, size in sizes.items()), return_exceptions=True
    )
    refused = {key for key, result in zip(sizes, results, strict=True) if isinstance(result, RequestTooLarge)}
    assert refused == {"too large", "larger"}
    assert sorted(table.executed) == [b"a", b"large", b"medium", b"small"]
    assert client.stats().failures == 2


async def test_a_cancelled_request_that_is_too_large_does_not_fail_another_one(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    for node in nodes_of(fake_cluster):
        await node.stop()
        node.message_bytes_max = 1_000_000
        await node.start()
    client = make_client()
    await client.put("a", "1")
    # Only the pipeline shows that the request has begun to leave.
    at = client._context.pool.shared(Pipeline)
    given_up = asyncio.create_task(client.put("too large", bytes(2_000_000)))
    while not at._in_flight:  # noqa: ASYNC110 - it is refused a moment later
        await asyncio.sleep(0)
    given_up.cancel()
    await asyncio.gather(client.put("large", bytes(900_000)), client.put("small", "1"))
    assert sorted(table.executed) == [b"a", b"large", b"small"]


@pytest.mark.slow
async def test_a_call_that_is_given_up_between_two_attempts_makes_room_for_the_next(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The only session has room for one write, which is told to pause for 60 s, and times out after 4 s.

    No response arrives then, so the timeout itself must wake the sender for the next write.
    """
    monkeypatch.setattr(sessions, "WINDOW", 1)
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 1)
    once = puts_only(refusal("TOO_MANY_REQUESTS", 8, retry_after_ms=60_000), 1)
    for node in nodes_of(fake_cluster):
        node.rule = once
    client = make_client()
    first = asyncio.create_task(client.put("first", "1", timeout=4))
    await eventually(lambda: client.stats().retries > 0)
    following = asyncio.create_task(client.put("next", "1", timeout=20))
    with pytest.raises(DeadlineExceeded):
        await first
    await following
    assert table.executed == [b"next"]


async def test_a_cancelled_call_that_was_not_sent_is_never_sent(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    """A call that is cancelled in the queue never leaves. If it has left, the node is told of the cancellation."""
    client = make_client()
    await client.put("a", "1")
    tasks = [asyncio.create_task(client.put("dropped", "1"))]
    await asyncio.sleep(0)
    tasks[0].cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    await client.put("b", "1")
    assert table.executed == [b"a", b"b"]
    once = puts_only("mute", 1)
    for node in nodes_of(fake_cluster):
        node.rule = once
    sent = asyncio.create_task(client.put("told", "1"))
    await eventually(lambda: b"told" in table.executed)
    sent.cancel()
    await eventually(lambda: any(node.cancelled for node in nodes_of(fake_cluster)))


async def test_the_session_is_ended_with_the_client(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    client = make_client()
    await client.put("a", "1")
    assert table.answers

    # After it has told the node, `close` cuts the stream. grpc.aio might not have passed the message on by then.
    class WaitsForTheNode(Participant):
        async def disconnect(self) -> None:
            await eventually(lambda: not table.answers)

    client._context.pool.participants.join(WaitsForTheNode())
    await client.close()
    assert not table.answers


@pytest.mark.slow
async def test_the_stream_moves_from_a_frozen_leader_to_a_follower(
    fake_cluster: FakeCluster,
    table: Table,
    make_client: MakeClient,
    make_proxy: Callable[[FakeNode], Awaitable[Proxy]],
) -> None:
    """The write waits at one follower during the election, and moves to the other when only that one serves again."""
    leader, *followers = nodes_of(fake_cluster)
    proxy = await make_proxy(leader)
    client = make_client(proxy, *followers)
    await write_through(leader, client)

    proxy.set(is_cut=True)
    for node in followers:
        # Nodes hold requests until there is a leader.
        node.rule = lambda request: "mute"
        node.set_serving(False)
    waiting = asyncio.create_task(client.put("meanwhile", "1"))
    await eventually(lambda: any(asked_for(node, b"meanwhile") for node in followers))
    other, mine = sorted(followers, key=lambda node: asked_for(node, b"meanwhile"))
    streams = mine.count("Stream")
    await asyncio.sleep(0.3)
    # The client stays, because only the frozen node has not reported that it cannot serve.
    assert asked_for(mine, b"meanwhile") == 1
    assert asked_for(other, b"meanwhile") == 0
    assert mine.count("Stream") == streams
    assert mine.streams == 1
    assert not waiting.done()

    other.rule = None
    # The other follower has found a leader, so `mine` must be the node that is cut off.
    other.set_serving(True)
    await waiting
    assert asked_for(other, b"meanwhile") == 1


async def test_the_stream_moves_from_a_leader_that_is_cut_off_to_its_successor(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    """The old leader is alive and accepts writes, but cannot commit any of them."""
    client = make_client()
    old, heir, third = nodes_of(fake_cluster)
    await write_through(old, client)
    old.rule = lambda request: "mute"
    waiting = asyncio.create_task(client.put("meanwhile", "1"))
    await eventually(lambda: asked_for(old, b"meanwhile"))
    fake_cluster.elect(2)
    await waiting
    assert asked_for(heir, b"meanwhile") == 1
    assert asked_for(third, b"meanwhile") == 0


async def test_the_stream_leaves_a_leader_that_is_cut_off_again_after_a_slow_election(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    """While no node serves, the write goes to the old leader again. It must move when the others begin to serve."""
    client = make_client()
    old, *others = nodes_of(fake_cluster)
    await write_through(old, client)
    old.rule = lambda request: "mute"
    old.set_serving(False)
    await asyncio.sleep(0.3)
    for node in others:
        node.set_serving(False)
    await eventually(client._context.pool.view.none_serves)
    waiting = asyncio.create_task(client.put("meanwhile", "1"))
    await eventually(lambda: asked_for(old, b"meanwhile"))
    # The others serve again, but the client has not yet learned of a new leader.
    for node in others:
        node.set_serving(True)
    await waiting
    assert table.executed.count(b"meanwhile") == 1


@pytest.mark.slow
async def test_a_node_that_is_only_slow_keeps_the_stream(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    """The leader does not respond to the write, but answers the health checks with which the client probes it."""
    client = make_client()
    leader = nodes_of(fake_cluster)[0]
    await write_through(leader, client)
    leader.rule = lambda request: "mute"
    probes = leader.count("Check")
    waiting = asyncio.create_task(client.put("slow", "1"))
    await asyncio.sleep(1)
    await eventually(lambda: leader.count("Check") > probes)
    assert [asked_for(node, b"slow") for node in nodes_of(fake_cluster)] == [1, 0, 0]
    assert leader.streams == 1
    waiting.cancel()
    await asyncio.gather(waiting, return_exceptions=True)


async def test_another_stream_follows_one_that_had_ended_when_it_was_cancelled(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A stream that has just ended raises CancelledError from its read, although `cancelled()` is False.

    The patch imitates that. The pipeline must not take the error for its own cancellation.
    """
    client = make_client()
    await client.put("a", "1")
    at = client._context.pool.shared(Pipeline)
    stream = at._stream
    monkeypatch.setattr(type(stream._call), "cancelled", lambda call: False)
    for endpoint in client._context.pool.endpoints:
        endpoint.cancel_streams()
    await eventually(lambda: at._stream is not stream)
    await client.put("b", "1")
    assert table.executed == [b"a", b"b"]


@pytest.mark.parametrize("turns", range(8))
async def test_a_client_that_is_closed_while_its_stream_breaks_does_not_hang(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient, turns: int
) -> None:
    """The pipeline is cancelled while its task group fails, and the group then does not raise CancelledError."""
    client = make_client()
    await client.put("a", "1")
    for endpoint in client._context.pool.endpoints:
        endpoint.cancel_streams()
    for _ in range(turns):
        await asyncio.sleep(0)
    async with asyncio.timeout(10):
        await client.close()


async def test_the_stream_follows_the_leader_even_under_load(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient
) -> None:
    """Eight writers keep the stream busy through three elections. Each time, all requests end up at the new leader."""
    client = make_client()
    puts = 0

    async def write(number: int) -> None:
        nonlocal puts
        while not done.is_set():
            await client.put(f"k{number}/{puts}", "v")
            puts += 1

    def asked() -> list[int]:
        return [len(node.requests) for node in nodes_of(fake_cluster)]

    async def one_serves() -> int:
        """Wait until one member has received all of the last 50 puts, and return its ID."""
        while True:
            before, start = asked(), puts
            await eventually(lambda start=start: puts >= start + 50)
            members = [number + 1 for number, (a, b) in enumerate(zip(before, asked(), strict=True)) if b > a]
            if len(members) == 1:
                return members[0]

    done = asyncio.Event()
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        for number in range(8):
            group.create_task(write(number))
        for _ in range(3):
            member = await one_serves() % 3 + 1
            fake_cluster.elect(member)
            while await one_serves() != member:
                pass
        done.set()
    assert len(table.executed) == len(set(table.executed)) == puts
    assert client.stats().outcomes_unknown == 0


async def test_servers_without_the_stream_get_unary_calls(fake_cluster: FakeCluster, make_client: MakeClient) -> None:
    """Without `table`, the nodes have only etcd's API. A call that falls back to a unary RPC is counted once."""
    client = make_client()
    await asyncio.gather(*(client.put(f"k{number}", "v") for number in range(20)))
    assert sum(node.count("Put") for node in fake_cluster.nodes) == 20
    assert client.stats().calls == 20


async def test_calls_that_wait_for_room_become_unary_calls_if_there_is_no_stream(
    fake_cluster: FakeCluster, make_client: MakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pipeline has room for one call. The other four get their turn after it has found that there is no stream."""
    monkeypatch.setattr(pipeline, "CALLS_MAX", 1)
    client = make_client()
    async with asyncio.timeout(10):
        await asyncio.gather(*(client.put(f"k{number}", "v", timeout=None) for number in range(5)))
    assert sum(node.count("Put") for node in fake_cluster.nodes) == 5


async def test_a_call_that_waits_for_room_at_the_close_leaves_no_timer(
    fake_cluster: FakeCluster, table: Table, make_client: MakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second put gets its slot only after the close. A timer for its deadline would keep the client in memory."""
    monkeypatch.setattr(pipeline, "CALLS_MAX", 1)
    for node in nodes_of(fake_cluster):
        node.rule = puts_only("mute", 1000)
    client = make_client(timeout=3600)
    puts = asyncio.gather(client.put("a", "v"), client.put("b", "v"), return_exceptions=True)
    await eventually(lambda: table.executed == [b"a"])
    limiter = client._context.pool.shared(Pipeline)._limiter
    await client.close()
    _, second = await puts
    assert isinstance(second, Closed)
    assert limiter._timer is None


@given(st.lists(st.integers(0, WINDOW * 2), max_size=300))
def test_numbers_stay_within_the_window_and_are_never_given_twice(choices: list[int]) -> None:
    """Each choice completes the open sequence number at that position, or else asks the session for a new number."""
    session = ServerSession(1)
    open_numbers: list[int] = []
    given_out: set[int] = set()
    for choice in choices:
        if choice < len(open_numbers):
            session.complete(open_numbers.pop(choice))
        elif session.has_room():
            seq = session.assign_seq()
            assert seq not in given_out
            given_out.add(seq)
            open_numbers.append(seq)
        assert session.first_incomplete == min(open_numbers, default=session.next_seq)
        assert all(session.first_incomplete <= seq < session.first_incomplete + WINDOW for seq in open_numbers)
        assert session.in_flight == len(open_numbers)


async def test_calls_that_time_out_before_a_node_is_connected_are_forgotten(make_client: MakeClient) -> None:
    client = make_client(f"127.0.0.1:{own_port()}")
    for _ in range(10):
        with pytest.raises(DeadlineExceeded):
            await client.put("k", bytes(1000), timeout=0.02)
    assert not client._context.pool.shared(Pipeline)._queue


async def test_a_timeout_may_exceed_what_a_request_can_state(table: Table, make_client: MakeClient) -> None:
    """A request states its timeout in 32 bits of milliseconds, which is about 50 days."""
    client = make_client(timeout=365 * 86_400)
    await client.put("k", "1")
    assert (await client.get("k")).text == "1"
