"""Unary calls: which are repeated, which node they go to, and what the caller gets.

The tests run in virtual time on `fake_cluster`, three members of a fake etcd. Its cluster ID is 7, its revision is 1,
and member 1 (`nodes[0]`) leads in term 2. On etcd, every call is unary, and goes to the leader. The fixture `table`
replaces the members with fake raftkv nodes. There a call is unary only if it reads a range, or if the client has
`retry=None`.

`make_client` connects to the given nodes or to all, with time limits of 20 s for a call and 1 s for an attempt.
`settled` lets a client learn who leads. A node counts its calls by name, and runs its `script` before each: `holding`
holds the named calls up until an event is set, and `failing` refuses reads and writes with a status and trailers.
"""

from __future__ import annotations

import asyncio
import time
from functools import partial

import grpc
import pytest

from raftkv.client import (
    BreakerConfig,
    BreakerState,
    Closed,
    Compacted,
    ConditionFailed,
    ConfigError,
    ConnectionState,
    DeadlineExceeded,
    FutureRevision,
    InvalidRequest,
    LeaderSeen,
    NoLeader,
    OutcomeUnknown,
    Overloaded,
    RequestTooLarge,
    Retry,
    Timeout,
    Unavailable,
)
from tests.support.waiting import eventually
from tests.unit.client.fake_cluster import failing, holding, mute_socket, quiet, settled

UNAVAILABLE = grpc.StatusCode.UNAVAILABLE
# raftkv's trailers say whether a failed request was executed. A proxy with only etcd's API passes them on.
NOT_DONE = ("raftkv-executed", "no")
PERHAPS = ("raftkv-executed", "unknown")


# --- routing ----------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("table")
async def test_writes_without_retries_go_to_a_follower_and_reads_to_the_leader(fake_cluster, make_client):
    """Such a write has no session, so its outcome is unknown if its node dies. A follower outlives a failover."""
    client = make_client(retry=None)
    await settled(client)
    for number in range(10):
        await client.put(f"k{number}", "v")
        assert (await client.get(f"k{number}")).text == "v"
    leader, *followers = fake_cluster.nodes
    assert leader.count("Put") == 0
    assert leader.count("Range") == 10
    # The choice is kept: one of the followers got all writes.
    assert sorted(node.count("Put") for node in followers) == [0, 10]


@pytest.mark.usefixtures("table")
async def test_routing_leader_sends_everything_there(fake_cluster, make_client):
    client = make_client(routing="leader", retry=None)
    await settled(client)
    await client.put("k", "v")
    await client.get("k", serializable=True)
    assert fake_cluster.nodes[0].count("Put") == 1
    assert fake_cluster.nodes[0].count("Range") == 1


@pytest.mark.usefixtures("table")
async def test_a_new_leader_is_followed(fake_cluster, make_client):
    """The follower that gets the writes becomes the leader. Then it gets the reads, and the writes move away."""
    seen = []
    client = make_client(retry=None, event_hooks={"leader": seen.append})
    await settled(client)
    await client.put("k", "v")
    writer = next(node for node in fake_cluster.nodes if node.count("Put"))
    fake_cluster.elect(writer.member_id)
    # The response to this write names the new leader.
    await client.put("k", "v")
    await settled(client)
    for _ in range(5):
        await client.put("k", "v")
        await client.get("k")
    assert writer.count("Put") == 2
    assert writer.count("Range") == 5
    assert [news.member_id for news in seen] == [1, writer.member_id]
    assert seen[-1].endpoint == writer.endpoint
    assert client.stats().leader_changes == 2


async def test_a_server_that_does_not_name_the_leader_is_asked_for_it(fake_cluster, make_client):
    """etcd's headers do not name the leader, but its Status does. A newer term shows that it is time to ask."""
    client = make_client()
    await settled(client)
    await client.put("k", "v")
    # On etcd, writes go to the leader.
    assert fake_cluster.nodes[0].count("Put") == 1
    fake_cluster.elect(2)
    await client.get("k")
    await quiet()
    await client.get("k")
    assert fake_cluster.nodes[1].count("Range") == 1


async def test_writes_wait_for_etcds_election(fake_cluster, make_client):
    """A follower would forward a write to the dead leader, and the write would hang until its outcome is unknown.

    The client holds the write back until a linearizable read succeeds, which proves that etcd has a leader again.
    """
    elected = asyncio.Event()
    for node in fake_cluster.nodes:
        node.script = holding(elected, "Range")
    client = make_client()
    await settled(client)
    await fake_cluster.nodes[0].stop()
    await quiet()
    put = asyncio.create_task(client.put("k", "v"))
    await asyncio.sleep(2)
    assert not any(node.count("Put") for node in fake_cluster.nodes)
    fake_cluster.elect(2)
    elected.set()
    await put
    assert fake_cluster.nodes[1].count("Put") == 1


