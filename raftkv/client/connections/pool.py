"""`Pool`, which owns a client's endpoints and background tasks.

The background tasks, including those that monitor the nodes, start with the first call, in that call's event loop, and
run until `close`. If a task fails, the other tasks are cancelled and every later call raises an error. If the program
cancels them, the pool's `shutdown` starts them again for as long as they are needed.

The pool's `lifecycle` holds that state, and the module `lifecycle` has a diagram of the tasks' phases. The pool and its
`closing` change the `Access`, which says whether calls are accepted:

    OPEN --a background task fails--> FAILED
    OPEN or FAILED --`close`, once it has waited for the releases--> CLOSED
    OPEN or FAILED --`close` before the first call, or in a forked child--> CLOSED
    OPEN or FAILED --`give_up`--> GIVEN_UP

While the pool is still OPEN, its `grace` may already reject the program's new calls, as one step of `close`. The
module `participants` lists all steps.

What the client knows about the cluster is in the pool's `view`, which the `monitor` keeps up to date.

The client's `ConnectionState` changes as follows:

    from                 to           when
    LOST or SUSPENDED    CONNECTED    an endpoint is connected
    CONNECTED            SUSPENDED    no endpoint is connected
    SUSPENDED            LOST         the state has been SUSPENDED for `lost_after_s` seconds
"""

from __future__ import annotations

import asyncio
import enum
import logging
import os
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import astuple, dataclass, replace
from functools import partial
from typing import Any, Final, NoReturn, TypeAlias, TypeVar

from raftkv.client.callbacks import call_logged
from raftkv.client.connections.addresses import proxy_for
from raftkv.client.connections.agreement import Choice
from raftkv.client.connections.breaker import BreakerState
from raftkv.client.connections.closing import Closing
from raftkv.client.connections.endpoint import LIMITS, Endpoint, grpc_channel
from raftkv.client.connections.events import BreakerChanged, ConnectionChanged, Hooks, LeaderSeen
from raftkv.client.connections.grace import Grace
from raftkv.client.connections.host_checks import check_grpcio
from raftkv.client.connections.lifecycle import Access, Lifecycle, LifecycleEvent, Phase
from raftkv.client.connections.local_cluster import default_address_problem
from raftkv.client.connections.login import Login
from raftkv.client.connections.members import MemberTracker
from raftkv.client.connections.monitor import ClusterMonitor
from raftkv.client.connections.outages import Outages
from raftkv.client.connections.overflow import Overflow
from raftkv.client.connections.pacing import TokenBucket
from raftkv.client.connections.participants import Participants
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.connections.settings import PoolSettings
from raftkv.client.connections.shutdown import Shutdown
from raftkv.client.connections.shutdown_timing import CLOSE_WAIT_S
from raftkv.client.connections.tasks import Tasks
from raftkv.client.connections.view import ClusterView
from raftkv.client.errors import Closed, ConfigError, DeadlineExceeded, RaftkvError, Unavailable
from raftkv.common.randomness import RANDOM
from raftkv.rpc.channel import Channel
from raftkv.rpc.dialing import ClientTls
from raftkv.rpc.grpc_library import grpc

LOG: Final = logging.getLogger("raftkv")
T = TypeVar("T")
Authenticate: TypeAlias = Callable[["Pool"], Awaitable[str]]
"""Asks the cluster for a token. Returns "" if none is needed."""

# The pid of the process that has used grpc.aio. gRPC's threads do not survive a fork, so calls in a forked child would
# hang. The client raises an error instead.
_grpc_pid: int | None = None

# This alias is faster than `Access.OPEN`, which every call needs. Python looks up enum members slowly.
_OPEN: Final = Access.OPEN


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


@dataclass(slots=True)
class Counters:
    """The mutable counters from which `Pool.stats` builds a `ClientStats`."""

    calls: int = 0
    retries: int = 0
    failures: int = 0
    outcomes_unknown: int = 0
    breakers_opened: int = 0
    leader_changes: int = 0


