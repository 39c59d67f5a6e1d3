"""Situations in which a timing rule of the SDK matters. Each scenario returns what callers lose.

The nodes and the SDK are real, and the network and the clocks are simulated. test_timing.py names the rule for each
scenario. Virtual nodes have infinite speed, so `Backlog` gives a price to what clients send. Ten clients at these
prices stand for some hundreds at real ones.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict

from raftkv import Unavailable
from raftkv.rpc.connection import Connection
from raftkv.rpc.methods import MethodServer
from raftkv.rpc.server import Server
from raftkv.server import assembly
from tests.support.virtual.loop import running
from tests.unit.client.application import NODES, Application, count_traffic, like_tls, started

FLEET = 10
# With these settings, no stall causes an election.
STEADY = {"heartbeat_ms": 1000, "election_ms": 10_000}


class Backlog:
    """Computes how long a request would wait at `nodes`, if from now on each call, ping and handshake had this price.

    It only keeps account, and does not slow the nodes down.
    """

    def __init__(self, patch, *, call_s=0.0, handshake_s=0.0, nodes=NODES):
        self._nodes = nodes
        self.longest_s = 0.0
        self._free_at = defaultdict(float)
        self._charge(patch, MethodServer, "serve", call_s)
        self._charge(patch, Connection, "_count_ping", call_s)
        self._charge(patch, Server, "_on_accepted", handshake_s)

    def _charge(self, patch, owner, name, cost_s):
        """Make each call of the method add `cost_s` to the queue of the node that runs it."""
        original = getattr(owner, name)

        def charged(*arguments, **options):
            node = running().name
            now = running().scheduler.now
            self._free_at[node] = max(self._free_at[node], now) + cost_s * (node in self._nodes)
            self.longest_s = max(self.longest_s, self._free_at[node] - now)
            return original(*arguments, **options)

        patch.setattr(owner, name, charged)

    async def longest_within(self, seconds):
        await asyncio.sleep(seconds)
        return self.longest_s


def fleet_of(virtual, calls=("put",), period_s=1, size=FLEET, **options):
    return [
        Application(virtual.client(timeout=60, **options), f"{number}.", period_s=period_s, calls=calls, ttl=60)
        for number in range(size)
    ]


async def leader_and_followers(virtual, **settings):
    members = await virtual.start(3, **settings)
    return sorted(members, key=lambda each: each not in virtual.leaders())


async def seconds_of(awaitable):
    started_at = running().time()
    await awaitable
    return running().time() - started_at


async def connected(virtual, stack, **options):
    """Return a client that has found the leader and opened its session."""
    client = await stack.enter_async_context(virtual.client(timeout=60, **options))
    await asyncio.sleep(1)
    await client.put("k", "v")
    return client


@contextlib.contextmanager
def slow_replication(virtual, delay_s):
    """Add `delay_s` to each message between nodes during the block."""
    arrival = virtual.network.arrival
    virtual.network.arrival = lambda *ends: arrival(*ends) + delay_s * ("clients" not in ends)
    yield
    virtual.network.arrival = arrival


async def put_without_leader_s(virtual, client):
    """Return how long a put takes if the client's path to the leader has just failed."""
    virtual.network.drop(["clients"], [virtual.leaders()[0].name])
    return await seconds_of(client.put("k", "v"))


# --- late responses ---------------------------------------------------------------------------------------------------


async def backlog_beside_slow_replication(virtual, patch):
    await virtual.start(3, **STEADY)
    async with started(*fleet_of(virtual), settle_s=2):
        with slow_replication(virtual, 0.15):
            await asyncio.sleep(5)
            return await Backlog(patch, call_s=0.1).longest_within(4)


async def _put_after(virtual, patch, event):
    """Run `event(client, leader, *followers)`, and then return the seconds of a put that must fail over."""
    members = await leader_and_followers(virtual, **STEADY)
    async with contextlib.AsyncExitStack() as stack:
        client = await connected(virtual, stack)
        await event(client, *members)
        return await put_without_leader_s(virtual, client)


async def _slow_puts(virtual, client):
    with slow_replication(virtual, 0.4):
        for _ in range(4):
            await client.put("k", "v")


async def failure_after_a_slow_term(virtual, patch):
    async def event(client, leader, follower, _):
        await _slow_puts(virtual, client)
        await client.cluster.move_leader(follower.name)
        for _ in range(3):
            await asyncio.sleep(0.2)
            await client.put("k", "v")

    return await _put_after(virtual, patch, event)


async def failure_long_after_a_slow_spell(virtual, patch):
    async def event(client, *_):
        await _slow_puts(virtual, client)
        for _ in range(35):
            await asyncio.sleep(1.1)
            await client.put("k", "v")

    return await _put_after(virtual, patch, event)