async def test_one_endpoint_gets_everything(fake_cluster, make_client):
    client = make_client(fake_cluster.nodes[0])
    await client.put("k", "v")
    assert (await client.get("k")).text == "v"
    assert await client.get("none") is None


async def test_a_node_of_another_cluster_is_not_used(fake_cluster, make_client, caplog):
    """The second node reports another cluster ID. The client keeps to the cluster of the other two."""
    client = make_client()
    original = fake_cluster.nodes[1].fill

    def foreign(header):
        original(header)
        header.cluster_id = 99

    fake_cluster.nodes[1].fill = foreign
    await settled(client)
    for _ in range(5):
        await client.put("k", "v")
    assert [node.count("Put") for node in fake_cluster.nodes] == [5, 0, 0]
    assert "another cluster" in caplog.text


def move_to_another_cluster(node, term):
    """Have `node` answer as a member of another cluster, which it leads in `term`."""
    original = node.fill

    def fill(header):
        original(header)
        header.cluster_id = 99
        header.raft_term = term
        header.leader = node.member_id

    node.fill = fill


@pytest.mark.usefixtures("table")
async def test_the_status_of_a_node_of_another_cluster_does_not_hide_the_leader(fake_cluster, make_client):
    """The foreign node claims to lead in a much later term. The client must keep member 1 as the leader of term 2."""
    ours, foreign = fake_cluster.nodes[:2]
    leaders = []
    client = make_client(ours, foreign, event_hooks={"leader": leaders.append})
    # The foreign node answers only after the client has learned our cluster's ID.
    first = asyncio.Event()
    foreign.script = holding(first, "Status", "MemberList")
    await client.connect()
    await eventually(lambda: leaders)
    move_to_another_cluster(foreign, term=50)
    first.set()
    await quiet()
    assert [each.status.cluster_id for each in await client.cluster.status()] == [7, 99]
    assert set(leaders) == {LeaderSeen(1, 2, ours.endpoint)}
    await client.range("k", prefix=True)
    assert ours.count("Range") == 1
    assert foreign.count("Range") == 0


@pytest.mark.usefixtures("table")
async def test_a_call_does_not_fail_over_to_a_node_that_has_not_reported_its_cluster(fake_cluster, make_client):
    """The read fails once at our node. The foreign node is connected, but its status has not arrived."""
    ours, foreign = fake_cluster.nodes[:2]
    move_to_another_cluster(foreign, term=50)
    foreign.script = holding(asyncio.Event(), "Status", "MemberList")
    leaders = []
    client = make_client(ours, foreign, event_hooks={"leader": leaders.append})
    await settled(client)
    ours.script = failing(UNAVAILABLE, "gone", times=1)
    await client.range("k", prefix=True)
    assert ours.count("Range") == 2
    assert foreign.count("Range") == 0
    assert leaders == [LeaderSeen(1, 2, ours.endpoint)]


async def test_a_node_without_a_leader_does_not_say_which_cluster_is_meant(fake_cluster, make_client, caplog):
    """The stray node was started with a wrong list of members, so it has another cluster ID. It answers first."""
    stray, *others = fake_cluster.nodes
    original = stray.fill

    def fill(header):
        original(header)
        header.cluster_id = 99

    async def not_first(name, request, context):
        if name == "Status":
            await eventually(lambda: stray.count("Status"))
            await quiet(0.1)

    stray.fill = fill
    stray.knows_leader = False
    for node in others:
        node.script = not_first
    client = make_client(*fake_cluster.nodes)
    await settled(client)
    await client.put("k", "v")
    assert stray.count("Put") == 0
    (warning,) = (message for message in caplog.messages if "another cluster" in message)
    assert stray.endpoint in warning
    # The message shows cluster IDs in hexadecimal, and 99 is 0x63.
    assert "another cluster (63, not 7)" in warning


# --- failures ---------------------------------------------------------------------------------------------------------


async def test_a_write_with_an_unknown_outcome_is_never_repeated(fake_cluster, make_client):
    client = make_client()
    await settled(client)
    for node in fake_cluster.nodes:
        node.script = failing(UNAVAILABLE, "perhaps", ("raftkv-error", "TIMEOUT"), PERHAPS)
    with pytest.raises(OutcomeUnknown) as caught:
        await client.put("k", "v")
    assert sum(node.count("Put") for node in fake_cluster.nodes) == 1
    assert caught.value.attempts == 1
    assert caught.value.code == "TIMEOUT"
    assert caught.value.endpoint in client.endpoints
    assert client.stats().outcomes_unknown == 1