class Pool:
    """The channels and background tasks that a client shares with its `with_options` clones."""

    def __init__(
        self,
        endpoints: Sequence[str],
        settings: PoolSettings,
        *,
        hooks: Hooks,
        authenticate: Authenticate | None,
        is_default: bool,
    ) -> None:
        self.settings = settings
        self.addresses = tuple(endpoints)  # each as `host:port`
        # True if neither an argument nor an environment variable has named the endpoints.
        self.is_default = is_default
        self.hooks: Final = hooks  # the user's event callbacks
        # The event loop is None until the first call opens the pool.
        self.loop: asyncio.AbstractEventLoop | None = None
        self.state = ConnectionState.LOST
        self._lifecycle: Final = Lifecycle(_log_unexpected_event)
        self.counters: Final = Counters()
        self.grace: Final = Grace()
        self._authenticate: Final = authenticate
        self.server_names: dict[str, str] = {}
        """Overrides `tls.server_name` for single endpoints, by address. Set this before the pool opens."""
        # `settings.tls`, converted for the `raftkv.rpc` transport.
        self._rpc_tls: ClientTls | None = None
        # The ID of the process that opened the pool, or 0 if the pool is not open yet.
        self._pid = 0
        self._shared: dict[object, Any] = {}
        self.participants: Final = Participants()
        # These callbacks run whenever the client's view of the cluster (`view`) changes.
        self.change_callbacks: list[Callable[[], None]] = []
        self.shutdown: Shutdown = Shutdown(self, self._lifecycle, self.participants)
        self.tasks: Tasks = Tasks(
            self._lifecycle,
            on_failure=self._on_task_failed,
            on_interrupted=self.shutdown.begin,
            on_change=self.shutdown.review,
            on_closed=self.participants.on_closed,
        )
        self.closing: Final = Closing(self, self._lifecycle)
        # One future for each call that waits for a connection or a leader.
        self._waiters: list[asyncio.Future[None]] = []
        # These listeners are called with each new `ConnectionState`.
        self._listeners: list[Callable[[ConnectionState], None]] = []
        # The rate limit for background requests, per second. It is a little above the rate at which the client dials
        # while no endpoint can be reached.
        self.token_bucket = TokenBucket(lambda: 1.25 * len(self.addresses) + 1)
        self.monitor: Final = ClusterMonitor(self)
        self.view: ClusterView[Endpoint] = ClusterView(settings.routing, RANDOM, self.monitor)
        self.members: MemberTracker = MemberTracker(self)
        self.overflow: Overflow = Overflow(self)
        self.outages: Final = Outages(self)
        log_in = None if authenticate is None else partial(authenticate, self)
        self.login: Login = Login(self, log_in, self.monitor.on_login, self.outages.login_timeout)
        # This timer changes the state from SUSPENDED to LOST after `lost_after_s`.
        self._lost_timer: asyncio.TimerHandle | None = None

    @property
    def endpoints(self) -> tuple[Endpoint, ...]:
        """One `Endpoint` for each address. The tuple is empty until the first call opens the pool."""
        return self.view.nodes

    @property
    def own_addresses(self) -> tuple[str, ...]:
        """The addresses for a copy of the client. They omit those of other clusters, unless no others are left."""
        return tuple(each.address for each in self.endpoints if not each.is_in_other_cluster) or self.addresses

    @property
    def must_check_default(self) -> bool:
        """Whether the endpoints are the default ones, and no connection has shown that the client may use them."""
        phase = self.view.agreement.phase
        return self.is_default and (self.loop is None or phase in (Choice.UNCHECKED, Choice.REFUSED))

    def select(self, address: str | None) -> tuple[Endpoint, ...]:
        """Return a tuple with the endpoint at `address`, or with all endpoints if `address` is None."""
        self.ensure_open()
        # The caller's request does not pass through `pick`, and is sent as soon as there is a connection.
        if self.must_check_default and (problem := self.view.agreement.problem() or default_address_problem()):
            raise ConfigError("endpoints", problem)
        if not (found := tuple(each for each in self.endpoints if address in (None, each.address))):
            raise ConfigError("endpoint", f"{address!r} is not one of {', '.join(self.addresses)}")
        return found

    def shared(self, make: Callable[[Pool], T]) -> T:
        """Return `make(self)`, which is computed only once and then shared by the client and its clones."""
        found: T | None = self._shared.get(make)
        if found is None:
            # If two threads get here at once, both must receive the same object.
            found = self._shared.setdefault(make, make(self))
        return found

    def __reduce__(self) -> NoReturn:
        raise TypeError("this object belongs to a raftkv client and cannot be pickled: pickle the client instead")

    # --- lifecycle --------------------------------------------------------------------------------------------------

    @property
    def closed(self) -> bool:
        """Whether `close` or `give_up` has closed the pool."""
        return self._lifecycle.is_closed

    @property
    def has_given_up(self) -> bool:
        """Whether `give_up` has closed the pool."""
        return self._lifecycle.access is Access.GIVEN_UP

    @property
    def is_open_in_this_process(self) -> bool:
        """Whether this process has made the pool's first call, and so owns its connections and tasks."""
        return self.loop is not None and self._pid == os.getpid()

    def ensure_open(self) -> asyncio.AbstractEventLoop:
        """Open the pool on first use, and raise if it cannot be used here. Returns the running event loop."""
        loop = asyncio.get_running_loop()
        if loop is self.loop and self._pid == os.getpid() and self._lifecycle.access is _OPEN:
            return loop
        self._raise_if_unusable(loop)
        if self.loop is None:
            self._open(loop)
        return loop

    def _raise_if_unusable(self, loop: asyncio.AbstractEventLoop) -> None:
        pid = os.getpid()
        if self.closed:
            reason = f", because {self._lifecycle.give_up_reason}" if self.has_given_up else ""
            raise Closed(f"this client is closed{reason}")
        if self._pid not in (0, pid):
            raise Closed(
                f"this client belongs to process {self._pid} and this process ({pid}) was forked from it; connections "
                "do not survive a fork, so create a new client here"
            )
        if self.loop is not None and self.loop is not loop:
            raise ConfigError(
                "event loop", "this client was first used in another event loop; create one client per loop"
            )
        if self._lifecycle.access is Access.FAILED:
            failure = self._lifecycle.failure
            raise RaftkvError(f"this client's background work failed: {failure!r}") from failure
        if _grpc_pid not in (None, pid) and self.settings.uses_grpcio:
            raise Closed(
                f"this process ({pid}) was forked from process {_grpc_pid} after raftkv had connected there; gRPC "
                "does not survive a fork, so start the child with `spawn` or subprocess, or fork before the first call"
            )

    def _open(self, loop: asyncio.AbstractEventLoop) -> None:
        global _grpc_pid
        if self.settings.uses_grpcio:
            check_grpcio()
            _grpc_pid = os.getpid()
        self._pid = os.getpid()
        self._rpc_tls = None if self.settings.tls is None else self.settings.tls._secured()
        self.loop = loop
        self.view.set_nodes([self.new_endpoint(address) for address in self.addresses])
        self.view.agreement.start(self.endpoints, is_default=self.is_default, needs_login=self.login.is_required)
        self.view.review_agreement()
        self.shutdown.start()

    def new_endpoint(self, address: str, *, paces_dials: bool = True) -> Endpoint:
        """Create an endpoint with the pool's settings. It gets no calls until it is passed to `set_endpoints`.

        Args:
            paces_dials: whether each attempt to connect waits for the pool's `token_bucket`.
        """
        channel = self._new_channel(address, paces_dials=paces_dials)
        on_breaker = self._breaker_changed
        on_late = self.monitor.on_late
        return Endpoint(address, channel, breaker=self.settings.breaker, on_breaker=on_breaker, on_late=on_late)

    def _new_channel(self, address: str, *, paces_dials: bool = True) -> Channel | grpc.aio.Channel:
        settings = self.settings
        server_name = self.server_names.get(address, None if settings.tls is None else settings.tls.server_name)
        if settings.uses_grpcio:
            return grpc_channel(address, settings, settings.tls and replace(settings.tls, server_name=server_name))
        limits = replace(LIMITS, keepalive_s=settings.keepalive_s)
        rpc_tls = self._rpc_tls and replace(self._rpc_tls, server_name=server_name)
        before_dial = partial(self.token_bucket.spend, is_vital=True) if paces_dials else None
        return Channel(address, limits, rpc_tls, proxy_for(address), before_dial)

    def set_endpoints(self, endpoints: Sequence[Endpoint]) -> None:
        """Replace the pool's endpoints. The caller must close the channels of the endpoints that are removed."""
        for endpoint in [each for each in self.endpoints if each not in endpoints]:
            self.monitor.stop_monitoring(endpoint)
        added = [endpoint for endpoint in endpoints if endpoint not in self.endpoints]
        self.addresses = tuple(endpoint.address for endpoint in endpoints)
        self.view.set_nodes(endpoints)
        for endpoint in added:
            self.monitor.start_monitoring(endpoint)

    def start_tasks(self) -> None:
        """Connect, and start the background tasks. Only `shutdown` calls this."""
        self.monitor.start()
        self.tasks.spawn(self.members.run, "members")
        self.tasks.start()

    def stop_tasks(self) -> None:
        """Disconnect, and stop the background tasks. Leases, sessions and waiting calls resume after `start_tasks`."""
        self.tasks.stop(then=self._close_channels)

    def _channels(self) -> list[grpc.aio.Channel]:
        return [*(endpoint.channel for endpoint in self.endpoints), *self.monitor.replaced_channels]

    async def _close_channels(self) -> None:
        for channel in self._channels():
            await channel.close()

    def replace_channels(self) -> None:
        """Give each endpoint a new channel, after `stop_tasks` has closed the old ones."""
        for endpoint in self.endpoints:
            endpoint.use(self._new_channel(endpoint.address))
        for endpoint in self.endpoints:
            self.view.on_disconnected(endpoint)
        # Refill the token bucket, so that the rate limit on dials does not delay the release of a lock or lease.
        self.token_bucket.refill()
        # `stop_tasks` has left the state CONNECTED, because it is not an outage. Change the state only if the new
        # channels do not connect in time.
        if self.state is ConnectionState.CONNECTED:
            self.tasks.spawn(self._expect_connection, "reconnection")

    async def _expect_connection(self) -> None:
        await self.wait_until(self.view.any_ready, CLOSE_WAIT_S)
        self._suspend_if_disconnected()

    def give_up(self, reason: str) -> None:
        """Close without waiting, because the program is ending. Later calls raise Closed with `reason`."""
        if self.closed:
            return
        self.stop_tasks()
        self.participants.on_close_started()
        self._lifecycle.give_up(reason)
        self._close_tasks()
        self._set_state(ConnectionState.LOST)

    def _on_task_failed(self, failure: Exception) -> None:
        self._lifecycle.fail(failure)
        LOG.error("raftkv client: background work failed", exc_info=failure)
        self._close_tasks()

    def _close_tasks(self) -> None:
        self.login.close()
        self.wake_waiters()
        self.tasks.close()

    def disconnect(self) -> None:
        """Cancel the tasks for good, and close the channels once they have ended. Only `closing` calls this."""
        self._close_tasks()
        self.tasks.run_last(self._close_channels)
        self._set_state(ConnectionState.LOST)

    async def close(self, grace_s: float = 0.0) -> None:
        """Release the locks and leases, reject new calls, and disconnect. The module `participants` lists the steps."""
        await self.closing.close(grace_s)

    def unopened_copy(self) -> Pool:
        """Return a new pool with the same settings and current addresses as this one, but none of its other state."""
        return Pool(
            self.own_addresses,
            self.settings,
            hooks=self.hooks,
            authenticate=self._authenticate,
            is_default=self.must_check_default,
        )

    # --- for calls --------------------------------------------------------------------------------------------------

    async def wait_for_change(self, deadline: float | None) -> bool:
        """Wait until the client's view of the cluster changes, and return True.

        Return False if `deadline` passes first. Raise an error if the pool has closed or failed.
        """
        self.ensure_open()
        has_changed = await self._next_change(deadline)
        self.ensure_open()
        return has_changed

    async def wait_until(self, condition: Callable[[], object], timeout_s: float) -> None:
        """Wait until `condition()` is true, but for at most `timeout_s`. It is checked whenever `view` changes."""
        deadline = asyncio.get_running_loop().time() + timeout_s
        while not condition() and await self._next_change(deadline):
            pass

    async def _next_change(self, deadline: float | None) -> bool:
        self._waiters.append(waiter := asyncio.get_running_loop().create_future())
        try:
            async with asyncio.timeout_at(deadline):
                await waiter
        except TimeoutError:
            return False
        finally:
            self._waiters.remove(waiter)
        return True

    async def pick(
        self,
        purpose: RoutingPurpose,
        avoid: Collection[Endpoint] = (),
        *,
        deadline: float | None = None,
        connect_s: float | None = None,
    ) -> Endpoint:
        """Wait until an endpoint is connected, and return the endpoint that `view.pick` chooses for `purpose`.

        Raise DeadlineExceeded at `deadline`, or Unavailable if `connect_s` runs out first. Raise ConfigError if the
        endpoints lead to the wrong cluster, or to several.
        """
        give_up_at = None if connect_s is None else asyncio.get_running_loop().time() + connect_s
        is_deadline_first = give_up_at is None or (deadline is not None and deadline <= give_up_at + 0.001)
        while (endpoint := self.view.pick(purpose, avoid)) is None:
            if problem := self.view.agreement.problem():
                raise ConfigError("endpoints", problem)
            if all(each.is_in_other_cluster for each in self.endpoints):
                raise Unavailable("no endpoint belongs to the cluster that answered first")
            if not await self.wait_for_change(deadline if is_deadline_first else give_up_at):
                error_class = DeadlineExceeded if is_deadline_first else Unavailable
                raise error_class(self.outages.unreachable(), code="UNREACHABLE")
        return endpoint

    async def connect(self, timeout_s: float | None) -> None:
        """Wait for a connection, log in, and choose the cluster. Raise DeadlineExceeded on timeout."""
        now = self.ensure_open().time()
        deadline = None if timeout_s is None else now + timeout_s
        self.grace.check_open()
        async with self.shutdown:
            await self.pick(RoutingPurpose.LOGIN, deadline=deadline)
            await self.login.ensure_logged_in(deadline)
            await self.pick(RoutingPurpose.STALE_READ, deadline=deadline)

    def stats(self) -> ClientStats:
        """Return the current counters."""
        return ClientStats(*astuple(self.counters))

    def on_state_change(self, listener: Callable[[ConnectionState], None]) -> Callable[[], None]:
        """Call `listener` with each new state. Returns a function that removes the listener."""
        self._listeners.append(listener)

        def stop() -> None:
            if listener in self._listeners:
                self._listeners.remove(listener)

        return stop

    # --- connection state -------------------------------------------------------------------------------------------

    def on_connection_changed(self, endpoint: Endpoint) -> None:
        """Update the state after the endpoint's channel has connected or disconnected."""
        if endpoint.is_ready():
            LOG.debug("raftkv client: connected to %s", endpoint.label)
            endpoint.connect_error = ""
            if self.view.agreement.phase is Choice.UNCHECKED:
                self.view.on_default_checked(default_address_problem())
            self._set_state(ConnectionState.CONNECTED)
        else:
            LOG.info("raftkv client: lost the connection to %s", endpoint.label)
            self.members.check_soon()
            self._suspend_if_disconnected()

    def _suspend_if_disconnected(self) -> None:
        if not any(each.is_ready() for each in self.endpoints):
            self._set_state(ConnectionState.SUSPENDED)

    def on_leader_seen(self, event: LeaderSeen) -> None:
        """Count a change of leader, and call the user's `leader` hooks."""
        self.counters.leader_changes += 1
        self.hooks.fire("leader", event)

    def wake_waiters(self) -> None:
        """Wake all calls that wait for a connection or a leader, so that they recheck their condition."""
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)
        for callback in self.change_callbacks:
            callback()

    def _set_state(self, state: ConnectionState) -> None:
        if state is self.state:
            return
        self.state = state
        if self._lost_timer is not None:
            self._lost_timer.cancel()
        if state is ConnectionState.SUSPENDED:
            loop = asyncio.get_running_loop()
            self._lost_timer = loop.call_later(self.settings.lost_after_s, self._set_state, ConnectionState.LOST)
        for listener in tuple(self._listeners):
            call_logged("raftkv client: the connection listener %r failed", listener, listener, state)
        self.hooks.fire("connection", ConnectionChanged(state))

    def _breaker_changed(self, endpoint: Endpoint, state: BreakerState) -> None:
        # Ignore the breaker of a secondary connection (`Endpoint.bypass`), which is not among the pool's endpoints.
        if endpoint not in self.endpoints:
            return
        if state is BreakerState.OPEN:
            self.counters.breakers_opened += 1
            LOG.warning("raftkv client: %s failed repeatedly; avoiding it for a while", endpoint.label)
        self.hooks.fire("breaker", BreakerChanged(endpoint.address, state, endpoint.name))


def _log_unexpected_event(phase: Phase, event: LifecycleEvent) -> None:
    # The user can do nothing about this, so it is only a debug record. raftkv's tests fail on any record of this
    # logger.
    LOG.getChild("lifecycle").debug("raftkv client: unexpected event %s in the phase %s", event.name, phase.name)
