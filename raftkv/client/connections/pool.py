"""`Pool`, which owns a client's endpoints and background tasks.

One task group holds all background tasks, including those that monitor the nodes. The group starts with the first call,
in that call's event loop, and runs until `close`. If a task fails, the other tasks are cancelled and every later call
raises an error.

The pool's *router* chooses the endpoint for each call. It has a counter, the *generation*, which increases on each
cluster event, such as a leader change. A node is *unproven* until it responds in the current generation. The pool's
*monitor* sends gRPC health checks (*probes*) to such nodes. An endpoint's `alive_generation` is the last generation in
which its node responded.

The client belongs to the cluster that answers first. The router skips endpoints with `is_in_other_cluster` set.

The client's `ConnectionState` changes as follows:

    from                 to           when
    LOST or SUSPENDED    CONNECTED    an endpoint is connected
    CONNECTED            SUSPENDED    no endpoint is connected
    SUSPENDED            LOST         the state has been SUSPENDED for `lost_after_s` seconds
"""

from __future__ import annotations

import asyncio
import contextvars
import enum
import logging
import os
import random
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, NoReturn

from raftkv._pb import common_pb2
from raftkv.client.callbacks import call_logged
from raftkv.client.connections.addresses import proxy_variable
from raftkv.client.connections.breaker import BreakerConfig, BreakerState
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.events import BreakerChanged, ConnectionChanged, Hooks, LeaderSeen
from raftkv.client.connections.health import Health
from raftkv.client.connections.login import Authenticate, Login
from raftkv.client.connections.members import MemberTracker
from raftkv.client.connections.monitor import ClusterMonitor
from raftkv.client.connections.routing import EndpointRouter, RoutingPurpose
from raftkv.client.connections.tls import TLS
from raftkv.client.errors import Closed, ConfigError, DeadlineExceeded, RaftkvError, Unavailable
from raftkv.client.options import Discovery, Routing
from raftkv.rpc.dialing import ClientTls
from raftkv.rpc.grpc_library import grpc

LOG: Final = logging.getLogger("raftkv")

HOLD_WRITES_S: Final = 3.0  # writes wait at most this long for an etcd election, which takes 1 to 2 s
# How long `close` waits for tasks from `spawn_awaited_by_close`. A task that revokes a lease needs up to 2 s.
CLOSE_WAIT_S: Final = 2.5

# The pid of the process that has used grpc.aio. gRPC's threads do not survive a fork, so calls in a forked child would
# hang. The client raises an error instead.
_grpc_pid: int | None = None


class ConnectionState(enum.Enum):
    """Whether a client can reach its cluster. The states are those of kazoo, the ZooKeeper client."""

    CONNECTED = "connected"
    """At least one endpoint is connected."""
    SUSPENDED = "suspended"
    """No endpoint is connected at the moment. Programs that rely on the cluster should pause."""
    LOST = "lost"
    """The client is closed, has never connected, or has been disconnected for `lost_after_s`."""


@dataclass(frozen=True, slots=True)
class ClientStats:
    """Counters since the client was created."""

    calls: int = 0
    """Calls started."""
    retries: int = 0
    """Attempts beyond the first."""
    failures: int = 0
    """Calls that raised."""
    outcomes_unknown: int = 0
    """Calls that raised OutcomeUnknown."""
    breakers_opened: int = 0
    """Times an endpoint's circuit breaker opened."""
    leader_changes: int = 0
    """Times a new leader became known."""