async def test_a_write_that_provably_was_not_done_is_repeated(fake_cluster, make_client):
    client = make_client()
    await settled(client)
    for node in fake_cluster.nodes:
        node.script = failing(UNAVAILABLE, "no", ("raftkv-error", "NO_LEADER"), NOT_DONE, times=2)
    assert (await client.put("k", "v")).revision == 2
    assert client.stats().retries >= 2
    assert len(fake_cluster.data) == 1


@pytest.mark.usefixtures("table")
async def test_a_server_that_dies_under_a_write_leaves_its_outcome_unknown(fake_cluster, make_client):
    client = make_client(retry=None)
    await settled(client)
    held = asyncio.Event()
    for node in fake_cluster.nodes:
        node.script = holding(held, "Put")
    writing = asyncio.create_task(client.put("k", "v"))
    await eventually(lambda: any(node.count("Put") for node in fake_cluster.nodes))
    victim = next(node for node in fake_cluster.nodes if node.count("Put"))
    await victim.stop()
    with pytest.raises(OutcomeUnknown) as caught:
        await writing
    assert caught.value.endpoint == victim.endpoint
    held.set()
    # The next write goes to another node at once, without waiting for the dead one.
    retries = client.stats().retries
    await client.put("k", "v")
    assert client.stats().retries == retries


async def test_a_server_that_dies_under_a_read_is_not_noticed(fake_cluster, make_client):
    client = make_client()
    await settled(client)
    await client.put("k", "v")
    fake_cluster.nodes[0].script = holding(asyncio.Event(), "Range")
    reads = [asyncio.create_task(client.get("k", timeout=Timeout(total=5, attempt=None))) for _ in range(20)]
    await eventually(lambda: fake_cluster.nodes[0].count("Range") == 20)
    await fake_cluster.nodes[0].stop()
    assert all(item.text == "v" for item in await asyncio.gather(*reads))


async def test_reads_leave_a_frozen_leader(fake_cluster, make_client, make_proxy):
    """Its TCP connection stays open, so only the missing answers show it."""
    proxy = await make_proxy(fake_cluster.nodes[0])
    client = make_client(proxy, fake_cluster.nodes[1], fake_cluster.nodes[2])
    await settled(client)
    await client.put("k", "v")
    proxy.set(is_cut=True)
    assert (await client.get("k")).text == "v"
    # Later calls avoid the node at once, without an attempt that times out.
    retries = client.stats().retries
    assert retries
    for _ in range(5):
        await client.get("k")
    assert client.stats().retries == retries
    # When the leader answers again, a probe notices, and reads go to it again.
    # The leader may only now get the first read, so the reads of the others are counted.
    followers = fake_cluster.nodes[1:]
    before = [node.count("Range") for node in followers]
    proxy.set(is_cut=False)
    await quiet(2)
    await client.get("k")
    assert [node.count("Range") for node in followers] == before


async def test_a_socket_that_accepts_and_never_answers_is_never_used(fake_cluster, make_client):
    async with mute_socket() as mute:
        client = make_client(mute, fake_cluster.nodes[0], fake_cluster.nodes[1])
        await client.put("k", "v")
        assert (await client.get("k")).text == "v"
        assert client.stats().retries == 0


async def test_a_cluster_that_never_answers_ends_the_call_in_time(make_client):
    async with mute_socket() as mute:
        client = make_client(mute)
        started = time.monotonic()
        with pytest.raises(DeadlineExceeded) as caught:
            await client.put("k", "v", timeout=0.3)
        assert time.monotonic() - started == pytest.approx(0.3, abs=0.01)
        assert isinstance(caught.value, TimeoutError)
        assert isinstance(caught.value, ConnectionError)
        assert caught.value.attempts == 0


async def test_a_call_waits_for_a_node_that_refuses_connections(fake_cluster, make_client):
    for node in fake_cluster.nodes:
        await node.stop()
    client = make_client()
    with pytest.raises(Unavailable):
        await client.put("k", "v", timeout=Timeout(total=5, connect=0.1))
    writing = asyncio.create_task(client.put("k", "v"))
    await asyncio.sleep(0.3)
    await fake_cluster.nodes[1].start()
    await writing


@pytest.mark.parametrize("total_s", [0.8, 1.6])
async def test_no_call_outlives_its_deadline(fake_cluster, make_client, total_s):
    client = make_client()
    await settled(client)
    never = asyncio.Event()
    for node in fake_cluster.nodes:
        node.script = holding(never, "Put", "Range")
    started = time.monotonic()
    with pytest.raises(DeadlineExceeded):
        await client.get("k", timeout=total_s)
    assert time.monotonic() - started == pytest.approx(total_s, abs=0.05)
    started = time.monotonic()
    with pytest.raises(OutcomeUnknown):
        await client.put("k", "v", timeout=total_s)
    assert time.monotonic() - started == pytest.approx(total_s, abs=0.05)


