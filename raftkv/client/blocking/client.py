"""`Client`: the blocking wrapper around `AsyncClient`.

Each class here wraps an asyncio object. All blocking clients share one background thread, the *loop thread*, which runs
an event loop. Each method runs a coroutine in that thread and waits for the result. Any thread may call these methods.

Compared with `AsyncClient`, each call costs two more thread switches: to the loop thread, and back.

An argument left at `DEFAULT` takes its value from the client's settings.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any, Self, TypeAlias

from raftkv._pb import maintenance_pb2
from raftkv.client.blocking.access import BlockingAuth, BlockingQuotas
from raftkv.client.blocking.coordination import BlockingCoordination
from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.client.blocking.twins import Wrapper
from raftkv.client.calls.retry import Retry
from raftkv.client.client import (
    DEFAULT_BREAKER,
    DEFAULT_RETRY,
    DEFAULT_TIMEOUT,
    AsyncClient,
    Connectivity,
    settings_from_url,
)
from raftkv.client.cluster import Cluster
from raftkv.client.codecs import Json
from raftkv.client.connections.breaker import BreakerConfig
from raftkv.client.connections.events import Hook
from raftkv.client.connections.pool import ClientStats
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.connections.tls import TLS
from raftkv.client.keys import LeaseArg, Text, key_list
from raftkv.client.kv import Sort
from raftkv.client.maintenance import Maintenance
from raftkv.client.methods import Method, RequestT, ResponseT
from raftkv.client.options import DEFAULT, Consistency, Default, Discovery, Duration, Routing, Timeout, TimeoutArg
from raftkv.client.results import (
    Alarm,
    CompactResult,
    DeleteResult,
    EndpointStatus,
    HashKV,
    KeyValue,
    Member,
    PutResult,
    RangeResult,
    SavedSnapshot,
    TxnResult,
)
from raftkv.client.txn import (
    Branches,  # a whole transaction: its conditions and its two lists of operations
    Guards,  # make a write fail unless the given locks are still held
    TxnBuilder,
    guards_to_keep,
)
from raftkv.rpc.grpc_library import grpc

BlockingTxn: TypeAlias = TxnBuilder[TxnResult]
"""The return type of `Client.txn()`. Its `commit` blocks and returns the result."""


class BlockingCluster(Wrapper, twin=Cluster):
    """The blocking version of `Cluster`, available as `client.cluster`."""

    __slots__ = ("_loop_thread", "_wrapped")

    def __init__(self, twin: Cluster, call: LoopThread) -> None:
        """`twin` is the asyncio object to wrap, and `call` is the loop thread that runs its methods."""
        self._wrapped = twin
        self._loop_thread = call

    def members(
        self, *, linearizable: bool = True, endpoint: str | None = None, timeout: TimeoutArg = DEFAULT
    ) -> tuple[Member, ...]:
        """See `Cluster.members`."""
        return self._loop_thread.run(
            self._wrapped.members(linearizable=linearizable, endpoint=endpoint, timeout=timeout)
        )

    def add(
        self, peer: str | Sequence[str], *, name: str = "", learner: bool = False, timeout: TimeoutArg = DEFAULT
    ) -> Member:
        """See `Cluster.add`."""
        return self._loop_thread.run(self._wrapped.add(peer, name=name, learner=learner, timeout=timeout))

    def remove(self, member: int | str, *, timeout: TimeoutArg = DEFAULT) -> tuple[Member, ...]:
        """See `Cluster.remove`."""
        return self._loop_thread.run(self._wrapped.remove(member, timeout=timeout))

    def update(
        self, member: int | str, peer: str | Sequence[str], *, timeout: TimeoutArg = DEFAULT
    ) -> tuple[Member, ...]:
        """See `Cluster.update`."""
        return self._loop_thread.run(self._wrapped.update(member, peer, timeout=timeout))

    def promote(self, member: int | str, *, timeout: TimeoutArg = DEFAULT) -> tuple[Member, ...]:
        """See `Cluster.promote`."""
        return self._loop_thread.run(self._wrapped.promote(member, timeout=timeout))

    def replace(self, member: int | str, *, timeout: TimeoutArg = DEFAULT) -> tuple[Member, ...]:
        """See `Cluster.replace`."""
        return self._loop_thread.run(self._wrapped.replace(member, timeout=timeout))

    def status(self, *, endpoint: str | None = None, timeout: TimeoutArg = DEFAULT) -> tuple[EndpointStatus, ...]:
        """See `Cluster.status`."""
        return self._loop_thread.run(self._wrapped.status(endpoint=endpoint, timeout=timeout))

    def move_leader(self, target: int | str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """See `Cluster.move_leader`."""
        self._loop_thread.run(self._wrapped.move_leader(target, timeout=timeout))


class BlockingMaintenance(Wrapper, twin=Maintenance):
    """The blocking version of `Maintenance`, available as `client.maintenance`."""

    __slots__ = ("_loop_thread", "_wrapped")

    def __init__(self, twin: Maintenance, call: LoopThread) -> None:
        """`twin` is the asyncio object to wrap, and `call` is the loop thread that runs its methods."""
        self._wrapped = twin
        self._loop_thread = call

    def hash_kv(
        self, revision: int = 0, *, endpoint: str | None = None, timeout: TimeoutArg = DEFAULT
    ) -> tuple[HashKV, ...]:
        """See `Maintenance.hash_kv`."""
        return self._loop_thread.run(self._wrapped.hash_kv(revision, endpoint=endpoint, timeout=timeout))

    def defragment(self, *, endpoint: str | None = None, timeout: TimeoutArg = None) -> tuple[str, ...]:
        """See `Maintenance.defragment`."""
        return self._loop_thread.run(self._wrapped.defragment(endpoint=endpoint, timeout=timeout))

    def alarms(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[Alarm, ...]:
        """See `Maintenance.alarms`."""
        return self._loop_thread.run(self._wrapped.alarms(timeout=timeout))

    def arm(self, alarm: Alarm, *, timeout: TimeoutArg = DEFAULT) -> None:
        """See `Maintenance.arm`."""
        self._loop_thread.run(self._wrapped.arm(alarm, timeout=timeout))

    def disarm(self, alarms: Iterable[Alarm] | None = None, *, timeout: TimeoutArg = DEFAULT) -> tuple[Alarm, ...]:
        """See `Maintenance.disarm`."""
        return self._loop_thread.run(self._wrapped.disarm(alarms, timeout=timeout))

    def snapshot(
        self, *, endpoint: str | None = None, timeout: TimeoutArg = None, compact: bool = False
    ) -> Iterator[bytes]:
        """See `Maintenance.snapshot`."""
        return self._loop_thread.iterate(self._wrapped.snapshot(endpoint=endpoint, timeout=timeout, compact=compact))

    def _snapshot_parts(
        self, endpoint: str | None, timeout: TimeoutArg, *, will_confirm: bool = False, compact: bool = False
    ) -> Iterator[maintenance_pb2.SnapshotResponse]:
        """See `Maintenance._snapshot_parts`."""
        return self._loop_thread.iterate(
            self._wrapped._snapshot_parts(endpoint, timeout, will_confirm=will_confirm, compact=compact)
        )

    def save_snapshot(
        self,
        path: str | os.PathLike[str],
        *,
        endpoint: str | None = None,
        timeout: TimeoutArg = None,
        compact: bool = False,
    ) -> SavedSnapshot:
        """See `Maintenance.save_snapshot`."""
        return self._loop_thread.run(
            self._wrapped.save_snapshot(path, endpoint=endpoint, timeout=timeout, compact=compact)
        )


class _Connectivity(Connectivity):
    """Keeps its client open, like everything else that a blocking client returns."""

    __slots__ = ("_loop_thread",)

    def __init__(self, client: AsyncClient, thread: LoopThread) -> None:
        super().__init__(client._context.pool)
        self._loop_thread = thread


class Client(BlockingCoordination, twin=AsyncClient):
    """A blocking, thread-safe client for a raftkv or etcd cluster.

    A client that is dropped is closed once nothing obtained from it is in use, and it renews no lease.

    Callbacks given in `event_hooks` or to `client.state.on_change` run in the loop thread, which all blocking clients
    of the process share. A callback must not use a blocking client, because that would deadlock the loop thread.

    See `AsyncClient`.
    """

    _loop_thread: LoopThread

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
    ) -> None:
        async_client = AsyncClient(
            endpoints,
            timeout=timeout,
            retry=retry,
            namespace=namespace,
            consistency=consistency,
            routing=routing,
            breaker=breaker,
            event_hooks=event_hooks,
            channel_options=channel_options,
            interceptors=interceptors,
            lost_after_s=lost_after_s,
            tls=tls,
            user=user,
            password=password,
            trace_ratio=trace_ratio,
            discover=discover,
        )
        self._wrap(async_client, LoopThread(async_client))

    def _wrap(self, async_client: AsyncClient, thread: LoopThread) -> None:
        self._wrapped = async_client
        self._loop_thread = thread
        self._state = _Connectivity(async_client, thread)
        self.cluster = BlockingCluster(async_client.cluster, thread)
        self.maintenance = BlockingMaintenance(async_client.maintenance, thread)
        self.auth = BlockingAuth(async_client.auth, thread)
        self.quotas = BlockingQuotas(async_client.quotas, thread)

    @classmethod
    def from_url(cls, url: str, **settings: Any) -> Self:
        """See `AsyncClient.from_url`."""
        return cls(**{**settings_from_url(url), **settings})

    def with_options(
        self,
        *,
        timeout: TimeoutArg = DEFAULT,
        retry: Retry | Default | None = DEFAULT,
        namespace: Text | None = None,
        consistency: Consistency | None = None,
    ) -> Self:
        """See `AsyncClient.with_options`."""
        clone = type(self).__new__(type(self))
        async_client = self._wrapped.with_options(
            timeout=timeout, retry=retry, namespace=namespace, consistency=consistency
        )
        clone._wrap(async_client, self._loop_thread)
        return clone

    def __getstate__(self) -> dict[str, Any]:
        """See `AsyncClient.__getstate__`."""
        return self._wrapped.__getstate__()

    def __setstate__(self, settings: dict[str, Any]) -> None:
        Client.__init__(self, **settings)

    def __copy__(self) -> Self:
        """See `AsyncClient.__copy__`."""
        copied = type(self).__new__(type(self))
        copied.__setstate__(self._wrapped._settings())
        return copied

    def __deepcopy__(self, _: object) -> Self:
        return self.__copy__()

    @property
    def async_client(self) -> AsyncClient:
        """The `AsyncClient` that this client wraps. Use it only in coroutines that `loop_thread` runs."""
        return self._wrapped

    @property
    def loop_thread(self) -> LoopThread:
        """The thread of this client's event loop. `loop_thread.run(coroutine)` returns the coroutine's result."""
        return self._loop_thread

    @property
    def endpoints(self) -> tuple[str, ...]:
        """See `AsyncClient.endpoints`."""
        return self._wrapped.endpoints

    @property
    def namespace(self) -> bytes:
        """See `AsyncClient.namespace`."""
        return self._wrapped.namespace

    @property
    def state(self) -> Connectivity:
        """Whether the client can reach its cluster: `state.current`, and `state.on_change(listener)`."""
        return self._state

    @property
    def revision(self) -> int:
        """The highest revision that this client has seen. See `AsyncClient.revision`."""
        return self._wrapped.revision

    @property
    def is_raftkv(self) -> bool:
        """Whether the cluster is known to be raftkv. False for etcd, and until a node has responded."""
        return self._wrapped.is_raftkv

    @property
    def default_timeout(self) -> Timeout:
        """The timeouts of a call that has none of its own."""
        return self._wrapped.default_timeout

    def stats(self) -> ClientStats:
        """See `AsyncClient.stats`."""
        return self._wrapped.stats()

    def connect(self, *, timeout: TimeoutArg = DEFAULT) -> None:
        """See `AsyncClient.connect`."""
        self._loop_thread.run(self._wrapped.connect(timeout=timeout))

    def call(
        self,
        method: Method[RequestT, ResponseT],
        request: RequestT,
        purpose: RoutingPurpose = RoutingPurpose.READ,
        *,
        timeout: TimeoutArg = DEFAULT,
    ) -> ResponseT:
        """See `AsyncClient.call`."""
        return self._loop_thread.run(self._wrapped.call(method, request, purpose, timeout=timeout))

    def stream(
        self, method: Method[RequestT, ResponseT], request: RequestT, *, timeout: TimeoutArg = None
    ) -> Iterator[ResponseT]:
        """See `AsyncClient.stream`."""
        return self._loop_thread.iterate(self._wrapped.stream(method, request, timeout=timeout))

    def close(self, *, grace_s: float = 0.0) -> None:
        """See `AsyncClient.close`. In a forked child this does nothing, because the parent owns the connections."""
        if not self._loop_thread.is_inherited:
            self._loop_thread.run(self._wrapped.close(grace_s=grace_s))
            self._loop_thread.forget_if_closed()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({','.join(self.endpoints)!r})"

    def get(
        self,
        key: Text,
        *,
        revision: int = 0,
        serializable: bool | None = None,
        max_staleness: Duration | None = None,
        min_revision: int = 0,
        timeout: TimeoutArg = DEFAULT,
    ) -> KeyValue | None:
        """See `AsyncClient.get`."""
        return self._loop_thread.run(
            self._wrapped.get(
                key,
                revision=revision,
                serializable=serializable,
                max_staleness=max_staleness,
                min_revision=min_revision,
                timeout=timeout,
            )
        )

    def get_many(self, keys: Iterable[Text], *, timeout: TimeoutArg = DEFAULT) -> tuple[KeyValue | None, ...]:
        """See `AsyncClient.get_many`."""
        return self._loop_thread.run(self._wrapped.get_many(key_list(keys), timeout=timeout))

    def range(
        self,
        key: Text,
        end: Text | None = None,
        *,
        prefix: bool = False,
        limit: int = 0,
        sort: Sort | None = None,
        keys_only: bool = False,
        count_only: bool = False,
        revision: int = 0,
        min_mod_revision: int = 0,
        max_mod_revision: int = 0,
        min_create_revision: int = 0,
        max_create_revision: int = 0,
        serializable: bool | None = None,
        max_staleness: Duration | None = None,
        min_revision: int = 0,
        timeout: TimeoutArg = DEFAULT,
    ) -> RangeResult:
        """See `AsyncClient.range`."""
        return self._loop_thread.run(
            self._wrapped.range(
                key,
                end,
                prefix=prefix,
                limit=limit,
                sort=sort,
                keys_only=keys_only,
                count_only=count_only,
                revision=revision,
                min_mod_revision=min_mod_revision,
                max_mod_revision=max_mod_revision,
                min_create_revision=min_create_revision,
                max_create_revision=max_create_revision,
                serializable=serializable,
                max_staleness=max_staleness,
                min_revision=min_revision,
                timeout=timeout,
            )
        )

    def scan(
        self,
        prefix: Text,
        *,
        page_size: int = 500,
        revision: int = 0,
        keys_only: bool = False,
        serializable: bool | None = None,
        max_staleness: Duration | None = None,
        min_revision: int = 0,
        timeout: TimeoutArg = DEFAULT,
    ) -> Iterator[KeyValue]:
        """See `AsyncClient.scan`."""
        pages = self._wrapped.pages(
            prefix,
            page_size=page_size,
            revision=revision,
            keys_only=keys_only,
            serializable=serializable,
            max_staleness=max_staleness,
            min_revision=min_revision,
            timeout=timeout,
        )
        for page in self._loop_thread.iterate(pages):
            yield from page

    def put(
        self,
        key: Text,
        value: Text,
        *,
        ttl: Duration | None = None,
        lease: LeaseArg = 0,
        prev: bool = False,
        if_revision: int | None = None,
        if_absent: bool = False,
        ignore_value: bool = False,
        ignore_lease: bool = False,
        guards: Guards = (),
        timeout: TimeoutArg = DEFAULT,
    ) -> PutResult:
        """See `AsyncClient.put`."""
        return self._loop_thread.run(
            self._wrapped.put(
                key,
                value,
                ttl=ttl,
                lease=lease,
                prev=prev,
                if_revision=if_revision,
                if_absent=if_absent,
                ignore_value=ignore_value,
                ignore_lease=ignore_lease,
                guards=guards,
                timeout=timeout,
            )
        )

    def put_json(
        self,
        key: Text,
        value: object,
        *,
        ttl: Duration | None = None,
        lease: LeaseArg = 0,
        if_revision: int | None = None,
        if_absent: bool = False,
        guards: Guards = (),
        timeout: TimeoutArg = DEFAULT,
    ) -> PutResult:
        """See `AsyncClient.put_json`."""
        return self.put(
            key,
            Json().dumps(value),
            ttl=ttl,
            lease=lease,
            if_revision=if_revision,
            if_absent=if_absent,
            guards=guards,
            timeout=timeout,
        )

    def delete(
        self,
        key: Text,
        end: Text | None = None,
        *,
        prefix: bool = False,
        prev: bool = False,
        if_revision: int | None = None,
        guards: Guards = (),
        timeout: TimeoutArg = DEFAULT,
    ) -> DeleteResult:
        """See `AsyncClient.delete`."""
        return self._loop_thread.run(
            self._wrapped.delete(
                key, end, prefix=prefix, prev=prev, if_revision=if_revision, guards=guards, timeout=timeout
            )
        )

    def txn(self, *, guards: Guards = ()) -> BlockingTxn:
        """See `AsyncClient.txn`. Here, `commit()` blocks and returns the result."""
        guards = guards_to_keep(guards)

        def send(branches: Branches, timeout: TimeoutArg) -> TxnResult:
            return self.commit(branches, guards=guards, timeout=timeout)

        return TxnBuilder(send)

    def commit(self, branches: Branches, *, guards: Guards = (), timeout: TimeoutArg = DEFAULT) -> TxnResult:
        """See `AsyncClient.commit`."""
        return self._loop_thread.run(self._wrapped.commit(branches, guards=guards, timeout=timeout))

    def update(
        self,
        key: Text,
        change: Callable[[KeyValue | None], Text],
        *,
        ttl: Duration | None = None,
        max_retries: int | None = None,
        guards: Guards = (),
        timeout: TimeoutArg = DEFAULT,
    ) -> KeyValue:
        """See `AsyncClient.update`. `change` is called in the loop thread, so it must not use a blocking client."""
        return self._loop_thread.run(
            self._wrapped.update(key, change, ttl=ttl, max_retries=max_retries, guards=guards, timeout=timeout)
        )

    def compact(self, revision: int, *, physical: bool = False, timeout: TimeoutArg = DEFAULT) -> CompactResult:
        """See `AsyncClient.compact`."""
        return self._loop_thread.run(self._wrapped.compact(revision, physical=physical, timeout=timeout))
