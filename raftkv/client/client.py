"""`AsyncClient`, the SDK's main class.

    async with AsyncClient("127.0.0.1:2379,127.0.0.1:2479,127.0.0.1:2579") as client:
        await client.put("greeting", "hello")
        item = await client.get("greeting")

On its first call, the client connects to all endpoints and binds itself to the current event loop and process.
The client works with raftkv and with etcd >= 3.4.

A client keeps its connections in a `Pool`. Its calls go through a `ClientContext`, which holds the pool and the
client's settings. An argument that is left at `DEFAULT` takes its value from those settings.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, aclosing, nullcontext
from dataclasses import asdict, fields, replace
from functools import partial
from importlib import import_module
from types import TracebackType
from typing import Any, Final, Self, TypeVar

from raftkv.client.auth import Auth
from raftkv.client.calls.authenticate import authenticate
from raftkv.client.calls.context import ClientContext
from raftkv.client.calls.one_node import prepare_stream
from raftkv.client.calls.retry import Retry
from raftkv.client.calls.tracing import CallTracer
from raftkv.client.cluster import Cluster
from raftkv.client.connections.addresses import (
    check_url_namespace,
    endpoint_variable,
    is_url,
    parse_url,
    resolve_endpoints,
)
from raftkv.client.connections.breaker import BreakerConfig
from raftkv.client.connections.credentials import credentials_from, user_and_password_from_environment
from raftkv.client.connections.events import Hook, Hooks
from raftkv.client.connections.grace import Role, requests_as
from raftkv.client.connections.local_cluster import find_local_nodes
from raftkv.client.connections.pool import ClientStats, ConnectionState, Pool
from raftkv.client.connections.pool_slot import PoolSlot
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.connections.settings import PoolSettings
from raftkv.client.connections.tls import TLS, tls_from_environment
from raftkv.client.coordination.election import ElectionCalls
from raftkv.client.coordination.lease import LeaseCalls, keepalive_of
from raftkv.client.coordination.lock import LockCalls
from raftkv.client.coordination.open_blocks import GuardingBlocks, guarding_blocks
from raftkv.client.coordination.watch import WatchCalls
from raftkv.client.deadline_scope import cancel_on_caller_deadline
from raftkv.client.errors import ConfigError
from raftkv.client.history import HistoryCalls
from raftkv.client.keys import Namespace, Text, to_bytes
from raftkv.client.kv import KV
from raftkv.client.maintenance import Maintenance
from raftkv.client.methods import LOCK, Method, RequestT, ResponseT
from raftkv.client.options import (
    CONSISTENCIES,
    DEFAULT,
    Consistency,
    Default,
    Discovery,
    Duration,
    Routing,
    Timeout,
    TimeoutArg,
    Transport,
    check_choice,
    check_seconds,
    timeout_from,
)
from raftkv.client.quotas import Quotas
from raftkv.rpc import grpc_library
from raftkv.rpc.grpc_library import grpc

DEFAULT_TIMEOUT: Final = Timeout()
DEFAULT_RETRY: Final = Retry()
DEFAULT_BREAKER: Final = BreakerConfig()

# The constructor imports these modules, which the event loop's thread would otherwise import on first use. A child
# process that is forked during such an import inherits a half-initialized module, and an import lock that nobody
# releases.
_LAZY_MODULES: Final = ("encodings.idna", "raftkv.common.stored_cluster", "tempfile")

# The key in a pickled client that says that its endpoints are the default ones.
IS_DEFAULT: Final = "is_default"

_T = TypeVar("_T")


class Connectivity:
    """Says whether the client can reach its cluster. It is available as `client.state`.

    The state is CONNECTED while any endpoint is connected, and SUSPENDED while none is. It is LOST if the client is
    closed, has never connected, or has been disconnected for longer than its `lost_after_s` setting.
    """

    __slots__ = ("_pool_slot",)

    def __init__(self, pool_slot: PoolSlot) -> None:
        self._pool_slot = pool_slot

    @property
    def current(self) -> ConnectionState:
        """The current state."""
        return self._pool_slot.pool.state

    def on_change(self, listener: Callable[[ConnectionState], None]) -> Callable[[], None]:
        """Call `listener` with each new state, in the client's event loop. It must be quick, and must not block.

        Returns:
            A function that removes the listener.
        """
        return self._pool_slot.pool.on_state_change(listener)


class AsyncClient(HistoryCalls, KV, LeaseCalls, WatchCalls, LockCalls, ElectionCalls):
    """A client of a raftkv or etcd cluster, for keys, transactions, watches, leases, locks and elections.

    Reads are linearizable by default. When a node fails, the client retries a call on another node until the call's
    timeout. A raftkv cluster applies a retried write only once. If the client cannot learn whether a write was applied,
    it raises `OutcomeUnknown`.

    This class is for asyncio. Its blocking twin is `raftkv.Client`.

    ```python
    async with raftkv.AsyncClient() as client:  # or pass the endpoints
        await client.put("color", "green")
        item = await client.get("color")
        assert item.text == "green"
    ```

    Args:
        endpoints: "h1:2379,h2:2379", a sequence, or a URL as for `from_url`. They must belong to one cluster.
            The default is RAFTKV_ENDPOINTS or else ETCDCTL_ENDPOINTS, which may be URLs too. Without those, it is
            127.0.0.1:2379 and the other nodes of a local cluster that runs there.
            Only if `endpoints` is omitted does the environment provide two more defaults. First, `user` and `password`
            default to RAFTKV_USER and RAFTKV_PASSWORD. Second, if the environment's endpoints use https://, `tls`
            defaults to RAFTKV_CACERT, RAFTKV_CERT and RAFTKV_KEY.
        timeout: seconds for a call with all its retries, or a `Timeout`; None waits forever.
        retry: how long to wait between attempts; None makes only one attempt.
        namespace: a prefix that is added to all keys and removed again from responses.
        consistency: how fresh reads must be: "linearizable" (the default); "serializable" (fast, perhaps stale); or
            "read-your-writes" (fast, and never older than what this client has written or read).
        routing: "leader" sends all requests to the leader, and "any" sends each request to any member. "auto", the
            default, sends linearizable reads and exactly-once writes to the leader, and the rest to a follower. With
            etcd, "auto" sends all writes to the leader, and delays them while there is none.
        breaker: the settings for each endpoint's circuit breaker.
        event_hooks: callbacks by event: `attempt_failed` (one attempt of a call failed), `breaker` (a circuit breaker
            changed its state), `leader` (a new leader became known), `connection` (the client's `state` changed).
        transport: the gRPC implementation. "auto", the default, uses the SDK's own, unless `channel_options` or
            `interceptors` are given. "grpcio" sends all calls through grpc.aio, which is slower, does not reload TLS
            files, and can keep a closed client's connections open until the next garbage collection.
        channel_options: options for grpc.aio's channels, which override the SDK's options. Use `timeout` rather than a
            timeout in a gRPC service config, which makes calls fail at once.
        interceptors: interceptors of grpc.aio, for instance for tracing. On raftkv, writes and single-key reads share a
            stream, so unary interceptors do not see them.
        keepalive_s: at this interval, the client pings each connection that was silent for the whole interval. It
            replaces the connection unless the ping is answered within 5 s, so an idle client drops a frozen node after
            up to two intervals plus 5 s. The value must be at least 5, and no less than the nodes'
            `--grpc-keepalive-min-time`.
        lost_after_s: after this many seconds without any connection, the client's state is LOST.
        tls: which servers to trust, and the certificate to present; None uses no encryption.
        user, password: the client logs in automatically, and logs in again whenever its token is rejected. It is safe
            to pass credentials while authentication is off.
        trace_ratio: None disables OpenTelemetry tracing, and a number from 0 to 1 enables it. A call outside any trace
            is traced with this probability. A call inside a sampled trace is always traced.
        discover: which members the client uses besides `endpoints`. With "replacements", it uses all current members
            once the member behind one of its endpoints has been removed from the cluster. With "all", it uses all
            members from the start. With "none", it never contacts an address that is not in `endpoints`. If an etcd
            cluster requires a login, the client uses a newly discovered address only over TLS.

    Raises:
        ConfigError: an argument is wrong; the error names it. Nothing was sent.
    """

    cluster: Cluster
    """Shows and changes the members and the leader."""
    maintenance: Maintenance
    """Saves snapshots, manages alarms, and hashes or defragments data."""
    auth: Auth
    """Manages authentication, users, roles and permissions."""
    quotas: Quotas
    """Limits the number of keys and bytes under a prefix."""
    state: Connectivity
    """The client's connection state. Read `state.current`, or subscribe with `state.on_change(listener)`."""

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        timeout: Duration | Timeout | None = DEFAULT_TIMEOUT,
        retry: Retry | None = DEFAULT_RETRY,
        namespace: Text | None = None,
        consistency: Consistency | None = None,
        routing: Routing | None = None,
        breaker: BreakerConfig = DEFAULT_BREAKER,
        event_hooks: Mapping[str, Hook | Sequence[Hook]] | None = None,
        channel_options: Iterable[tuple[str, Any]] = (),
        interceptors: Iterable[grpc.aio.ClientInterceptor] = (),
        lost_after_s: float = 10.0,
        tls: TLS | None = None,
        user: str | None = None,
        password: str | None = None,
        trace_ratio: float | None = None,
        discover: Discovery = "replacements",
        keepalive_s: float = 10.0,
        transport: Transport = "auto",
    ) -> None:
        # Import grpcio now, because a later import would delay the first retry after a failure.
        grpc_library.load()
        for module in _LAZY_MODULES:
            import_module(module)
        url: dict[str, Any] = {}
        variable, variable_text = endpoint_variable() if endpoints is None else ("", "")
        uses_environment = endpoints is None
        given = variable_text or endpoints
        if isinstance(given, str) and is_url(given):
            url = settings_from_url(given, namespace, variable or "url")
            endpoints = url["endpoints"]
            timeout = url.get("timeout", timeout) if timeout is DEFAULT_TIMEOUT else timeout
            user = url.get("user") if user is None else user
            password = url.get("password") if password is None else password
        url = {"namespace": b"", "consistency": "linearizable", "routing": "auto", **url}
        namespace = url["namespace"] if namespace is None else namespace
        consistency = url["consistency"] if consistency is None else consistency
        routing = url["routing"] if routing is None else routing
        check_choice("consistency", consistency, CONSISTENCIES)
        retry = _checked("retry", retry, Retry) if retry else None
        breaker = _checked("breaker", breaker, BreakerConfig)
        if uses_environment and url.get("user") and password is None:
            _, password = user_and_password_from_environment(user)
        credentials = credentials_from(user, password)
        # Never send the environment's credentials to explicitly given endpoints.
        if uses_environment:
            tls = tls or tls_from_environment()
            if credentials is None and all(env_credentials := user_and_password_from_environment()):
                credentials = credentials_from(*env_credentials)
        self._credentials = credentials
        # The original client, if this client is a clone that `with_options` has made.
        self._root: AsyncClient | None = None
        settings = PoolSettings(
            routing=routing,
            discover=discover,
            breaker=breaker,
            lost_after_s=lost_after_s,
            keepalive_s=keepalive_s,
            tls=tls,
            transport=transport,
            channel_options=tuple(channel_options),
            interceptors=tuple(interceptors),
        )
        is_default = uses_environment and not variable
        if is_default and discover != "none":
            endpoints = find_local_nodes().default_endpoints
        pool = Pool(
            resolve_endpoints(endpoints, tls=tls is not None),
            settings,
            is_default=is_default,
            hooks=Hooks(event_hooks),
            authenticate=None if credentials is None else partial(authenticate, credentials),
        )
        # The settings that `with_options` cannot change. They are needed to copy or pickle this client.
        self._fixed_settings: Mapping[str, Any] = {
            **{each.name: getattr(settings, each.name) for each in fields(settings)},
            "event_hooks": event_hooks,
            "trace_ratio": trace_ratio,
        }
        timeouts = timeout_from(timeout, DEFAULT_TIMEOUT)
        tracer = None if trace_ratio is None else CallTracer(trace_ratio)
        key_space = Namespace(to_bytes(namespace, "namespace"))
        self._set_context(ClientContext(PoolSlot(pool), timeouts, retry, key_space, consistency, tracer=tracer))

    def _set_context(self, context: ClientContext) -> None:
        self._context = context
        self.cluster = Cluster(context)
        self.maintenance = Maintenance(context)
        self.auth = Auth(context)
        self.quotas = Quotas(context)
        self.state = Connectivity(context.pool_slot)

    @classmethod
    def from_url(cls, url: str, **settings: Any) -> Self:
        """Create a client from a URL.

        An example is `raftkv://h1:2379,h2:2379/shop/?timeout=2&routing=leader&consistency=serializable`.

        Args:
            url: must name at least one host. A percent-encoded `user:password@` may precede the hosts. The path is the
                namespace. It must not end in a letter or a digit, unless `settings` has a namespace.
            settings: arguments of the constructor; they override the URL.

        Raises:
            ConfigError: a part of the URL is wrong; the error names it.
        """
        namespace = settings.pop("namespace", None)
        return cls(**{**settings_from_url(url, namespace), **settings})

    def with_options(
        self,
        *,
        timeout: TimeoutArg = DEFAULT,
        retry: Retry | Default | None = DEFAULT,
        namespace: Text | None = None,
        consistency: Consistency | None = None,
    ) -> Self:
        """Return a clone of this client with different settings.

        The clone shares this client's connections, and closing the clone does nothing.

        Args:
            timeout, retry, consistency: see the constructor. Omitted settings are inherited from this client.
            namespace: the clone's whole namespace. This client's namespace is not prepended to it.
        """
        context = self._context
        if timeout is not DEFAULT:
            context = replace(context, timeout=timeout_from(timeout, context.timeout))
        if not isinstance(retry, Default):
            context = replace(context, retry=_checked("retry", retry, Retry) if retry else None)
        if namespace is not None:
            context = replace(context, namespace=Namespace(to_bytes(namespace, "namespace")))
        if consistency is not None:
            check_choice("consistency", consistency, CONSISTENCIES)
            context = replace(context, consistency=consistency)
        clone = type(self).__new__(type(self))
        clone._root = self.root
        clone._fixed_settings = self._fixed_settings
        clone._credentials = self._credentials
        clone._set_context(context)
        return clone

    def _settings(self) -> dict[str, Any]:
        """Return the constructor arguments for an equivalent client."""
        context = self._context
        return {
            **self._fixed_settings,
            "endpoints": context.pool.own_addresses,
            **({} if self._credentials is None else asdict(self._credentials)),
            "timeout": context.timeout,
            "retry": context.retry,
            "namespace": context.namespace.prefix,
            "consistency": context.consistency,
        }

    def _state(self) -> dict[str, Any]:
        """Return the argument of `__setstate__` for an equivalent client."""
        # A copy names its endpoints, but must still refuse the default address if this client would.
        return {**self._settings(), **({IS_DEFAULT: True} if self._context.pool.must_check_default else {})}

    def __getstate__(self) -> dict[str, Any]:
        """Return the settings, for pickling. The unpickled client opens its own connections.

        Raises:
            TypeError: the client has `event_hooks` or `interceptors`.
        """
        settings = self._state()
        for name in ("event_hooks", "interceptors"):
            if settings[name]:
                raise TypeError(f"a client with {name} cannot be pickled; create a client in the process that uses it")
        return settings

    def __setstate__(self, settings: dict[str, Any]) -> None:
        AsyncClient.__init__(self, **arguments_from_state(settings))
        self._context.pool.is_default = IS_DEFAULT in settings

    def __copy__(self) -> Self:
        """Return a client with the same settings and its own connections. The copy must be closed separately.

        To share the connections instead, use `with_options`.
        """
        new_client = type(self).__new__(type(self))
        new_client.__setstate__(self._state())
        return new_client

    def __deepcopy__(self, _: object) -> Self:
        return self.__copy__()

    @property
    def root(self) -> AsyncClient:
        """The client that owns the connections: the original for a `with_options` clone, otherwise this client."""
        return self if self._root is None else self._root

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The endpoints, each as `host:port`, including the members that the client has discovered."""
        return self._context.pool.addresses

    @property
    def namespace(self) -> bytes:
        """The prefix that is added to all keys of this client.

        If you construct a `Guard` (a check that a lock is still held), you must add this prefix to its key yourself.
        """
        return self._context.namespace.prefix

    @property
    def revision(self) -> int:
        """The highest revision that this client or a clone has seen.

        Another client can pass it as the `min_revision` of a read, to get data that is at least as recent.
        """
        return self._context.pool.view.highest_revision

    @property
    def is_raftkv(self) -> bool:
        """Whether the cluster is known to be raftkv. False for etcd, and until a node has responded."""
        return self._context.pool.view.is_raftkv

    @property
    def default_timeout(self) -> Timeout:
        """The timeouts that apply to a call without a `timeout` argument."""
        return self._context.timeout

    def stats(self) -> ClientStats:
        """Return statistics, such as the number of calls since the client was created. Clones share them."""
        return self._context.pool.stats()

    # The decorator also applies the time limit of a surrounding `deadline(...)` block.
    @cancel_on_caller_deadline
    async def connect(self, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Connect and log in now instead of with the first call.

        Raises:
            Unavailable: no endpoint could be reached in time.
            Unauthenticated: the cluster rejected the credentials.
            ConfigError: the endpoints belong to different clusters, or the default address is not your local cluster.
        """
        await self._context.pool.connect(timeout_from(timeout, self._context.timeout).total)

    async def call(
        self,
        method: Method[RequestT, ResponseT],
        request: RequestT,
        purpose: RoutingPurpose = RoutingPurpose.READ,
        *,
        timeout: TimeoutArg = DEFAULT,
    ) -> ResponseT:
        """Call an RPC of `raftkv.client.methods` with protobuf messages, with the same retries as any other call.

        Use this for requests that methods such as `get` and `put` do not cover. Keys are sent as they are, without the
        client's namespace prefix.

        Args:
            method: the RPC.
            request: its request message.
            purpose: determines the routing and whether the request may be retried. A WRITE with an unknown outcome is
                retried only if the cluster can deduplicate that method.
            timeout: overrides the client's timeout for this call.

        Raises:
            RaftkvError: the call failed.
        """
        with requests_as(Role.LOCK_WAIT) if method.path == LOCK.path else nullcontext():
            return await self._context.write(method, request, timeout, purpose)

    async def stream(
        self, method: Method[RequestT, ResponseT], request: RequestT, *, timeout: TimeoutArg = None
    ) -> AsyncGenerator[ResponseT]:
        """Call a server-streaming RPC, like `call`. The stream uses one connected node and does not fail over.

        Args:
            timeout: seconds for the whole stream; the default is no limit.
        """
        call = await prepare_stream(self._context, endpoint=None, timeout=timeout)
        async with aclosing(call.responses(method, request)) as responses:
            async for response in responses:
                yield response

    async def close(self, *, grace_s: float = 0.0) -> None:
        """Release all locks, revoke the leases that this client keeps alive, and close all connections.

        Later calls raise Closed. If this call is interrupted, the client finishes closing in the background.

        Args:
            grace_s: how long to wait for calls in flight, before the locks are released. Calls that take longer raise
                Closed. Watches and waits for a lock are not waited for.
        """
        if self._root is None:
            await self._context.pool.close(grace_s)

    def before_close(self, callback: Callable[[], Awaitable[object]]) -> Callable[[], object]:
        """Register a callback that `close` awaits first, while the client can still make calls.

        Returns:
            A function that removes the callback.
        """
        callbacks = self._context.pool.closing.callbacks
        callbacks[callback] = None
        return lambda: callbacks.pop(callback, None)

    def delay_close(self, task: asyncio.Task[Any], timeout: Duration) -> None:
        """Make `close` wait up to `timeout` seconds for `task`. The client and its leases stay usable meanwhile."""
        timeout = check_seconds("timeout", timeout, allow_zero=True)
        delays = self._context.pool.closing.delays
        delays[task] = timeout
        task.add_done_callback(lambda _: delays.pop(task, None))

    async def __aenter__(self) -> Self:
        self._context.pool.ensure_open()
        if self._root is None:
            self._context.pool.shutdown.enter_client_block()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({','.join(self.endpoints)!r})"


