"""A client leaves or replaces a connection that is of no use, and keeps one that is only slow.

The nodes and the SDK are real. The network and the clocks are simulated, so a sleep costs no real time. The processes
are called n1 to n3 (`NODES`) and "clients". `network.drop` loses all packets between two groups, and `network.forget`
loses those of a process's open connections, as a NAT may. `network.reset` breaks connections, and `loop.stall` freezes
a process. `bytes_per_s` and `packet_bytes_max` limit a link, given as (source, target).

An `Application` holds a lock with a TTL of 5 s and a watch, and repeats its `calls` about every 0.2 s: by default a
put, a get and a list. `started` runs it during a block, which fails if a call fails or the lock is lost.
`app.longest_s()` is the longest time that any call has taken. `count_traffic` counts dials and gRPC calls by method;
puts and gets travel inside one "Stream". With `like_tls`, a client waits for seconds before it redials a node that it
does not need.

The *bypass* is a second connection to a node, which the session stream takes if the first carries large messages.
"""

from __future__ import annotations

import asyncio
import itertools
import random

import pytest

from raftkv import AsyncClient, DeadlineExceeded, NoLeaderInTime, OutcomeUnknown, Timeout, Unavailable
from raftkv.client.connections.watchdog import Watchdog
from raftkv.rpc import redialing
from raftkv.rpc.methods import MethodServer
from tests.support.virtual.loop import running
from tests.unit.client.application import NODES, Application, count_traffic, like_tls, started

BALANCER = "127.0.0.100:2379"
LARGE = bytes(1_000_000)


async def three_nodes(virtual):
    """Start three nodes, and return them, the leader first."""
    members = await virtual.start(3)
    return sorted(members, key=lambda each: each not in virtual.leaders())


@pytest.mark.slow
@pytest.mark.parametrize("calls", [("put", "get", "list"), ("list",), ("status",), ()], ids=str)
@pytest.mark.parametrize("size", [1, 3])
async def test_forgotten_connections_are_replaced(virtual, size, calls):
    """All open connections go silent, twice. Calls are only delayed, and the client never reports a lost connection."""
    await virtual.start(size)
    states = []
    async with started(Application(virtual.client(event_hooks={"connection": states.append}), calls=calls)) as app:
        for _ in range(2):
            virtual.network.forget("clients")
            await asyncio.sleep(15)
        # A status call needs a new connection to every node, so it may take longer.
        assert not calls or app.longest_s() < (4 if calls == ("status",) else 2.5)
        assert [each.state.name for each in states] == ["CONNECTED"]


@pytest.mark.parametrize("turns", range(8))
async def test_a_client_that_is_closed_as_it_replaces_a_connection_leaves_nothing_behind(virtual, monkeypatch, turns):
    """`close` begins a few iterations of the event loop after a redial, and closes both connections.

    For one value of `turns`, it cancels the task that should close the old connection before that task has begun.
    """
    await virtual.start(1)
    tasks = asyncio.all_tasks()
    has_redialed = asyncio.Event()
    redial = Watchdog._redial

    async def redial_and_tell(watchdog):
        await redial(watchdog)
        has_redialed.set()

    monkeypatch.setattr(Watchdog, "_redial", redial_and_tell)
    async with virtual.client() as client:
        await client.range("k", prefix=True)
        virtual.network.forget("clients")
        with pytest.raises(DeadlineExceeded):
            await client.range("k", prefix=True, timeout=0.5)
        await has_redialed.wait()
        for _ in range(turns):
            await asyncio.sleep(0)
    assert asyncio.all_tasks() == tasks


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["cut off", "frozen"])
@pytest.mark.parametrize("victim", [0, 1], ids=["leader", "follower"])
async def test_a_client_behind_one_address_finds_a_node_that_serves(virtual, victim, fault):
    """The node behind a TCP balancer fails. The client redials the same address until it gets a healthy node."""
    members = await three_nodes(virtual)
    sick = members.pop(victim)
    # The balancer does not notice a node that is cut off, and chooses it once more.
    sick_dials = 2 if fault == "cut off" else 1
    backends = itertools.chain([sick] * sick_dials, itertools.cycle(members))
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
    """The path to or from the leader loses packets above 1,400 bytes, so probes work but the puts do not."""
    leader, *_ = await three_nodes(virtual)
    async with started(Application(virtual.client(), value=bytes(value_bytes), period_s=0.5), settle_s=2) as app:
        # A `way` of -1 reverses the link.
        virtual.network.packet_bytes_max = {("clients", leader.name)[::way]: 1400 for way in ways}
        await asyncio.sleep(30)
        assert app.longest_s() < 2.5
        # Of about 60 puts, only a few are delayed by trying that path again. The last put may be unfinished.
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
    """Within 2 s after a partition of `seconds` ends, every kind of call has succeeded again.

    The delay before the partition changes which connection comes back first, and which one had the watch.
    """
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
    """The first put is sent, so its outcome is unknown. The second stays in the client, and certainly fails."""
    await virtual.start(1)
    async with virtual.client() as client:
        await client.put("k", "v")
        virtual.network.drop(["clients"], NODES)
        for error in (OutcomeUnknown, DeadlineExceeded):
            with pytest.raises(error):
                await client.put("k", "v", timeout=1)


