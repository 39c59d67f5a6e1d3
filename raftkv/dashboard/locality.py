"""Decides whether endpoints belong to a local cluster, which the page may write to without --allow-writes.

A loopback address is not proof enough, because it may be a tunnel to a production cluster. A tunnel can even listen on
the same port as a local node, either on ::1, or on 127.0.0.1 while that node is down.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from pathlib import Path

from raftkv.local.control import ask_cluster
from raftkv.local.errors import LocalClusterError

TIMEOUT_S = 30.0


def is_local(directory: Path, endpoints: Sequence[str]) -> bool:
    """Return whether all endpoints are nodes of the local cluster in `directory`.

    The result is False if another process, such as a tunnel, listens at a node's address.
    """
    try:
        nodes = ask_cluster(directory, "overview", timeout_s=TIMEOUT_S)["nodes"]
    except LocalClusterError, OSError:
        return False
    state_by_address = {node["client"]: node["process"] for node in nodes}
    for endpoint in endpoints:
        host, _, port = endpoint.rpartition(":")
        address = f"127.0.0.1:{port}" if host == "localhost" else endpoint
        if address not in state_by_address:
            return False
        if state_by_address[address] == "exited" and _is_listening(address.rpartition(":")[0], port):
            return False
        if host == "localhost" and _is_listening("::1", port):
            return False
    return True


def _is_listening(host: str, port: str) -> bool:
    try:
        socket.create_connection((host, int(port)), TIMEOUT_S).close()
    except OSError as error:
        return isinstance(error, TimeoutError)
    return True
