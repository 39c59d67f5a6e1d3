"""`Watchdog`: judges one connection by what arrives on it, and replaces it if a new one does better.

A *probe* is sent when a response is late, or when open streams have been silent for a while. It is a ping, or a health
check if no data has arrived since the last ping. It is not repeated while it is unanswered. A connection is *in
trouble* if a probe finds it silent, or if its node does not serve. The remedies follow in the order of their cost:

1. New calls go to a better connection, if there is one.
2. The open streams move there.
3. The address is dialed again. A NAT may have forgotten the connection, or a load balancer may choose another node.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Callable
from typing import Any, Final, Protocol

from raftkv.client.connections import timing
from raftkv.client.connections.endpoint import REQUIRE_LEADER, Endpoint
from raftkv.client.connections.health import KV_SERVICE, LIVENESS, Health
from raftkv.client.connections.login import Login
from raftkv.client.connections.members import MemberTracker
from raftkv.client.connections.pacing import Budget
from raftkv.client.connections.view import ClusterView
from raftkv.common import time_limits
from raftkv.common.randomness import RANDOM
from raftkv.rpc.channel import READY
from raftkv.rpc.grpc_library import rpc_errors


class WatchdogPool(Protocol):
    """What `Watchdog` uses of the pool."""

    view: ClusterView[Endpoint]
    budget: Budget
    login: Login
    members: MemberTracker

    def new_endpoint(self, address: str) -> Endpoint: ...
    async def wait_until(self, condition: Callable[[], object], timeout_s: float) -> None: ...


class Watchdog:
    """Watches the current connection of an endpoint. Its tasks run in `group` until `stop`."""

    def __init__(
        self,
        pool: WatchdogPool,
        endpoint: Endpoint,
        group: asyncio.TaskGroup,
        redials: int,
        dial_all: Callable[[], None],
    ) -> None:
        """`redials` counts the earlier replacements that have not lasted."""
        self._pool = pool
        self._endpoint = endpoint
        self._group = group
        self.redials = redials
        self._dial_all = dial_all
        self._started_at = self._probed_at = endpoint.clock()
        self._probe_timeout_s = timing.SILENCE_S
        self._probe_margin = timing.ProbeMargin()
        self._probe_requested = asyncio.Event()
        self._must_move_streams = self._is_draining = False
        self._timer = asyncio.get_running_loop().call_later(timing.ADAPTIVE_TIMEOUT_MAX_S, self._check_streams)
        self._remedy: asyncio.Task[None] | None = None
        self.replacement: Endpoint | None = None  # it belongs to the caller once it is set
        self.ended: Final = group.create_task(endpoint.wait_for_state_change(READY))
        self._tasks = [self.ended, group.create_task(self._read_health()), group.create_task(self._send_probes())]

    @property
    def extra_s(self) -> float:
        """What each timeout gets on top, so that a node that is far away or overloaded is not taken for a dead one."""
        return max(self._endpoint.round_trip_s, self._probe_margin.seconds(self._endpoint.clock()))

    def stop(self) -> None:
        """End the tasks."""
        self._timer.cancel()
        for task in filter(None, (*self._tasks, self._remedy)):
            task.cancel()

    def probe(self, timeout_s: float | None = None) -> None:
        """Request a probe. If a late response is the reason, the probe gets as much time as that had."""
        if timeout_s is not None:
            self._endpoint.late_at = self._endpoint.clock()
            self._probe_timeout_s = max(timing.PROBE_MIN_S, timeout_s)
        self._probe_requested.set()

    def review(self) -> None:
        """Begin, continue or end the remedies, because the view has changed."""
        endpoint = self._endpoint
        if not (endpoint.suspect or endpoint.is_leaderless or endpoint.health is Health.NOT_SERVING):
            if self._remedy is not None:
                self._remedy.cancel()
            self._remedy = None
            self._must_move_streams = False
        elif endpoint not in self._pool.view.nodes:  # a bypass is simply given up
            self.ended.cancel()
        elif self._remedy is None and not self.ended.cancelling():
            self._remedy = self._group.create_task(self._apply_remedies())
        elif self._must_move_streams:
            # A large read may itself silence a node, but one that answers and does not serve would keep it waiting.
            has_stuck_reads = bool(endpoint.moved_reads) and not endpoint.suspect
            if (has_stuck_reads or any(endpoint.open_streams.values())) and self._pool.view.has_better_node(endpoint):
                endpoint.cancel_streams()
                if has_stuck_reads:
                    endpoint.cancel_moved_reads()

    async def _read_health(self) -> None:
        while True:
            call = self._endpoint.health_watch(KV_SERVICE)
            try:
                while isinstance(status := await call.read(), Health):  # grpc.aio iterates with a generator
                    self._is_draining = False
                    self._pool.view.on_health(self._endpoint, status)
            except rpc_errors() as error:
                self._is_draining = error.details() == "etcdserver: server stopped"
                if error.code().name == "UNIMPLEMENTED":
                    self._endpoint.lacks_health_service = True
                    self._pool.view.on_health(self._endpoint, Health.SERVICE_UNKNOWN)
                    return
            finally:
                call.cancel()  # grpc.aio does not cancel abandoned streams (grpc #43462)
            is_spare = self._is_draining and self._pool.view.has_healthy_node()
            await asyncio.sleep(timing.DRAINING_HEALTH_PAUSE_S if is_spare else timing.SILENCE_S)
            await self._pool.budget.spend()

    def _check_streams(self) -> None:
        endpoint = self._endpoint
        left_s = (
            endpoint.probe_at - endpoint.clock()
            if any(endpoint.open_streams.values())
            else timing.ADAPTIVE_TIMEOUT_MAX_S
        )
        if left_s < timing.ADAPTIVE_TIMEOUT_MIN_S:
            left_s = timing.ADAPTIVE_TIMEOUT_MAX_S
            self._probe_requested.set()
        self._timer = asyncio.get_running_loop().call_later(
            min(left_s, timing.ADAPTIVE_TIMEOUT_MAX_S), self._check_streams
        )

    async def _send_probes(self) -> None:
        while await self._probe_requested.wait():
            if (connection := self._endpoint.connection) is not None and not connection.has_free_stream:
                await asyncio.sleep(timing.SILENCE_S)  # a probe would wait in the client, and prove nothing
            else:
                await self._pool.budget.spend(is_vital=True)
                await self._probe()

    async def _probe(self) -> None:
        endpoint = self._endpoint
        view = self._pool.view
        connection = endpoint.connection
        epoch = endpoint.breaker.connection_epoch
        was_suspect = endpoint.suspect
        self._probed_at = endpoint.clock()
        timeout_s = self._probe_timeout_s + self.extra_s
        must_reach_node = was_suspect or endpoint.pinned_reads  # a proxy may answer a ping itself
        pong = None if connection is None or must_reach_node else connection.try_ping()
        answer: asyncio.Future[Any] = pong or asyncio.ensure_future(_check(endpoint, LIVENESS))

        def arrivals() -> int:
            if connection is None:
                return 0
            # After a partition, TCP may resume in one direction long before the other. The node then goes on feeding
            # the streams that the client has cancelled, which must not make a silent connection look sound again.
            return connection.wanted_bytes if endpoint.ignores_probe else connection.socket_read_count

        try:
            for waits in itertools.count():
                responses = endpoint.response_count
                arrived = arrivals()
                await asyncio.wait([answer], timeout=timeout_s)
                if answer.done():
                    break
                if (responses, arrived) == (endpoint.response_count, arrivals()):
                    was_suspect = endpoint.ignores_probe = True
                    if not endpoint.suspect or waits % timing.SILENT_WAITS_PER_FAILURE == 0:
                        view.on_probe_unanswered(endpoint, epoch)
                else:  # the answer is stuck behind other data
                    if connection is not None and responses != endpoint.response_count and waits:
                        connection.carries_bulk = True
                    view.on_response(endpoint, epoch)
                timeout_s = timing.SILENCE_S + self.extra_s
        finally:
            answer.cancel()
            endpoint.ignores_probe = False
        if answer.result() is None:
            view.on_probe_unanswered(endpoint, epoch)
            await asyncio.sleep(timing.SILENCE_S)
        else:
            self._probe_requested.clear()
            self._probe_timeout_s, endpoint.probe_at = (
                timing.SILENCE_S,
                endpoint.clock() + timing.ADAPTIVE_TIMEOUT_MAX_S,
            )
            took_s = endpoint.clock() - self._probed_at
            self._probe_margin.learn(took_s, endpoint.round_trip_s, endpoint.clock())
            view.on_probe_answered(endpoint, took_s, was_suspect=was_suspect)
            is_etcd_login = self._pool.login.is_required and endpoint.health is Health.SERVICE_UNKNOWN
            if is_etcd_login and self._probe_margin.has_lost_login(endpoint.lateness.waited_s, endpoint.clock()):
                endpoint.cancel_streams()

    async def _apply_remedies(self) -> None:
        pool = self._pool
        endpoint = self._endpoint
        view = self._pool.view
        if endpoint.clock() > self._started_at + timing.SETTLED_S:
            self.redials = 0
        silence_s = timing.LOGIN_SILENCE_S if pool.login.is_required else timing.SILENCE_S
        # Always yield, because an eager task would otherwise call `review` from within `review`.
        await asyncio.sleep(self._probed_at + silence_s - endpoint.clock() if endpoint.suspect else 0)
        if self._is_draining:
            turn_s = timing.DRAIN_SPREAD_S * RANDOM.random()
            await pool.wait_until(lambda: endpoint.suspect or not view.has_healthy_node(), turn_s)
        self._must_move_streams = True
        self.review()
        pool.members.check_soon()
        if not view.has_healthy_node():
            self._dial_all()
        while self.replacement is None:
            pause_s = timing.REDIAL_BACKOFF.pause_s(self.redials) + 2 * self.extra_s
            await asyncio.sleep(pause_s)
            view.has_better_node(endpoint)  # probes the others, which may be silent too
            unhurried_s = timing.UNHURRIED_FACTOR * pause_s
            await pool.wait_until(lambda: endpoint.pinned_reads or not view.has_healthy_node(), unhurried_s)
            if endpoint.suspect or (not view.has_healthy_node() and pool.members.may_be_balanced(endpoint)):
                self.redials += 1
                await self._redial()
        self.ended.cancel()

    async def _redial(self) -> None:
        fresh = self._pool.new_endpoint(self._endpoint.address)
        try:
            while (state := fresh.connectivity(connect=True)) is not READY:
                await fresh.wait_for_state_change(state)
            await self._pool.budget.spend(is_vital=True)
            started_at = fresh.clock()
            with contextlib.suppress(TimeoutError):
                async with time_limits.timeout(timing.QUESTION_TIMEOUT_S):
                    serves = await _check(fresh, KV_SERVICE, REQUIRE_LEADER)
                if serves or (serves is not None and self._endpoint.suspect):
                    fresh.round_trip_s = fresh.clock() - started_at
                    self.replacement = fresh
        finally:
            if self.replacement is None:
                await fresh.channel.close()


async def _check(endpoint: Endpoint, service: str, metadata: tuple[tuple[str, str], ...] = ()) -> bool | None:
    """Return whether the node serves, or None if the check has not reached it."""
    try:
        return await endpoint.health_check(service, metadata=metadata) is Health.SERVING
    except rpc_errors() as error:
        if error.code().name == "UNAVAILABLE" and "no leader" not in (error.details() or ""):
            return None
        return error.code().name in ("NOT_FOUND", "UNIMPLEMENTED")  # etcd knows no services, and its proxy no health
