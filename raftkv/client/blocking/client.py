"""`Client`: the blocking twin of `AsyncClient`.

    Client (any thread) --coroutine--> the one loop thread of the process --result--> Client

Each object here has an asynchronous twin: `Client` has an `AsyncClient`, and `BlockingCluster` has a `Cluster`. Each
method runs the twin's method in the loop thread, and waits for the result. One call takes 0.62 ms, and 0.51 ms with
`AsyncClient`; if 16 or more threads make calls, there is no difference. At the end of the process, the loop thread
closes the clients that were left open.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any, Self, TypeAlias

import grpc.aio

from raftkv._pb import maintenance_pb2
from raftkv.client.blocking.access import BlockingAuth, BlockingQuotas
from raftkv.client.blocking.coordination import BlockingCoordination
from raftkv.client.blocking.loop_thread import LoopThread, loop_thread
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
from raftkv.client.connections.breaker import BreakerConfig
from raftkv.client.connections.events import Hook
from raftkv.client.connections.pool import ClientStats
from raftkv.client.connections.routing import Purpose
from raftkv.client.connections.tls import TLS
from raftkv.client.keys import Text
from raftkv.client.kv import Sort
from raftkv.client.maintenance import Maintenance
from raftkv.client.methods import Method, RequestT, ResponseT
from raftkv.client.options import DEFAULT, Consistency, Default, Routing, Timeout, TimeoutArg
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
from raftkv.client.txn import Branches, Guard, TxnBuilder

BlockingTxn: TypeAlias = TxnBuilder[TxnResult]
"""What `Client.txn()` returns: like `Txn`, but `commit` returns the result itself."""


class BlockingCluster:
    """`client.cluster`; see `Cluster`."""

    __slots__ = ("_call", "_twin")

    def __init__(self, twin: Cluster, call: LoopThread) -> None:
        self._twin = twin
        self._call = call

    def members(self, *, linearizable: bool = True, timeout: TimeoutArg = DEFAULT) -> tuple[Member, ...]:
        """As `Cluster.members`."""
        return self._call(self._twin.members(linearizable=linearizable, timeout=timeout))

    def add(
        self, peer: str | Sequence[str], *, name: str = "", learner: bool = False, timeout: TimeoutArg = DEFAULT
    ) -> Member:
        """As `Cluster.add`."""
        return self._call(self._twin.add(peer, name=name, learner=learner, timeout=timeout))

    def remove(self, member: int | str, *, timeout: TimeoutArg = DEFAULT) -> tuple[Member, ...]:
        """As `Cluster.remove`."""
        return self._call(self._twin.remove(member, timeout=timeout))

    def update(
        self, member: int | str, peer: str | Sequence[str], *, timeout: TimeoutArg = DEFAULT
    ) -> tuple[Member, ...]:
        """As `Cluster.update`."""
        return self._call(self._twin.update(member, peer, timeout=timeout))

    def promote(self, member: int | str, *, timeout: TimeoutArg = DEFAULT) -> tuple[Member, ...]:
        """As `Cluster.promote`."""
        return self._call(self._twin.promote(member, timeout=timeout))

    def replace(self, member: int | str, *, timeout: TimeoutArg = DEFAULT) -> tuple[Member, ...]:
        """As `Cluster.replace`."""
        return self._call(self._twin.replace(member, timeout=timeout))

    def status(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[EndpointStatus, ...]:
        """As `Cluster.status`."""
        return self._call(self._twin.status(timeout=timeout))

    def move_leader(self, target: int | str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """As `Cluster.move_leader`."""
        self._call(self._twin.move_leader(target, timeout=timeout))


class BlockingMaintenance:
    """`client.maintenance`; see `Maintenance`."""

    __slots__ = ("_call", "_twin")

    def __init__(self, twin: Maintenance, call: LoopThread) -> None:
        self._twin = twin
        self._call = call

    def hash_kv(
        self, revision: int = 0, *, endpoint: str | None = None, timeout: TimeoutArg = DEFAULT
    ) -> tuple[HashKV, ...]:
        """As `Maintenance.hash_kv`."""
        return self._call(self._twin.hash_kv(revision, endpoint=endpoint, timeout=timeout))

    def defragment(self, *, endpoint: str | None = None, timeout: TimeoutArg = None) -> tuple[str, ...]:
        """As `Maintenance.defragment`."""
        return self._call(self._twin.defragment(endpoint=endpoint, timeout=timeout))

    def alarms(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[Alarm, ...]:
        """As `Maintenance.alarms`."""
        return self._call(self._twin.alarms(timeout=timeout))

    def disarm(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[Alarm, ...]:
        """As `Maintenance.disarm`."""
        return self._call(self._twin.disarm(timeout=timeout))

    def snapshot(self, *, endpoint: str | None = None, timeout: TimeoutArg = None) -> Iterator[bytes]:
        """As `Maintenance.snapshot`."""
        return self._call.iterate(self._twin.snapshot(endpoint=endpoint, timeout=timeout))

    def _snapshot_parts(self, endpoint: str | None, timeout: TimeoutArg) -> Iterator[maintenance_pb2.SnapshotResponse]:
        """As `Maintenance._snapshot_parts`."""
        return self._call.iterate(self._twin._snapshot_parts(endpoint, timeout))

    def save_snapshot(
        self, path: str | os.PathLike[str], *, endpoint: str | None = None, timeout: TimeoutArg = None
    ) -> SavedSnapshot:
        """As `Maintenance.save_snapshot`."""
        return self._call(self._twin.save_snapshot(path, endpoint=endpoint, timeout=timeout))


class Client(BlockingCoordination):
    """A client of a raftkv (or etcd) cluster that blocks; safe to be used from many threads at once.

    Arguments, methods, results and errors are those of `AsyncClient`. Callbacks (`event_hooks`, `state.on_change`) run
    in the loop thread, which all blocking clients of the process share. They must not use a blocking client: the thread
    would wait for itself.
    """

    _call: LoopThread  # a callable: it runs a coroutine in the loop thread and returns the result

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
        twin = AsyncClient(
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
        )
        self._use(twin, loop_thread())

    def _use(self, twin: AsyncClient, call: LoopThread) -> None:
        self._twin = twin
        self._call = call
        self.cluster = BlockingCluster(twin.cluster, call)
        self.maintenance = BlockingMaintenance(twin.maintenance, call)
        self.auth = BlockingAuth(twin.auth, call)
        self.quotas = BlockingQuotas(twin.quotas, call)
        call.clients.add(twin)

    @classmethod
    def from_url(cls, url: str, **settings: Any) -> Self:
        """As `AsyncClient.from_url`."""
        return cls(**{**settings_from_url(url), **settings})

    def with_options(
        self,
        *,
        timeout: TimeoutArg = DEFAULT,
        retry: Retry | Default | None = DEFAULT,
        namespace: Text | None = None,
        consistency: Consistency | None = None,
    ) -> Self:
        """As `AsyncClient.with_options`."""
        clone = type(self).__new__(type(self))
        twin = self._twin.with_options(timeout=timeout, retry=retry, namespace=namespace, consistency=consistency)
        clone._use(twin, self._call)
        return clone

    def __getstate__(self) -> dict[str, Any]:
        """As `AsyncClient.__getstate__`."""
        return self._twin.__getstate__()

    def __setstate__(self, settings: dict[str, Any]) -> None:
        Client.__init__(self, **settings)

    def __copy__(self) -> Self:
        """As `AsyncClient.__copy__`."""
        copied = type(self).__new__(type(self))
        copied.__setstate__(self._twin._settings())
        return copied

    def __deepcopy__(self, _: object) -> Self:
        return self.__copy__()

    @property
    def endpoints(self) -> tuple[str, ...]:
        """As `AsyncClient.endpoints`."""
        return self._twin.endpoints

    @property
    def namespace(self) -> bytes:
        """As `AsyncClient.namespace`."""
        return self._twin.namespace

    @property
    def state(self) -> Connectivity:
        """As `AsyncClient.state`."""
        return self._twin.state

    @property
    def revision(self) -> int:
        """As `AsyncClient.revision`."""
        return self._twin.revision

    def stats(self) -> ClientStats:
        """As `AsyncClient.stats`."""
        return self._twin.stats()

    def connect(self, *, timeout: TimeoutArg = DEFAULT) -> None:
        """As `AsyncClient.connect`."""
        self._call(self._twin.connect(timeout=timeout))

    def call(
        self,
        method: Method[RequestT, ResponseT],
        request: RequestT,
        purpose: Purpose = Purpose.READ,
        *,
        timeout: TimeoutArg = DEFAULT,
    ) -> ResponseT:
        """As `AsyncClient.call`."""
        return self._call(self._twin.call(method, request, purpose, timeout=timeout))

    def stream(
        self, method: Method[RequestT, ResponseT], request: RequestT, *, timeout: TimeoutArg = None
    ) -> Iterator[ResponseT]:
        """As `AsyncClient.stream`."""
        return self._call.iterate(self._twin.stream(method, request, timeout=timeout))

    def close(self, *, grace_s: float = 0.0) -> None:
        """As `AsyncClient.close`. In a forked child this does nothing: the connections are the parent's."""
        if self._call.pid in (0, os.getpid()):
            self._call(self._twin.close(grace_s=grace_s))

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
        max_staleness: float | None = None,
        min_revision: int = 0,
        timeout: TimeoutArg = DEFAULT,
    ) -> KeyValue | None:
        """As `AsyncClient.get`."""
        return self._call(
            self._twin.get(
                key,
                revision=revision,
                serializable=serializable,
                max_staleness=max_staleness,
                min_revision=min_revision,
                timeout=timeout,
            )
        )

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
        max_staleness: float | None = None,
        min_revision: int = 0,
        timeout: TimeoutArg = DEFAULT,
    ) -> RangeResult:
        """As `AsyncClient.range`."""
        return self._call(
            self._twin.range(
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
        timeout: TimeoutArg = DEFAULT,
    ) -> Iterator[KeyValue]:
        """As `AsyncClient.scan`."""
        pages = self._twin.pages(
            prefix,
            page_size=page_size,
            revision=revision,
            keys_only=keys_only,
            serializable=serializable,
            timeout=timeout,
        )
        for page in self._call.iterate(pages):
            yield from page

    def put(
        self,
        key: Text,
        value: Text,
        *,
        lease: int = 0,
        prev: bool = False,
        if_revision: int | None = None,
        if_absent: bool = False,
        ignore_value: bool = False,
        ignore_lease: bool = False,
        guards: Sequence[Guard] = (),
        timeout: TimeoutArg = DEFAULT,
    ) -> PutResult:
        """As `AsyncClient.put`."""
        return self._call(
            self._twin.put(
                key,
                value,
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

    def delete(
        self,
        key: Text,
        end: Text | None = None,
        *,
        prefix: bool = False,
        prev: bool = False,
        if_revision: int | None = None,
        guards: Sequence[Guard] = (),
        timeout: TimeoutArg = DEFAULT,
    ) -> DeleteResult:
        """As `AsyncClient.delete`."""
        return self._call(
            self._twin.delete(
                key, end, prefix=prefix, prev=prev, if_revision=if_revision, guards=guards, timeout=timeout
            )
        )

    def txn(self, *, guards: Sequence[Guard] = ()) -> BlockingTxn:
        """As `AsyncClient.txn`; `commit()` returns the result itself."""

        def send(branches: Branches, timeout: TimeoutArg) -> TxnResult:
            return self.commit(branches, guards=guards, timeout=timeout)

        return TxnBuilder(send)

    def commit(self, branches: Branches, *, guards: Sequence[Guard] = (), timeout: TimeoutArg = DEFAULT) -> TxnResult:
        """As `AsyncClient.commit`."""
        return self._call(self._twin.commit(branches, guards=guards, timeout=timeout))

    def update(
        self,
        key: Text,
        change: Callable[[KeyValue | None], Text],
        *,
        max_retries: int = 16,
        timeout: TimeoutArg = DEFAULT,
    ) -> KeyValue:
        """As `AsyncClient.update`. `change` is called in the loop thread, so it must not use a blocking client."""
        return self._call(self._twin.update(key, change, max_retries=max_retries, timeout=timeout))

    def compact(self, revision: int, *, physical: bool = False, timeout: TimeoutArg = DEFAULT) -> CompactResult:
        """As `AsyncClient.compact`."""
        return self._call(self._twin.compact(revision, physical=physical, timeout=timeout))