async def test_reads_go_on_through_an_election(fake_cluster, make_client):
    client = make_client()
    await settled(client)
    await client.put("k", "v")
    for node in fake_cluster.nodes:
        node.script = failing(UNAVAILABLE, "etcdserver: no leader", ("raftkv-error", "NO_LEADER"), NOT_DONE)

    async def elect():
        await asyncio.sleep(0.2)
        for node in fake_cluster.nodes:
            node.script = None

    electing = asyncio.create_task(elect())
    assert (await client.get("k")).text == "v"
    await electing


async def test_no_leader_within_the_time_says_so(fake_cluster, make_client):
    # The first backoff exceeds the time limit. An attempt just before the limit could leave the outcome unknown.
    client = make_client(retry=Retry(backoff_initial_s=1e6, backoff_max_s=1e6))
    await settled(client)
    for node in fake_cluster.nodes:
        node.script = failing(UNAVAILABLE, "etcdserver: no leader", ("raftkv-error", "NO_LEADER"), NOT_DONE)
    with pytest.raises(NoLeader) as caught:
        await client.get("k")
    assert isinstance(caught.value, TimeoutError)
    with pytest.raises(NoLeader):
        await client.put("k", "v")


async def test_overload_waits_as_long_as_the_server_asks(fake_cluster, make_client):
    client = make_client(fake_cluster.nodes[0])
    await settled(client)
    trailers = (("raftkv-error", "TOO_MANY_REQUESTS"), NOT_DONE, ("grpc-retry-pushback-ms", "200"))
    fake_cluster.nodes[0].script = failing(grpc.StatusCode.RESOURCE_EXHAUSTED, "busy", *trailers, times=1)
    started = time.monotonic()
    await client.put("k", "v")
    assert time.monotonic() - started >= 0.2
    fake_cluster.nodes[0].script = failing(grpc.StatusCode.RESOURCE_EXHAUSTED, "busy", *trailers)
    with pytest.raises(Overloaded) as caught:
        await client.with_options(retry=None).put("k", "v")
    assert caught.value.retry_after_s == 0.2


async def test_a_refused_request_is_not_repeated(fake_cluster, make_client):
    client = make_client()
    await settled(client)
    trailers = (("raftkv-error", "COMPACTED"), NOT_DONE, ("raftkv-compact-revision", "17"))
    for node in fake_cluster.nodes:
        node.script = failing(grpc.StatusCode.OUT_OF_RANGE, "compacted", *trailers)
    with pytest.raises(Compacted) as caught:
        await client.get("k", revision=3)
    assert caught.value.compact_revision == 17
    assert sum(node.count("Range") for node in fake_cluster.nodes) == 1


async def test_an_unknown_error_is_tried_three_times(fake_cluster, make_client):
    client = make_client()
    await settled(client)
    for node in fake_cluster.nodes:
        node.script = failing(grpc.StatusCode.INTERNAL, "boom")
    with pytest.raises(Unavailable, match="boom"):
        await client.get("k")
    assert sum(node.count("Range") for node in fake_cluster.nodes) == 3


async def test_without_a_retry_policy_everything_is_tried_once(fake_cluster, make_client):
    client = make_client(retry=None)
    await settled(client)
    for node in fake_cluster.nodes:
        node.script = failing(UNAVAILABLE, "no", ("raftkv-error", "NO_LEADER"), NOT_DONE)
    with pytest.raises(NoLeader):
        await client.get("k")
    with pytest.raises(NoLeader):
        await client.with_options(retry=Retry(attempts_max=2)).get("k")
    assert sum(node.count("Range") for node in fake_cluster.nodes) == 3


async def test_hooks_get_every_failed_attempt(fake_cluster, make_client):
    told = []
    client = make_client(fake_cluster.nodes[0], event_hooks={"attempt_failed": [told.append, (1).__truediv__]})
    fake_cluster.nodes[0].script = failing(UNAVAILABLE, "no", ("raftkv-error", "NO_LEADER"), NOT_DONE, times=2)
    # The second hook raises TypeError, which has no effect on the call.
    await client.put("k", "v")
    assert [(event.method, event.code, event.attempt) for event in told] == [
        ("Put", "NO_LEADER", 1),
        ("Put", "NO_LEADER", 2),
    ]
    assert all(event.delay_s is not None for event in told)


# --- health, breaker, state -------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("table")
async def test_a_node_that_says_it_does_not_serve_is_avoided(fake_cluster, make_client):
    client = make_client(retry=None)
    await settled(client)
    await client.put("k", "v")
    writer = next(node for node in fake_cluster.nodes if node.count("Put"))
    writer.set_serving(False)
    await quiet()
    for _ in range(5):
        await client.put("k", "v")
    assert writer.count("Put") == 1
    # If no node can serve, one is asked all the same, because it holds requests until there is a leader.
    for node in fake_cluster.nodes:
        node.set_serving(False)
    await quiet()
    await client.put("k", "v")