def context_of(client: AsyncClient) -> ClientContext:
    """Return the connections and the options with which `client` makes its calls."""
    return client._context


def retry_policy_of(client: AsyncClient) -> Retry | None:
    """Return the `retry` setting of `client`."""
    return client._context.retry


def is_closing(client: AsyncClient) -> bool:
    """Return whether `close` has begun to revoke the leases of `client`, or has finished."""
    return client._context.pool.closed or keepalive_of(client._context).closing


def has_close_begun(client: AsyncClient) -> bool:
    """Return whether `client` is closed or being closed, so that a new `before_close` callback may never run."""
    pool = client._context.pool
    return pool.closed or pool.closing.has_begun


def shared_by[T](client: AsyncClient, make: Callable[[object], T]) -> T:
    """Return the one object that `make` creates for `client` and its clones."""
    return client._context.pool.shared(make)


async def wait_for_releases(client: AsyncClient, timeout_s: float) -> None:
    """Wait up to `timeout_s` for the releases that `client` is sending in the background, as `close` would."""
    if releases := client._context.pool.tasks.awaited_by_close:
        await asyncio.wait(releases, timeout=timeout_s)


def known_outage(client: AsyncClient) -> str:
    """Return why no call of `client` can succeed now, or "" if a node seems to serve. This sends no request."""
    return client._context.pool.outages.cause()


