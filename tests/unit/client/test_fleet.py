"""What many clients send beside their callers' requests. Real nodes, virtual time."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from raftkv import TLS, AsyncClient
from raftkv.client.connections.pacing import SAVINGS_S, Budget
from raftkv.server import assembly
from tests.support.virtual.loop import running
from tests.unit.client.application import Application, count_traffic, started

SIZE = 20


def fleet_of(virtual, calls=("put",)):
    return [Application(virtual.client(), f"{number}.", period_s=2, calls=calls, ttl=10) for number in range(SIZE)]


def calls_of(fleet):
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
    members, arrival = await virtual.start(3, heartbeat_ms=400, election_ms=3000), virtual.network.arrival
    sent, fleet = count_traffic(monkeypatch), fleet_of(virtual, calls=("put", "list"))

    async def spend(seconds):
        sent.clear()
        for _ in range(round(seconds / 0.4)):
            for member in members if slowness == "stalls" else ():
                member.loop.stall(0.3)
            await asyncio.sleep(0.4)

    async with started(*fleet):
        if slowness != "stalls":
            is_near = slowness == "network"
            virtual.network.arrival = lambda *ends: arrival(*ends) + 0.15 * (("clients" in ends) == is_near)
        await spend(8)
        assert not sent["dial"]
        calls, lists = calls_of(fleet), sum(len(each.waits["list"]) for each in fleet)
        await spend(16)
        lists = sum(len(each.waits["list"]) for each in fleet) - lists
        assert not sent["dial"]
        assert sent.total() - lists <= (calls_of(fleet) - calls) / 5, sent


@pytest.mark.slow
@pytest.mark.parametrize("event", ["kill", "move", "freeze"])
async def test_a_failover_costs_each_client_a_few_calls(virtual, monkeypatch, event):
    members = await virtual.start(3)
    sent, fleet, [leader] = count_traffic(monkeypatch), fleet_of(virtual), virtual.leaders()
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
        assert sent.pop("dial", 0) <= (0 if event == "move" else 4 * SIZE)
        assert sent.total() <= 7 * SIZE, sent
        assert max(each.longest_s() for each in fleet) < (3 if event == "freeze" else 0.6)


@pytest.mark.slow
async def test_no_lock_or_put_is_lost_in_a_rolling_restart(virtual):
    members, fleet = await virtual.start(3), fleet_of(virtual)
    async with started(*fleet, settle_s=4):
        for member in members:
            await member.stop()
            member.start()
            await asyncio.sleep(1)
        assert max(each.longest_s() for each in fleet) < 1


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "clients", "delay_s"), [(3, 5, 0.3), (3, 100, 1.5), (1, 100, 0.3)])
async def test_a_stopping_node_gives_many_clients_time_to_leave(virtual, nodes, clients, delay_s):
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
    for member in await virtual.start(3):
        member.loop.stall(busy_s)
    sent = count_traffic(monkeypatch)
    async with started(*(Application(virtual.client(timeout=20), f"{n}.", calls=()) for n in range(SIZE)), settle_s=1):
        assert sent.pop("dial") == dials * SIZE
        assert sent.total() <= 14 * SIZE, sent


async def test_clients_without_a_quorum_do_not_dial_the_node_that_is_left(virtual, monkeypatch):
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
    members, sent = await virtual.start(3), count_traffic(monkeypatch)
    monkeypatch.setattr(TLS, "secured", lambda _: None)  # virtual time has no TLS
    for member in members:
        member.loop.stall(0.1)
    async with AsyncClient([each.config.listen_client for each in members], tls=TLS()) as client:
        pool = client._context.pool
        pool.ensure_open()
        [first] = [m for m, each in zip(members, pool.endpoints, strict=True) if each.connectivity().name != "IDLE"]
        first.loop.stall(60 if is_first_frozen else 0.1)
        await client.connect(timeout=0.5)
        assert sent["dial"] == (3 if is_first_frozen else 1)
        await asyncio.sleep(1)
        assert sent["dial"] == 3


async def test_the_budget_limits_optional_work_and_keeps_a_reserve():
    budget, spent, clock = Budget(lambda: 4), [], running().time

    async def spend():
        while True:
            spent.append(await budget.spend())

    tasks = [asyncio.create_task(spend()) for _ in range(5)]
    await asyncio.sleep(10)
    assert 4 * 10 <= len(spent) <= 4 * (10 + SAVINGS_S)
    before = clock()
    for _ in range(6):
        await budget.spend(is_vital=True)
    assert clock() == before
    for task in tasks:
        task.cancel()
