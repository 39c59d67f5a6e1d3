"""Makes gRPC calls for CLI commands. A call goes to the cluster through the SDK, or directly to one endpoint.

Commands work with raw protobuf messages rather than the SDK's result objects, because `-o json` must print every field
that etcdctl prints. For calls to the cluster, the SDK still selects the node and retries until the deadline.

`Settings` holds the command-line options that all commands share. A `Method` describes one RPC.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import functools
import time
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

import grpc

from raftkv._pb import auth_pb2
from raftkv.cli.options import Settings
from raftkv.client import AsyncClient
from raftkv.client.calls.authenticate import NO_TOKEN_NEEDED
from raftkv.client.calls.faults import error_from_fault, fault_from_status
from raftkv.client.connections.addresses import resolve_endpoints
from raftkv.client.connections.credentials import Credentials
from raftkv.client.connections.endpoint import CHANNEL_OPTIONS
from raftkv.client.connections.login import TOKEN_HEADER, TokenMetadata
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.errors import AuthError, InvalidRequest, Overloaded, RaftkvError
from raftkv.client.methods import AUTHENTICATE, STATUS, Method, RequestT, ResponseT

T = TypeVar("T")

# Direct channels to one endpoint use the SDK's gRPC options, and ignore HTTP proxy settings in the environment.
CHANNEL_ARGUMENTS = (*CHANNEL_OPTIONS.items(), ("grpc.enable_http_proxy", 0))
_NO_TOKEN: TokenMetadata = ()  # the gRPC metadata of a call without an auth token
# (endpoint, credentials) -> the gRPC metadata that carries the auth token
_token_cache: dict[tuple[str, Credentials], TokenMetadata] = {}


def create_client(settings: Settings) -> AsyncClient:
    """Create an SDK client for the cluster configured in `settings`."""
    return AsyncClient(settings.endpoints, timeout=settings.timeout_s, **settings.tls_and_login_arguments)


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

    async def make_call() -> ResponseT:
        async with create_client(settings) as client:
            return await client.call(method, request, purpose)

    return run_coroutine(make_call())


def run_coroutine(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run the asynchronous part of a command. Ctrl-C cancels it and raises KeyboardInterrupt."""
    return _runner().run(coroutine)


@functools.cache
def _runner() -> asyncio.Runner:
    # All calls share one event loop, because grpc.aio is bound to the first loop that uses it.
    runner = asyncio.Runner()
    atexit.register(runner.close)
    return runner


def endpoint_addresses(settings: Settings) -> tuple[str, ...]:
    """Return the configured endpoints as `host:port` strings."""
    return resolve_endpoints(settings.endpoints, tls=settings.tls is not None)


def open_channel(settings: Settings, endpoint: str) -> grpc.Channel:
    """Open a synchronous gRPC channel to one endpoint."""
    if settings.tls is None:
        return grpc.insecure_channel(endpoint, options=CHANNEL_ARGUMENTS)
    options = (*CHANNEL_ARGUMENTS, *settings.tls.channel_options().items())
    return grpc.secure_channel(endpoint, settings.tls.credentials(), options=options)


def call_endpoint(
    settings: Settings, endpoint: str, method: Method[RequestT, ResponseT], request: RequestT
) -> ResponseT:
    """Make one call to one endpoint. Use this for requests that concern a specific node, such as Status.

    Raises:
        RaftkvError: the node did not respond, or rejected the request.
    """
    attempt = functools.partial(_call_with_metadata, settings, endpoint, method, request)
    if method.path == STATUS.path:
        # Try without a token first. Logging in may need a quorum, and status matters most when quorum is lost.
        with contextlib.suppress(AuthError):
            return attempt(_NO_TOKEN)
    return call_with_auth_token(settings, endpoint, attempt)


def call_with_auth_token(settings: Settings, endpoint: str, attempt: Callable[[TokenMetadata], T]) -> T:
    """Call `attempt` with the auth token metadata for `endpoint`, and return its result. `attempt` makes the RPC.

    This function logs in if no token is cached, or if the node rejects the cached token. If the user gave no
    credentials, `attempt` receives empty metadata.
    """
    credentials = settings.credentials
    if credentials is None:
        return attempt(_NO_TOKEN)
    if (endpoint, credentials) in _token_cache:
        with contextlib.suppress(AuthError):
            return attempt(_token_cache[endpoint, credentials])
    request = auth_pb2.AuthenticateRequest(name=credentials.user, password=credentials.password)
    metadata = _NO_TOKEN
    try:
        metadata = ((TOKEN_HEADER, _call_with_metadata(settings, endpoint, AUTHENTICATE, request, _NO_TOKEN).token),)
    except InvalidRequest as error:
        # The codes in `NO_TOKEN_NEEDED` mean that authentication is disabled or unsupported. Raise any other error.
        if error.code not in NO_TOKEN_NEEDED:
            raise
    _token_cache[endpoint, credentials] = metadata
    return attempt(metadata)


def _call_with_metadata(
    settings: Settings, endpoint: str, method: Method[RequestT, ResponseT], request: RequestT, metadata: TokenMetadata
) -> ResponseT:
    with open_channel(settings, endpoint) as grpc_channel:
        stub = grpc_channel.unary_unary(
            method.path, request_serializer=method.serialize, response_deserializer=method.parse
        )
        deadline = time.monotonic() + settings.timeout_s
        while True:
            try:
                response: ResponseT = stub(request, timeout=deadline - time.monotonic(), metadata=metadata)
            except grpc.RpcError as cause:
                error = to_sdk_error(cause, endpoint)
                # Give up, unless the node is overloaded and its retry-after delay ends before the deadline.
                if not isinstance(error, Overloaded) or not 0 < error.retry_after_s < deadline - time.monotonic():
                    raise error from cause
                time.sleep(error.retry_after_s)
            else:
                return response


def to_sdk_error(error: grpc.RpcError, endpoint: str) -> RaftkvError:
    """Convert a gRPC error into the corresponding SDK exception."""
    failed_call: Any = error  # at run time the error is also a grpc.Call, but its static type lacks `code` and so on
    # A *fault* is the SDK's classification of a failed RPC.
    return error_from_fault(
        fault_from_status(failed_call.code(), failed_call.details() or "", failed_call.trailing_metadata()),
        endpoint=endpoint,
        attempts=1,
    )


def query_endpoints(endpoints: Sequence[str], query: Callable[[str], T]) -> list[tuple[str, T | RaftkvError]]:
    """Call `query(endpoint)` concurrently for all endpoints. Return (endpoint, result or error) pairs."""

    def result_or_error(endpoint: str) -> T | RaftkvError:
        try:
            return query(endpoint)
        except RaftkvError as error:
            return error

    with ThreadPoolExecutor(min(32, len(endpoints))) as threads:
        return list(zip(endpoints, threads.map(result_or_error, endpoints), strict=True))