def one_call(client: AsyncClient) -> AbstractContextManager[None]:
    """Return a block whose requests count as one call, which the grace period of `close` lets finish."""
    return client._context.pool.grace.one_call()


def blocks_guarding(client: AsyncClient) -> GuardingBlocks:
    """Return the blocks whose locks guard the current context's writes through `client`, for `inside_blocks`."""
    return guarding_blocks(client._context.pool_slot)


def notice_shutdown(client: AsyncClient) -> bool:
    """Begin the shutdown of `client` if the program has just cancelled all tasks. Return whether one is under way."""
    shutdown = client._context.pool.shutdown
    shutdown.begin_if_cancelled()
    return shutdown.is_under_way


def settings_from_url(url: str, namespace: Text | None, source: str = "url") -> dict[str, Any]:
    """Return the constructor's arguments for a URL. `namespace` replaces its path. `source` names it in errors."""
    parsed = parse_url(url, source)
    if namespace is None:
        check_url_namespace(namespace := parsed.namespace, source)
    settings: dict[str, Any] = {"endpoints": parsed.endpoints, "namespace": namespace, **parsed.options}
    if parsed.user is not None:
        settings |= {"user": parsed.user, "password": parsed.password}
    if parsed.timeout_s is not None:
        settings["timeout"] = parsed.timeout_s
    return settings


def arguments_from_state(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the constructor's arguments for a pickled client, without a `retry` or `breaker` that it would refuse.

    A stored pickle may have such a value, as in `retry=3`, and must still load.
    """
    kinds: dict[str, Any] = {"retry": Retry | None, "breaker": BreakerConfig}
    # A false `retry`, such as 0, means None.
    settings = {**settings, "retry": settings["retry"] or None}
    settings.pop(IS_DEFAULT, None)
    return {name: value for name, value in settings.items() if name not in kinds or isinstance(value, kinds[name])}


def _checked(field: str, value: _T, kind: type[_T]) -> _T:
    """Return the setting `value`, or raise ConfigError if it is not an instance of `kind`.

    Without this check, a value of the wrong type would go unnoticed until an attempt of a call fails.
    """
    if isinstance(value, kind):
        return value
    example = "Retry(attempts_max=3)" if kind is Retry else "BreakerConfig(failures_max=3)"
    raise ConfigError(field, f"must be a `raftkv.{kind.__name__}`, such as `raftkv.{example}`, and not {value!r}")
