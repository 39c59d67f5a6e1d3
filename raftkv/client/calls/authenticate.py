"""The RPC that exchanges a user name and password for an auth token. `connections.login` decides when to call it."""

from __future__ import annotations

from typing import Final

from raftkv._pb import auth_pb2
from raftkv.client.calls.retry import Retry
from raftkv.client.calls.unary import invoke
from raftkv.client.connections.credentials import Credentials
from raftkv.client.connections.pool import Pool
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.errors import InvalidRequest
from raftkv.client.methods import AUTHENTICATE
from raftkv.client.options import Timeout
from raftkv.rpc.grpc_library import grpc
from raftkv.rpc.trailers import ERROR_TRAILER

# A login has long timeouts. etcd finishes hashing a password even if the caller has given up, so retrying a slow login
# only makes it slower. Like any read, a login still moves to another node if its node does not respond to health
# probes. See also `ProbeMargin.has_lost_login`.
TIMEOUT: Final = Timeout(total=120.0, attempt=60.0)
# The error codes which mean that authentication is off. Nodes that predate authentication return UNIMPLEMENTED.
NO_TOKEN_NEEDED: Final = ("AUTH_NOT_ENABLED", "UNIMPLEMENTED")
PLACEHOLDER_TOKEN: Final = "none"
"""The dummy token sent to raftkv while authentication is off.

Nodes ignore this token until authentication is enabled. From then on they reject it, which makes the client log in.
If the client sent no token at all, a node would accept the client's TLS certificate as its identity, so the client
would never log in. Its requests would run as the certificate's user, who may not be the user in `credentials`.

The dummy token is not sent to etcd, which may reject it even while authentication is off.
"""


async def authenticate(credentials: Credentials, pool: Pool) -> str:
    """Return a new token, or "" if no token should be sent. Raise Unauthenticated if the credentials are wrong."""
    request = auth_pb2.AuthenticateRequest(name=credentials.user, password=credentials.password, allow_stale=True)
    try:
        # Any node can check a password. So the call goes to a follower, which is less busy than the leader.
        response = await invoke(
            pool, AUTHENTICATE, request, purpose=RoutingPurpose.LOGIN, timeout=TIMEOUT, retry=Retry()
        )
    except InvalidRequest as error:
        if error.code in NO_TOKEN_NEEDED:
            return PLACEHOLDER_TOKEN if _is_from_raftkv(error) else ""
        raise
    return response.token


def _is_from_raftkv(error: InvalidRequest) -> bool:
    """Return whether the error has raftkv's error trailer, which etcd never sends."""
    cause = error.__cause__
    return isinstance(cause, grpc.aio.AioRpcError) and ERROR_TRAILER in cause.trailing_metadata()