async def test_a_server_without_health_service_counts_as_serving(fake_cluster, make_client):
    """Only the leader lacks the health service. If it counted as not serving, the read would go to a follower."""
    leader = fake_cluster.nodes[0]
    await leader.stop()
    leader.has_health = False
    await leader.start()
    client = make_client()
    await settled(client)
    await client.put("k", "v")
    await client.get("k")
    assert leader.count("Range") == 1
    assert client.stats().failures == 0


async def test_repeated_breaks_open_the_breaker_and_a_new_connection_closes_it(fake_cluster, make_client, make_proxy):
    """Four writes break with their connection, more than `failures_max`. Two successful trials close the breaker."""
    events = []
    proxy = await make_proxy(fake_cluster.nodes[0])
    client = make_client(
        proxy, breaker=BreakerConfig(failures_max=3, trials_max=2), event_hooks={"breaker": events.append}
    )
    await settled(client)
    held = asyncio.Event()
    fake_cluster.nodes[0].script = holding(held, "Put")
    writes = [asyncio.create_task(client.put("k", "v")) for _ in range(4)]
    await eventually(lambda: fake_cluster.nodes[0].count("Put") == 4)
    changes = []
    client.state.on_change(changes.append)
    proxy.reset()
    assert all(isinstance(e, OutcomeUnknown) for e in await asyncio.gather(*writes, return_exceptions=True))
    assert client.stats().breakers_opened == 1
    # A call may fail just before its connection is known to be broken.
    await eventually(lambda: changes)
    held.set()
    started = time.monotonic()
    await client.put("k", "v")
    await client.put("k", "v")
    # The new connection has ended the breaker's pause of 30 s early.
    assert time.monotonic() - started < 15
    assert [event.state for event in events] == [BreakerState.OPEN, BreakerState.HALF_OPEN, BreakerState.CLOSED]


async def test_the_state_is_connected_suspended_lost(fake_cluster, make_client):
    states = []
    client = make_client(fake_cluster.nodes[0], lost_after_s=0.2)
    assert client.state.current is ConnectionState.LOST
    stop = client.state.on_change(states.append)
    await client.put("k", "v")
    assert client.state.current is ConnectionState.CONNECTED
    await fake_cluster.nodes[0].stop()
    await eventually(lambda: client.state.current is ConnectionState.LOST)
    await fake_cluster.nodes[0].start()
    await eventually(lambda: client.state.current is ConnectionState.CONNECTED)
    assert [state.name for state in states] == ["CONNECTED", "SUSPENDED", "LOST", "CONNECTED"]
    stop()
    await client.close()
    assert client.state.current is ConnectionState.LOST
    assert len(states) == 4


# --- life -------------------------------------------------------------------------------------------------------------


async def test_closing_ends_everything(fake_cluster, make_client):
    before = asyncio.all_tasks()
    client = make_client()
    await settled(client)
    never = asyncio.Event()
    for node in fake_cluster.nodes:
        node.script = holding(never, "Put", "Range")
    calls = [asyncio.create_task(client.put("k", "v")), asyncio.create_task(client.get("k"))]
    await eventually(lambda: sum(node.count("Put") + node.count("Range") for node in fake_cluster.nodes) == 2)
    await client.close()
    assert [type(e) for e in await asyncio.gather(*calls, return_exceptions=True)] == [Closed, Closed]
    with pytest.raises(Closed):
        await client.get("k")
    await client.close()
    never.set()
    await asyncio.sleep(0.05)
    ours = {task for task in asyncio.all_tasks() - before if "raftkv" in task.get_name()}
    assert not ours


@pytest.mark.parametrize("during", ["attempt", "pause"])
async def test_a_call_that_ends_with_its_client_counts_all_attempts(fake_cluster, make_client, during):
    """The node refuses the write twice.

    It holds up the third attempt, or refuses that too and demands a pause of 1 s. The client is closed during that
    attempt or pause, and only the attempt may have been executed.
    """
    node = fake_cluster.nodes[0]
    client = make_client(node, retry=Retry(backoff_initial_s=0.001, backoff_max_s=0.001))
    await settled(client)
    trailers = (("raftkv-error", "TOO_MANY_REQUESTS"), NOT_DONE)
    refuse = failing(grpc.StatusCode.RESOURCE_EXHAUSTED, "busy", *trailers, times=2)
    pause = failing(grpc.StatusCode.RESOURCE_EXHAUSTED, "busy", *trailers, ("grpc-retry-pushback-ms", "1000"), times=1)
    never = asyncio.Event()

    async def script(name, request, context):
        await refuse(name, request, context)
        if during == "pause":
            await pause(name, request, context)
        await holding(never, "Put")(name, request, context)

    node.script = script
    writing = asyncio.create_task(client.put("k", "v"))
    retries = 2 if during == "attempt" else 3
    await eventually(lambda: node.count("Put") == 3 and client.stats().retries == retries)
    await client.close()
    with pytest.raises(Closed) as caught:
        await writing
    never.set()
    assert caught.value.attempts == 3
    assert caught.value.perhaps_done is (during == "attempt")


