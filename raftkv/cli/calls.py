"""gRPC calls that commands make: to the cluster through the SDK, or to one endpoint.

Commands use protobuf messages, not the SDK's results, because `-o json` shows every field that etcdctl shows. The SDK
still chooses the node for a call to the cluster, and retries the call until its deadline.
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
from raftkv.client.calls.faults import error_of, fault_from_status
from raftkv.client.connections.addresses import resolve_endpoints
from raftkv.client.connections.credentials import Credentials
from raftkv.client.connections.endpoint import CHANNEL_OPTIONS
from raftkv.client.connections.login import TOKEN_HEADER, TokenMetadata
from raftkv.client.connections.routing import Purpose
from raftkv.client.errors import AuthError, InvalidRequest, Overloaded, RaftkvError
from raftkv.client.methods import AUTHENTICATE, STATUS, Method, RequestT, ResponseT

T = TypeVar("T")

# For channels to one endpoint. They do not go through the proxy that the environment may name.
CHANNEL_ARGUMENTS = (*CHANNEL_OPTIONS.items(), ("grpc.enable_http_proxy", 0))
_tokens: dict[tuple[str, Credentials], TokenMetadata] = {}  # by endpoint and user


def client_of(settings: Settings) -> AsyncClient:
    """A new client of the cluster that the settings name."""
    return AsyncClient(settings.endpoints, timeout=settings.timeout_s, **settings.access)


def call(
    settings: Settings, method: Method[RequestT, ResponseT], request: RequestT, purpose: Purpose = Purpose.READ
) -> ResponseT:
    """Make one call to the cluster. Raises as the SDK does.

    `purpose` tells the SDK which nodes can answer the request, and whether the SDK may repeat it.
    """

    async def make_call() -> ResponseT:
        async with client_of(settings) as client:
            return await client.call(method, request, purpose)

    return run(make_call())


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run the asynchronous part of a command. Ctrl-C cancels it and raises KeyboardInterrupt."""
    return _runner().run(coroutine)


@functools.cache
def _runner() -> asyncio.Runner:
    # One loop for all calls of a command: grpc.aio is bound to the first loop that uses it.
    runner = asyncio.Runner()
    atexit.register(runner.close)
    return runner


def endpoints_of(settings: Settings) -> tuple[str, ...]:
    """The endpoints that the settings name, each as `host:port`."""
    return resolve_endpoints(settings.endpoints, tls=settings.tls is not None)


def channel(settings: Settings, endpoint: str) -> grpc.Channel:
    """A gRPC channel to one endpoint, for use without asyncio."""
    if settings.tls is None:
        return grpc.insecure_channel(endpoint, options=CHANNEL_ARGUMENTS)
    options = (*CHANNEL_ARGUMENTS, *settings.tls.channel_options().items())
    return grpc.secure_channel(endpoint, settings.tls.credentials(), options=options)


def call_endpoint(
    settings: Settings, endpoint: str, method: Method[RequestT, ResponseT], request: RequestT
) -> ResponseT:
    """Make one call to one endpoint. Use it for requests about a node, not about the cluster.

    Raises:
        RaftkvError: the node did not answer, or refused.
    """
    attempt = functools.partial(_call_at, settings, endpoint, method, request)
    if method.path == STATUS.path:  # a login may need a quorum, and the status is most wanted when there is none
        with contextlib.suppress(AuthError):
            return attempt(())
    return with_token(settings, endpoint, attempt)


def with_token(settings: Settings, endpoint: str, attempt: Callable[[TokenMetadata], T]) -> T:
    """Call `attempt` with the metadata for a call to one endpoint. Logs in there unless its last token is accepted."""
    credentials = settings.credentials
    if credentials is None:
        return attempt(())
    if (endpoint, credentials) in _tokens:
        with contextlib.suppress(AuthError):
            return attempt(_tokens[endpoint, credentials])
    request = auth_pb2.AuthenticateRequest(name=credentials.user, password=credentials.password)
    metadata: TokenMetadata = ()
    try:
        metadata = ((TOKEN_HEADER, _call_at(settings, endpoint, AUTHENTICATE, request, ()).token),)
    except InvalidRequest as error:
        if error.code not in NO_TOKEN_NEEDED:
            raise
    _tokens[endpoint, credentials] = metadata
    return attempt(metadata)


def _call_at(
    settings: Settings, endpoint: str, method: Method[RequestT, ResponseT], request: RequestT, metadata: TokenMetadata
) -> ResponseT:
    with channel(settings, endpoint) as grpc_channel:
        stub = grpc_channel.unary_unary(
            method.path, request_serializer=method.serialize, response_deserializer=method.parse
        )
        deadline = time.monotonic() + settings.timeout_s
        while True:  # repeated only after a pause that the node asks for
            try:
                response: ResponseT = stub(request, timeout=deadline - time.monotonic(), metadata=metadata)
            except grpc.RpcError as cause:
                error = sdk_error(cause, endpoint)
                if not isinstance(error, Overloaded) or not 0 < error.retry_after_s < deadline - time.monotonic():
                    raise error from cause
                time.sleep(error.retry_after_s)
            else:
                return response


def sdk_error(error: grpc.RpcError, endpoint: str) -> RaftkvError:
    """The SDK's error for an error that gRPC has raised."""
    # The SDK reads a gRPC status as a `fault`, and makes its errors from that.
    call: Any = error  # this object is also a grpc.Call, which its type does not say
    return error_of(
        fault_from_status(call.code(), call.details() or "", call.trailing_metadata()), endpoint=endpoint, attempts=1
    )


def ask_each(endpoints: Sequence[str], ask: Callable[[str], T]) -> list[tuple[str, T | RaftkvError]]:
    """Call `ask` for all endpoints at once. Returns each endpoint with its answer or error."""

    def answer_or_error(endpoint: str) -> T | RaftkvError:
        try:
            return ask(endpoint)
        except RaftkvError as error:
            return error

    with ThreadPoolExecutor(min(32, len(endpoints))) as threads:
        return list(zip(endpoints, threads.map(answer_or_error, endpoints), strict=True))
