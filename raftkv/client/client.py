"""`AsyncClient`, the SDK's main class.

    async with AsyncClient("127.0.0.1:2379,127.0.0.1:2479,127.0.0.1:2579") as client:
        await client.put("greeting", "hello")
        item = await client.get("greeting")

The first call connects the client to all endpoints, and binds it to the current event loop and process. The client
works with raftkv and with etcd >= 3.4.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import asdict, replace
from functools import partial
from types import TracebackType
from typing import Any, Final, Self

import grpc.aio

from raftkv.client.auth import Auth
from raftkv.client.calls.authenticate import authenticate
from raftkv.client.calls.context import ClientContext
from raftkv.client.calls.one_node import prepare_stream
from raftkv.client.calls.retry import Retry
from raftkv.client.calls.tracing import CallTracer
from raftkv.client.cluster import Cluster
from raftkv.client.connections.addresses import parse_url, resolve_endpoints
from raftkv.client.connections.breaker import BreakerConfig
from raftkv.client.connections.credentials import credentials_from, from_environment
from raftkv.client.connections.events import Hook, Hooks
from raftkv.client.connections.pool import ClientStats, ConnectionState, Pool
from raftkv.client.connections.routing import Purpose
from raftkv.client.connections.tls import TLS, tls_from_environment
from raftkv.client.coordination.election import ElectionCalls
from raftkv.client.coordination.lease import LeaseCalls
from raftkv.client.coordination.lock import LockCalls
from raftkv.client.coordination.watch import WatchCalls
from raftkv.client.errors import ConfigError
from raftkv.client.keys import Namespace, Text, to_bytes
from raftkv.client.kv import KV
from raftkv.client.maintenance import Maintenance
from raftkv.client.methods import Method, RequestT, ResponseT
from raftkv.client.options import (
    CONSISTENCIES,
    DEFAULT,
    ROUTINGS,
    Consistency,
    Default,
    Routing,
    Timeout,
    TimeoutArg,
    check_seconds,
    timeout_from,
)
from raftkv.client.quotas import Quotas

DEFAULT_TIMEOUT: Final = Timeout()
DEFAULT_RETRY: Final = Retry()
DEFAULT_BREAKER: Final = BreakerConfig()


class Connectivity:
    """`client.state`: whether the client can reach its cluster, in the same three states as in kazoo."""

    __slots__ = ("_pool",)

    def __init__(self, pool: Pool) -> None:
        self._pool = pool

    @property
    def current(self) -> ConnectionState:
        """The state now."""
        return self._pool.state

    def on_change(self, listener: Callable[[ConnectionState], None]) -> Callable[[], None]:
        """Call `listener` with each new state, in the client's event loop; it must not block.

        Returns:
            A function that removes the listener.
        """
        return self._pool.on_state_change(listener)


class AsyncClient(KV, LeaseCalls, WatchCalls, LockCalls, ElectionCalls):
    """A client of a raftkv (or etcd) cluster, for asyncio.

    Args:
        endpoints: "h1:2379,h2:2379" or a sequence. None takes the variable RAFTKV_ENDPOINTS; if it is not set,
            ETCDCTL_ENDPOINTS; if neither is set, 127.0.0.1:2379. Only then does the environment also fill in `user`
            and `password` (RAFTKV_USER, RAFTKV_PASSWORD), and for https:// endpoints `tls` (RAFTKV_CACERT, RAFTKV_CERT,
            RAFTKV_KEY).
        timeout: seconds for a call with all its retries, or a `Timeout`; None waits for ever.
        retry: how long to wait between attempts; None makes only one attempt.
        namespace: a prefix that is added to all keys and removed again from answers.
        consistency: the default for reads: "linearizable"; "serializable" (fast, perhaps stale); or
            "read-your-writes" (fast, and never older than what this client has written or read).
        routing: "leader" sends everything to the leader, and "any" sends each request to any member. "auto" sends
            linearizable reads and the writes of a session to the leader, because they can be repeated. (In a session,
            raftkv recognizes repeated writes. There is none without `retry`, or with etcd.) "auto" sends other requests
            to a follower: if the leader dies, the follower still learns the outcome of a write and answers. An etcd
            follower does not answer then, so "auto" sends all writes to etcd's leader; without one, they wait.
        breaker: after how many failures an endpoint gets no more calls, and for how long.
        event_hooks: callbacks by event: `attempt_failed`, `breaker`, `leader`, `connection`.
        channel_options: gRPC channel options; they override the SDK's.
        interceptors: interceptors of grpc.aio, for instance for tracing.
        lost_after_s: after this many seconds without any connection, the client's state is LOST.
        tls: which servers to trust, and the certificate to present; None uses no encryption.
        user, password: the client logs in with them by itself, and again whenever the cluster refuses its token. They
            do no harm while authentication is off.
        trace_ratio: None makes no spans of OpenTelemetry. A number from 0 to 1 traces all calls within a sampled trace,
            and this share of the calls outside any trace.
    Raises:
        ConfigError: an argument is wrong; the error names it. Nothing has started.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        timeout: float | Timeout | None = DEFAULT_TIMEOUT,
        retry: Retry | None = DEFAULT_RETRY,
        namespace: Text = b"",
        consistency: Consistency = "linearizable",
        routing: Routing = "auto",
        breaker: BreakerConfig = DEFAULT_BREAKER,
        event_hooks: Mapping[str, Hook | Sequence[Hook]] | None = None,
        channel_options: Iterable[tuple[str, Any]] = (),
        interceptors: Iterable[grpc.aio.ClientInterceptor] = (),
        lost_after_s: float = 10.0,
        tls: TLS | None = None,
        user: str | None = None,
        password: str | None = None,
        trace_ratio: float | None = None,
    ) -> None:
        if routing not in ROUTINGS:
            raise ConfigError("routing", f"{routing!r} is not one of {', '.join(ROUTINGS)}")
        check_seconds("lost_after_s", lost_after_s)
        _check_consistency(consistency)
        credentials = credentials_from(user, password)
        if endpoints is None:  # the environment's secrets are meant for the environment's cluster only
            tls = tls or tls_from_environment()
            if credentials is None and all(found := from_environment()):
                credentials = credentials_from(*found)
        self._credentials = credentials
        self._owner = True  # `close` ends the pool; a clone leaves it open
        shared: dict[str, Any] = {
            "routing": routing,
            "breaker": breaker,
            "channel_options": tuple(channel_options),
            "interceptors": tuple(interceptors),
            "lost_after_s": lost_after_s,
            "tls": tls,
        }
        pool = Pool(
            resolve_endpoints(endpoints, tls=tls is not None),
            hooks=Hooks(event_hooks),
            authenticate=None if credentials is None else partial(authenticate, credentials),
            **shared,
        )
        # What `with_options` cannot change, kept for copies of this client.
        self._pool_settings: Mapping[str, Any] = {
            **shared,
            "endpoints": pool.addresses,
            "event_hooks": event_hooks,
            "trace_ratio": trace_ratio,
        }
        limits = timeout_from(timeout, DEFAULT_TIMEOUT)
        tracer = None if trace_ratio is None else CallTracer(trace_ratio)
        self._use(ClientContext(pool, limits, retry, Namespace(to_bytes(namespace, "namespace")), consistency, tracer))

    def _use(self, context: ClientContext) -> None:
        self._context = context
        self.cluster = Cluster(context)  # calls about members, nodes and the leader
        self.maintenance = Maintenance(context)  # calls about snapshots, alarms, hashes and disk space
        self.auth = Auth(context)  # calls about users, roles and permissions
        self.quotas = Quotas(context)  # calls about the limits of prefixes
        self.state = Connectivity(context.pool)

    @classmethod
    def from_url(cls, url: str, **settings: Any) -> Self:
        """Make a client from `raftkv://h1:2379,h2:2379/namespace?timeout=2&routing=leader&consistency=serializable`.

        Args:
            url: must name at least one host. `user:password@`, both percent-encoded, may stand before the hosts.
            settings: arguments of the constructor; they override the URL.
        Raises:
            ConfigError: a part of the URL is wrong; the error names it.
        """
        return cls(**{**settings_from_url(url), **settings})

    def with_options(
        self,
        *,
        timeout: TimeoutArg = DEFAULT,
        retry: Retry | Default | None = DEFAULT,
        namespace: Text | None = None,
        consistency: Consistency | None = None,
    ) -> Self:
        """A client with other settings over the same connections. Closing it leaves this one open.

        Args:
            timeout, retry, consistency: as in the constructor; without them, this client's settings stay.
            namespace: replaces this client's namespace, and is not appended to it.
        """
        context = self._context
        if timeout is not DEFAULT:
            context = replace(context, timeout=timeout_from(timeout, context.timeout))
        if not isinstance(retry, Default):
            context = replace(context, retry=retry)
        if namespace is not None:
            context = replace(context, namespace=Namespace(to_bytes(namespace, "namespace")))
        if consistency is not None:
            _check_consistency(consistency)
            context = replace(context, consistency=consistency)
        clone = type(self).__new__(type(self))
        clone._owner = False
        clone._pool_settings = self._pool_settings
        clone._credentials = self._credentials
        clone._use(context)
        return clone

    def _settings(self) -> dict[str, Any]:
        """The arguments with which the constructor makes a client like this one."""
        context = self._context
        return {
            **self._pool_settings,
            **({} if self._credentials is None else asdict(self._credentials)),
            "timeout": context.timeout,
            "retry": context.retry,
            "namespace": context.namespace.prefix,
            "consistency": context.consistency,
        }

    def __getstate__(self) -> dict[str, Any]:
        """For pickle: the settings. The client that is made from them has its own connections.

        Raises:
            TypeError: the client has `event_hooks` or `interceptors`.
        """
        settings = self._settings()
        for name in ("event_hooks", "interceptors"):
            if settings[name]:
                raise TypeError(f"a client with {name} cannot be pickled: make a client in the process that uses it")
        return settings

    def __setstate__(self, settings: dict[str, Any]) -> None:
        AsyncClient.__init__(self, **settings)

    def __copy__(self) -> Self:
        """A client with the same settings and its own connections, which must be closed too. See `with_options`."""
        copied = type(self).__new__(type(self))
        copied.__setstate__(self._settings())
        return copied

    def __deepcopy__(self, _: object) -> Self:
        return self.__copy__()

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The endpoints, each as `host:port`."""
        return self._context.pool.addresses

    @property
    def namespace(self) -> bytes:
        """The prefix that is added to all keys of this client. The key of a `Guard` made by hand must include it."""
        return self._context.namespace.prefix

    @property
    def revision(self) -> int:
        """The highest revision that this client or a clone has seen. Another client can use it as `min_revision`."""
        return self._context.pool.revision

    def stats(self) -> ClientStats:
        """Counters since the client was created; clones share them."""
        return self._context.pool.stats()

    async def connect(self, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Connect and log in now instead of with the first call.

        Raises:
            Unavailable: no endpoint could be reached in time.
            Unauthenticated: the cluster has refused the user or the password.
        """
        await self._context.pool.connect(timeout_from(timeout, self._context.timeout).total)

    async def call(
        self,
        method: Method[RequestT, ResponseT],
        request: RequestT,
        purpose: Purpose = Purpose.READ,
        *,
        timeout: TimeoutArg = DEFAULT,
    ) -> ResponseT:
        """Call an RPC of `raftkv.client.methods` with protobuf messages, with the same retries as any other call.

        Meant for requests that the typed methods do not cover. Keys are sent as they are, without the client's
        namespace.

        Args:
            method: the RPC.
            request: its request message.
            purpose: which node the request needs, and whether it may be repeated. A WRITE whose outcome is unknown is
                repeated only if the cluster has sessions and the method can run in one.
            timeout: as in every call.
        Raises:
            RaftkvError: as every call.
        """
        return await self._context.call(method, request, purpose, timeout)

    async def stream(
        self, method: Method[RequestT, ResponseT], request: RequestT, *, timeout: TimeoutArg = None
    ) -> AsyncGenerator[ResponseT, None]:
        """As `call`, for an RPC with a stream of responses. It runs at one connected node, and fails if that node does.

        Args:
            timeout: seconds for the whole stream; the default is no limit.
        """
        call = await prepare_stream(self._context, None, timeout)
        async with aclosing(call.responses(method, request)) as responses:
            async for response in responses:
                yield response

    async def close(self, *, grace_s: float = 0.0) -> None:
        """Give back all locks and leases that are kept alive, and close all connections. Later calls raise Closed.

        Args:
            grace_s: how long calls in flight may continue; those that do not end in time raise Closed.
        """
        if self._owner:
            await self._context.pool.close(grace_s)

    async def __aenter__(self) -> Self:
        self._context.pool.ensure_open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({','.join(self.endpoints)!r})"


def settings_from_url(url: str) -> dict[str, Any]:
    """The constructor's arguments for a URL."""
    parsed = parse_url(url)
    settings: dict[str, Any] = {"endpoints": parsed.endpoints, "namespace": parsed.namespace, **parsed.options}
    if parsed.user is not None:
        settings |= {"user": parsed.user, "password": parsed.password}
    if "timeout" in settings:
        try:
            settings["timeout"] = float(settings["timeout"])
        except ValueError:
            raise ConfigError("url", f"timeout={settings['timeout']!r} is not a number of seconds") from None
    return settings


def _check_consistency(consistency: str) -> None:
    if consistency not in CONSISTENCIES:
        raise ConfigError("consistency", f"{consistency!r} is not one of {', '.join(CONSISTENCIES)}")