async def failure_after_one_slow_put(virtual, patch):
    async def event(client, *_):
        with slow_replication(virtual, 0.5):
            await client.put("k", "v")

    return await _put_after(virtual, patch, event)


# --- probes -----------------------------------------------------------------------------------------------------------


async def _stall(members, seconds, times):
    """Freeze all members `times` times, with 0.1 s in between."""
    for _ in range(times):
        for member in members:
            member.loop.stall(seconds)
        await asyncio.sleep(seconds + 0.1)


async def repeated_lists_on_overloaded_nodes(virtual, patch):
    """Return the number of retries in a second series of stalls, after the clients could adapt to the first."""
    members = await virtual.start(3, **STEADY)
    fleet = fleet_of(virtual, calls=("list",))
    async with started(*fleet, settle_s=2):
        await _stall(members, 1.2, 8)
        before = sum(each.client.stats().retries for each in fleet)
        await _stall(members, 1.2, 8)
        return sum(each.client.stats().retries for each in fleet) - before


async def _failure_after_stalls(virtual, patch, stalls_s, pause_s):
    """Delay one probe by each of `stalls_s`, wait for `pause_s`, and return the seconds of a put that fails over."""

    async def event(client, leader, *_):
        [endpoint] = client._context.pool.select(leader.config.listen_client)
        for stall_s in stalls_s:
            leader.loop.stall(stall_s)
            client._context.pool.monitor.probe(endpoint)
            await asyncio.sleep(stall_s + 0.1)
        await asyncio.sleep(pause_s)

    return await _put_after(virtual, patch, event)


async def failure_after_one_freeze(virtual, patch):
    return await _failure_after_stalls(virtual, patch, [1.5], 0)


async def failure_long_after_an_overload(virtual, patch):
    return await _failure_after_stalls(virtual, patch, [0.4, 0.8, 1], 30)


async def _breakers_opened(virtual, seconds):
    """Return how many circuit breakers open while the leader is frozen for `seconds`."""
    leader, *_ = await leader_and_followers(virtual, **STEADY)
    async with started(Application(virtual.client(), calls=("get",), ttl=60), settle_s=1) as app:
        leader.loop.stall(seconds)
        app.client._context.pool.monitor.probe(*app.client._context.pool.select(leader.config.listen_client))
        app.tolerated = (Unavailable,)
        await asyncio.sleep(seconds)
        return app.client.stats().breakers_opened


async def breakers_opened_by_a_pause(virtual, patch):
    return await _breakers_opened(virtual, 4)


async def freezes_that_open_no_breaker(virtual, patch):
    return int(not await _breakers_opened(virtual, 13))


async def repeated_logins_at_a_busy_node(virtual, patch):
    """Return how often a login is repeated if it freezes its node for 1.5 s."""
    await virtual.start(3, **STEADY)
    async with virtual.client(user="root", password="secret") as client:
        await asyncio.sleep(1)
        serve = MethodServer.serve
        sent = count_traffic(patch)

        def serve_slowly(server, call):
            running().stall(1.5 * call.headers[":path"].endswith("/Authenticate"))
            running().call_soon(serve, server, call)

        patch.setattr(MethodServer, "serve", serve_slowly)
        await client.connect()
        return sent["Authenticate"] - 1


async def _stop(virtual, patch, chosen):
    """Stop the leader, and return the longest backlog at the slice `chosen` of [leader, follower, follower]."""
    patch.setattr(assembly, "SHUTDOWN_DELAY_PER_CLIENT_S", 10)
    members = await leader_and_followers(virtual, **STEADY)
    async with started(*fleet_of(virtual, calls=(), size=2 * FLEET, discover="none", routing="leader"), settle_s=2):
        backlog = Backlog(patch, call_s=0.1, nodes=[each.name for each in members[chosen]])
        await members[0].stop()
        return backlog.longest_s


async def backlog_of_a_stopping_node(virtual, patch):
    return await _stop(virtual, patch, slice(1))


async def backlog_beside_a_stopping_node(virtual, patch):
    return await _stop(virtual, patch, slice(1, None))


# --- dials ------------------------------------------------------------------------------------------------------------


async def _return_of_a_node(virtual, patch, handshake_s, **options):
    """Restart a follower, and return the longest backlog that the handshakes of 30 clients cause."""
    _, returning, _ = await leader_and_followers(virtual, **STEADY)
    async with started(*fleet_of(virtual, calls=(), size=3 * FLEET, **options), settle_s=1):
        await returning.crash()
        returning.start()
        return await Backlog(patch, handshake_s=handshake_s).longest_within(7)


