"""A fleet of clients sends little beside its callers' requests, even when the cluster is slow or fails over.

The nodes and the SDK are real. The network and the clocks are simulated, so a sleep costs no real time. The limits in
the assertions are budgets, mostly per client.

An `Application` holds a lock and a watch, and repeats its `calls`. `started` runs applications during a block, which
begins after 10 s by default, and fails if a call fails or a lock is lost. `longest_s()` is the longest time that any
call of an application has taken. `count_traffic` returns a live count of all dials and gRPC calls by method. Puts are
not in it, because they travel inside a stream. "Check" is a health check.
"""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from raftkv import TLS, AsyncClient
from raftkv.client.connections.pacing import SAVINGS_S, TokenBucket
from raftkv.server import assembly
from tests.support.virtual.loop import running
from tests.unit.client.application import Application, count_traffic, started

SIZE = 20


def fleet_of(virtual, calls=("put",)):
    """Return 20 applications with their own clients, which make each of `calls` about every 2 s."""
    return [Application(virtual.client(), f"{number}.", period_s=2, calls=calls, ttl=10) for number in range(SIZE)]


def calls_of(fleet):
    """Return the number of calls that the applications have made."""
    return sum(each.client.stats().calls for each in fleet)


@pytest.mark.slow
async def test_idle_clients_only_read_the_member_list_and_check_their_streams(virtual, monkeypatch):
    await virtual.start(3)
    sent = count_traffic(monkeypatch)
    async with started(*fleet_of(virtual, calls=())):
        sent.clear()
        await asyncio.sleep(30)
        assert sent.keys() <= {"MemberList", "Check"}, "a dial would mean that a node has objected to the pings"
        assert sent["MemberList"] <= 2 * SIZE
        assert sent["Check"] <= 5 * SIZE


@pytest.mark.slow
@pytest.mark.parametrize("slowness", ["replication", "stalls", "network"])
async def test_a_slow_cluster_gets_little_extra_work(virtual, monkeypatch, slowness):
    """With slow replication, stalling nodes or a slow network, nobody redials, and extra calls stay below a fifth."""
    members = await virtual.start(3, heartbeat_ms=400, election_ms=3000)
    arrival = virtual.network.arrival
    sent = count_traffic(monkeypatch)
    fleet = fleet_of(virtual, calls=("put", "list"))

    async def spend(seconds):
        """Clear the count and let `seconds` pass. With "stalls", all nodes are frozen for 75% of that time."""
        sent.clear()
        for _ in range(round(seconds / 0.4)):
            for member in members if slowness == "stalls" else ():
                member.loop.stall(0.3)
            await asyncio.sleep(0.4)

    async with started(*fleet):
        if slowness != "stalls":
            # Add 0.15 s to each message of the clients, or to each message between nodes.
            slows_clients = slowness == "network"
            virtual.network.arrival = lambda *ends: arrival(*ends) + 0.15 * (("clients" in ends) == slows_clients)
        # The clients adapt their timeouts in this first phase.
        await spend(8)
        assert not sent["dial"]
        calls = calls_of(fleet)
        lists = sum(len(each.waits["list"]) for each in fleet)
        await spend(16)
        lists = sum(len(each.waits["list"]) for each in fleet) - lists
        assert not sent["dial"]
        # The applications' lists are gRPC calls of their own. All other counted calls are extra work.
        assert sent.total() - lists <= (calls_of(fleet) - calls) / 5, sent


@pytest.mark.slow
@pytest.mark.parametrize("event", ["kill", "move", "freeze"])
async def test_a_failover_costs_each_client_a_few_calls(virtual, monkeypatch, event):
    """The leader is killed, replaced or frozen. Clients stay quiet during the election, and then recover cheaply."""
    members = await virtual.start(3)
    sent = count_traffic(monkeypatch)
    fleet = fleet_of(virtual)
    [leader] = virtual.leaders()
    async with started(*fleet):
        sent.clear()
        if event == "kill":
            await leader.crash()
        elif event == "freeze":
            leader.loop.stall(60)
        else:
            await fleet[0].client.cluster.move_leader(next(each.name for each in members if each is not leader))
        await asyncio.sleep(0.3)
        assert sent.total() <= SIZE, f"{sent} compete with the election"
        await asyncio.sleep(8)
        dials = sent.pop("dial", 0)
        assert dials <= (0 if event == "move" else 4 * SIZE)
        assert sent.total() <= 7 * SIZE, sent
        assert max(each.longest_s() for each in fleet) < (3 if event == "freeze" else 0.6)


