"""A client leaves or replaces a connection that is of no use, and keeps one that is only slow. Virtual time."""

from __future__ import annotations

import asyncio
import itertools
import random

import pytest

from raftkv import AsyncClient, DeadlineExceeded, NoLeaderInTime, OutcomeUnknown, Timeout, Unavailable
from raftkv.rpc import redialing
from raftkv.rpc.methods import MethodServer
from tests.support.virtual.loop import running
from tests.unit.client.application import NODES, Application, count_traffic, like_tls, started

BALANCER = "127.0.0.100:2379"
LARGE = bytes(1_000_000)


async def three_nodes(virtual):
    members = await virtual.start(3)
    return sorted(members, key=lambda each: each not in virtual.leaders())


@pytest.mark.slow
@pytest.mark.parametrize("calls", [("put", "get", "list"), ("list",), ("status",), ()], ids=str)
@pytest.mark.parametrize("size", [1, 3])
async def test_forgotten_connections_are_replaced(virtual, size, calls):
    await virtual.start(size)
    states = []
    async with started(Application(virtual.client(event_hooks={"connection": states.append}), calls=calls)) as app:
        for _ in range(2):
            virtual.network.forget("clients")
            await asyncio.sleep(15)
        assert not calls or app.longest_s() < (4 if calls == ("status",) else 2.5)
        assert [each.state.name for each in states] == ["CONNECTED"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["cut off", "frozen"])
@pytest.mark.parametrize("victim", [0, 1], ids=["leader", "follower"])
async def test_a_client_behind_one_address_finds_a_node_that_serves(virtual, victim, fault):
    members = await three_nodes(virtual)
    sick = members.pop(victim)
    # The balancer does not notice a node that is cut off, and chooses it once more.
    backends = itertools.chain([sick] * (1 + (fault == "cut off")), itertools.cycle(members))
    virtual.network.balancers[BALANCER] = lambda: next(backends).config.listen_client
    async with started(Application(AsyncClient(BALANCER))) as app:
        if fault == "frozen":
            sick.loop.stall(100)
        else:
            virtual.network.drop([sick.name], NODES)
        await asyncio.sleep(10)
        assert app.longest_s() < 2.5
        assert app.client.endpoints == (BALANCER,)


async def test_a_client_that_sees_only_a_minority_says_so(virtual):
    _, follower, _ = await three_nodes(virtual)
    async with virtual.client(follower) as client:
        await client.put("k", "v")
        virtual.network.drop([follower.name], NODES)
        with pytest.raises(NoLeaderInTime, match=f"the majority works, but is cut off from {follower.name}"):
            await client.get("k")


@pytest.mark.slow
@pytest.mark.parametrize("value_bytes", [2_000, 100_000])
@pytest.mark.parametrize("ways", [(1,), (-1,), (1, -1)], ids=["up", "down", "both"])
async def test_calls_stay_away_from_a_path_that_loses_large_packets(virtual, ways, value_bytes):
    leader, *_ = await three_nodes(virtual)
    async with started(Application(virtual.client(), value=bytes(value_bytes), period_s=0.5), settle_s=2) as app:
        virtual.network.packet_bytes_max = {("clients", leader.name)[::way]: 1400 for way in ways}
        await asyncio.sleep(30)
        assert app.longest_s() < 2.5
        assert sum(end - start > 0.15 for start, end in app.waits["put"][:-1]) <= 6


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seconds", "delay_s"),
    [
        *((seconds, 0) for seconds in (4, 8, 14, 40)),
        *(pytest.param(8, number * 0.37, marks=pytest.mark.full) for number in range(1, 17)),
    ],
)
async def test_all_calls_work_soon_after_a_partition(virtual, seconds, delay_s):
    """The delay changes which connection comes back first, and which one had the watch."""
    await virtual.start(3)
    async with started(Application(virtual.client(), calls=("put", "get", "list", "status"), ttl=100)) as app:
        app.tolerated = (Unavailable, OutcomeUnknown)
        await asyncio.sleep(delay_s)
        virtual.network.drop(["clients"], NODES)
        await asyncio.sleep(seconds)
        virtual.network.dropped.clear()
        healed_at = running().time()
        await asyncio.sleep(10)
        assert app.longest_s(since=healed_at) < 2


async def test_a_write_is_not_sent_on_a_connection_that_is_known_to_be_silent(virtual):
    await virtual.start(1)
    async with virtual.client() as client:
        await client.put("k", "v")
        virtual.network.drop(["clients"], NODES)
        for error in (OutcomeUnknown, DeadlineExceeded):
            with pytest.raises(error):
                await client.put("k", "v", timeout=1)


async def test_a_put_does_not_wait_behind_a_large_response(virtual, monkeypatch):
    await virtual.start(1)
    async with virtual.client() as client:
        await client.put("large", LARGE)
    async with started(Application(virtual.client(timeout=30), calls=("get",), ttl=30)) as app:
        sent = count_traffic(monkeypatch)
        virtual.network.bytes_per_s["n1", "clients"] = 200_000
        for limit_s in (1, 0.05):  # the second time, the bypass is there
            listing = asyncio.create_task(app.client.range("large", prefix=True))
            await asyncio.sleep(0.05)
            await app.client.put("small", "v", timeout=limit_s)
            assert [item.value for item in await listing] == [LARGE]
        assert (sent["dial"], sent["Range"]) == (1, 2)