async def test_a_call_that_waits_for_a_connection_ends_with_the_client(fake_cluster, make_client):
    await fake_cluster.nodes[0].stop()
    client = make_client(fake_cluster.nodes[0])
    waiting = asyncio.create_task(client.get("k"))
    await asyncio.sleep(0.05)
    await client.close()
    with pytest.raises(Closed):
        await waiting


async def test_cancelling_a_call_cancels_it_on_the_server(fake_cluster, make_client):
    client = make_client(fake_cluster.nodes[0])
    await settled(client)
    ended = asyncio.Event()

    async def script(name, request, context):
        if name == "Put":
            try:
                await asyncio.Event().wait()
            finally:
                ended.set()

    fake_cluster.nodes[0].script = script
    call = asyncio.create_task(client.put("k", "v"))
    await eventually(lambda: fake_cluster.nodes[0].count("Put") == 1)
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    await asyncio.wait_for(ended.wait(), 2)
    fake_cluster.nodes[0].script = None
    await client.put("k", "v")


async def test_clones_share_connections_and_closing_one_leaves_the_others_open(fake_cluster, make_client, make_proxy):
    proxy = await make_proxy(fake_cluster.nodes[0])
    client = make_client(proxy)
    async with client.with_options(namespace="team/", timeout=2) as clone:
        await clone.put("k", "v")
        assert (await clone.get("k")).key == b"k"
        connections = len(proxy.links)
    assert (await client.get("team/k")).text == "v"
    assert len(proxy.links) == connections


def test_a_client_belongs_to_one_event_loop(cluster_in_thread):
    """The client binds itself to the loop of its first call. `cluster_in_thread` is a fake etcd on real sockets."""
    from raftkv.client import AsyncClient

    client = AsyncClient(cluster_in_thread)
    runner = asyncio.Runner()
    runner.run(client.put("k", "v"))

    async def elsewhere():
        with pytest.raises(ConfigError, match="another event loop"):
            await client.put("k", "v")
        with pytest.raises(ConfigError, match="event loop"):
            await client.close()
        # A client that belongs to this loop works at the same time.
        async with AsyncClient(cluster_in_thread) as other:
            await other.put("k", "v")

    with asyncio.Runner() as second:
        second.run(elsewhere())
    runner.run(client.put("k", "v"))
    runner.run(client.close())
    runner.close()


# --- operations -------------------------------------------------------------------------------------------------------


async def test_conditional_writes_say_what_is_there(make_client):
    client = make_client()
    first = await client.put("k", "1", if_absent=True)
    with pytest.raises(ConditionFailed) as caught:
        await client.put("k", "2", if_absent=True)
    assert caught.value.key == b"k"
    assert caught.value.current is not None
    assert caught.value.current.mod_revision == first.revision
    await client.put("k", "2", if_revision=first.revision)
    with pytest.raises(ConditionFailed):
        await client.delete("k", if_revision=first.revision)
    current = await client.get("k")
    assert (await client.delete("k", if_revision=current.mod_revision)).deleted == 1
    with pytest.raises(ConditionFailed, match="does not exist"):
        await client.put("k", "3", if_revision=current.mod_revision)
    with pytest.raises(InvalidRequest):
        await client.put("k", "3", if_revision=4, if_absent=True)


async def test_update_starts_again_if_another_client_was_faster(make_client):
    client = make_client()

    async def add() -> None:
        for _ in range(10):
            await client.update("n", lambda item: str(int(item.text) + 1 if item else 1), max_retries=1000)

    await asyncio.gather(*(add() for _ in range(5)))
    assert (await client.get("n")).text == "50"


async def test_update_gives_up_if_another_client_is_always_faster(fake_cluster, make_client):
    """Each call of `change` also modifies the key at the server, so the first attempt and all three retries fail."""
    client = make_client()
    await client.put("n", "0")
    changes = 0

    def change(item):
        nonlocal changes
        changes += 1
        fake_cluster.revision += 1
        fake_cluster.data[b"n"].mod_revision = fake_cluster.revision
        return "1"

    with pytest.raises(ConditionFailed):
        await client.update("n", change, max_retries=3)
    assert changes == 4


