"""Background tasks that keep watching the cluster: which nodes are connected, which answer, which can serve, who leads.

For each endpoint, one task watches the channel's state, one watches the node's health, and one probes the node when it
may have fallen silent. For all of them together, one task finds the leader, and two notice nodes that stopped
answering.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

import grpc
import grpc.aio

from raftkv._pb import maintenance_pb2
from raftkv.client.connections import health
from raftkv.client.connections.endpoint import READY, TRANSIENT_FAILURE, Endpoint
from raftkv.client.connections.health import Health
from raftkv.client.methods import STATUS

if TYPE_CHECKING:
    from raftkv.client.connections.pool import Pool

LOG: Final = logging.getLogger("raftkv")

PROBE_TIMEOUT_S: Final = 0.5  # without an answer for this long, a node becomes suspect
SUSPECT_PROBE_TIMEOUT_S: Final = 1.0  # for the answer of a node that is suspect already
SUSPECT_PROBE_PAUSE_S: Final = 0.5  # between two probes of a suspect node
PROGRESS_TICK_S: Final = 0.25  # a node that has calls in flight and answers none for this long is probed
HEALTH_PAUSE_S: Final = 0.5  # before the health of a connected node is watched again
STREAM_CHECK_S: Final = 2.0  # how often a node with open streams is probed
# A node keeps its streams for this long after it said that it cannot serve. By then an election is over, so a node that
# still cannot serve is probably cut off from the others.
ABANDON_AFTER_S: Final = 0.1
# A discovery round asks the connected nodes who leads.
DISCOVERY_TIMEOUT_S: Final = 1.0  # for the answer of each node
DISCOVERY_PAUSE_S: Final = 0.05  # between two rounds, because an election takes about this long
DISCOVERY_PAUSE_MAX_S: Final = 2.0  # while no leader is known, the pause doubles after each round up to this
# With these codes, a node refuses its status to a caller whose token has expired or is missing.
TOKEN_CODES: Final = (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.INVALID_ARGUMENT)


class ClusterMonitor:
    """The background tasks of one `Pool`, and the methods that tell them when there is something to do."""

    def __init__(self, pool: Pool) -> None:
        self._pool: Final = pool
        self._find_leader_due = asyncio.Event()  # set to begin a discovery round
        self.is_idle = False  # no call is in flight, so `_watch_progress` sleeps until `wake`
        self._has_calls = asyncio.Event()  # set by `wake`
        self._probe_due: dict[Endpoint, asyncio.Event] = {}  # set to have the node probed
        self._connected: dict[Endpoint, asyncio.Event] = {}  # set while the endpoint's channel is connected
        self._abandon_timers: dict[Endpoint, asyncio.TimerHandle] = {}  # of nodes that said that they cannot serve

    def add(self, endpoints: Iterable[Endpoint]) -> None:
        """Prepare to monitor these endpoints; `run_in` starts the monitoring."""
        for endpoint in endpoints:
            self._probe_due[endpoint] = asyncio.Event()
            self._connected[endpoint] = asyncio.Event()

    def run_in(self, group: asyncio.TaskGroup) -> None:
        """Start the tasks."""
        for endpoint in self._pool.endpoints:
            name = f"raftkv-client {endpoint.address}"
            group.create_task(self._watch_channel(endpoint), name=f"{name} state")
            group.create_task(self._watch_health(endpoint), name=f"{name} health")
            group.create_task(self._probe(endpoint), name=f"{name} probe")
        group.create_task(self._find_leader(), name="raftkv-client leader")
        group.create_task(self._watch_progress(), name="raftkv-client progress")
        group.create_task(self._check_streams(), name="raftkv-client streams")

    # --- notifications ----------------------------------------------------------------------------------------------

    def on_connected(self, endpoint: Endpoint) -> None:
        """The endpoint's channel is connected."""
        self._connected[endpoint].set()
        self._find_leader_due.set()

    def on_disconnected(self, endpoint: Endpoint) -> None:
        """The endpoint's channel is not connected any longer."""
        self._connected[endpoint].clear()

    def probe_soon(self, endpoint: Endpoint) -> None:
        """Check whether this node still answers."""
        self._probe_due[endpoint].set()

    def on_not_serving(self, endpoint: Endpoint) -> None:
        """This node says that it cannot serve: end its streams once another node has proven that it is alive.

        Nothing ends if the node serves again within `ABANDON_AFTER_S`.
        """
        self.probe_unproven()
        if endpoint not in self._abandon_timers:
            assert self._pool.loop is not None
            self._abandon_timers[endpoint] = self._pool.loop.call_later(
                ABANDON_AFTER_S, self._abandon_if_not_serving, endpoint
            )

    def _abandon_if_not_serving(self, endpoint: Endpoint) -> None:
        del self._abandon_timers[endpoint]
        if self._pool.closed or endpoint.health is not Health.NOT_SERVING:
            return
        if self._pool.router.is_another_proven(endpoint):
            endpoint.abandon_streams()
        else:
            self.on_not_serving(endpoint)

    def find_leader(self) -> None:
        """Ask the nodes who leads."""
        self._find_leader_due.set()

    def wake(self) -> None:
        """A call begins while `is_idle`: watch the progress of calls again."""
        self.is_idle = False
        self._has_calls.set()

    def probe_unproven(self) -> None:
        """Probe every connected node that has given no sign of life in the present `Router.generation`."""
        pool = self._pool
        for endpoint in pool.endpoints:
            if endpoint.alive_generation != pool.router.generation and endpoint.is_ready():
                self._probe_due[endpoint].set()

    # --- its tasks --------------------------------------------------------------------------------------------------

    async def _watch_channel(self, endpoint: Endpoint) -> None:
        """Keep the channel connected, and tell the pool at once when it connects or disconnects."""
        pool = self._pool
        was_ready = False
        while True:
            # `connect=True` also reconnects an idle channel; gRPC alone would wait for the next call.
            state = endpoint.connectivity(connect=True)
            if (state is READY) != was_ready:
                was_ready = state is READY
                pool.connection_changed(endpoint, was_ready)
            if state is TRANSIENT_FAILURE:
                await endpoint.fetch_connect_error()
            await endpoint.channel.wait_for_state_change(state)

    async def _watch_health(self, endpoint: Endpoint) -> None:
        """While the node is connected, learn at once when it cannot serve: it has no quorum, or it is stopping."""
        pool = self._pool
        connected = self._connected[endpoint]
        while True:
            await connected.wait()
            call = endpoint.health_watch(health.KV_SERVICE)
            try:
                async for status in call:
                    pool.set_health(endpoint, status)
            except grpc.aio.AioRpcError as error:
                if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                    # A server without a health service counts as serving. Ask again only after a reconnect.
                    await self._wait_until_disconnected(endpoint)
            finally:
                call.cancel()  # grpc.aio does not cancel abandoned streams (grpc #43462)
            await asyncio.sleep(HEALTH_PAUSE_S if endpoint.is_ready() else 0)

    async def _wait_until_disconnected(self, endpoint: Endpoint) -> None:
        while endpoint.is_ready():
            await endpoint.channel.wait_for_state_change(READY)

    async def _probe(self, endpoint: Endpoint) -> None:
        """Probe the node whenever that is due, and a suspect node until it answers, so that no call has to test it."""
        pool = self._pool
        probe_due = self._probe_due[endpoint]
        while True:
            await probe_due.wait()
            probe_due.clear()
            if not endpoint.suspect and endpoint.is_ready():
                epoch = endpoint.breaker.connection_epoch
                if await endpoint.is_alive(PROBE_TIMEOUT_S):
                    pool.router.mark_alive(endpoint)
                    continue
                LOG.info("raftkv client: %s has fallen silent", endpoint.address)
                endpoint.abandon_streams()
                endpoint.connection_failed(epoch)
                pool.router.invalidate()
                self.probe_unproven()
            while endpoint.suspect:
                if endpoint.is_ready():
                    epoch = endpoint.breaker.connection_epoch
                    if await endpoint.is_alive(SUSPECT_PROBE_TIMEOUT_S):
                        # The node answers again, so treat it as if it had reconnected.
                        endpoint.suspect = False
                        endpoint.breaker.connection_ready()
                        pool.router.mark_alive(endpoint)
                        pool.router.forget_choices()
                        pool.wake_waiters()
                        break
                    endpoint.abandon_streams()
                    endpoint.connection_failed(epoch)
                await asyncio.sleep(SUSPECT_PROBE_PAUSE_S)

    async def _watch_progress(self) -> None:
        """Notice a node that answers none of its calls, long before these calls reach their deadlines.

        A frozen node (SIGSTOP, a virtual machine being moved) keeps its connections open, and keepalive takes 15 s to
        find out. Writes already sent to the frozen node must wait there, but later writes can go to another node.
        """
        pool = self._pool
        before: dict[Endpoint, int] = {}  # `answer_count` a tick ago
        while True:
            if not any(endpoint.inflight for endpoint in pool.endpoints):
                before.clear()
                self._has_calls.clear()
                self.is_idle = True
                await self._has_calls.wait()
            await asyncio.sleep(PROGRESS_TICK_S)
            for endpoint in pool.endpoints:
                if not endpoint.inflight:
                    before.pop(endpoint, None)
                    continue
                if before.get(endpoint) == endpoint.answer_count:
                    self._probe_due[endpoint].set()
                before[endpoint] = endpoint.answer_count

    async def _check_streams(self) -> None:
        """Probe nodes with open streams regularly: a silent stream does not show whether its node is alive."""
        pool = self._pool
        while True:
            await asyncio.sleep(STREAM_CHECK_S)
            for endpoint in pool.endpoints:
                if endpoint.open_streams and endpoint.is_ready():
                    self._probe_due[endpoint].set()

    async def _find_leader(self) -> None:
        """Ask the nodes for their member ids and the leader whenever one of these may be unknown or out of date."""
        pool = self._pool
        pause_s = DISCOVERY_PAUSE_S
        while True:
            known = pool.router.leader_id != 0 and not pool.router.leader_gone
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if known else pause_s):
                    await self._find_leader_due.wait()
            self._find_leader_due.clear()
            ready = [endpoint for endpoint in pool.endpoints if endpoint.is_ready() and not endpoint.is_foreign]
            if pool.router.leader_gone:  # a frozen node would delay the round until its timeout
                ready = [endpoint for endpoint in ready if not endpoint.suspect]
            unidentified = [endpoint for endpoint in ready if endpoint.member_id == 0]
            # Ask all of them: the first node to answer may be cut off from the others and name an old leader.
            async with asyncio.TaskGroup() as group:
                for endpoint in unidentified or ready:
                    group.create_task(self._ask_status(endpoint))
            if pool.router.leader_id:
                pause_s = DISCOVERY_PAUSE_S
            else:
                pause_s = min(2 * pause_s, DISCOVERY_PAUSE_MAX_S)
            await asyncio.sleep(DISCOVERY_PAUSE_S)

    async def _ask_status(self, endpoint: Endpoint) -> None:
        pool = self._pool
        request, metadata = maintenance_pb2.StatusRequest(), pool.login.metadata
        try:
            status = await endpoint.unary(STATUS)(request, timeout=DISCOVERY_TIMEOUT_S, metadata=metadata)
        except grpc.aio.AioRpcError as error:
            if error.code() in TOKEN_CODES and pool.login.on_refused(metadata):
                pool.login.start_if_due()
            return  # asked again in the next round
        header = status.header
        endpoint.cluster_id = header.cluster_id
        if pool.cluster_id == 0 and status.leader:
            # The first node that knows a leader decides which cluster this client uses. A node that knows none may have
            # been started with a list of members of its own.
            pool.cluster_id = header.cluster_id
            pool.router.forget_leader()
        if pool.cluster_id:
            for each in pool.endpoints:
                self._exclude_if_foreign(each)
            if endpoint.is_foreign:
                return
        if status.isLearner is not endpoint.is_learner:
            endpoint.is_learner = status.isLearner
            pool.router.forget_choices()
        if status.leader and not header.leader and not pool.is_raftkv_cluster:
            pool.router.set_etcd(True)  # etcd's headers never name the leader
        pool.observe(endpoint, header)
        pool.observe_leader(max(status.raftTerm, header.raft_term), status.leader)
        if header.raft_term >= pool.router.term:
            pool.router.mark_alive(endpoint)
        if not pool.router.leader_gone:
            pool.wake_waiters()

    def _exclude_if_foreign(self, endpoint: Endpoint) -> None:
        pool = self._pool
        if endpoint.is_foreign or endpoint.cluster_id in (0, pool.cluster_id):
            return
        LOG.error(
            "raftkv client: %s belongs to another cluster (%x, not %x); it will not be used",
            endpoint.address,
            endpoint.cluster_id,
            pool.cluster_id,
        )
        endpoint.is_foreign = True
        endpoint.abandon_streams()
        pool.router.forget_choices()
        if endpoint.member_id:  # it has answered before, so the known term and leader may be those of its cluster
            endpoint.member_id = 0
            pool.router.forget_leader()
