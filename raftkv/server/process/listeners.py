"""Binds a node's listening ports, and defines the limits for client connections."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Sequence
from typing import Final

from raftkv.common.host_port import split_host_port
from raftkv.common.safe_messages import SafeToLog
from raftkv.rpc.limits import Limits
from raftkv.rpc.methods import MethodServer
from raftkv.rpc.server import Server
from raftkv.server.process import open_files
from raftkv.server.settings.config import NodeConfig, address_of

RECEIVE_MARGIN_BYTES: Final = 512 * 1024
"""How far a message may exceed `max_request_bytes` before the gRPC layer rejects it. etcd has the same margin."""

HEALTH_PATH: Final = "/grpc.health.v1.Health/Check"
"""Health checks are served even while the node has too many connections, so that a busy node does not appear dead."""


class BindError(SafeToLog):
    """The node cannot listen on an address.

    Attributes:
        address: `host:port`.
        field: the name of the setting that the address came from.
        reason: the system's error text.
    """

    def __init__(self, address: str, field: str, reason: str) -> None:
        super().__init__(f"cannot listen on {address} (--{field.replace('_', '-')}): {reason}")
        self.address = address
        self.field = field
        self.reason = reason


KEEPALIVE_S: Final = 60.0
"""If a client sends nothing for this long, it gets a ping."""
PING_TIMEOUT_S: Final = 20.0
"""A connection is dropped if the client does not acknowledge a ping within this time. Until then, a dead client keeps
its streams, its watches and its positions in lock queues."""


def client_limits(config: NodeConfig) -> Limits:
    """Return the limits for the connections of clients."""
    return Limits(
        message_bytes_max=config.max_request_bytes + RECEIVE_MARGIN_BYTES,
        # The HTTP/2 flow-control window of each call.
        call_window_bytes=1 << 20,
        # The flow-control window of the whole connection.
        window_bytes=16 << 20,
        calls_max=config.max_concurrent_streams,
        keepalive_s=KEEPALIVE_S,
        ping_timeout_s=PING_TIMEOUT_S,
        ping_interval_min_s=config.grpc_keepalive_min_time,
        # Write to each socket once per iteration of the event loop.
        batches_writes=True,
        # Read no further requests from a client while it leaves many responses unread.
        stops_reading_when_blocked=True,
    )


def client_server(config: NodeConfig) -> MethodServer:
    """Create the server for the client port. The caller must add services and bind it."""
    server = MethodServer(handlers={}, limits=client_limits(config))
    server.connections_max = open_files.connections_max()
    # Health checks and Status calls are served even on connections beyond `connections_max`, so that `raftkv doctor`
    # can find out what is wrong.
    status_paths = (f"/{package}.Maintenance/Status" for package in ("raftkv.v1", "etcdserverpb"))
    server.served_when_full = frozenset((HEALTH_PATH, *status_paths))
    return server


def check(address: str, field: str) -> None:
    """Check that the node could listen on an address now.

    Args:
        address: one or more comma-separated addresses.
        field: the name of the setting that the address came from.
    Raises:
        BindError: an address cannot be bound.
    """
    for single_address in map(address_of, address.split(",")):
        if reason := _bind_error(single_address):
            raise BindError(single_address, field, reason)


async def bind(
    server: Server, address: str, field: str, default_scheme: str = "https", *, is_http_only: bool = False
) -> int:
    """Bind `server` to one or more addresses.

    Args:
        server: the server, which has not started yet.
        address: one or more comma-separated addresses.
        field: the name of the setting that the address came from.
        default_scheme: applies to an address that has no scheme. The server's TLS, if any, is used unless it is "http".
        is_http_only: as in `Server.bind`.
    Returns:
        The port of the first address.
    Raises:
        BindError: an address is in use, belongs to another machine, or is not allowed.
    """
    check(address, field)
    ports = []
    for url in address.split(","):
        scheme, _, single_address = url.rpartition("://")
        try:
            is_plaintext = (scheme or default_scheme) == "http"
            ports.append(await server.bind(single_address, is_plaintext=is_plaintext, is_http_only=is_http_only))
        except OSError as error:
            raise BindError(single_address, field, error.strerror or str(error)) from error
    return ports[0]


def _bind_error(address: str) -> str:
    """Return the reason why `address` cannot be bound, or "" if it can.

    A host name such as `localhost` may have several IP addresses. It is enough if this machine has one of them.
    """
    host, port = split_host_port(address)
    try:
        address_infos = socket.getaddrinfo(host, int(port), type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except OSError as error:
        return f"{split_host_port(address, keep_brackets=True)[0]}: {error.strerror or error}"
    reasons = [_try_bind(family, sockaddr) for family, _, _, _, sockaddr in address_infos]
    for reason in reasons:
        if reason and reason not in _ADDRESS_UNAVAILABLE_ERRORS:
            return reason
    return reasons[0] if all(reasons) else ""


_ADDRESS_UNAVAILABLE_ERRORS: Final = frozenset(
    os.strerror(number) for number in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
)
"""The errors for an IP address that this machine lacks, such as ::1 without IPv6."""


def _try_bind(family: int, sockaddr: Sequence[object]) -> str:
    """Listen on `sockaddr` briefly. Return the error message, or "" on success."""
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(tuple(sockaddr))
            # With SO_REUSEADDR, a port conflict may only be reported by `listen`.
            probe.listen(1)
    except OSError as error:
        return os.strerror(error.errno) if error.errno else str(error)
    return ""