async def test_a_renewal_does_not_wait_behind_a_large_put(virtual):
    await virtual.start(1)
    async with started(Application(virtual.client(timeout=30), calls=("list",), ttl=3)) as app:
        virtual.network.bytes_per_s["clients", "n1"] = 200_000
        await app.client.put("large", LARGE)
        assert (await app.client.get("large")).version == 1
        assert app.longest_s() < 0.2


async def test_a_renewal_does_not_wait_behind_a_large_get(virtual):
    await virtual.start(1)
    async with virtual.client() as client:
        await client.put("large", LARGE)
    async with started(Application(virtual.client(timeout=30), calls=(), ttl=3), settle_s=2) as app:
        virtual.network.bytes_per_s["n1", "clients"] = 250_000
        for _ in range(3):
            assert (await app.client.get("large")).value == LARGE


async def test_a_rolling_restart_never_suspends_a_client(virtual, monkeypatch):
    members, states = await virtual.start(3), []
    async with virtual.client(event_hooks={"connection": states.append}, **like_tls(monkeypatch)):
        await asyncio.sleep(2)
        for member in members * 3:
            await member.crash()
            await asyncio.sleep(0.5)
            member.start()
            await asyncio.sleep(0.5)
        assert [each.state.name for each in states] == ["CONNECTED"]


async def test_a_call_for_the_leader_dials_it_without_a_pause(virtual, monkeypatch):
    leader, follower, _ = await three_nodes(virtual)
    async with virtual.client(**like_tls(monkeypatch)) as client:
        await asyncio.sleep(2)
        virtual.network.reset("clients", leader.name)
        await asyncio.sleep(0.3)
        await client.cluster.move_leader(follower.name, timeout=0.5)


async def test_a_renewal_counts_although_its_stream_has_moved_meanwhile(virtual):
    await virtual.start(1)
    arrival = virtual.network.arrival
    async with virtual.client() as client, client.lease(3) as lease:
        virtual.network.arrival = lambda *ends: arrival(*ends) + 0.2
        for _ in range(20):
            await asyncio.sleep(0.3)
            client._context.pool.endpoints[0].cancel_streams()
        assert not lease.why_lost


async def test_a_wait_for_a_lock_follows_the_leader(virtual):
    leader, *_ = await three_nodes(virtual)
    async with virtual.client() as client:
        async with client.lock("lock"):
            waiting = asyncio.ensure_future(client.lock("lock").acquire())
            await asyncio.sleep(1)
            virtual.network.dropped |= {(leader.name, name) for name in NODES}  # it hears its successor, and seems fine
            await client.put("k", "v")
        async with asyncio.timeout(0.3):
            await waiting


async def test_a_watch_that_is_not_read_blocks_no_other_call(virtual):
    await virtual.start(1)
    async with virtual.client() as client, client.watch("large"):
        for _ in range(40):
            await client.put("large", LARGE)
        assert len(await client.range("large", prefix=True)) == 1
        assert not client.stats().retries


async def test_a_handshake_that_outlasts_its_timeout_is_used(virtual):
    [member], network = await virtual.start(1), virtual.network
    server, accept = member.node.client_server, member.node.client_server._on_accepted
    server._on_accepted = lambda pipe: member.loop.call_later(2.5 * redialing.CONNECT_TIMEOUT_S, accept, pipe)
    async with virtual.client(timeout=3 * redialing.CONNECT_TIMEOUT_S) as client:
        await client.put("k", "v")
        assert sum(end.loop is virtual.loop for end in network.ends) == 1


async def test_an_unexpected_error_costs_only_its_attempt_to_connect(virtual, monkeypatch, caplog):
    await virtual.start(1)
    connect, errors = redialing.connect, [RuntimeError("a bug")]

    async def connect_or_fail(*arguments, **options):
        if errors:
            raise errors.pop()
        return await connect(*arguments, **options)

    async with started(Application(virtual.client())):
        monkeypatch.setattr(redialing, "connect", connect_or_fail)
        virtual.network.reset("clients", "n1")
        await asyncio.sleep(10)
    assert "RuntimeError: a bug" in caplog.text