async def test_a_put_does_not_wait_behind_a_large_response(virtual, monkeypatch):
    """A put succeeds within its short timeout while a response that takes 5 s is arriving."""
    await virtual.start(1)
    async with virtual.client() as client:
        await client.put("large", LARGE)
    async with started(Application(virtual.client(timeout=30), calls=("get",), ttl=30)) as app:
        sent = count_traffic(monkeypatch)
        virtual.network.bytes_per_s["n1", "clients"] = 200_000
        # The first put must dial the bypass. The second finds it open, and so gets a shorter limit.
        for limit_s in (1, 0.05):
            listing = asyncio.create_task(app.client.range("large", prefix=True))
            await asyncio.sleep(0.05)
            await app.client.put("small", "v", timeout=limit_s)
            assert [item.value for item in await listing] == [LARGE]
        # The bypass was dialed once, and neither list was repeated.
        assert sent["dial"] == 1
        assert sent["Range"] == 2


async def test_a_renewal_does_not_wait_behind_a_large_put(virtual):
    """A put takes 5 s to send, and is executed once. The lock with a TTL of 3 s survives, and lists stay quick."""
    await virtual.start(1)
    async with started(Application(virtual.client(timeout=30), calls=("list",), ttl=3)) as app:
        virtual.network.bytes_per_s["clients", "n1"] = 200_000
        await app.client.put("large", LARGE)
        assert (await app.client.get("large")).version == 1
        assert app.longest_s() < 0.2


async def test_a_renewal_does_not_wait_behind_a_large_get(virtual):
    """Each get takes 4 s to arrive, and the application's lock with a TTL of 3 s survives."""
    await virtual.start(1)
    async with virtual.client() as client:
        await client.put("large", LARGE)
    async with started(Application(virtual.client(timeout=30), calls=(), ttl=3), settle_s=2) as app:
        virtual.network.bytes_per_s["n1", "clients"] = 250_000
        for _ in range(3):
            assert (await app.client.get("large")).value == LARGE


async def test_a_rolling_restart_never_suspends_a_client(virtual, monkeypatch):
    """Nodes restart faster than the client would redial spare ones, yet its state stays CONNECTED throughout."""
    members = await virtual.start(3)
    states = []
    async with virtual.client(event_hooks={"connection": states.append}, **like_tls(monkeypatch)):
        await asyncio.sleep(2)
        for member in members * 3:
            await member.crash()
            await asyncio.sleep(0.5)
            member.start()
            await asyncio.sleep(0.5)
        assert [each.state.name for each in states] == ["CONNECTED"]


async def test_a_call_for_the_leader_dials_it_without_a_pause(virtual, monkeypatch):
    """A call that only the leader can serve ends the long pause before that node is redialed."""
    leader, follower, _ = await three_nodes(virtual)
    async with virtual.client(**like_tls(monkeypatch)) as client:
        await asyncio.sleep(2)
        virtual.network.reset("clients", leader.name)
        await asyncio.sleep(0.3)
        await client.cluster.move_leader(follower.name, timeout=0.5)


async def test_a_renewal_counts_although_its_stream_has_moved_meanwhile(virtual):
    """The stream is replaced every 0.3 s, and a round trip takes 0.4 s. Late confirmations still keep the lease."""
    await virtual.start(1)
    arrival = virtual.network.arrival
    async with virtual.client() as client, client.lease(3) as lease:
        virtual.network.arrival = lambda *ends: arrival(*ends) + 0.2
        for _ in range(20):
            await asyncio.sleep(0.3)
            client._context.pool.endpoints[0].cancel_streams()
        assert not lease.why_lost


async def test_a_wait_for_a_lock_follows_the_leader(virtual):
    """A waiter moves to the new leader, so it gets the lock at once although the old leader still seems healthy."""
    leader, *_ = await three_nodes(virtual)
    async with virtual.client() as client:
        async with client.lock("lock"):
            waiting = asyncio.ensure_future(client.lock("lock").acquire())
            await asyncio.sleep(1)
            # The leader can no longer send to its peers. It still hears its successor, and so has a leader.
            virtual.network.dropped |= {(leader.name, name) for name in NODES}
            await client.put("k", "v")
        async with asyncio.timeout(0.3):
            await waiting


async def test_a_watch_that_is_not_read_blocks_no_other_call(virtual):
    """40 MB of unread events do not use up the connection's flow-control window, so no other call is retried."""
    await virtual.start(1)
    async with virtual.client() as client, client.watch("large"):
        for _ in range(40):
            await client.put("large", LARGE)
        assert len(await client.range("large", prefix=True)) == 1
        assert not client.stats().retries


