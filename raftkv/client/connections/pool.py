"""The endpoints of one client, and the background tasks that run beside its calls.

One task group holds all background tasks: those of `ClusterMonitor` and those that other parts of the client spawn. The
group starts with the first call, in that call's event loop, and ends with `close`. If one task fails, all of them end,
and every later call raises an error that says so.

    client state:  LOST, SUSPENDED --an endpoint is READY--> CONNECTED --no endpoint is READY--> SUSPENDED
                   SUSPENDED --lost_after_s passed--> LOST
"""

from __future__ import annotations

import asyncio
import contextvars
import enum
import logging
import os
import random
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NoReturn

import grpc
import grpc.aio

from raftkv._pb import common_pb2
from raftkv.client.connections.addresses import is_proxied, proxy_variable
from raftkv.client.connections.breaker import BreakerConfig, BreakerState
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.events import BreakerChanged, ConnectionChanged, Hooks, LeaderSeen
from raftkv.client.connections.health import Health
from raftkv.client.connections.login import Authenticate, Login
from raftkv.client.connections.monitor import ClusterMonitor
from raftkv.client.connections.routing import Purpose, Router
from raftkv.client.connections.tls import TLS
from raftkv.client.errors import Closed, ConfigError, DeadlineExceeded, RaftkvError, Unavailable
from raftkv.client.options import Routing

LOG: Final = logging.getLogger("raftkv")

HOLD_WRITES_S: Final = 3.0  # how long writes wait at most for etcd's next leader; its elections take 1 to 2 s
# How long `close` waits at most for the work of `spawn_awaited_by_close`: revocations of leases, which take up to 2 s.
CLOSE_WAIT_S: Final = 2.5

# The process in which this SDK used grpc.aio, whose threads do not survive a fork: in the child, grpc.aio would hang
# without an error, so the SDK raises one.
_grpc_pid: int | None = None


class ConnectionState(enum.Enum):
    """Whether a client can reach its cluster; the same three states as in kazoo."""

    CONNECTED = "connected"
    """At least one endpoint is connected."""
    SUSPENDED = "suspended"
    """No endpoint is connected at the moment. Programs that rely on the cluster should pause."""
    LOST = "lost"
    """No endpoint has been connected for `lost_after_s`, or none ever was, or the client is closed."""


