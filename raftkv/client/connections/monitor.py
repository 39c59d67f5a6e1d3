"""The I/O behind a `ClusterView`: background tasks that watch the nodes, and report what they see to the view.

For each endpoint, one task follows the channel's state, one reads health reports, and one sends *probes*, which are
health checks that test whether the node responds at all. The other tasks cover all endpoints.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import defaultdict
from typing import TYPE_CHECKING, Final

from raftkv._pb.cluster_pb2 import MemberListRequest, MemberListResponse
from raftkv._pb.kv_pb2 import RangeRequest
from raftkv._pb.maintenance_pb2 import StatusRequest, StatusResponse
from raftkv.client.connections import health
from raftkv.client.connections.endpoint import KEEPALIVE_TIMEOUT_S, Endpoint
from raftkv.client.connections.events import LeaderSeen
from raftkv.client.connections.health import Health
from raftkv.client.methods import MEMBER_LIST, RANGE, STATUS
from raftkv.common import time_limits
from raftkv.common.backoff import Backoff
from raftkv.rpc.channel import READY, TRANSIENT_FAILURE
from raftkv.rpc.grpc_library import grpc, rpc_errors

if TYPE_CHECKING:
    from raftkv.client.connections.pool import Pool

LOG: Final = logging.getLogger("raftkv")

# The node's round-trip time is added to the three timeouts.
PROBE_TIMEOUT_S: Final = 0.5  # a node becomes suspect if it does not respond to a probe in this time
SUSPECT_PROBE_TIMEOUT_S: Final = 1.0  # for a node that is already suspect; it grows by this with each failure
DISCOVERY_TIMEOUT_S: Final = 1.0  # for asking a node who leads
SUSPECT_PROBE_PAUSE_S: Final = 0.5  # the delay between probes of a suspect node
FAILOVER_S: Final = 0.04  # about how long it takes to replace a leader that has died
STALL_CHECK_S: Final = 0.25  # a node is probed if none of its calls in flight completes in this time
HEALTH_PAUSE_S: Final = 0.5  # the delay before reopening the health stream of a connected node
STREAM_CHECK_S: Final = 2.0  # how often a node with open streams is probed
ABANDON_AFTER_S: Final = 0.1  # a node that cannot serve for longer than an election is probably partitioned
DISCOVERY_PAUSE_S: Final = 0.05  # the delay between rounds of discovery, which is about the duration of an election
DISCOVERY_BACKOFF: Final = Backoff(DISCOVERY_PAUSE_S, 2.0)  # between rounds that find no leader
HOLD_WRITES_S: Final = 3.0  # writes wait at most this long for an etcd election, which takes 1 to 2 s
HANDOVER_S: Final = 0.1  # they wait at least this long for a handover, during which etcd drops forwarded writes
# The gRPC codes with which a node rejects a status request whose auth token is expired or missing.
BAD_TOKEN_CODES: Final = ("UNAUTHENTICATED", "INVALID_ARGUMENT")


class ClusterMonitor:
    """The monitoring tasks of one `Pool`, and the `Effects` by which its view directs them."""

    def __init__(self, pool: Pool) -> None:
        self._pool: Final = pool
        self._discovery_requested = asyncio.Event()
        self._writes_held = asyncio.Event()
        self._announced = (0, 0)  # the term and the leader
        self._is_status_denied = False  # etcd 3.5.30 shows the status only to root
        self.has_calls: Final = asyncio.Event()  # set this when a unary call starts
        self._probe_requested: dict[Endpoint, asyncio.Event] = defaultdict(asyncio.Event)
        self._not_serving: set[Endpoint] = set()  # nodes whose streams are about to be moved
        self._tasks: dict[Endpoint, asyncio.Task[None]] = {}

    def run_in(self, group: asyncio.TaskGroup) -> None:
        """Start the tasks."""
        for endpoint in self._pool.endpoints:
            self.start_monitoring(endpoint, group)
        for task in (self._find_leader, self._confirm_leader, self._detect_stalled_calls, self._check_streams):
            group.create_task(task(), name=f"raftkv-client {task.__name__}")

    def start_monitoring(self, endpoint: Endpoint, group: asyncio.TaskGroup) -> None:
        """Start the tasks of one endpoint."""
        self._tasks[endpoint] = group.create_task(self._watch(endpoint), name=f"raftkv-client {endpoint.address}")

    def stop_monitoring(self, endpoint: Endpoint) -> None:
        """End the tasks and the streams of an endpoint that is no longer used."""
        self._tasks.pop(endpoint).cancel()
        endpoint.cancel_streams()

    # --- effects ----------------------------------------------------------------------------------------------------

    def probe(self, node: Endpoint) -> None:
        """Schedule a probe of this node."""
        self._probe_requested[node].set()

    def probe_unproven(self, *, after_failover: bool = False) -> None:
        """Probe every connected node that has not responded in the current generation.

        Args:
            after_failover: wait first. If the leader has died, probes from all clients would slow down the election.
        """
        if after_failover:
            asyncio.get_running_loop().call_later(FAILOVER_S, self.probe_unproven)
            return
        for endpoint in self._pool.endpoints:
            if endpoint.alive_generation != self._pool.view.generation and endpoint.is_ready():
                self.probe(endpoint)

    def find_leader(self) -> None:
        """Schedule a round of leader discovery."""
        self._discovery_requested.set()

    def move_streams(self, node: Endpoint) -> None:
        """Cancel the node's streams. Their owners reopen them, on another node if possible."""
        node.cancel_streams()

    def on_not_serving(self, node: Endpoint) -> None:
        """Move the node's streams unless it recovers soon, but only once another node can take them."""
        self._pool.members.check_soon()
        if node not in self._not_serving and not self._pool.closed:
            self._not_serving.add(node)
            self._pool.spawn(self._leave(node), f"leave {node.address}")

    def on_new_leader(self) -> None:
        """Count and announce the leader."""
        pool, view = self._pool, self._pool.view
        if pool.counters.leader_changes:
            pool.members.check_soon()
        if self._announced == (view.term, view.leader_id):  # the view forgets its leader when it learns the cluster id
            return
        self._announced = (view.term, view.leader_id)
        pool.counters.leader_changes += 1
        leader, name = view.leader(), pool.members.names.get(view.leader_id, "")
        LOG.debug("raftkv client: member %x%s leads term %d", view.leader_id, name and f" ({name})", view.term)
        address = None if leader is None else leader.address
        pool.hooks.fire("leader", LeaderSeen(view.leader_id, view.term, address, name))

    def on_view_changed(self) -> None:
        """Wake the calls that wait for a connection or a leader."""
        self._pool.wake_waiters()
        if self._pool.view.must_hold_writes():
            self._writes_held.set()

    # --- tasks of one endpoint --------------------------------------------------------------------------------------

    async def _watch(self, endpoint: Endpoint) -> None:
        """Keep the channel connected, and report when it connects or disconnects."""
        pool, clock = self._pool, asyncio.get_running_loop().time
        async with asyncio.TaskGroup() as group:
            group.create_task(self._probe(endpoint))
            health_task, changed_at = None, clock()
            while True:
                state = endpoint.connectivity(connect=True)  # gRPC alone would reconnect only for the next call
                if (state is READY) != (health_task is not None):
                    if health_task is None:
                        health_task = group.create_task(self._watch_health(endpoint))
                        pool.view.on_connected(endpoint, clock() - changed_at)
                    else:
                        health_task.cancel()  # a draining etcd would wait for this stream
                        health_task = None
                        pool.view.on_disconnected(endpoint)
                    pool.on_connection_changed(endpoint)
                changed_at = clock()
                if state is TRANSIENT_FAILURE:
                    await endpoint.fetch_connect_error()
                await endpoint.wait_for_state_change(state)

    async def _watch_health(self, endpoint: Endpoint) -> None:
        """Stream the connected node's health, to learn immediately if it loses its quorum or is stopping."""
        while True:
            call = endpoint.health_watch(health.KV_SERVICE)
            try:
                async for status in call:
                    self._pool.view.on_health(endpoint, status)
            except rpc_errors() as error:
                if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                    self._pool.view.on_health(endpoint, Health.SERVICE_UNKNOWN)
                    return
            finally:
                call.cancel()  # grpc.aio does not cancel abandoned streams (grpc #43462)
            await asyncio.sleep(HEALTH_PAUSE_S)

    async def _probe(self, endpoint: Endpoint) -> None:
        """Probe the node on request. A suspect node is probed until it responds, so that no user's call has to try."""
        view, requested, clock = self._pool.view, self._probe_requested[endpoint], asyncio.get_running_loop().time
        failures = 0
        while True:
            if not endpoint.suspect:
                await requested.wait()
            requested.clear()
            was_suspect, epoch, started_at = endpoint.suspect, endpoint.breaker.connection_epoch, clock()
            if endpoint.is_ready():
                timeout_s = SUSPECT_PROBE_TIMEOUT_S * (failures + 1) if was_suspect else PROBE_TIMEOUT_S
                if await endpoint.is_alive(min(timeout_s, KEEPALIVE_TIMEOUT_S) + endpoint.round_trip_s):
                    requested.clear()  # probes requested in the meantime are no longer needed
                    failures = 0
                    view.on_probe_answered(endpoint, clock() - started_at, was_suspect=was_suspect)
                else:
                    failures += was_suspect
                    view.on_probe_unanswered(endpoint, epoch)
            if was_suspect and endpoint.suspect:
                await asyncio.sleep(SUSPECT_PROBE_PAUSE_S)

    async def _leave(self, endpoint: Endpoint) -> None:
        """Keep streams off the node until it serves again. They may come back to it while no other node serves."""
        self.probe_unproven()
        await asyncio.sleep(ABANDON_AFTER_S)
        while endpoint.health is Health.NOT_SERVING and endpoint in self._tasks:
            if self._pool.view.has_other_proven_node(endpoint):
                endpoint.cancel_streams()
            else:
                self.probe_unproven()
            await asyncio.sleep(ABANDON_AFTER_S)
        self._not_serving.discard(endpoint)

    # --- tasks of all endpoints -------------------------------------------------------------------------------------

    async def _detect_stalled_calls(self) -> None:
        """Probe a node whose calls have all stalled. Keepalive would take up to 25 s to notice a frozen one."""
        previous: dict[Endpoint, int] = {}
        while True:
            if not any(endpoint.unary_calls_in_flight for endpoint in self._pool.endpoints):
                previous.clear()
                self.has_calls.clear()
                await self.has_calls.wait()
            await asyncio.sleep(STALL_CHECK_S)
            counts = {each: each.response_count for each in self._pool.endpoints if each.unary_calls_in_flight}
            for endpoint, count in counts.items():
                if previous.get(endpoint) == count:
                    self.probe(endpoint)
            previous = counts

    async def _check_streams(self) -> None:
        """Regularly probe nodes with open streams, because an idle stream does not show whether its node is alive."""
        while True:
            await asyncio.sleep(STREAM_CHECK_S)
            for endpoint in self._pool.endpoints:
                if endpoint.open_streams:
                    self.probe(endpoint)

    async def _find_leader(self) -> None:
        """Run a round of discovery whenever the leader or a node's member id may be unknown or outdated."""
        view, failed_rounds = self._pool.view, 0
        while True:
            is_in_doubt = view.must_hold_writes() or view.none_serves()
            is_leader_known = (view.leader_id or view.is_leader_hidden) and not is_in_doubt
            with contextlib.suppress(TimeoutError):
                async with time_limits.timeout(None if is_leader_known else DISCOVERY_BACKOFF.pause_s(failed_rounds)):
                    await self._discovery_requested.wait()
            self._discovery_requested.clear()
            is_urgent = view.must_hold_writes() or view.lacks_quorum  # a frozen node must not hold up the round
            ready = [each for each in view.nodes if each.is_usable() and not (is_urgent and each.suspect)]
            if any(each.member_id == 0 for each in ready):
                ready = [each for each in ready if each.member_id == 0 or each.health is Health.NOT_SERVING]
            # Wait for every response, because the fastest node may be partitioned and report an old leader.
            async with asyncio.TaskGroup() as group:
                for endpoint in ready:
                    group.create_task(self._fetch_status(endpoint))
            failed_rounds = 0 if view.leader_id and not view.none_serves() else failed_rounds + 1
            await asyncio.sleep(DISCOVERY_PAUSE_S)

    async def _fetch_status(self, endpoint: Endpoint) -> None:
        view, login = self._pool.view, self._pool.login
        await self._pool.members.read_names(endpoint)  # first, so that the leader is announced by its name
        metadata, was_logged_in, generation, is_hidden = login.metadata, not login.is_required, view.generation, False
        timeout_s = DISCOVERY_TIMEOUT_S + 2 * endpoint.round_trip_s
        try:
            if self._is_status_denied:
                # raftkv names the leader in every response. For etcd, a linearizable list proves that there is one.
                request = MemberListRequest(linearizable=not view.is_raftkv)
                members = await endpoint.unary(MEMBER_LIST)(request, timeout=timeout_s, metadata=metadata)
                status = status_from_members(members)
                is_hidden = request.linearizable and not status.leader and not members.history
            else:
                status = await endpoint.unary(STATUS)(StatusRequest(), timeout=timeout_s, metadata=metadata)
        except rpc_errors() as error:
            code = error.code().name
            if code in BAD_TOKEN_CODES and login.request_relogin(metadata):
                login.start_if_required()
            elif code == "PERMISSION_DENIED" and was_logged_in and not self._is_status_denied:
                self._is_status_denied = True
                self.find_leader()
            return  # the next round retries
        view.on_status(endpoint, status, generation, has_hidden_leader=is_hidden)
        self._pool.members.name_endpoints()

    async def _confirm_leader(self) -> None:
        """End a hold on writes if etcd's leader still works: it may be draining, or unreachable only for us."""
        view = self._pool.view
        while True:
            await self._writes_held.wait()
            self.find_leader()
            with contextlib.suppress(TimeoutError):
                async with time_limits.timeout(HOLD_WRITES_S):
                    while view.must_hold_writes():
                        await asyncio.sleep(HANDOVER_S)
                        generation = view.generation
                        if view.must_hold_writes() and await self._has_leader() and generation == view.generation:
                            break
            view.release_writes()
            self._writes_held.clear()

    async def _has_leader(self) -> bool:
        """Return whether a linearizable read succeeds. etcd asks the leader before it checks the permission."""
        pool = self._pool
        if not (healthy := [each for each in pool.endpoints if each.is_healthy()]):
            return False
        endpoint, request = pool.random.choice(healthy), RangeRequest(key=b"\0", count_only=True)
        timeout_s = DISCOVERY_TIMEOUT_S + 2 * endpoint.round_trip_s
        try:
            await endpoint.unary(RANGE)(request, timeout=timeout_s, metadata=pool.login.metadata)
        except rpc_errors() as error:
            return error.code() is grpc.StatusCode.PERMISSION_DENIED
        return True


def status_from_members(response: MemberListResponse) -> StatusResponse:
    """Return what the member list tells about the status of the node that has sent it."""
    header = response.header
    is_learner = any(member.isLearner for member in response.members if header.member_id == member.ID)
    return StatusResponse(header=header, leader=header.leader, raftTerm=header.raft_term, isLearner=is_learner)
