"""What each kind of fault changes in the client's view of the node that was asked.

An `Attempt` is one try of a call at one node. Most tests report a fault to it directly, on a real client that has not
connected to anything, and then look at that client's state.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest

from raftkv.client import AsyncClient, BreakerState
from raftkv.client.calls.attempt import Attempt
from raftkv.client.calls.faults import Fault, FaultKind, fault_from_status
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.health import Health
from raftkv.client.connections.pool import Pool
from raftkv.client.connections.routing import RoutingPurpose
from tests.support.waiting import eventually
from tests.unit.client.fake_cluster import quiet
from tests.unit.client.leasing import FakeEtcd, LeaseClock, LeasingCluster, MakeClient


class FakeStream:
    """Stands for a stream that is open at the node."""

    is_open = True

    def cancel(self) -> None:
        self.is_open = False


class Learnt:
    """Observes what faults change about an endpoint that has one open stream, and is the cached choice for reads."""

    def __init__(self, pool: Pool, endpoint: Endpoint) -> None:
        self.pool = pool
        self.endpoint = endpoint
        self.stream = FakeStream()
        self.search = pool.monitor._search._requested
        endpoint.open_streams[self.stream] = True
        pool.view._choices[RoutingPurpose.READ] = endpoint

    def learn(self, kind: FaultKind, times: int = 1) -> set[str]:
        """Fail `times` attempts with this kind of fault, and return the names of the effects that now hold."""
        for _ in range(times):
            Attempt(self.pool, self.endpoint).failed(Fault(kind, kind.name, "", not_executed=True))
        changes = {
            "suspect": self.endpoint.suspect,
            "breaker open": self.endpoint.breaker.state is BreakerState.OPEN,
            "learner": self.endpoint.is_learner,
            "not serving": self.endpoint.health is Health.NOT_SERVING,
            "streams ended": not self.stream.is_open,
            "choices forgotten": not self.pool.view._choices,
            "looks for the leader": self.search.is_set(),
        }
        return {name for name, is_so in changes.items() if is_so}


@pytest.fixture
def opened(run: Callable[..., Any]) -> Iterator[Callable[[], Learnt]]:
    """Return a function that opens a client. Its background tasks never run, so only a fault changes its view."""
    client = AsyncClient("127.0.0.1:1")

    def open_client() -> Learnt:
        pool = client._context.pool
        pool.ensure_open()
        return Learnt(pool, pool.endpoints[0])

    yield open_client
    run(client.close())


LEFT = {"suspect", "choices forgotten"}
CHANGES = {
    FaultKind.NO_RESPONSE: {"choices forgotten"},
    FaultKind.UNREACHABLE: LEFT,
    FaultKind.LEARNER: {"learner", "streams ended", "choices forgotten"},
    FaultKind.STOPPING: {"not serving", "streams ended", "choices forgotten"},
    FaultKind.NO_LEADER: {"looks for the leader"},
    FaultKind.LEADER_CHANGED: {"looks for the leader"},
}


@pytest.mark.parametrize("kind", list(FaultKind))
async def test_each_kind_of_fault_changes_what_it_says(kind: FaultKind, opened: Callable[[], Learnt]) -> None:
    """A kind that `CHANGES` does not list must have no effect."""
    learnt = opened()
    assert learnt.learn(kind) == CHANGES.get(kind, set())


async def test_broken_connections_open_the_breaker_and_silence_does_not(opened: Callable[[], Learnt]) -> None:
    """A timeout is not the node's fault, because the cluster may be slow, or the caller's time limit short."""
    learnt = opened()
    assert "breaker open" not in learnt.learn(FaultKind.NO_RESPONSE, times=10)
    assert "breaker open" in learnt.learn(FaultKind.UNREACHABLE, times=10)


async def test_a_refusal_proves_that_the_node_answers(opened: Callable[[], Learnt]) -> None:
    learnt = opened()
    learnt.learn(FaultKind.UNREACHABLE)
    assert "suspect" not in learnt.learn(FaultKind.OVERLOADED)


async def test_what_broke_an_earlier_connection_says_nothing_about_this_one(opened: Callable[[], Learnt]) -> None:
    learnt = opened()
    attempt = Attempt(learnt.pool, learnt.endpoint)
    learnt.pool.view.on_connected(learnt.endpoint, 0.0)
    attempt.failed(Fault(FaultKind.UNREACHABLE, "", "", not_executed=True))
    assert not learnt.endpoint.suspect


async def test_streams_leave_a_node_that_has_no_leader(
    make_client: MakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower of etcd that is cut off refuses streams, and has no health service to say why.

    The client sends renewals to a follower first. Both they and a watch must end up at the leader. Advancing the clock
    of leases by 4 s makes a renewal due, and more than 8 s remain only after its confirmation.
    """
    cluster = LeasingCluster()
    leader = FakeEtcd(cluster, 1)
    follower = FakeEtcd(cluster, 2)
    cluster.nodes = [leader, follower]
    for node in (leader, follower):
        node.has_health = False
        await node.start()
    follower.has_leader = False
    client = make_client(leader, follower)
    clock = LeaseClock(monkeypatch)
    await client.put("k", "v")
    await quiet()
    lease = await client.lease(9)
    clock.advance(4)
    await eventually(lambda: lease.remaining() > 8)
    assert follower.refused_streams
    async with asyncio.timeout(10), client.watch("k") as watch:
        await eventually(lambda: leader.watches == 1)
        assert watch.endpoint == leader.endpoint
    await client.close()
    for node in (leader, follower):
        await node.stop()


async def test_a_late_refusal_does_not_hide_that_a_node_is_in_service_again(opened: Callable[[], Learnt]) -> None:
    """The call goes elsewhere, but the node's newer health report stands."""
    learnt = opened()
    fault = fault_from_status(grpc.StatusCode.UNAVAILABLE, "", [("raftkv-error", "OUT_OF_SERVICE")])
    learnt.endpoint.health = Health.SERVING
    Attempt(learnt.pool, learnt.endpoint).failed(fault)
    assert fault.kind.needs_other_endpoint is True
    assert learnt.endpoint.health == Health.SERVING