async def test_a_handshake_that_outlasts_its_timeout_is_used(virtual):
    """The node answers each connection only after 2.5 connect timeouts. The client uses it, and keeps no other."""
    [member] = await virtual.start(1)
    network = virtual.network
    server = member.node.client_server
    accept = member.node.client_server._on_accepted
    server._on_accepted = lambda pipe: member.loop.call_later(2.5 * redialing.CONNECT_TIMEOUT_S, accept, pipe)
    async with virtual.client(timeout=3 * redialing.CONNECT_TIMEOUT_S) as client:
        await client.put("k", "v")
        assert sum(end.loop is virtual.loop for end in network.ends) == 1


async def test_an_unexpected_error_costs_only_its_attempt_to_connect(virtual, monkeypatch, caplog):
    """A bug in one redial is logged, and the next redial succeeds in time for the application."""
    await virtual.start(1)
    connect = redialing.connect
    errors = [RuntimeError("a bug")]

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
    """Large puts go on over the first connection. The client tries the bypass once, and replaces its stream once."""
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
    """A client's only live endpoint is removed from the cluster. It finds the other members despite `dead` addresses.

    Dials and reads of the member list share one rate limit, which the redials of the dead addresses must not use up.
    """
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
    """Each list freezes the node that serves it. Five lists succeed, with a bounded number of attempts.

    Without a timeout for each attempt, no list is repeated. The long election timeout keeps the leader in place.
    """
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
    """Each put takes 6 s to send, which exceeds the lock's TTL. It is executed once, and the lock survives."""
    await virtual.start(size)
    async with started(Application(virtual.client(timeout=60), calls=()), settle_s=2) as app:
        virtual.network.bytes_per_s = {("clients", name): 10_000 for name in NODES}
        for _ in range(3):
            await app.client.put("k", bytes(60_000))
        assert (await app.client.get("k")).version == 3


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
async def test_a_client_recovers_from_any_mix_of_faults_and_leaves_nothing_behind(virtual, monkeypatch, seed):
    """After ten random faults, all calls work again, no put is lost or repeated, and no socket or task is left."""
    members = await virtual.start(3)
    network = virtual.network
    rng = random.Random(seed)
    network.balancers[BALANCER] = lambda: rng.choice(members).config.listen_client
    client = AsyncClient(BALANCER) if seed % 3 == 0 else virtual.client()
    app = Application(client, value=bytes(rng.choice([1, 20_000, 70_000])), ttl=300, period_s=0.6)
    app.tolerated = (Unavailable, OutcomeUnknown)
    sent = count_traffic(monkeypatch)
    log = [len(app.value)]
    tasks = asyncio.all_tasks()
    async with started(app, settle_s=1):
        for _ in range(10):
            member = rng.choice(members)
            fault = rng.choice(["cut", "drop", "forget", "reset", "stall", "restart", "stop", "mtu", "heal", "heal"])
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
            # No fault may cause a storm of calls and dials.
            sent.clear()
            await asyncio.sleep(rng.choice([0.05, 0.5, 1, 3]))
            assert sent.total() < 90, f"{sent} {log}"
        # End all faults. The nodes get new connections to each other.
        network.dropped.clear()
        network.packet_bytes_max.clear()
        for one in NODES:
            for other in NODES:
                network.reset(one, other)
        healed_at = running().time()
        await asyncio.sleep(14)
        assert app.longest_s(healed_at) < 5, f"{app.longest_s(healed_at):.1f} {log}"
        done = len(app.waits["put"])
        # Each put has raised the key's version once. The last may be unfinished, and the application repeats those with
        # an unknown outcome.
        assert done - 1 <= (await client.get("app")).version <= len(app.waits["put"]) + client.stats().outcomes_unknown
    await asyncio.sleep(1)
    assert not [end for end in network.ends if end.loop is virtual.loop]
    assert asyncio.all_tasks() == tasks


async def test_a_read_that_has_moved_once_still_leaves_a_node_that_does_not_serve(virtual):
    """A read that was moved once stays at its node, but must still leave it when only the other two have a quorum."""
    await virtual.start(3)
    async with virtual.client() as client:
        await client.put("k", "v")
        # Cut all nodes off from each other, so that none can serve the read.
        virtual.network.drop(NODES, NODES)
        endpoints = client._context.pool.endpoints
        read = asyncio.create_task(client.range("k", prefix=True, timeout=30))
        # By now the read has tried every node, and its attempt gets all the remaining time.
        await asyncio.sleep(4)
        # Force a move. The read is then pinned to its new node, so that it does not hop for ever.
        for endpoint in endpoints:
            endpoint.cancel_streams()
        await asyncio.sleep(1)
        [stuck] = [name for name, endpoint in zip(NODES, endpoints, strict=True) if endpoint.pinned_reads]
        # Reconnect the other two nodes.
        virtual.network.dropped = {link for link in virtual.network.dropped if stuck in link}
        assert len(await asyncio.wait_for(read, 3)) == 1
