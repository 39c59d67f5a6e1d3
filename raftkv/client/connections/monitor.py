"""`ClusterMonitor` does the I/O for a `ClusterView`. It keeps each endpoint connected, and monitors each connection."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import re
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from raftkv.client.connections import timing
from raftkv.client.connections.agreement import NoReport
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.events import LeaderSeen
from raftkv.client.connections.health import Health
from raftkv.client.connections.leader_search import LeaderSearch, SearchPool
from raftkv.client.connections.overflow import Overflow
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.connections.settings import PoolSettings
from raftkv.client.connections.tasks import Tasks
from raftkv.client.connections.watchdog import Watchdog, WatchdogPool
from raftkv.common.randomness import RANDOM
from raftkv.rpc.channel import CONNECTING, IDLE, READY, SHUTDOWN, TRANSIENT_FAILURE
from raftkv.rpc.dialing import NEXT_ADDRESS_DELAY_S
from raftkv.rpc.grpc_library import grpc

LOG: Final = logging.getLogger("raftkv")
_ABOUT_TLS: Final = re.compile("TLS|SSL|certificate")
# The time that a replaced connection stays open so that its calls, such as a snapshot download, can finish. If the
# connection is dead, keepalive closes it sooner.
DRAIN_S: Final = 3600.0


class MonitorPool(SearchPool, WatchdogPool, Protocol):
    """The parts of `Pool` that `ClusterMonitor` uses."""

    tasks: Tasks
    settings: PoolSettings
    overflow: Overflow

    @property
    def closed(self) -> bool: ...
    def wake_waiters(self) -> None: ...
    def on_connection_changed(self, endpoint: Endpoint) -> None: ...
    def on_leader_seen(self, event: LeaderSeen) -> None: ...


class ClusterMonitor:
    """Monitors the endpoints of a `Pool`, and does the I/O that the pool's `ClusterView` requests."""

    def __init__(self, pool: MonitorPool) -> None:
        self._pool: Final = pool
        self._search: Final = LeaderSearch(pool, self.dial_all)
        # True until `dial_all` is first called. Until then, a client with TLS dials only one endpoint.
        self._is_starting = True
        # The term and the member ID of the leader that was last announced to the user's hooks.
        self._announced = (0, 0)
        self._watchdogs: dict[Endpoint, Watchdog] = {}
        self._cancels: dict[Endpoint, Callable[[], None]] = {}
        # The replaced channels that their tasks have not closed. A task that is cancelled before it begins never does.
        self.replaced_channels: Final[list[grpc.aio.Channel]] = []

    def start(self) -> None:
        """Start connecting to the endpoints, and start the tasks that monitor them."""
        pool = self._pool
        if pool.settings.tls is None or len(pool.view.nodes) == 1:
            self.dial_all()
        else:
            (first := RANDOM.choice(pool.view.nodes)).connectivity(connect=True)
            pool.tasks.spawn(partial(self._dial_after, first), "spare connections")
        for endpoint in pool.view.nodes:
            self.start_monitoring(endpoint)
        pool.tasks.spawn(self._search.end_holds, "held writes")

    def dial_all(self) -> None:
        """Dial every endpoint that is not connected, unless it is backing off."""
        self._is_starting = False
        for endpoint in self._pool.view.nodes:
            endpoint.connectivity(connect=True)

    def start_monitoring(self, endpoint: Endpoint) -> None:
        """Start the task that keeps `endpoint` connected and monitors its connection."""
        self._cancels[endpoint] = self._pool.tasks.spawn(partial(self._stay_connected, endpoint), endpoint.address)

    def stop_monitoring(self, endpoint: Endpoint) -> None:
        """End the tasks and the streams of an endpoint that is no longer used."""
        self._cancels.pop(endpoint)()
        endpoint.cancel_streams()

    def on_late(self, endpoint: Endpoint, timeout_s: float) -> None:
        """Handle a late response: probe the connection, and check whether its node is still the leader."""
        self.probe(endpoint, timeout_s)
        self.doubt_leader(endpoint)

    def doubt_leader(self, endpoint: Endpoint) -> None:
        """If `endpoint` is believed to be the leader, ask another node to confirm that or name the new leader."""
        pool = self._pool
        if endpoint.member_id == pool.view.leader_id and endpoint in self._watchdogs and not pool.closed:
            pool.tasks.spawn(self._search.await_successor, "successor")

    def on_login(self) -> None:
        """Ask the nodes for their status again, because they may refuse it to a client without a token."""
        self._pool.view.agreement.on_login()
        self._pool.view.review_agreement()
        self.find_leader()

    def open_bypass(self, endpoint: Endpoint) -> None:
        """Dial a secondary connection (`endpoint.bypass`), unless one exists or was dialed recently.

        The secondary connection lasts until it or the main connection fails.
        """
        if endpoint.may_open_bypass() and endpoint.connection is not None and not self._pool.closed:
            # Clear `carries_bulk`, so that if the secondary connection fails, only a new large transfer causes another
            # dial.
            endpoint.connection.carries_bulk = False
            endpoint.bypass_dialed_at = endpoint.clock()
            bypass = endpoint.bypass = self._pool.new_endpoint(endpoint.address)
            self._cancels[bypass] = self._pool.tasks.spawn(partial(self._keep_bypass, endpoint, bypass), "bypass")

    # --- effects ----------------------------------------------------------------------------------------------------

    def probe(self, node: Endpoint, timeout_s: float | None = None) -> None:
        """Schedule a probe of this node, if it is connected."""
        if node in self._watchdogs and node.is_ready():
            self._watchdogs[node].probe(timeout_s)

    def find_leader(self) -> None:
        """Ask the nodes for their status."""
        self._search.ask_all()

    def await_answers(self, wait_number: int) -> None:
        """Start the timer after which the client chooses its cluster without the missing answers."""
        self._pool.tasks.spawn(partial(self._search.await_answers, wait_number), "agreement", restarts=True)

    def move_streams(self, node: Endpoint) -> None:
        """Cancel the node's streams. Their owners reopen them, on another node if possible."""
        for each in filter(None, (node, node.bypass)):
            each.cancel_streams()

    def on_new_leader(self) -> None:
        """Announce a new leader to the user's hooks, and move the calls that wait for locks to the preferred node."""
        pool = self._pool
        view = self._pool.view
        if self._announced != (0, 0):
            pool.members.check_soon()
        # The same leader can be reported twice, because the view forgets its leader when it learns the cluster ID.
        if self._announced == (view.term, view.leader_id):
            return
        self._announced = (view.term, view.leader_id)
        leader = view.leader()
        name = pool.members.names.get(view.leader_id, "")
        LOG.debug("raftkv client: member %x%s leads term %d", view.leader_id, name and f" ({name})", view.term)
        for each in pool.view.nodes:
            # A deposed leader may fall behind, so cancel the waits for locks at nodes that are no longer preferred.
            # Their callers send them again.
            if each.long_calls and view.pick(RoutingPurpose.READ) is not each:
                for call in tuple(each.long_calls):
                    call.cancel()
        address = None if leader is None else leader.address
        pool.on_leader_seen(LeaderSeen(view.leader_id, view.term, address, name))

    def on_view_changed(self) -> None:
        """Wake whatever waits for a connection or a leader."""
        self._pool.wake_waiters()
        if self._pool.view.must_hold_writes():
            self._search.writes_held.set()
        for watchdog in self._watchdogs.values():
            watchdog.review()

    # --- tasks ------------------------------------------------------------------------------------------------------

    async def _dial_after(self, first: Endpoint) -> None:
        """Dial the other endpoints some time after the TLS handshake with `first`, or once `first` is unusable.

        When many clients start together, this lets each of them get one connection before they open their other
        connections.
        """
        pool = self._pool
        started_at = first.clock()
        for _ in range(timing.HEAD_START_STEPS):
            if first.connectivity() is CONNECTING:
                await asyncio.sleep(NEXT_ADDRESS_DELAY_S / timing.HEAD_START_STEPS)
        lag_s = first.clock() - started_at - NEXT_ADDRESS_DELAY_S
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timing.head_start_extension_s(lag_s)):
                await first.wait_for_state_change(CONNECTING)
        pause_s = timing.stagger_s(first.clock() - started_at)
        await pool.wait_until(
            lambda: not first.is_usable() or first.is_learner or pool.view.must_hold_writes(), pause_s
        )
        self.dial_all()

    async def _stay_connected(self, endpoint: Endpoint) -> None:
        pool = self._pool
        while True:
            pool.view.on_connected(endpoint, await self._connect(endpoint))
            pool.on_connection_changed(endpoint)
            watchdog = await self._watch(endpoint, redials=0)
            while (fresh := watchdog.replacement) is not None:
                LOG.info("raftkv client: a new connection to %s does better than the old one", endpoint.label)
                self.replaced_channels.append(endpoint.channel)
                pool.tasks.spawn(partial(self._drain, endpoint.channel), "drain")
                endpoint.use(fresh.channel)
                endpoint.cancel_streams(and_pinned=True)
                pool.view.on_connected(endpoint, fresh.round_trip_s)
                watchdog = await self._watch(endpoint, watchdog.redials)
            pool.view.on_disconnected(endpoint)
            if pool.view.lacks_spare():
                self.dial_all()
            pool.on_connection_changed(endpoint)

    async def _connect(self, endpoint: Endpoint) -> float:
        """Wait until the endpoint is connected, and return how long the last attempt took."""
        view = self._pool.view
        failures = 0
        dialed_at = endpoint.clock()
        uses_tls = self._pool.settings.tls is not None
        logged_level = logging.NOTSET
        while (state := endpoint.connectivity(connect=not (self._is_starting or view.has_healthy_node()))) is not READY:
            if state is SHUTDOWN:
                # The client ends this task before it closes a channel. So something else has ended the channel's own
                # task, such as an exception from a signal handler, and the channel will never connect again.
                endpoint.use(self._pool.new_endpoint(endpoint.address).channel)
                continue
            if state is TRANSIENT_FAILURE:
                failures += 1
                view.on_no_report(endpoint, NoReport.DOWN)
                await endpoint.fetch_connect_error()
                # A node that dies during a TLS handshake causes the same error as a node that rejects the certificate.
                # So only a repeated failure counts as a rejection.
                is_refusal = uses_tls and failures > 1 and _ABOUT_TLS.search(endpoint.connect_error)
                if (level := logging.WARNING if is_refusal else logging.INFO) > logged_level:
                    logged_level = level
                    LOG.log(level, "raftkv client: cannot connect to %s: %s", endpoint.label, endpoint.connect_error)
            try:
                async with asyncio.timeout(
                    timing.spare_pause_s(failures, uses_tls=uses_tls) if state is IDLE else None
                ):
                    await endpoint.wait_for_state_change(state)
            except TimeoutError:
                endpoint.connectivity(connect=not self._is_starting)
            dialed_at = dialed_at if state is CONNECTING else endpoint.clock()
        return endpoint.clock() - dialed_at

    async def _watch(self, endpoint: Endpoint, redials: int) -> Watchdog:
        """Run a `Watchdog` until the endpoint's connection ends or has a replacement, and return that watchdog."""
        try:
            async with asyncio.TaskGroup() as group:
                watchdog = self._watchdogs[endpoint] = Watchdog(self._pool, endpoint, group, redials, self.dial_all)
                status = group.create_task(self._search.follow(endpoint))
                try:
                    await asyncio.wait([watchdog.ended])
                finally:
                    del self._watchdogs[endpoint]
                    # Stopping the watchdog also cancels its health stream. An etcd that is shutting down would
                    # otherwise wait for that stream to end.
                    watchdog.stop()
                    status.cancel()
                    self._pool.overflow.drop(endpoint)
                    if endpoint.bypass is not None:
                        self._drop_bypass(endpoint, endpoint.bypass)
        except asyncio.CancelledError:
            if watchdog.replacement is not None:
                await watchdog.replacement.channel.close()
            raise
        return watchdog

    async def _keep_bypass(self, endpoint: Endpoint, bypass: Endpoint) -> None:
        try:
            await bypass.wait_for_state_change(bypass.connectivity(connect=True))
            if bypass.is_ready():
                bypass.name = endpoint.name
                bypass.round_trip_s = endpoint.round_trip_s
                await self._watch(bypass, redials=0)
        finally:
            self._drop_bypass(endpoint, bypass)
            bypass.cancel_streams()
            await bypass.channel.close()

    def _drop_bypass(self, endpoint: Endpoint, bypass: Endpoint) -> None:
        if endpoint.bypass is bypass:
            endpoint.bypass = None
            if bypass.health is Health.SERVING:
                endpoint.bypass_dialed_at = -math.inf
            self._cancels.pop(bypass)()
            self._pool.wake_waiters()

    async def _drain(self, channel: grpc.aio.Channel) -> None:
        """Close a replaced channel once its calls have ended, or after `DRAIN_S`.

        A write without a session cannot be repeated on the new connection, but may still get its response on the old
        one.
        """
        try:
            await channel.close(DRAIN_S)
        finally:
            await channel.close()
            self.replaced_channels.remove(channel)