class Pool:
    """The endpoints, routing state and background tasks that a client shares with its `with_options` clones."""

    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        routing: Routing,  # which nodes to prefer: "auto", "leader" or "any"
        breaker: BreakerConfig,
        hooks: Hooks,
        channel_options: Iterable[tuple[str, Any]],
        interceptors: Iterable[grpc.aio.ClientInterceptor],
        lost_after_s: float,
        tls: TLS | None = None,
        authenticate: Authenticate | None = None,  # asks the cluster for an auth token
        discover: Discovery = "none",
    ) -> None:
        self.addresses = tuple(endpoints)  # each as `host:port`
        self.hooks: Final = hooks  # the user's event callbacks
        self.loop: asyncio.AbstractEventLoop | None = None  # None until the first call opens the pool
        self.endpoints: tuple[Endpoint, ...] = ()  # one for each address, from the first call on
        self.random: Final = random.Random()  # for backoff jitter and for breaking ties between endpoints
        self.router = EndpointRouter((), routing, self.random)
        self.state = ConnectionState.LOST
        self.closed = False
        # The next four attributes are `ClientStats` counters, incremented by the modules that send calls.
        self.call_count = 0
        self.retry_count = 0
        self.failure_count = 0
        self.unknown_outcome_count = 0
        self.cluster_id = 0  # from the first node that knows a leader; 0 if not known yet
        self.highest_revision = 0  # the highest seen in any response
        self._breakers_opened = 0
        self._leader_changes = 0
        self._routing: Final = routing
        self._breaker_config: Final = breaker
        self._channel_options: Final = tuple(channel_options)
        self._interceptors: Final = tuple(interceptors)
        self._lost_after_s: Final = lost_after_s
        self.tls: Final = tls
        self.server_names: dict[str, str] = {}
        """Overrides `tls.server_name` for single endpoints, by address. Set this before the pool opens."""
        self._rpc_tls: ClientTls | None = None  # `tls`, converted for the `raftkv.rpc` transport
        self._pid = 0  # the process that opened the pool; 0 if not open yet
        self.is_raftkv_cluster = False  # set once a response header names the leader, which etcd never does
        self.is_etcd = False  # set once the nodes have shown that they are etcd; at first, neither is set
        self.shared_objects: dict[str, Any] = {}  # named objects shared with clones, such as the lease renewer
        # `close` runs these callbacks first, while calls are still possible.
        self.close_start_callbacks: list[Callable[[], None]] = []
        # `close` awaits these callbacks once new calls are rejected, and before it cancels the background tasks.
        self.disconnect_callbacks: list[Callable[[], Awaitable[None]]] = []
        self._awaited_by_close: set[asyncio.Future[None]] = set()  # one for each unfinished `spawn_awaited_by_close`
        self._group: asyncio.TaskGroup | None = None
        # Arguments of `_spawn` for tasks that were requested before the task group exists.
        self._to_spawn: list[tuple[Coroutine[Any, Any, None], str, asyncio.Future[None]]] = []
        self._background_task: asyncio.Task[None] | None = None  # runs `_group`
        self._failure: BaseException | None = None  # the error of a failed background task
        self._waiters: list[asyncio.Future[None]] = []  # calls that wait for a connection or a leader
        self._listeners: list[Callable[[ConnectionState], None]] = []  # called with each new `state`
        self.login: Final = Login(self, authenticate)
        self.monitor: Final = ClusterMonitor(self)  # probes the nodes and finds the leader
        self.members: Final = MemberTracker(self, discover)

    def __reduce__(self) -> NoReturn:
        raise TypeError("this object belongs to a raftkv client and cannot be pickled: pickle the client instead")

    # --- lifecycle --------------------------------------------------------------------------------------------------

    def ensure_open(self) -> asyncio.AbstractEventLoop:
        """Open the pool on first use, and raise if it cannot be used here. Returns the running event loop."""
        loop = asyncio.get_running_loop()
        if loop is self.loop and self._pid == os.getpid() and not self.closed and self._failure is None:
            return loop
        self._raise_if_unusable(loop)
        if self.loop is None:
            self._open(loop)
        return loop

    def _raise_if_unusable(self, loop: asyncio.AbstractEventLoop) -> None:
        pid = os.getpid()
        if self.closed:
            raise Closed("this client is closed")
        if self._pid not in (0, pid):
            raise Closed(
                f"this client belongs to process {self._pid} and this process ({pid}) was forked from it; connections "
                "do not survive a fork, so create a new client here"
            )
        if self.loop is not None and self.loop is not loop:
            raise ConfigError(
                "event loop", "this client was first used in another event loop; create one client per loop"
            )
        if self._failure is not None:
            raise RaftkvError(f"this client's background work failed: {self._failure!r}") from self._failure
        if _grpc_pid not in (None, pid) and self._needs_grpc():
            raise Closed(
                f"this process ({pid}) was forked from process {_grpc_pid} after raftkv had connected there; gRPC "
                "does not survive a fork, so start the child with `spawn` or subprocess, or fork before the first call"
            )

    def _needs_grpc(self) -> bool:
        """Return whether any endpoint needs grpc.aio instead of the built-in `raftkv.rpc` transport."""
        return bool(self._channel_options or self._interceptors)

    def _open(self, loop: asyncio.AbstractEventLoop) -> None:
        global _grpc_pid
        self._pid = os.getpid()
        if self._needs_grpc():
            _grpc_pid = self._pid
        self._rpc_tls = None if self.tls is None else self.tls.secured()
        self.loop = loop
        self.endpoints = tuple(map(self.new_endpoint, self.addresses))
        self.router = EndpointRouter(self.endpoints, self._routing, self.random)
        self.monitor.add(self.endpoints)
        for endpoint in self.endpoints:
            endpoint.connectivity(connect=True)  # starts to connect
        self._background_task = loop.create_task(self._run(), name="raftkv-client")

    def new_endpoint(self, address: str) -> Endpoint:
        """Return an endpoint with the pool's settings. It gets no calls before `set_endpoints` includes it."""
        assert self.loop is not None
        server_name = self.server_names.get(address, None if self.tls is None else self.tls.server_name)
        return Endpoint(
            address,
            options=self._channel_options,
            interceptors=self._interceptors,
            breaker=self._breaker_config,
            clock=self.loop.time,
            on_breaker=self._breaker_changed,
            tls=self.tls and replace(self.tls, server_name=server_name),
            rpc_tls=self._rpc_tls and replace(self._rpc_tls, server_name=server_name),
        )

    def set_endpoints(self, endpoints: Sequence[Endpoint]) -> None:
        """Use these endpoints from now on. The caller closes the channels of those that it has left out."""
        assert self._group is not None
        for endpoint in [each for each in self.endpoints if each not in endpoints]:
            self.monitor.stop_monitoring(endpoint)
        added = [endpoint for endpoint in endpoints if endpoint not in self.endpoints]
        self.endpoints, self.addresses = tuple(endpoints), tuple(endpoint.address for endpoint in endpoints)
        self.router.set_endpoints(endpoints)
        self.monitor.add(added)
        for endpoint in added:
            self.monitor.start_monitoring(endpoint, self._group)

    async def _run(self) -> None:
        """Run the task group until it is cancelled or a background task fails."""
        try:
            async with asyncio.TaskGroup() as group:
                self._group = group
                for coroutine, name, cancel_request in self._to_spawn:
                    self._spawn(coroutine, name, cancel_request)
                self._to_spawn.clear()
                self.monitor.run_in(group)
                group.create_task(self.members.run(), name="raftkv-client members")
                # This task turns the state SUSPENDED into LOST.
                group.create_task(self._declare_lost(), name="raftkv-client lost")
        except Exception as failure:
            self._failure = failure
            LOG.exception("raftkv client: background work failed")
            self.wake_waiters()

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> Callable[[], None]:
        """Run `coroutine` in the background until it ends or the client is closed. Returns a function that cancels it.

        The coroutine must not raise: if it does, the whole client fails.
        """
        assert self.loop is not None, "spawn() must be called after ensure_open()"
        cancel_request = self.loop.create_future()
        if self._group is None:
            self._to_spawn.append((coroutine, name, cancel_request))
        else:
            self._spawn(coroutine, name, cancel_request)

        def cancel() -> None:
            if not cancel_request.done():
                cancel_request.set_result(None)

        return cancel

    def _spawn(self, coroutine: Coroutine[Any, Any, None], name: str, cancel_request: asyncio.Future[None]) -> None:
        assert self._group is not None
        # Use an empty context. The task serves all callers, so it must not inherit one caller's tracing span.
        task = self._group.create_task(coroutine, name=f"raftkv-client {name}", context=contextvars.Context())
        cancel_request.add_done_callback(lambda _: task.cancel())
        task.add_done_callback(lambda _: None if cancel_request.done() else cancel_request.cancel())

    def spawn_awaited_by_close(self, coroutine: Coroutine[Any, Any, None], name: str) -> None:
        """Run a coroutine like `spawn`, but make `close` wait up to `CLOSE_WAIT_S` for it to finish.

        Meant for requests that should reach the cluster even if the client is closed meanwhile.
        """
        assert self.loop is not None, "spawn_awaited_by_close() must be called after ensure_open()"
        done = self.loop.create_future()
        self._awaited_by_close.add(done)

        async def run() -> None:
            try:
                await coroutine
            finally:
                self._awaited_by_close.discard(done)
                if not done.done():
                    done.set_result(None)

        self.spawn(run(), name)

    async def pick_for_stream(self, avoid: Collection[Endpoint] = (), *, prefer_leader: bool = False) -> Endpoint:
        """Return a connected node for a new stream, waiting if necessary. Prefer a healthy follower.

        Args:
            avoid: endpoints that just refused the stream; used only when there is no other.
            prefer_leader: route the stream like a write. With etcd, writes go to a healthy leader if there is one.
        """
        while True:
            endpoint = self.router.pick(RoutingPurpose.WRITE if prefer_leader else RoutingPurpose.STALE_READ, avoid)
            if endpoint is not None:
                return endpoint
            await self.wait_ready(timeout_s=None)

    async def close(self, grace_s: float = 0.0) -> None:
        """Wait for the `spawn_awaited_by_close` tasks, then reject new calls, cancel all tasks, and disconnect.

        Calls in flight get `grace_s` to finish before their connections are closed.
        """
        if self.closed:
            return
        if self.loop is None or self._pid != os.getpid():
            self.closed = True
            return
        if self.loop is not asyncio.get_running_loop():
            raise ConfigError("event loop", "a client must be closed in the event loop where it was used")
        if self._failure is None:
            for callback in self.close_start_callbacks:
                callback()
        if self._awaited_by_close and self._failure is None:
            await asyncio.wait(self._awaited_by_close, timeout=CLOSE_WAIT_S)
        await self._shut_down(grace_s)

    async def _shut_down(self, grace_s: float) -> None:
        if self.closed:  # another task closed the pool in the meantime
            return
        self.closed = True
        for callback in self.disconnect_callbacks:
            await callback()
        self.login.close()
        self.wake_waiters()
        if self._background_task is not None:
            self._background_task.cancel()
            # Unlike a plain await, `wait` raises CancelledError only if the current task is cancelled.
            await asyncio.wait([self._background_task])
        for endpoint in self.endpoints:
            await endpoint.channel.close(grace_s or None)
        self._set_state(ConnectionState.LOST)

    # --- for calls --------------------------------------------------------------------------------------------------

    async def wait_ready(self, timeout_s: float | None) -> bool:
        """Wait until an endpoint is connected, or until `wake_waiters` is called. Return False on timeout."""
        assert self.loop is not None
        waiter = self.loop.create_future()
        self._waiters.append(waiter)
        try:
            if self.router.any_ready():
                return True
            if all(endpoint.is_in_other_cluster for endpoint in self.endpoints):
                raise Unavailable("no endpoint belongs to the cluster that answered first")
            async with asyncio.timeout(timeout_s):
                await waiter
        except TimeoutError:
            return False
        finally:
            self._waiters.remove(waiter)
        self.ensure_open()  # raises if the pool was closed or failed during the wait
        return True

    async def wait_leader(self, timeout_s: float | None) -> bool:
        """Delay a write until etcd has a leader again, or until `HOLD_WRITES_S` has passed.

        Return True if the write may be sent now, or False if `timeout_s` expired first.
        """
        assert self.loop is not None
        hold_deadline = self.loop.time() + HOLD_WRITES_S
        deadline = hold_deadline if timeout_s is None else min(hold_deadline, self.loop.time() + timeout_s)
        while self.router.is_awaiting_etcd_leader:
            now = self.loop.time()
            if now >= hold_deadline:
                self.router.release_held_writes()
                self.wake_waiters()
            if now >= deadline:
                return not self.router.is_awaiting_etcd_leader
            self.find_leader()
            waiter = self.loop.create_future()
            self._waiters.append(waiter)
            try:
                async with asyncio.timeout_at(deadline):
                    await waiter
            except TimeoutError:
                pass
            finally:
                self._waiters.remove(waiter)
            self.ensure_open()  # raises if the pool was closed or failed during the wait
        return True

    async def connect(self, timeout_s: float | None) -> None:
        """Wait until any endpoint is connected, and log in. Raise DeadlineExceeded on timeout."""
        loop = self.ensure_open()
        deadline = None if timeout_s is None else loop.time() + timeout_s
        while not self.router.any_ready():
            remaining_s = None if deadline is None else deadline - loop.time()
            if (remaining_s is not None and remaining_s <= 0) or not await self.wait_ready(remaining_s):
                raise DeadlineExceeded(self.unreachable_message(), code="UNREACHABLE")
        await self.login.ensure_logged_in(deadline)

    def record_response_header(self, endpoint: Endpoint, header: common_pb2.ResponseHeader) -> None:
        """Update the revision, the endpoint's member id and the leader from a response header.

        A response from a node of a different cluster is ignored, because its term and member ids mean nothing in our
        cluster. Such responses occur because `client.cluster.status()` queries every endpoint.
        """
        if endpoint.is_in_other_cluster:
            return
        self.highest_revision = max(self.highest_revision, header.revision)
        member_id = header.member_id
        if member_id and member_id != endpoint.member_id:
            endpoint.member_id = member_id
            self.router.clear_route_cache()
        if header.leader and not self.is_raftkv_cluster:
            self.is_raftkv_cluster, self.is_etcd = True, False
            self.router.set_etcd(is_etcd=False)
        term = header.raft_term
        router = self.router
        if term == router.term and header.leader == router.leader_id:
            if endpoint.alive_generation != router.generation:
                router.mark_alive(endpoint)
            return
        if term > router.term and not header.leader:
            self.monitor.find_leader()  # there was an election, and this header does not name the winner
        self.record_leader(term, header.leader)
        if term >= router.term:  # a response from an earlier term may be too old to prove liveness
            router.mark_alive(endpoint)

    def record_leader(self, term: int, leader_id: int) -> None:
        """Record the leader of `term`. A `leader_id` of 0 means that the responding node knows no leader."""
        generation = self.router.generation
        if self.router.record_leader(term, leader_id):
            self._on_new_leader()
        if self.router.generation != generation:  # the term or leader changed, so recheck which nodes are alive
            self.monitor.probe_unproven_nodes()

    def on_history_replaced(self, revision: int) -> None:
        """Forget what was learned from a cluster that has since lost its data, and is now at `revision`."""
        self.highest_revision = revision
        self.router.forget_leader()
        self.find_leader()

    def record_no_response(self, endpoint: Endpoint, connection_epoch: int, *, timed_out: bool) -> None:
        """Record that a request got no response.

        Args:
            connection_epoch: the value of `endpoint.breaker.connection_epoch` when the request was sent. That counter
                increases whenever the endpoint reconnects or recovers.
            timed_out: True for a timeout, and False for a broken connection.
        """
        was_suspect = endpoint.suspect  # suspect: the node missed a response and has not responded since
        if timed_out:
            endpoint.record_timeout(connection_epoch)
        else:
            endpoint.connection_failed(connection_epoch)
        if endpoint.suspect:
            self.monitor.probe_soon(endpoint)
            if not was_suspect:
                self.router.start_new_generation()
                if timed_out:
                    self.monitor.probe_unproven_nodes()
                else:
                    self.monitor.probe_after_failover()  # immediate probes could slow down an election

    def record_no_leader(self, endpoint: Endpoint) -> None:
        """Record that a node has no leader. Unlike raftkv, etcd does not report that through its health."""
        if self.is_etcd and not endpoint.is_leaderless:
            endpoint.is_leaderless = True
            self.router.start_new_generation()
        self.find_leader()

    def all_nodes_not_serving(self) -> bool:
        """Return whether every connected node reports NOT_SERVING."""
        ready = [endpoint for endpoint in self.endpoints if endpoint.is_ready() and not endpoint.is_in_other_cluster]
        return bool(ready) and all(endpoint.health is Health.NOT_SERVING for endpoint in ready)

    def unreachable_message(self) -> str:
        """Describe the failure to connect, with the addresses and any known causes.

        The proxy's address is not shown, because it may contain a password.
        """
        text = f"no endpoint could be reached: {', '.join(self.addresses)}"
        reasons = dict.fromkeys(endpoint.connect_error for endpoint in self.endpoints if endpoint.connect_error)
        text = f"{text} ({'; '.join(reasons)})" if reasons else text
        if any(endpoint.proxy for endpoint in self.endpoints):
            text += f"; the variable {proxy_variable()} sends these connections through a proxy"
            text += " (use no_proxy to bypass it)"
        return text

    def set_health(self, endpoint: Endpoint, status: Health) -> None:
        """Record the health status that a node has reported."""
        if status is endpoint.health:
            return
        endpoint.health = status
        if status is Health.NOT_SERVING:
            self.members.check_soon()
            # Recheck the other nodes too, because their reports may be outdated. For example, a frozen leader cannot
            # send a new report, so it still appears to be SERVING.
            self.router.start_new_generation()
            self.router.mark_alive(endpoint)
            self.monitor.on_not_serving(endpoint)
        self.router.clear_route_cache()

    def on_shutting_down(self, endpoint: Endpoint) -> None:
        """Immediately stop using a node that has reported that it is shutting down."""
        endpoint.health = Health.NOT_SERVING  # until the node reports otherwise or is connected again
        self.router.clear_route_cache()
        endpoint.cancel_streams()

    def find_leader(self) -> None:
        """Schedule a leader discovery, because the cached leader is outdated."""
        self.monitor.find_leader()

    def stats(self) -> ClientStats:
        """Return the current counters."""
        return ClientStats(
            self.call_count,
            self.retry_count,
            self.failure_count,
            self.unknown_outcome_count,
            self._breakers_opened,
            self._leader_changes,
        )

    def on_state_change(self, listener: Callable[[ConnectionState], None]) -> Callable[[], None]:
        """Call `listener` with each new state. Returns a function that removes the listener."""
        self._listeners.append(listener)

        def stop() -> None:
            if listener in self._listeners:
                self._listeners.remove(listener)

        return stop

    # --- connection state -------------------------------------------------------------------------------------------

    def connection_changed(self, endpoint: Endpoint, is_connected: bool) -> None:
        """Record that the endpoint's channel has connected or disconnected."""
        self.router.clear_route_cache()
        if is_connected:
            LOG.debug("raftkv client: connected to %s", endpoint.address)
            endpoint.became_ready()
            self.router.mark_alive(endpoint)  # the node has just answered the handshake
            self.monitor.on_connected(endpoint)
            self._set_state(ConnectionState.CONNECTED)
            self.wake_waiters()
        else:
            LOG.info("raftkv client: lost the connection to %s", endpoint.address)
            self.monitor.on_disconnected(endpoint)
            self.members.check_soon()
            endpoint.health = Health.UNKNOWN
            self.router.start_new_generation()
            self.monitor.probe_after_failover()
            if not any(candidate.is_ready() for candidate in self.endpoints):
                self._set_state(ConnectionState.SUSPENDED)

    async def _declare_lost(self) -> None:
        """Turn SUSPENDED into LOST after `lost_after_s`."""
        while True:
            while self.state is not ConnectionState.SUSPENDED:
                await self._next_state()
            try:
                async with asyncio.timeout(self._lost_after_s):
                    await self._next_state()
            except TimeoutError:
                self._set_state(ConnectionState.LOST)

    async def _next_state(self) -> None:
        assert self.loop is not None
        changed = self.loop.create_future()
        remove_listener = self.on_state_change(lambda _: None if changed.done() else changed.set_result(None))
        try:
            await changed
        finally:
            remove_listener()

    # --- notifications ----------------------------------------------------------------------------------------------

    def wake_waiters(self) -> None:
        """Wake all calls that wait for a connection or a leader, so that they recheck their condition."""
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    def _set_state(self, state: ConnectionState) -> None:
        if state is self.state:
            return
        self.state = state
        for listener in tuple(self._listeners):
            call_logged("raftkv client: the connection listener %r failed", listener, listener, state)
        self.hooks.fire("connection", ConnectionChanged(state))

    def _breaker_changed(self, endpoint: Endpoint, state: BreakerState) -> None:
        if state is BreakerState.OPEN:
            self._breakers_opened += 1
            LOG.warning("raftkv client: %s failed repeatedly; avoiding it for a while", endpoint.address)
        self.hooks.fire("breaker", BreakerChanged(endpoint.address, state))

    def _on_new_leader(self) -> None:
        if self._leader_changes:
            self.members.check_soon()
        self._leader_changes += 1
        leader = self.router.leader()
        # The leader may be one of the endpoints whose member id is not known yet (0).
        if leader is None and any(candidate.member_id == 0 for candidate in self.endpoints):
            self.monitor.find_leader()
        leader_address = leader.address if leader is not None else None
        LOG.debug("raftkv client: member %x leads term %d", self.router.leader_id, self.router.term)
        self.wake_waiters()
        self.hooks.fire("leader", LeaderSeen(self.router.leader_id, self.router.term, leader_address))