@pytest.mark.parametrize("how", ["refused", "ignored"])
async def test_large_puts_are_quick_although_no_bypass_can_be_dialed(virtual, monkeypatch, how):
    [member] = await virtual.start(1)
    async with virtual.client() as client:
        await client.put("k", "v")
        if how == "refused":
            virtual.network.firewalled.add(member.config.listen_client)
        else:
            member.node.client_server._on_accepted = lambda pipe: None
        sent = count_traffic(monkeypatch)
        for _ in range(50):
            await client.put("k", bytes(70_000))
        assert sent["dial"] == sent["Stream"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("dead", [2, 4, 6])
async def test_dials_do_not_starve_the_search_for_replacements(virtual, dead):
    first, *others = await virtual.start(3)
    addresses = [first.config.listen_client, *(f"127.0.0.{n}:2379" for n in range(10, 10 + dead))]
    async with AsyncClient(addresses) as client, virtual.client(*others) as admin:
        await client.put("k", "v")
        await asyncio.sleep(12)
        await first.crash()
        await asyncio.sleep(60)
        await admin.cluster.remove(first.name)
        await client.put("k", "v")


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("seconds", [0.8, 1.5])
@pytest.mark.parametrize("timeout", [Timeout(total=60, attempt=None), Timeout()], ids=["patient", "default"])
async def test_a_list_that_blocks_its_node_does_not_hop_for_ever(virtual, monkeypatch, size, seconds, timeout):
    await virtual.start(size, heartbeat_ms=1000, election_ms=10000)
    serve = MethodServer.serve

    def serve_slowly(server, call):
        if call.headers[":path"].endswith("/Range"):
            running().stall(seconds)
        serve(server, call)

    async with virtual.client(timeout=timeout) as client:
        await client.put("k", "v")
        monkeypatch.setattr(MethodServer, "serve", serve_slowly)
        sent = count_traffic(monkeypatch)
        for _ in range(5):
            await client.range("k", prefix=True)
        assert sent["Range"] <= (20 if timeout.attempt else 5), "each list has three attempts, and may move once"


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
async def test_a_medium_put_on_a_very_slow_link_arrives_and_costs_no_lock(virtual, size):
    await virtual.start(size)
    async with started(Application(virtual.client(timeout=60), calls=()), settle_s=2) as app:
        virtual.network.bytes_per_s = {("clients", name): 10_000 for name in NODES}
        for _ in range(3):
            await app.client.put("k", bytes(60_000))
        assert (await app.client.get("k")).version == 3


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
async def test_a_client_recovers_from_any_mix_of_faults_and_leaves_nothing_behind(virtual, monkeypatch, seed):
    members, network, rng = await virtual.start(3), virtual.network, random.Random(seed)
    network.balancers[BALANCER] = lambda: rng.choice(members).config.listen_client
    client = AsyncClient(BALANCER) if seed % 3 == 0 else virtual.client()
    app = Application(client, value=bytes(rng.choice([1, 20_000, 70_000])), ttl=300, period_s=0.6)
    app.tolerated = (Unavailable, OutcomeUnknown)
    sent, log, tasks = count_traffic(monkeypatch), [len(app.value)], asyncio.all_tasks()
    async with started(app, settle_s=1):
        for _ in range(10):
            member, fault = (
                rng.choice(members),
                rng.choice(["cut", "drop", "forget", "reset", "stall", "restart", "stop", "mtu", "heal", "heal"]),
            )
            log.append((fault, member.name))
            match fault:
                case "cut":
                    network.drop([member.name], NODES)
                case "drop":
                    network.drop([member.name], ["clients"])
                case "forget":
                    network.forget("clients")
                case "reset":
                    network.reset("clients", member.name)
                case "stall":
                    member.loop.stall(rng.uniform(0.1, 3))
                case "restart":
                    await member.crash()
                    member.start()
                case "stop":
                    await member.stop()
                    member.start()
                case "mtu":
                    network.packet_bytes_max[("clients", member.name)[:: rng.choice([1, -1])]] = 1400
                case "heal":
                    network.dropped.clear()
                    network.packet_bytes_max.clear()
            sent.clear()
            await asyncio.sleep(rng.choice([0.05, 0.5, 1, 3]))
            assert sent.total() < 90, f"{sent} {log}"
        network.dropped.clear()
        network.packet_bytes_max.clear()
        for one in NODES:
            for other in NODES:
                network.reset(one, other)
        healed_at = running().time()
        await asyncio.sleep(14)
        assert app.longest_s(healed_at) < 5, f"{app.longest_s(healed_at):.1f} {log}"
        done = len(app.waits["put"])
        assert done - 1 <= (await client.get("app")).version <= len(app.waits["put"]) + client.stats().outcomes_unknown
    await asyncio.sleep(1)
    assert not [end for end in network.ends if end.loop is virtual.loop]
    assert asyncio.all_tasks() == tasks


async def test_a_read_that_has_moved_once_still_leaves_a_node_that_does_not_serve(virtual):
    await virtual.start(3)
    async with virtual.client() as client:
        await client.put("k", "v")
        virtual.network.drop(NODES, NODES)
        endpoints = client._context.pool.endpoints
        read = asyncio.create_task(client.range("k", prefix=True, timeout=30))
        await asyncio.sleep(4)  # by then it has tried every node, and its attempt gets the remaining time
        for endpoint in endpoints:
            endpoint.cancel_streams()
        await asyncio.sleep(1)
        [stuck] = [name for name, endpoint in zip(NODES, endpoints, strict=True) if endpoint.pinned_reads]
        virtual.network.dropped = {link for link in virtual.network.dropped if stuck in link}
        assert len(await asyncio.wait_for(read, 3)) == 1