async def test_a_scan_reads_all_pages_at_one_revision(fake_cluster, make_client):
    """The first of the three pages is read at the current revision (0), and the others at the revision of that page."""
    client = make_client()
    for number in range(25):
        await client.put(f"p/{number:02}", str(number))
    await client.put("q", "other")
    revisions = []

    async def script(name, request, context):
        if name == "Range":
            revisions.append(request.revision)

    for node in fake_cluster.nodes:
        node.script = script
    assert [item.text async for item in client.scan("p/", page_size=10)] == [str(number) for number in range(25)]
    assert revisions == [0, fake_cluster.revision, fake_cluster.revision]
    assert [item async for item in client.scan("none")] == []
    with pytest.raises(InvalidRequest):
        await anext(client.scan("p/", page_size=0))


async def test_a_serializable_scan_continues_at_a_node_that_is_behind(fake_cluster, make_client):
    """The nodes act as if they lacked the first page's revision in a serializable read, so the scan must continue with
    linearizable reads. A revision that really lies in the future is still an error.
    """
    client = make_client(consistency="serializable")
    for number in range(5):
        await client.put(f"p/{number}", str(number))

    async def script(name, request, context):
        if name == "Range" and request.revision and request.serializable:
            text = "etcdserver: mvcc: required revision is a future revision"
            await context.abort(grpc.StatusCode.OUT_OF_RANGE, text)

    for node in fake_cluster.nodes:
        node.script = script
    assert [item.text async for item in client.scan("p/", page_size=2)] == [str(number) for number in range(5)]
    with pytest.raises(FutureRevision):
        await anext(client.scan("p/", revision=fake_cluster.revision + 1))


async def test_a_request_that_cannot_be_encoded_is_not_sent(fake_cluster, make_client):
    client = make_client()
    with pytest.raises(InvalidRequest):
        await client.get("k", revision=2**70)
    with pytest.raises(InvalidRequest):
        await client.put("k", "v", lease=2**64)
    # Half of a surrogate pair has no encoding in UTF-8.
    half = "\ud800"
    for call in (client.get, client.range, client.delete, partial(client.put, "k"), partial(client.range, "k")):
        with pytest.raises(InvalidRequest, match=r"the request cannot be encoded: (key|end|value)"):
            await call(half)
    with pytest.raises(InvalidRequest, match="name"):
        client.lock(half)
    hash_kv = partial(client.maintenance.hash_kv, revision=2**64)
    for call in (partial(client.revoke_lease, 2**64), partial(client.lease_info, 2**64), hash_kv):
        with pytest.raises(InvalidRequest, match="out of range"):
            await call()
    with pytest.raises(InvalidRequest, match="out of range"):
        await client.grant_lease(10, id=2**64)
    with pytest.raises(InvalidRequest):
        await client.put("", "v")
    with pytest.raises(InvalidRequest):
        await client.range("k", sort="size")
    with pytest.raises(InvalidRequest):
        await client.range("a", "b", prefix=True)
    with pytest.raises(TypeError, match="value must be str or bytes, not int"):
        await client.put("k", 5)
    assert not any(node.calls for node in fake_cluster.nodes)


@pytest.mark.real_time
async def test_an_answer_over_the_limit_of_the_client_is_too_large(fake_cluster, make_client):
    client = make_client(channel_options=[("grpc.max_receive_message_length", 1000)])
    await client.put("k", "v" * 5000)
    with pytest.raises(RequestTooLarge):
        await client.get("k")


async def test_members_status_and_moving_the_leader(fake_cluster, make_client):
    client = make_client()
    await settled(client)
    members = await client.cluster.members()
    assert [(member.id, member.name) for member in members] == [(1, "n1"), (2, "n2"), (3, "n3")]
    await client.cluster.move_leader("n3")
    assert fake_cluster.nodes[0].count("MoveLeader") == 1
    assert fake_cluster.leader == 3
    await fake_cluster.nodes[0].stop()
    statuses = await client.cluster.status(timeout=2)
    assert [status.endpoint for status in statuses] == list(client.endpoints)
    assert statuses[0].status is None
    assert statuses[0].error
    assert [status.status.is_leader for status in statuses[1:]] == [False, True]
    with pytest.raises(InvalidRequest, match="no member named 'n9'"):
        await client.cluster.move_leader("n9")


