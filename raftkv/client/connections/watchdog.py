"""`Watchdog` checks that one connection works, and replaces it if a new connection works better.

A *probe* is sent when a response is late, or when open streams have been silent for a while. It is a ping, or a health
check if no data has arrived since the last ping. It is not repeated while it is unanswered. A connection is *in
trouble* if a probe finds it silent, or if its node does not serve. The watchdog then applies these *remedies*, the
cheapest first:

1. New calls go to a better connection, if there is one.
2. The open streams move to that connection.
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
from raftkv.client.connections.pacing import TokenBucket
from raftkv.client.connections.view import ClusterView
from raftkv.common.randomness import RANDOM
from raftkv.rpc.channel import READY
from raftkv.rpc.grpc_library import rpc_errors
from raftkv.rpc.headers import http_status_in


class WatchdogPool(Protocol):
    """The parts of `Pool` that `Watchdog` uses."""

    view: ClusterView[Endpoint]
    token_bucket: TokenBucket
    login: Login
    members: MemberTracker

    def new_endpoint(self, address: str) -> Endpoint: ...
    async def wait_until(self, condition: Callable[[], object], timeout_s: float) -> None: ...


class Watchdog:
    """Monitors the current connection of an endpoint. Its tasks run in the TaskGroup `group` until `stop` is called."""

    def __init__(
        self,
        pool: WatchdogPool,
        endpoint: Endpoint,
        group: asyncio.TaskGroup,
        redials: int,
        dial_all: Callable[[], None],
    ) -> None:
        """Start the tasks that monitor the connection.

        `redials` counts the recent attempts to replace this endpoint's connection. A higher count delays the next
        attempt.
        """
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
        # A new connection that works better than the monitored one. Once it is set, the watchdog's owner must use it or
        # close it.
        self.replacement: Endpoint | None = None
        self.ended: Final = group.create_task(endpoint.wait_for_state_change(READY))
        self._tasks = [self.ended, group.create_task(self._read_health()), group.create_task(self._send_probes())]

    @property
    def extra_s(self) -> float:
        """The seconds added to each probe timeout, so that a distant or overloaded node is not taken for a dead one."""
        return max(self._endpoint.round_trip_s, self._probe_margin.seconds(self._endpoint.clock()))

    def stop(self) -> None:
        """Cancel the watchdog's timer and tasks."""
        self._timer.cancel()
        for task in filter(None, (*self._tasks, self._remedy)):
            task.cancel()

    def probe(self, timeout_s: float | None = None) -> None:
        """Request a probe of the connection.

        If the reason is a late response, `timeout_s` is the timeout that this response has missed. The probe then gets
        the same timeout, but at least `PROBE_MIN_S`.
        """
        if timeout_s is not None:
            # The response may be due on a draining connection, about which a probe of this one says nothing.
            self._endpoint.cancel_draining_session_streams()
            self._endpoint.late_at = self._endpoint.clock()
            self._probe_timeout_s = max(timing.PROBE_MIN_S, timeout_s)
        self._probe_requested.set()

    def review(self) -> None:
        """After a change of the view, start, continue or stop moving calls off this connection and redialing it."""
        endpoint = self._endpoint
        if not (endpoint.suspect or endpoint.is_leaderless or endpoint.health is Health.NOT_SERVING):
            if self._remedy is not None:
                self._remedy.cancel()
            self._remedy = None
            self._must_move_streams = False
        # A secondary connection (a bypass) is not among the view's nodes. If it is in trouble, it is closed instead of
        # being repaired.
        elif endpoint not in self._pool.view.nodes:
            self.ended.cancel()
        elif self._remedy is None and not self.ended.cancelling():
            self._remedy = self._group.create_task(self._apply_remedies())
        elif self._must_move_streams:
            # Reads that were already moved once stay at a silent node, because a large read may itself be what keeps
            # the node silent. But they leave a node that responds and cannot serve, which would keep them waiting.
            has_stuck_reads = bool(endpoint.moved_reads) and not endpoint.suspect
            if (has_stuck_reads or any(endpoint.open_streams.values())) and self._pool.view.has_better_node(endpoint):
                endpoint.cancel_streams()
                if has_stuck_reads:
                    endpoint.cancel_moved_reads()

    async def _read_health(self) -> None:
        endpoint = self._endpoint
        while True:
            had_worked = bool(endpoint.member_id)
            call = endpoint.health_watch(KV_SERVICE)
            try:
                # Use `read` instead of `async for`, which grpc.aio implements with an asynchronous generator.
                # `asyncio.run` closes all such generators at its end, even while the client still runs.
                while isinstance(status := await call.read(), Health):
                    self._is_draining = endpoint.lacks_health_service = False
                    endpoint.has_reported_health = True
                    self._pool.view.on_health(endpoint, status)
            except rpc_errors() as error:
                self._is_draining = error.details() == "etcdserver: server stopped"
                if endpoint.shows_no_health_service(error):
                    endpoint.lacks_health_service = True
                    self._pool.view.on_health(endpoint, Health.SERVICE_UNKNOWN)
                    # A proxy that has not passed on any call yet may still get its routes.
                    if had_worked or not http_status_in(error.details()):
                        return
            finally:
                # grpc.aio does not cancel abandoned streams (grpc #43462).
                call.cancel()
            is_spare = self._is_draining and self._pool.view.has_healthy_node()
            await asyncio.sleep(timing.DRAINING_HEALTH_PAUSE_S if is_spare else timing.SILENCE_S)
            await self._pool.token_bucket.spend()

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
                # The connection has reached its limit of concurrent streams. A probe would only wait in the client's
                # queue, and so would prove nothing about the node.
                await asyncio.sleep(timing.SILENCE_S)
            else:
                await self._pool.token_bucket.spend(is_vital=True)
                await self._probe()

    async def _probe(self) -> None:
        endpoint = self._endpoint
        view = self._pool.view
        connection = endpoint.connection
        epoch = endpoint.breaker.connection_epoch
        was_suspect = endpoint.suspect
        self._probed_at = endpoint.clock()
        timeout_s = self._probe_timeout_s + self.extra_s
        # A proxy may respond to a ping itself. So if the node is suspect or `pinned_reads` are waiting for it, send a
        # health check, which must reach the node.
        must_reach_node = was_suspect or endpoint.pinned_reads
        pong = None if connection is None or must_reach_node else connection.try_ping()
        answer: asyncio.Future[Any] = pong or asyncio.ensure_future(endpoint.is_serving(LIVENESS))

        def arrivals() -> int:
            if connection is None:
                return 0
            # After a partition, TCP may resume in one direction long before the other. The node then keeps sending data
            # on streams that the client has cancelled. So once a probe has timed out, that data does not count as a
            # sign that the connection works.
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
                else:
                    # Other data has arrived, so the node is alive, and the probe's response is only queued behind that
                    # data.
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
        # Always yield to the event loop here, even for 0 seconds. `review` starts this task, and with an eager task
        # factory the task would otherwise call `review` again before the first call has returned.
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
            # This call is made for its side effect: it probes the other nodes, which may be unresponsive too.
            view.has_better_node(endpoint)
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
            await self._pool.token_bucket.spend(is_vital=True)
            started_at = fresh.clock()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timing.QUESTION_TIMEOUT_S):
                    serves = await fresh.is_serving(KV_SERVICE, REQUIRE_LEADER)
                if serves or (serves is not None and self._endpoint.suspect):
                    fresh.round_trip_s = fresh.clock() - started_at
                    self.replacement = fresh
        finally:
            if self.replacement is None:
                await fresh.channel.close()
