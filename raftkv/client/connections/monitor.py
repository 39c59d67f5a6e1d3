"""Background tasks that track the connection and health of each node, and discover the leader.

A *probe* is a health check RPC that tests whether a node responds at all.

For each endpoint, one task watches the channel state, one reads health reports, and one sends probes. Three more tasks
cover all endpoints. They discover the leader, detect stalled calls, and check nodes with open streams. A *stream*
is a long-running call, such as a watch.

A node is *suspect* from the time it fails to respond to a call or probe until it responds again.

The client's *router* chooses an endpoint for each call, and caches its choices. The router also has a counter, the
*generation*, which increases on each cluster event, such as a leader change or a lost connection. A node is *proven* to
be alive once it has responded in the current generation.

The client works with etcd clusters too. If etcd's leader is unreachable, the client delays writes until a new leader is
known. During that time, the router's `is_awaiting_etcd_leader` is True.

Strict authentication, in raftkv as in etcd 3.5.30, shows a node's status only to root. Other users ask for the member
list instead. raftkv names the leader in every response; for etcd, a linearizable list proves that there is one.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from raftkv._pb.cluster_pb2 import MemberListRequest, MemberListResponse
from raftkv._pb.maintenance_pb2 import StatusRequest, StatusResponse
from raftkv.backoff import Backoff
from raftkv.client.connections import health
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.health import Health
from raftkv.client.methods import MEMBER_LIST, STATUS
from raftkv.rpc.channel import READY, TRANSIENT_FAILURE
from raftkv.rpc.grpc_library import grpc, rpc_errors

if TYPE_CHECKING:
    from raftkv.client.connections.pool import Pool

LOG: Final = logging.getLogger("raftkv")

PROBE_TIMEOUT_S: Final = 0.5  # a node becomes suspect if it does not respond to a probe in this time
SUSPECT_PROBE_TIMEOUT_S: Final = 1.0  # the probe timeout for a node that is already suspect
SUSPECT_PROBE_PAUSE_S: Final = 0.5  # the delay between probes of a suspect node
FAILOVER_S: Final = 0.04  # about how long it takes to replace a leader that has died
STALL_CHECK_S: Final = 0.25  # a node is probed if none of its calls in flight completes in this time
HEALTH_PAUSE_S: Final = 0.5  # the delay before reopening the health stream of a connected node
STREAM_CHECK_S: Final = 2.0  # how often a node with open streams is probed
# How long to keep the streams to a node after it reports NOT_SERVING. An election normally finishes within this time. A
# node that still cannot serve afterwards is probably partitioned.
ABANDON_AFTER_S: Final = 0.1
# A discovery round asks the connected nodes for the current leader.
DISCOVERY_TIMEOUT_S: Final = 1.0  # the timeout for each node
DISCOVERY_PAUSE_S: Final = 0.05  # the delay between rounds, which is about the duration of an election
DISCOVERY_BACKOFF: Final = Backoff(DISCOVERY_PAUSE_S, 2.0)  # between rounds that find no leader
# The gRPC codes with which a node rejects a status request whose auth token is expired or missing.
BAD_TOKEN_CODES: Final = ("UNAUTHENTICATED", "INVALID_ARGUMENT")


def orders_progress(etcd_version: str) -> bool:
    """Return whether this etcd answers a progress request only after the events before it, as Kubernetes requires too.

    Earlier releases may send the answer first, and a watch that relied on it would skip those events.
    """
    version = tuple(map(int, re.findall(r"[0-9]{1,9}", etcd_version)[:3]))
    return version >= (3, 5, 13) or (3, 4, 31) <= version < (3, 5)


def status_from_members(response: MemberListResponse) -> StatusResponse:
    """Return what the member list tells about the status of the node that has sent it."""
    header = response.header
    is_learner = any(member.isLearner for member in response.members if header.member_id == member.ID)
    return StatusResponse(header=header, leader=header.leader, raftTerm=header.raft_term, isLearner=is_learner)


class ClusterMonitor:
    """The monitoring tasks of one connection `Pool`, and the methods that trigger them."""

    def __init__(self, pool: Pool) -> None:
        self._pool: Final = pool
        self._discovery_requested = asyncio.Event()  # set to begin a discovery round
        self._is_status_denied = False
        self.is_idle = False  # no call is in flight, so `_detect_stalled_calls` sleeps until `wake`
        self._has_calls = asyncio.Event()  # set by `wake`
        self._probe_requested: dict[Endpoint, asyncio.Event] = {}  # set to have the node probed
        self._connected: dict[Endpoint, asyncio.Event] = {}  # set while the endpoint's channel is connected
        self._abandon_timers: dict[Endpoint, asyncio.TimerHandle] = {}  # for nodes that reported NOT_SERVING
        self._tasks: dict[Endpoint, tuple[asyncio.Task[None], ...]] = {}

    def add(self, endpoints: Iterable[Endpoint]) -> None:
        """Prepare to monitor these endpoints; `run_in` starts the monitoring."""
        for endpoint in endpoints:
            self._probe_requested[endpoint] = asyncio.Event()
            self._connected[endpoint] = asyncio.Event()

    def run_in(self, group: asyncio.TaskGroup) -> None:
        """Start the tasks."""
        for endpoint in self._pool.endpoints:
            self.start_monitoring(endpoint, group)
        group.create_task(self._find_leader(), name="raftkv-client leader")
        group.create_task(self._detect_stalled_calls(), name="raftkv-client progress")
        group.create_task(self._check_streams(), name="raftkv-client streams")

    def start_monitoring(self, endpoint: Endpoint, group: asyncio.TaskGroup) -> None:
        """Start the tasks of one endpoint, after `add`."""
        name = f"raftkv-client {endpoint.address}"
        self._tasks[endpoint] = (
            group.create_task(self._watch_channel(endpoint), name=f"{name} state"),
            group.create_task(self._watch_health(endpoint), name=f"{name} health"),
            group.create_task(self._probe(endpoint), name=f"{name} probe"),
        )

    def stop_monitoring(self, endpoint: Endpoint) -> None:
        """End the tasks and the streams of an endpoint that is no longer used."""
        for task in self._tasks.pop(endpoint):
            task.cancel()
        endpoint.health = Health.UNKNOWN
        endpoint.cancel_streams()

    # --- notifications ----------------------------------------------------------------------------------------------

    def on_connected(self, endpoint: Endpoint) -> None:
        """Record that the endpoint's channel has connected, and start a discovery round."""
        self._connected[endpoint].set()
        self._discovery_requested.set()

    def on_disconnected(self, endpoint: Endpoint) -> None:
        """Record that the endpoint's channel has disconnected."""
        self._connected[endpoint].clear()

    def probe_soon(self, endpoint: Endpoint) -> None:
        """Schedule a probe of this node."""
        self._probe_requested[endpoint].set()

    def on_not_serving(self, endpoint: Endpoint) -> None:
        """Handle a NOT_SERVING report by scheduling the cancellation of the node's streams.

        The node is checked every `ABANDON_AFTER_S`. If it has recovered, it keeps its streams. Otherwise the streams
        are cancelled, but only once another node is healthy and proven, so that they can be reopened there.
        """
        self.probe_unproven_nodes()
        if endpoint not in self._abandon_timers:
            assert self._pool.loop is not None
            self._abandon_timers[endpoint] = self._pool.loop.call_later(
                ABANDON_AFTER_S, self._abandon_if_not_serving, endpoint
            )

    def _abandon_if_not_serving(self, endpoint: Endpoint) -> None:
        del self._abandon_timers[endpoint]
        if self._pool.closed or endpoint.health is not Health.NOT_SERVING:
            return
        if self._pool.router.has_other_proven_node(endpoint):
            endpoint.cancel_streams()  # the code that opened them reopens them on another node
        else:
            self.on_not_serving(endpoint)

    def find_leader(self) -> None:
        """Schedule a leader discovery round."""
        self._discovery_requested.set()

    def wake(self) -> None:
        """Resume checking for stalled calls. Call this when a call starts while `is_idle` is set."""
        self.is_idle = False
        self._has_calls.set()

    def probe_after_failover(self) -> None:
        """Call `probe_unproven_nodes` after `FAILOVER_S`, because a connection has just broken.

        If the leader has died, immediate probes from all clients would slow down the election and the reconnects.
        """
        pool = self._pool
        assert pool.loop is not None
        pool.loop.call_later(FAILOVER_S, lambda: None if pool.closed else self.probe_unproven_nodes())

    def probe_unproven_nodes(self) -> None:
        """Probe every connected node that has not responded in the current generation."""
        pool = self._pool
        for endpoint in pool.endpoints:
            if endpoint.alive_generation != pool.router.generation and endpoint.is_ready():
                self._probe_requested[endpoint].set()

    # --- tasks ------------------------------------------------------------------------------------------------------

    async def _watch_channel(self, endpoint: Endpoint) -> None:
        """Keep the channel connected, and notify the pool when it connects or disconnects."""
        pool = self._pool
        was_ready = False
        while True:
            # `connect=True` also reconnects an idle channel; gRPC alone would wait for the next call.
            state = endpoint.connectivity(connect=True)
            if (state is READY) != was_ready:
                was_ready = state is READY
                pool.connection_changed(endpoint, was_ready)
            if state is TRANSIENT_FAILURE:
                await endpoint.fetch_connect_error()  # records why the channel cannot connect
            await endpoint.wait_for_state_change(state)

    async def _watch_health(self, endpoint: Endpoint) -> None:
        """Stream the connected node's health, to learn immediately if it loses its quorum or is stopping."""
        pool = self._pool
        connected = self._connected[endpoint]
        while True:
            await connected.wait()
            call = endpoint.health_watch(health.KV_SERVICE)
            try:
                async for status in call:
                    pool.set_health(endpoint, status)
            except rpc_errors() as error:
                if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                    # A server without a health service counts as serving. Ask again only after a reconnect.
                    await self._wait_until_disconnected(endpoint)
            finally:
                call.cancel()  # grpc.aio does not cancel abandoned streams (grpc #43462)
            await asyncio.sleep(HEALTH_PAUSE_S if endpoint.is_ready() else 0)

    async def _wait_until_disconnected(self, endpoint: Endpoint) -> None:
        while endpoint.is_ready():
            await endpoint.wait_for_state_change(READY)

    async def _probe(self, endpoint: Endpoint) -> None:
        """Probe the node whenever its `_probe_requested` event is set.

        A suspect node is probed until it responds, so that its recovery is detected without risking a user's call.
        """
        pool = self._pool
        probe_requested = self._probe_requested[endpoint]
        while True:
            await probe_requested.wait()
            probe_requested.clear()
            if not endpoint.suspect and endpoint.is_ready():
                # The epoch increases on each reconnect. The circuit breaker ignores results from earlier epochs.
                connection_epoch = endpoint.breaker.connection_epoch
                if await endpoint.is_alive(PROBE_TIMEOUT_S):
                    pool.router.mark_alive(endpoint)
                    if not endpoint.suspect:
                        probe_requested.clear()  # probes requested in the meantime are no longer needed
                    continue
                LOG.info("raftkv client: %s has stopped responding", endpoint.address)
                endpoint.cancel_streams()
                endpoint.connection_failed(connection_epoch)  # makes the node suspect, unless it has reconnected since
                pool.router.start_new_generation()
                self.probe_unproven_nodes()
            while endpoint.suspect:
                if endpoint.is_ready():
                    connection_epoch = endpoint.breaker.connection_epoch
                    if await endpoint.is_alive(SUSPECT_PROBE_TIMEOUT_S):
                        # The node responds again, so treat it as if it had reconnected.
                        endpoint.suspect = False
                        endpoint.breaker.connection_ready()
                        pool.router.mark_alive(endpoint)
                        pool.router.clear_route_cache()
                        pool.wake_waiters()  # the calls that wait for a connection or a leader
                        break
                    endpoint.cancel_streams()
                    endpoint.connection_failed(connection_epoch)
                await asyncio.sleep(SUSPECT_PROBE_PAUSE_S)

    async def _detect_stalled_calls(self) -> None:
        """Detect a node whose calls have all stalled, long before they time out.

        A frozen node (SIGSTOP, a virtual machine being moved) keeps its connections open, and gRPC's keepalive takes
        15 s to notice. Writes already sent to the frozen node must wait there, but later writes can go to another node.
        """
        pool = self._pool
        previous_counts: dict[Endpoint, int] = {}  # each endpoint's `response_count` at the previous check
        while True:
            if not any(endpoint.unary_calls_in_flight for endpoint in pool.endpoints):
                previous_counts.clear()
                self._has_calls.clear()
                self.is_idle = True
                await self._has_calls.wait()
            await asyncio.sleep(STALL_CHECK_S)
            for endpoint in pool.endpoints:
                if not endpoint.unary_calls_in_flight:
                    previous_counts.pop(endpoint, None)
                    continue
                if previous_counts.get(endpoint) == endpoint.response_count:
                    self._probe_requested[endpoint].set()
                previous_counts[endpoint] = endpoint.response_count

    async def _check_streams(self) -> None:
        """Regularly probe nodes with open streams, because an idle stream does not show whether its node is alive."""
        pool = self._pool
        while True:
            await asyncio.sleep(STREAM_CHECK_S)
            for endpoint in pool.endpoints:
                if endpoint.open_streams and endpoint.is_ready():
                    self._probe_requested[endpoint].set()

    async def _find_leader(self) -> None:
        """Run a discovery round whenever the leader or a node's member id may be unknown or outdated."""
        pool = self._pool
        failed_rounds = 0
        while True:
            has_leader = pool.router.leader_id != 0 or pool.router.is_leader_hidden
            is_leader_known = has_leader and not pool.router.is_awaiting_etcd_leader
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if is_leader_known else DISCOVERY_BACKOFF.pause_s(failed_rounds)):
                    await self._discovery_requested.wait()
            self._discovery_requested.clear()
            ready_endpoints = [
                endpoint for endpoint in pool.endpoints if endpoint.is_ready() and not endpoint.is_in_other_cluster
            ]
            # While writes wait for etcd's leader, skip suspect nodes. A frozen node would hold up the round.
            if pool.router.is_awaiting_etcd_leader:
                ready_endpoints = [endpoint for endpoint in ready_endpoints if not endpoint.suspect]
            # If the member ids of some nodes are unknown, ask only those nodes in this round.
            unidentified = [endpoint for endpoint in ready_endpoints if endpoint.member_id == 0]
            # Wait for every response, because the fastest node may be partitioned and report an old leader.
            async with asyncio.TaskGroup() as group:
                for endpoint in unidentified or ready_endpoints:
                    group.create_task(self._fetch_status(endpoint))
            failed_rounds = 0 if pool.router.leader_id else failed_rounds + 1
            await asyncio.sleep(DISCOVERY_PAUSE_S)

    async def _fetch_status(self, endpoint: Endpoint) -> None:
        pool = self._pool
        metadata, was_logged_in = pool.login.metadata, not pool.login.is_required
        generation, has_hidden_leader = pool.router.generation, False
        try:
            if self._is_status_denied:
                request = MemberListRequest(linearizable=not pool.is_raftkv_cluster)
                members = await endpoint.unary(MEMBER_LIST)(request, timeout=DISCOVERY_TIMEOUT_S, metadata=metadata)
                status = status_from_members(members)
                has_hidden_leader = not status.leader and not members.history and not pool.is_raftkv_cluster
            else:
                status = await endpoint.unary(STATUS)(StatusRequest(), timeout=DISCOVERY_TIMEOUT_S, metadata=metadata)
        except rpc_errors() as error:
            code = error.code().name
            # `request_relogin` marks the token as rejected, and returns whether the client has credentials.
            if code in BAD_TOKEN_CODES and pool.login.request_relogin(metadata):
                pool.login.start_if_required()
            elif code == "PERMISSION_DENIED" and was_logged_in and not self._is_status_denied:
                self._is_status_denied = True
                self.find_leader()
            return  # the next round retries
        is_current = generation == pool.router.generation  # no node has failed since the request
        header = status.header
        endpoint.cluster_id = header.cluster_id
        if pool.cluster_id == 0 and (status.leader or has_hidden_leader):
            # The first node that knows a leader determines which cluster this client uses. A node that knows no
            # leader could be in the wrong cluster, because it may have been started with a different member list.
            pool.cluster_id = header.cluster_id
            pool.router.forget_leader()
        if pool.cluster_id:
            for known_endpoint in pool.endpoints:
                self._exclude_if_in_other_cluster(known_endpoint)
            if endpoint.is_in_other_cluster:
                return
        if status.isLearner is not endpoint.is_learner:
            endpoint.is_learner = status.isLearner
            pool.router.clear_route_cache()
        if (status.leader or has_hidden_leader) and not header.leader and not pool.is_raftkv_cluster:
            pool.is_etcd = True  # etcd's headers never name the leader
            pool.router.set_etcd(is_etcd=True)
            endpoint.reports_progress = has_hidden_leader or orders_progress(status.version)  # only recent ones hide it
            if endpoint.is_leaderless:
                endpoint.is_leaderless = False
                pool.router.clear_route_cache()
        pool.record_response_header(endpoint, header)
        pool.record_leader(max(status.raftTerm, header.raft_term), status.leader)
        if header.raft_term >= pool.router.term:
            pool.router.mark_alive(endpoint)
            if has_hidden_leader and is_current:
                pool.router.record_hidden_leader()
        if not pool.router.is_awaiting_etcd_leader:
            pool.wake_waiters()

    def _exclude_if_in_other_cluster(self, endpoint: Endpoint) -> None:
        pool = self._pool
        if endpoint.is_in_other_cluster or endpoint.cluster_id in (0, pool.cluster_id):
            return
        LOG.error(
            "raftkv client: %s belongs to another cluster (%x, not %x); it will not be used",
            endpoint.address,
            endpoint.cluster_id,
            pool.cluster_id,
        )
        endpoint.is_in_other_cluster = True
        endpoint.cancel_streams()
        pool.router.clear_route_cache()
        # If the member id is set, the pool has already used a response from this node. So the cached term and leader
        # may be those of the other cluster.
        if endpoint.member_id:
            endpoint.member_id = 0
            pool.router.forget_leader()