@pytest.mark.usefixtures("table")
async def test_a_frozen_follower_does_not_get_the_writes_that_follow(fake_cluster, make_client, make_proxy):
    """The write in flight may be done or not; the next one must not wait for its deadline as well."""
    proxies = [await make_proxy(node) for node in fake_cluster.nodes]
    client = make_client(*proxies, timeout=Timeout(total=8), retry=None)
    await settled(client)
    await client.put("k", "v")
    writer = next(proxy for proxy, node in zip(proxies, fake_cluster.nodes, strict=True) if node.count("Put"))
    writer.set(is_cut=True)
    stuck = asyncio.create_task(client.put("stuck", "v"))
    # A probe finds the node frozen long before the write's 8 s are up.
    await quiet(2)
    await client.put("k", "v")
    assert not stuck.done()
    with pytest.raises(OutcomeUnknown):
        await stuck


async def test_a_slow_node_that_answers_its_probe_is_no_suspect(fake_cluster, make_client):
    """Each write takes 1 s, so the client probes its node with health checks.

    The node answers them, and keeps the writes.
    """
    client = make_client()
    await settled(client)

    async def slow(name, request, context):
        if name == "Put":
            await asyncio.sleep(1)

    for node in fake_cluster.nodes:
        node.script = slow
    for _ in range(3):
        await client.put("k", "v")
    (writer,) = (node for node in fake_cluster.nodes if node.count("Put"))
    probes = writer.count("Check")
    assert probes >= 3
    await quiet(10)
    assert writer.count("Check") <= probes + 1, "a node without calls in flight is left alone"


async def test_when_no_node_serves_a_read_says_that_there_is_no_leader(fake_cluster, make_client):
    """A node without a leader holds the request, so the reason in the error comes from the nodes' health."""
    client = make_client()
    await settled(client)
    never = asyncio.Event()
    for node in fake_cluster.nodes:
        node.script = holding(never, "Range")
        node.set_serving(False)
    with pytest.raises(NoLeader) as caught:
        await client.get("k", timeout=Timeout(total=3, attempt=0.2))
    assert isinstance(caught.value, DeadlineExceeded)
    assert caught.value.attempts > 1


async def test_no_stream_outlives_its_client_or_its_connection(fake_cluster, make_client, make_proxy):
    """grpc.aio does not cancel streams that are merely dropped (grpc #43462), so the client must do it."""
    proxy = await make_proxy(fake_cluster.nodes[0])
    client = make_client(proxy)
    await client.put("k", "v")
    node = fake_cluster.nodes[0]
    await eventually(lambda: node.watching == 1)
    states = []
    client.state.on_change(states.append)
    for breaks in range(1, 6):
        proxy.reset()
        await eventually(lambda breaks=breaks: states.count(ConnectionState.SUSPENDED) == breaks)
        await client.put("k", "v")
    await eventually(lambda: node.watching == 1)
    await client.close()
    await eventually(lambda: node.watching == 0)
    for _ in range(20):
        short = make_client()
        await short.put("k", "v")
        await short.close()
    await eventually(lambda: all(node.watching == 0 for node in fake_cluster.nodes))


async def test_a_node_that_says_it_is_stopping_gets_no_more(fake_cluster, make_client):
    """The writer counts the first write and the one that it has refused.

    That one and all later ones go to another node.
    """
    client = make_client()
    await settled(client)
    await client.put("k", "v")
    writer = next(node for node in fake_cluster.nodes if node.count("Put"))
    stopping = (("raftkv-error", "STOPPING"), NOT_DONE)
    writer.script = failing(UNAVAILABLE, "etcdserver: server stopped", *stopping)
    for _ in range(5):
        await client.put("k", "v")
    assert writer.count("Put") == 2
    assert client.stats().failures == 0


async def test_a_server_that_cancels_new_calls_gets_no_more(fake_cluster, make_client):
    """A gRPC server that shuts down cancels new calls without a reason, so a write may have been done."""
    client = make_client()
    await settled(client)
    await client.put("k", "v")
    writer = next(node for node in fake_cluster.nodes if node.count("Put"))
    writer.script = failing(grpc.StatusCode.CANCELLED, "")
    with pytest.raises(OutcomeUnknown):
        await client.put("k", "v")
    for _ in range(5):
        await client.put("k", "v")
    assert writer.count("Put") == 2
    fake_cluster.nodes[0].script = failing(grpc.StatusCode.CANCELLED, "")
    assert (await client.get("k")).text == "v"


async def test_a_call_that_ran_out_of_time_names_its_limit_and_who_did_not_answer(fake_cluster, make_client):
    node = fake_cluster.nodes[0]
    client = make_client(node)
    node.script = holding(asyncio.Event(), "Range", "Put")
    with pytest.raises(DeadlineExceeded, match=rf"\(asked n1 at {node.endpoint}, 1 attempt, time limit 0\.3 s\)"):
        await client.get("k", timeout=0.3)
    with pytest.raises(OutcomeUnknown, match=rf"\(asked n1 at {node.endpoint}, 1 attempt, time limit 0\.3 s\)"):
        await client.put("k", "v", timeout=0.3)
