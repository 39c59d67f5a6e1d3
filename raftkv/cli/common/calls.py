"""Makes calls for CLI commands through the SDK, either to the cluster or to each endpoint.

Commands work with raw protobuf messages rather than the SDK's result objects, because `-o json` must print every field
that etcdctl prints.

`call_cluster` does not import `AsyncClient`, which would add a quarter to the time of `raftkv get`.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import functools
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from raftkv._pb.maintenance_pb2 import StatusRequest, StatusResponse
from raftkv.cli.common.options import Settings
from raftkv.cli.common.several_clusters import warn_if_several
from raftkv.client.for_cli import (
    ConfigError,
    Method,
    RaftkvError,
    RequestT,
    ResponseT,
    RoutingPurpose,
    Unavailable,
    call_once,
    methods,
    resolve_endpoints,
)
from raftkv.common.early_interrupt import run_interruptibly
from raftkv.rpc.channel import READY, TRANSIENT_FAILURE

if TYPE_CHECKING:
    from raftkv.client import AsyncClient

T = TypeVar("T")


def create_client(settings: Settings) -> AsyncClient:
    """Create an SDK client for the cluster configured in `settings`."""
    from raftkv.client import AsyncClient
    from raftkv.client.for_cli import context_of

    client = AsyncClient(settings.endpoints, timeout=settings.timeout_s, **settings.tls_and_login_arguments)
    context_of(client).pool.is_default = settings.is_endpoint_default
    return client


def call_cluster(
    settings: Settings,
    method: Method[RequestT, ResponseT],
    request: RequestT,
    purpose: RoutingPurpose = RoutingPurpose.READ,
) -> ResponseT:
    """Make one call to the cluster and return the response. SDK errors propagate to the caller.

    `purpose` is the kind of request, such as a read or a write. It determines which nodes may serve the request, and
    whether the SDK may retry it.
    """
    return run_coroutine(start_call(settings, method, request, purpose))


def start_call(
    settings: Settings, method: Method[RequestT, ResponseT], request: RequestT, purpose: RoutingPurpose
) -> Coroutine[Any, Any, ResponseT]:
    """Return a coroutine that makes one call to the cluster. `call_cluster` is the blocking form."""
    arguments: dict[str, Any] = {"timeout_s": settings.timeout_s, "is_default": settings.is_endpoint_default}
    return call_once(settings.endpoints, method, request, purpose, **arguments, **settings.tls_and_login_arguments)


def run_coroutine(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run the asynchronous part of a command. Ctrl-C cancels it and raises KeyboardInterrupt."""
    return run_interruptibly(_runner().run, coroutine)


@functools.cache
def _runner() -> asyncio.Runner:
    runner = asyncio.Runner()
    atexit.register(runner.close)
    return runner


def endpoint_addresses(settings: Settings) -> tuple[str, ...]:
    """Return the configured endpoints as `host:port` strings."""
    return resolve_endpoints(settings.endpoints, tls=settings.tls is not None)


class NodeClient:
    """A client for requests to one particular node. If the node is down, it fails instead of waiting for the node."""

    def __init__(self, settings: Settings, address: str) -> None:
        from raftkv.client import AsyncClient
        from raftkv.client.for_cli import context_of

        self._timeout_s = settings.timeout_s
        self._client = AsyncClient(
            [address], timeout=settings.timeout_s, discover="none", **settings.tls_and_login_arguments
        )
        self.context = context_of(self._client)
        self.pool = self.context.pool
        # The cluster ID from the node's latest response, or 0 if there has been no response.
        self.cluster_id = 0
        self.headers: tuple[tuple[str, str], ...] = ()  # sent with each call

    async def __aenter__(self) -> NodeClient:
        self.pool.ensure_open()
        (self.endpoint,) = self.pool.endpoints
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._timeout_s):
                    while (state := self.endpoint.connectivity()) not in (READY, TRANSIENT_FAILURE):
                        await self.endpoint.wait_for_state_change(state)
            if not self.endpoint.is_ready():
                await self.endpoint.fetch_connect_error()
                reason = self.endpoint.connect_error or f"no answer within {self._timeout_s:g} s"
                raise Unavailable(f"cannot connect: {reason}", endpoint=self.endpoint.address, attempts=1)
        except BaseException:
            await self._client.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._client.close()

    async def log_in(self) -> None:
        """Log in now if the settings have a user. If this method is not called, the first request logs in."""
        await self.pool.login.ensure_logged_in(asyncio.get_running_loop().time() + self._timeout_s)

    async def call(
        self, method: Method[RequestT, ResponseT], request: RequestT, timeout_s: float | None = None
    ) -> ResponseT:
        """Make one call, by default with the command's timeout."""
        from raftkv.client.for_cli import call_endpoint

        response = await call_endpoint(
            self.context, self.endpoint, method, request, timeout_s or self._timeout_s, self.headers
        )
        self.cluster_id = response.header.cluster_id or self.cluster_id
        return response

    async def status(self) -> StatusResponse:
        """Return the node's status."""
        return await self.call(methods.STATUS, StatusRequest())


def query_endpoints(
    settings: Settings, addresses: Sequence[str], query: Callable[[NodeClient], Awaitable[T]]
) -> list[tuple[str, T | RaftkvError]]:
    """Run `query` concurrently for all addresses. Return (address, result or error) pairs.

    If the responses come from different clusters, this prints a warning.
    """
    nodes: dict[str, NodeClient] = {}

    async def result_or_error(address: str) -> tuple[str, T | RaftkvError]:
        try:
            node = nodes[address] = NodeClient(settings, address)
            async with node:
                return address, await query(node)
        except ConfigError:
            raise
        except RaftkvError as error:
            return address, error

    async def query_all() -> list[tuple[str, T | RaftkvError]]:
        return await asyncio.gather(*map(result_or_error, addresses))

    results = run_coroutine(query_all())
    warn_if_several({address: node.cluster_id for address, node in nodes.items()})
    return results