@dataclass(frozen=True, slots=True)
class ClientStats:
    """Counters since the client was made."""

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
    """What a client and all its `with_options` clones share: endpoints, what is known about them, background tasks."""

    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        routing: Routing,
        breaker: BreakerConfig,
        hooks: Hooks,
        channel_options: Iterable[tuple[str, Any]],
        interceptors: Iterable[grpc.aio.ClientInterceptor],
        lost_after_s: float,
        tls: TLS | None = None,
        authenticate: Authenticate | None = None,
    ) -> None:
        self.addresses: Final = tuple(endpoints)  # each as `host:port`
        self.hooks: Final = hooks
        self.loop: asyncio.AbstractEventLoop | None = None  # the loop of the first call; None: the pool is not open yet
        self.endpoints: tuple[Endpoint, ...] = ()  # one for each address, from the first call on
        self.random: Final = random.Random()  # picks one of several equal endpoints, and the length of pauses
        self.router = Router((), routing, self.random)
        self.state = ConnectionState.LOST
        self.closed = False
        # Counters for `ClientStats`. The modules that send calls increment these four.
        self.calls = 0
        self.retries = 0
        self.failures = 0
        self.outcomes_unknown = 0
        self.cluster_id = 0  # from the first node that knows a leader; 0: not known yet
        self.revision = 0  # the highest that an answer has named
        self._breakers_opened = 0
        self._leader_changes = 0
        self._routing: Final = routing
        self._breaker: Final = breaker
        self._channel_options: Final = tuple(channel_options)
        self._interceptors: Final = tuple(interceptors)
        self._lost_after_s: Final = lost_after_s
        self.tls: Final = tls
        self._pid = 0  # the process that opened the pool; 0: not open yet
        self.is_raftkv_cluster = False  # True after the first answer that names the leader: etcd's answers never do
        self.singletons: dict[str, Any] = {}  # objects that a client and its clones share, by name, such as "pipeline"
        self.before_close: list[Callable[[], Awaitable[None]]] = []  # awaited by `close` before the tasks end
        self.on_close: list[Callable[[], None]] = []  # called first by `close`, while calls are still possible
        self._awaited_by_close: set[asyncio.Future[None]] = set()  # one for each unfinished `spawn_awaited_by_close`
        self._group: asyncio.TaskGroup | None = None
        # Arguments of `_spawn` for tasks that were requested before the task group exists.
        self._to_spawn: list[tuple[Coroutine[Any, Any, None], str, asyncio.Future[None]]] = []
        self._background_task: asyncio.Task[None] | None = None  # runs `_group`
        self._failure: BaseException | None = None  # why the background tasks ended, if one of them failed
        self._waiters: list[asyncio.Future[None]] = []  # calls that wait for a connection or a leader
        self._listeners: list[Callable[[ConnectionState], None]] = []
        self.login: Final = Login(self, authenticate)
        self.monitor: Final = ClusterMonitor(self)

    def __reduce__(self) -> NoReturn:
        raise TypeError("this object belongs to a raftkv client and cannot be pickled: pickle the client instead")

    # --- life -------------------------------------------------------------------------------------------------------

    def ensure_open(self) -> asyncio.AbstractEventLoop:
        """Open the pool on first use, and raise if it cannot be used here. Returns the running event loop."""
        loop = asyncio.get_running_loop()
        if loop is self.loop and self._pid == os.getpid() and not self.closed and self._failure is None:
            return loop
        self._refuse_unusable(loop)
        if self.loop is None:
            self._open(loop)
        return loop

    def _refuse_unusable(self, loop: asyncio.AbstractEventLoop) -> None:
        here = os.getpid()
        if self.closed:
            raise Closed("this client is closed")
        if self._pid not in (0, here):
            raise Closed(
                f"this client belongs to process {self._pid} and this process ({here}) was forked from it; connections "
                "do not survive a fork: make a client in the child, started by `spawn` or by subprocess"
            )
        if self.loop is not None and self.loop is not loop:
            raise ConfigError(
                "event loop", "this client was first used in another event loop; make one client for each loop"
            )
        if self._failure is not None:
            raise RaftkvError(f"this client's background work failed: {self._failure!r}") from self._failure
        if _grpc_pid not in (None, here) and self._needs_grpc():
            raise Closed(
                f"this process ({here}) was forked from process {_grpc_pid} after raftkv had connected there; gRPC "
                "cannot work in such a child: start it by `spawn` or by subprocess, or fork before the first call"
            )

    def _needs_grpc(self) -> bool:
        """Whether an endpoint gets a channel of grpc.aio."""
        return bool(self._channel_options or self._interceptors) or any(map(is_proxied, self.addresses))

    def _open(self, loop: asyncio.AbstractEventLoop) -> None:
        global _grpc_pid
        self._pid = os.getpid()
        if self._needs_grpc():
            _grpc_pid = self._pid
        secured = None if self.tls is None else self.tls.secured()
        self.loop = loop
        self.endpoints = tuple(
            Endpoint(
                endpoint,
                options=self._channel_options,
                interceptors=self._interceptors,
                breaker=self._breaker,
                clock=loop.time,
                on_breaker=self._breaker_changed,
                tls=self.tls,
                secured=secured,
            )
            for endpoint in self.addresses
        )
        self.router = Router(self.endpoints, self._routing, self.random)
        self.monitor.add(self.endpoints)
        for endpoint in self.endpoints:
            endpoint.connectivity(connect=True)
        self._background_task = loop.create_task(self._run(), name="raftkv-client")

    async def _run(self) -> None:
        """Run all background tasks until this one is cancelled or one of them fails."""
        try:
            async with asyncio.TaskGroup() as group:
                self._group = group
                for coroutine, name, ended in self._to_spawn:
                    self._spawn(coroutine, name, ended)
                self._to_spawn.clear()
                self.monitor.run_in(group)
                group.create_task(self._declare_lost(), name="raftkv-client lost")
        except Exception as failure:
            self._failure = failure
            LOG.exception("raftkv client: background work failed")
            self.wake_waiters()

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> Callable[[], None]:
        """Run `coroutine` in the background until it ends or the client is closed. Returns a function that cancels it.

        The coroutine must not raise: if it does, the whole client fails.
        """
        assert self.loop is not None, "spawn() comes after ensure_open()"
        ended = self.loop.create_future()
        if self._group is None:
            self._to_spawn.append((coroutine, name, ended))
        else:
            self._spawn(coroutine, name, ended)

        def end() -> None:
            if not ended.done():
                ended.set_result(None)

        return end

    def _spawn(self, coroutine: Coroutine[Any, Any, None], name: str, ended: asyncio.Future[None]) -> None:
        assert self._group is not None
        # In an empty context, because the task serves all callers and must not join the trace of the first.
        task = self._group.create_task(coroutine, name=f"raftkv-client {name}", context=contextvars.Context())
        ended.add_done_callback(lambda _: task.cancel())
        task.add_done_callback(lambda _: None if ended.done() else ended.cancel())

    def spawn_awaited_by_close(self, coroutine: Coroutine[Any, Any, None], name: str) -> None:
        """As `spawn`, but `close` waits until the coroutine has ended, for `CLOSE_WAIT_S` at most.

        Meant for requests that should reach the cluster even if the client is closed meanwhile.
        """
        assert self.loop is not None, "spawn_awaited_by_close() comes after ensure_open()"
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

    async def pick_for_stream(self, avoid: Collection[Endpoint] = ()) -> Endpoint:
        """Choose a node to open a stream at: a healthy one, preferably not the leader. Waits until one is connected.

        Args:
            avoid: endpoints that just refused the stream; used only when there is no other.
        """
        while True:
            endpoint = self.router.pick(Purpose.STALE_READ, avoid)
            if endpoint is not None:
                return endpoint
            await self.wait_ready(None)

    async def close(self, grace_s: float = 0.0) -> None:
        """Wait for the work of `spawn_awaited_by_close`, then refuse new calls, end the tasks, and disconnect.

        Calls in flight get `grace_s` to finish before their connections are closed.
        """
        if self.closed:
            return
        if self.loop is None or self._pid != os.getpid():
            self.closed = True
            return
        if self.loop is not asyncio.get_running_loop():
            raise ConfigError("event loop", "close a client in the event loop it was used in")
        if self._failure is None:
            for give_back in self.on_close:
                give_back()
        if self._awaited_by_close and self._failure is None:
            await asyncio.wait(self._awaited_by_close, timeout=CLOSE_WAIT_S)
        await self._end(grace_s)

    async def _end(self, grace_s: float) -> None:
        if self.closed:  # by another task, while this one waited
            return
        self.closed = True
        for callback in self.before_close:
            await callback()
        self.login.close()
        self.wake_waiters()
        if self._background_task is not None:
            self._background_task.cancel()
            # `wait` does not raise when the task ends as cancelled, but it does when our caller is cancelled.
            await asyncio.wait([self._background_task])
        for endpoint in self.endpoints:
            await endpoint.channel.close(grace_s or None)
        self._set_state(ConnectionState.LOST)

    # --- for calls --------------------------------------------------------------------------------------------------

    async def wait_ready(self, timeout_s: float | None) -> bool:
        """Wait until an endpoint is connected or `wake_waiters` is called. Returns False if `timeout_s` pass first."""
        assert self.loop is not None
        waiter = self.loop.create_future()
        self._waiters.append(waiter)
        try:
            if self.router.is_another_ready(()):
                return True
            if all(endpoint.is_foreign for endpoint in self.endpoints):
                raise Unavailable("no endpoint belongs to the cluster that answered first")
            async with asyncio.timeout(timeout_s):
                await waiter
        except TimeoutError:
            return False
        finally:
            self._waiters.remove(waiter)
        self.ensure_open()  # closed or failed meanwhile?
        return True

    async def wait_leader(self, timeout_s: float | None) -> bool:
        """Wait until etcd's next leader is known or `HOLD_WRITES_S` pass. Returns False if `timeout_s` pass first."""
        assert self.loop is not None
        held_until = self.loop.time() + HOLD_WRITES_S
        until = held_until if timeout_s is None else min(held_until, self.loop.time() + timeout_s)
        while self.router.leader_gone:
            now = self.loop.time()
            if now >= held_until:
                self.router.release_held_writes()
                self.wake_waiters()
            if now >= until:
                return not self.router.leader_gone
            self.find_leader()
            waiter = self.loop.create_future()
            self._waiters.append(waiter)
            try:
                async with asyncio.timeout_at(until):
                    await waiter
            except TimeoutError:
                pass
            finally:
                self._waiters.remove(waiter)
            self.ensure_open()  # closed or failed meanwhile?
        return True

    async def connect(self, timeout_s: float | None) -> None:
        """Wait until any endpoint is connected, and log in. Raises DeadlineExceeded if `timeout_s` pass first."""
        loop = self.ensure_open()
        until = None if timeout_s is None else loop.time() + timeout_s
        while not self.router.is_another_ready(()):
            remaining_s = None if until is None else until - loop.time()
            if (remaining_s is not None and remaining_s <= 0) or not await self.wait_ready(remaining_s):
                raise DeadlineExceeded(self.unreachable_text(), code="UNREACHABLE")
        await self.login.ensure(until)

    def observe(self, endpoint: Endpoint, header: common_pb2.ResponseHeader) -> None:
        """Learn from the header of an answer which member gave it and who leads.

        Ignores nodes of another cluster, whose terms and member ids mean nothing in ours. `Cluster.status` asks such
        nodes too.
        """
        if endpoint.is_foreign:
            return
        self.revision = max(self.revision, header.revision)
        member_id = header.member_id
        if member_id and member_id != endpoint.member_id:
            endpoint.member_id = member_id
            self.router.forget_choices()
        if header.leader and not self.is_raftkv_cluster:
            self.is_raftkv_cluster = True
            self.router.set_etcd(False)
        term = header.raft_term
        router = self.router
        if term == router.term and header.leader == router.leader_id:
            if endpoint.alive_generation != router.generation:
                router.mark_alive(endpoint)
            return
        if term > router.term and not header.leader:
            self.monitor.find_leader()  # there was an election, and this server's headers do not say who won
        self.observe_leader(term, header.leader)
        if term >= router.term:  # an answer from an earlier term may be old, and proves nothing
            router.mark_alive(endpoint)

    def observe_leader(self, term: int, leader_id: int) -> None:
        """Learn which member leads in `term`. A `leader_id` of 0 means that the answering node knows no leader."""
        generation = self.router.generation
        if self.router.observe(term, leader_id):
            self._on_new_leader()
        if self.router.generation != generation:  # every node has to give a sign of life again (see `routing`)
            self.monitor.probe_unproven()

    def on_no_answer(self, endpoint: Endpoint, epoch: int, *, silent: bool) -> None:
        """A request to `endpoint` got no answer: its time ran out (`silent`) or the connection broke."""
        was_suspect = endpoint.suspect
        if silent:
            endpoint.stayed_silent(epoch)
        else:
            endpoint.connection_failed(epoch)
        if endpoint.suspect:
            self.monitor.probe_soon(endpoint)
            if not was_suspect:
                self.router.invalidate()
                self.monitor.probe_unproven()

    def no_node_serves(self) -> bool:
        """Whether every connected node says of itself that it cannot serve."""
        ready = [endpoint for endpoint in self.endpoints if endpoint.is_ready() and not endpoint.is_foreign]
        return bool(ready) and all(endpoint.health is Health.NOT_SERVING for endpoint in ready)

    def unreachable_text(self) -> str:
        """The message for the error "no endpoint is connected": all addresses, the reasons if known, and the proxy.

        The proxy's address is not shown, because it may contain a password.
        """
        text = f"no endpoint could be reached: {', '.join(self.addresses)}"
        reasons = dict.fromkeys(endpoint.connect_error for endpoint in self.endpoints if endpoint.connect_error)
        text = f"{text} ({'; '.join(reasons)})" if reasons else text
        if any(map(is_proxied, self.addresses)):
            text += f"; the variable {proxy_variable()} sends these connections through a proxy, no_proxy prevents that"
        return text

    def set_health(self, endpoint: Endpoint, status: Health) -> None:
        """The node behind `endpoint` says whether it serves."""
        if status is endpoint.health:
            return
        endpoint.health = status
        if status is Health.NOT_SERVING:
            # The other nodes' last reports may be out of date: a frozen leader last reported that it serves.
            self.router.invalidate()
            self.router.mark_alive(endpoint)
            self.monitor.on_not_serving(endpoint)
        self.router.forget_choices()

    def on_shutting_down(self, endpoint: Endpoint) -> None:
        """The node behind `endpoint` says that it is shutting down: stop using it at once."""
        endpoint.health = Health.NOT_SERVING  # until the node reports otherwise or is connected again
        self.router.forget_choices()
        endpoint.abandon_streams()

    def find_leader(self) -> None:
        """Ask the nodes who leads, because what is known about that is out of date."""
        self.monitor.find_leader()

    def stats(self) -> ClientStats:
        """The counters now."""
        return ClientStats(
            self.calls,
            self.retries,
            self.failures,
            self.outcomes_unknown,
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

    def connection_changed(self, endpoint: Endpoint, ready: bool) -> None:
        """The endpoint's channel has connected (`ready`) or lost its connection."""
        self.router.forget_choices()
        if ready:
            LOG.debug("raftkv client: connected to %s", endpoint.address)
            endpoint.became_ready()
            self.router.mark_alive(endpoint)  # the node has just answered the handshake
            self.monitor.on_connected(endpoint)
            self._set_state(ConnectionState.CONNECTED)
            self.wake_waiters()
        else:
            LOG.info("raftkv client: connection to %s is gone", endpoint.address)
            self.monitor.on_disconnected(endpoint)
            endpoint.health = Health.UNKNOWN
            self.router.invalidate()
            self.monitor.probe_unproven()
            if not any(each.is_ready() for each in self.endpoints):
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
        stop = self.on_state_change(lambda _: None if changed.done() else changed.set_result(None))
        try:
            await changed
        finally:
            stop()

    # --- notifications ----------------------------------------------------------------------------------------------

    def wake_waiters(self) -> None:
        """Have all waiting calls check again whether they can go on."""
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    def _set_state(self, state: ConnectionState) -> None:
        if state is self.state:
            return
        self.state = state
        for listener in tuple(self._listeners):
            try:
                listener(state)
            except Exception:
                LOG.exception("raftkv client: a connection listener failed")
        self.hooks.fire("connection", ConnectionChanged(state))

    def _breaker_changed(self, endpoint: Endpoint, state: BreakerState) -> None:
        if state is BreakerState.OPEN:
            self._breakers_opened += 1
            LOG.warning("raftkv client: %s failed repeatedly; leaving it alone for a while", endpoint.address)
        self.hooks.fire("breaker", BreakerChanged(endpoint.address, state))

    def _on_new_leader(self) -> None:
        self._leader_changes += 1
        leader = self.router.leader()
        if leader is None and any(each.member_id == 0 for each in self.endpoints):
            self.monitor.find_leader()
        endpoint = leader.address if leader is not None else None
        LOG.debug("raftkv client: member %x leads term %d", self.router.leader_id, self.router.term)
        self.wake_waiters()
        self.hooks.fire("leader", LeaderSeen(self.router.leader_id, self.router.term, endpoint))
