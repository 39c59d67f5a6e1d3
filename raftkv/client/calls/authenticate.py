"""The call that exchanges a name and a password for a token. `connections.login` decides when it is made."""

from __future__ import annotations

from typing import Final

import grpc.aio

from raftkv._pb import auth_pb2
from raftkv.client.calls.retry import Retry
from raftkv.client.calls.unary import invoke
from raftkv.client.connections.credentials import Credentials
from raftkv.client.connections.pool import Pool
from raftkv.client.connections.routing import Purpose
from raftkv.client.errors import InvalidRequest
from raftkv.client.methods import AUTHENTICATE
from raftkv.client.options import Timeout
from raftkv.rpc.trailers import ERROR_TRAILER

TIMEOUT: Final = Timeout(total=15.0, attempt=1.0)  # an attempt gets longer than a read: checking a password is slow
NO_TOKEN_NEEDED: Final = ("AUTH_NOT_ENABLED", "UNIMPLEMENTED")  # error codes; the second is that of older nodes
PLACEHOLDER: Final = "none"
"""The token while authentication is off. raftkv ignores it now and refuses it once it is on, so the client logs in.
Without any token, a node would take the name in the client's certificate for the user. etcd may refuse it at once."""


async def authenticate(credentials: Credentials, pool: Pool) -> str:
    """A new token; "" if none is needed. Raises Unauthenticated, and other errors as every call."""
    request = auth_pb2.AuthenticateRequest(name=credentials.user, password=credentials.password)
    try:
        # Any node can check a password, and the followers have more time for it than the leader.
        response = await invoke(pool, AUTHENTICATE, request, purpose=Purpose.STALE_READ, timeout=TIMEOUT, retry=Retry())
    except InvalidRequest as error:
        if error.code in NO_TOKEN_NEEDED:
            return PLACEHOLDER if _is_from_raftkv(error) else ""
        raise
    return response.token


def _is_from_raftkv(error: InvalidRequest) -> bool:
    cause = error.__cause__
    return isinstance(cause, grpc.aio.AioRpcError) and ERROR_TRAILER in cause.trailing_metadata()