@pytest.mark.slow
async def test_no_lock_or_put_is_lost_in_a_rolling_restart(virtual):
    members = await virtual.start(3)
    fleet = fleet_of(virtual)
    async with started(*fleet, settle_s=4):
        for member in members:
            await member.stop()
            member.start()
            await asyncio.sleep(1)
        assert max(each.longest_s() for each in fleet) < 1


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "clients", "delay_s"), [(3, 5, 0.3), (3, 100, 1.5), (1, 100, 0.3)])
async def test_a_stopping_node_gives_many_clients_time_to_leave(virtual, nodes, clients, delay_s):
    """A stopping node serves on for 15 ms per client, but at least 0.3 s. A cluster's only node waits 0.3 s."""
    await virtual.start(nodes)
    [member] = virtual.leaders()
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(clients):
            client = await stack.enter_async_context(virtual.client(member))
            await client.get("k")
        stopping = asyncio.create_task(member.stop())
        await asyncio.sleep(delay_s - 0.1)
        await (client.put("k", "v") if nodes > 1 else client.get("k"))
        await asyncio.sleep(0.5)
        assert stopping.done()


async def test_nodes_that_stop_together_do_not_pass_the_leadership_around(virtual, monkeypatch):
    """All three nodes stop at once, with the longest delay for clients. At most two more terms begin."""
    monkeypatch.setattr(assembly, "SHUTDOWN_DELAY_PER_CLIENT_S", 10)
    members = await virtual.start(3)
    async with virtual.client() as client:
        await client.put("k", "v")
        await asyncio.sleep(1)
        term = members[0].node.raft.term
        await asyncio.gather(*(each.stop() for each in members))
        assert max(each.node.raft.term for each in members) <= term + 2


@pytest.mark.slow
@pytest.mark.parametrize(("busy_s", "dials"), [(0, 3), (3, 3), (7, 6)])
async def test_clients_start_at_once(virtual, monkeypatch, busy_s, dials):
    """Each of 20 new clients dials each node once, or twice if the nodes are frozen for as long as 7 s."""
    for member in await virtual.start(3):
        member.loop.stall(busy_s)
    sent = count_traffic(monkeypatch)
    async with started(*(Application(virtual.client(timeout=20), f"{n}.", calls=()) for n in range(SIZE)), settle_s=1):
        dial_count = sent.pop("dial")
        assert dial_count == dials * SIZE
        assert sent.total() <= 14 * SIZE, sent


async def test_clients_without_a_quorum_do_not_dial_the_node_that_is_left(virtual, monkeypatch):
    """A node that answers but has no leader keeps its connection, and is asked less than once per second."""
    survivor, *others = await virtual.start(3)
    async with virtual.client(survivor, discover="none") as client, client.watch("k"):
        sent = count_traffic(monkeypatch)
        for member in others:
            await member.crash()
        await asyncio.sleep(30)
        assert not sent["dial"]
        assert sent["Status"] + sent["Check"] < 30


@pytest.mark.parametrize("is_first_frozen", [False, True])
async def test_with_tls_one_handshake_goes_first(virtual, monkeypatch, is_first_frozen):
    """A TLS client connects to one node first and to the others later, unless that node does not answer."""
    members = await virtual.start(3)
    sent = count_traffic(monkeypatch)
    # Virtual time has no TLS, so the client only believes that it uses it.
    monkeypatch.setattr(TLS, "_secured", lambda _: None)
    for member in members:
        member.loop.stall(0.1)
    async with AsyncClient([each.config.listen_client for each in members], tls=TLS()) as client:
        pool = client._context.pool
        pool.ensure_open()
        # Find the one node that the client has begun to dial.
        [first] = [m for m, each in zip(members, pool.endpoints, strict=True) if each.connectivity().name != "IDLE"]
        first.loop.stall(60 if is_first_frozen else 0.1)
        await client.connect(timeout=0.5)
        assert sent["dial"] == (3 if is_first_frozen else 1)
        await asyncio.sleep(1)
        assert sent["dial"] == 3


async def test_the_budget_limits_optional_work_and_keeps_a_reserve():
    """A token bucket of 4 per second limits optional requests, and still has tokens for vital ones without a wait.

    The bucket holds the tokens of `SAVINGS_S` (6 s), and reserves a third of these 24 for vital requests.
    """
    token_bucket = TokenBucket(lambda: 4)
    spent = []
    clock = running().time

    async def spend():
        while True:
            spent.append(await token_bucket.spend())

    tasks = [asyncio.create_task(spend()) for _ in range(5)]
    await asyncio.sleep(10)
    assert 4 * 10 <= len(spent) <= 4 * (10 + SAVINGS_S)
    before = clock()
    for _ in range(6):
        await token_bucket.spend(is_vital=True)
    assert clock() == before
    for task in tasks:
        task.cancel()