async def backlog_of_a_returning_node(virtual, patch):
    return await _return_of_a_node(virtual, patch, 0.05)


async def backlog_of_a_returning_node_with_tls(virtual, patch):
    return await _return_of_a_node(virtual, patch, 0.15, **like_tls(patch))


async def _pause(virtual, patch, size, seconds):
    """Freeze the leader of `size` nodes for `seconds`, and return the longest backlog that redials cause."""
    await virtual.start(size, **STEADY)
    async with started(*fleet_of(virtual, period_s=0.2), settle_s=1):
        virtual.leaders()[0].loop.stall(seconds)
        return await Backlog(patch, handshake_s=0.15).longest_within(seconds + 1)


async def backlog_after_a_pause_of_the_leader(virtual, patch):
    return await _pause(virtual, patch, 3, 1.5)


async def backlog_after_a_pause_of_the_only_node(virtual, patch):
    return await _pause(virtual, patch, 1, 0.7)


async def put_after_many_forgotten_connections(virtual, patch):
    """Return the seconds of a put after the connection has gone silent for the fifth time, 11 s after the fourth."""
    await virtual.start(1)
    async with contextlib.AsyncExitStack() as stack:
        client = await connected(virtual, stack)
        for _ in range(5):
            await asyncio.sleep(11)
            virtual.network.forget("clients")
            took_s = await seconds_of(client.put("k", "v"))
        return took_s


async def _handshakes_before_the_first_put(virtual, patch, handshake_s, turn_s):
    """Return the number of dials until a new TLS client's first put. Each takes processor time from other clients.

    The nodes answer after `handshake_s`, and each iteration of the client's event loop takes `turn_s`.
    """
    members = await virtual.start(3, **STEADY)
    sent = count_traffic(patch)

    async def keep_busy():
        while turn_s:
            running().stall(turn_s)
            await asyncio.sleep(0)

    busy = asyncio.create_task(keep_busy())
    for member in members:
        member.loop.stall(handshake_s)
    async with virtual.client(timeout=60, **like_tls(patch)) as client:
        await client.put("k", "v")
        busy.cancel()
        return sent["dial"]


async def handshakes_of_a_new_client(virtual, patch):
    return await _handshakes_before_the_first_put(virtual, patch, 0.2, turn_s=0)


async def handshakes_of_a_new_client_on_a_busy_machine(virtual, patch):
    return await _handshakes_before_the_first_put(virtual, patch, 1.2, turn_s=0.01)


# --- questions --------------------------------------------------------------------------------------------------------


async def _member_lists_after_a_move(virtual, patch, seconds, **options):
    """Return the number of reads of the member list within `seconds` after a transfer of the leadership."""
    _, follower, _ = await leader_and_followers(virtual, **STEADY)
    fleet = fleet_of(virtual, calls=(), **options)
    async with started(*fleet, settle_s=10):
        await fleet[0].client.cluster.move_leader(follower.name)
        sent = count_traffic(patch)
        await asyncio.gather(asyncio.sleep(seconds), *(each.get() for each in fleet))
        return sent["MemberList"]


async def member_lists_after_a_change_of_leader(virtual, patch):
    return await _member_lists_after_a_move(virtual, patch, 1)


async def urgent_member_lists_during_a_change_of_leader(virtual, patch):
    return await _member_lists_after_a_move(virtual, patch, 0.2, discover="all")


async def member_lists_during_a_slow_election(virtual, patch):
    leader, follower, _ = await leader_and_followers(virtual)
    async with started(*fleet_of(virtual, calls=()), settle_s=10):
        sent = count_traffic(patch)
        virtual.network.drop([follower.name], NODES)
        await leader.crash()
        await asyncio.sleep(1)
        return sent["MemberList"]


async def put_after_the_removal_of_all_endpoints(virtual, patch):
    """Remove both members that five clients were given, and return the seconds until each client has made a put."""
    members = await virtual.start(5)
    removed = [each for each in members if each not in virtual.leaders()][:2]
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(virtual.client(*removed, timeout=60)) for _ in range(5)]
        admin = await connected(virtual, stack)
        await asyncio.sleep(10)
        for member in removed:
            await admin.cluster.remove(member.name)
            await asyncio.sleep(1)
        return await seconds_of(asyncio.gather(*(each.put("k", "v") for each in clients)))


async def backlog_without_a_quorum(virtual, patch):
    _, *others = await virtual.start(3)
    async with started(*fleet_of(virtual, calls=(), discover="none"), settle_s=2):
        backlog = Backlog(patch, call_s=0.05)
        for member in others:
            await member.crash()
        return await backlog.longest_within(2)
