"""The server and client sides of a local cluster's control socket.

Commands such as `raftkv cluster kill` use this Unix socket to reach the *supervisor*, the parent process of the nodes.
A request and its response are each one line of JSON:

    {"op": "kill", "target": "leader"}   ->   {"ok": true, "result": ["n3"]}
                                              {"ok": false, "error": "'n9': no such node; the nodes are n1, n2, n3"}

A "target" is a node's name, `leader`, `followers`, `all`, or a comma-separated list of these.

The *state file* in the cluster's directory has two parts. The *layout* lists the nodes and their ports. The
*supervisor record* holds the supervisor's pid and socket path.

Only the user who runs the supervisor can open the socket.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
import tempfile
from pathlib import Path
from typing import Any, Self

from raftkv.common import supervisor_record
from raftkv.common.own_files import remove_if_empty
from raftkv.local import layout as layouts
from raftkv.local.errors import ClusterNotRunning, ClusterUnreachable, LocalClusterError
from raftkv.local.status import NodeRow, row_from_dict
from raftkv.local.supervisor import AsyncLocalCluster

_LINE_BYTES_MAX = 1 << 20  # maximum request size
# The paths of Unix sockets are limited to 104 bytes on macOS and to 108 bytes on Linux.
_SOCKET_PATH_MAX = 100
SOCKET_FILE = "cluster.sock"


class ControlServer:
    """The supervisor's side of the control socket.

    Args:
        cluster: the cluster to control.
        socket_file: the socket's name in the cluster's directory. If the full path is too long, the server creates
            the socket in a new temporary directory.
    """

    def __init__(self, cluster: AsyncLocalCluster, socket_file: str = SOCKET_FILE) -> None:
        self.cluster = cluster
        self.down_requested: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        """Resolves when a client requests shutdown. The result is True if the data should be deleted too."""
        self.successor: int | None = None
        """The pid of the new supervisor, if one has taken over the nodes during an upgrade of raftkv."""
        self._socket_file = socket_file
        self._server: asyncio.Server | None = None
        self._path: Path | None = None
        self._handlers: set[asyncio.Task[None]] = set()  # one task per connection
        # This lock runs operations one at a time, because two restarts of the same node must not overlap.
        self._operation_lock = asyncio.Lock()
        self._down_clients: list[asyncio.StreamWriter] = []  # clients waiting for `confirm_down`

    async def __aenter__(self) -> Self:
        self._directory = self.cluster.directory
        self._path = self._directory / self._socket_file
        if len(os.fsencode(self._path)) > _SOCKET_PATH_MAX:
            self._path = Path(tempfile.mkdtemp(prefix="raftkv-control-")) / self._socket_file
        self._path.unlink(missing_ok=True)
        # Create the socket with mode 0600.
        previous_umask = os.umask(0o177)
        try:
            self._server = await asyncio.start_unix_server(self._serve, self._path, limit=_LINE_BYTES_MAX)
        finally:
            os.umask(previous_umask)
        # Record this process and its socket in the state file.
        self.cluster._announce(str(self._path))
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._server is not None:
            self._server.close()
        self._remove_socket()
        for task in self._handlers:
            task.cancel()
        await asyncio.gather(*self._handlers, return_exceptions=True)

    @property
    def path(self) -> str:
        """The path of the socket."""
        return str(self._path)

    async def confirm_down(self) -> None:
        """Respond to the clients that requested shutdown. Call this after the cluster has stopped."""
        for writer in self._down_clients:
            writer.write(b'{"ok": true, "result": null}\n')
            with contextlib.suppress(OSError):
                await writer.drain()
            writer.close()

    def _remove_socket(self) -> None:
        if self._path is not None:
            self._path.unlink(missing_ok=True)
            # A socket outside the cluster's directory is in a temporary directory, which was created because the usual
            # path was too long.
            if self._path.parent != self._directory:
                remove_if_empty(self._path.parent)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handle a connection, which carries exactly one request."""
        task = asyncio.current_task()
        assert task is not None
        self._handlers.add(task)
        try:
            try:
                request = json.loads(await reader.readline())
                # "down" requests shutdown, and `confirm_down` responds to it later. During an upgrade, the request goes
                # to `_execute`, which rejects it.
                if request["op"] == "down" and not self.cluster._upgrading:
                    self.successor = request.get("successor")
                    self._down_clients.append(writer)
                    if not self.down_requested.done():
                        self.down_requested.set_result(bool(request.get("remove_own")))
                    return
                response = {"ok": True, "result": await self._execute(request)}
            except LocalClusterError as error:
                response = {"ok": False, "error": str(error)}
            except (ValueError, KeyError, TypeError) as error:
                response = {"ok": False, "error": f"this version does not understand the request: {error}"}
            writer.write(json.dumps(response).encode() + b"\n")
            with contextlib.suppress(OSError):
                await writer.drain()
            writer.close()
        finally:
            self._handlers.discard(task)

    async def _execute(self, request: dict[str, Any]) -> Any:
        cluster = self.cluster
        operation = request["op"]
        if operation == "status":
            return [row.as_dict() for row in await cluster.status()]
        if operation == "overview":
            # The overview lists the process states and the injected faults, such as partitions. Unlike "status", it
            # does not contact the nodes.
            return cluster._overview()
        if operation == "faults":
            return [fault.as_dict() for fault in cluster.faults]
        if operation == "cancel-upgrade":
            return cluster._cancel_upgrade()
        if cluster._upgrading:
            raise LocalClusterError(
                f"an upgrade is in progress; wait for it to finish or cancel it with Ctrl-C, then retry `{operation}`"
            )
        async with self._operation_lock:
            return await execute_operation(cluster, request)


async def execute_operation(cluster: AsyncLocalCluster, request: dict[str, Any]) -> Any:
    """Execute a request that controls node processes or faults, and return a JSON-serializable result."""
    operation = request["op"]
    target = str(request.get("target", ""))
    match operation:
        case "kill":
            return await cluster.kill(target)
        case "stop":
            return await cluster.stop(target)
        case "pause":
            return await cluster.pause(target)
        case "resume":
            return await cluster.resume(target)
        case "restart":
            return await cluster.restart(target, wait=request.get("wait", True))
        case "start":
            return await cluster.start_nodes(target)
        case "power-cut":
            return await cluster.power_cut(target)
        # For example, a request may have the kind "delay" and the amount "200ms".
        case "inject":
            return (await cluster.inject(request["kind"], target, request.get("amount"))).as_dict()
        case "heal":
            return [fault.as_dict() for fault in await cluster.heal(request.get("id"))]
    raise ValueError(f"op {operation!r}")


def ask_cluster(directory: Path, operation: str, *, timeout_s: float = 60.0, **arguments: Any) -> Any:
    """Run an operation, such as "kill", on the cluster in `directory`, and return the supervisor's result.

    During an upgrade, there are two supervisors. The request goes to the new supervisor, or to the old supervisor if
    the new one is unreachable.

    Raises:
        ClusterNotRunning: no supervisor is running.
        ClusterUnreachable: the supervisor runs, but does not listen on a control socket.
        LocalClusterError: the supervisor rejected the request.
    """
    for supervisor in supervisor_records(directory):
        try:
            return ask_supervisor(supervisor, operation, timeout_s=timeout_s, **arguments)
        except ConnectionError:
            continue
    _, recorded_supervisor = layouts.read_state_file(directory)
    if recorded_supervisor and supervisor_record.is_alive(recorded_supervisor):
        raise ClusterUnreachable(directory, recorded_supervisor["pid"])
    raise ClusterNotRunning(directory)


def supervisor_records(directory: Path) -> list[dict[str, Any]]:
    """Return the supervisor records from the state file, newest first. Skip records without a socket."""
    _, supervisor = layouts.read_state_file(directory)
    records: list[dict[str, Any]] = []
    while supervisor:
        if supervisor.get("socket"):
            records.insert(0, supervisor)
        # During an upgrade, the new supervisor's record is nested in the old supervisor's record.
        supervisor = supervisor.get("successor")
    return records


def ask_supervisor(supervisor: dict[str, Any], operation: str, *, timeout_s: float = 60.0, **arguments: Any) -> Any:
    """Send a request and return the result. `supervisor` is a supervisor record.

    Raises:
        ConnectionError: the supervisor is not running.
        LocalClusterError: the supervisor rejected the request or did not respond.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        connection.settimeout(timeout_s)
        try:
            connection.connect(supervisor["socket"])
        except OSError as error:
            raise ConnectionError(str(error)) from None
        try:
            connection.sendall(json.dumps({"op": operation, **arguments}).encode() + b"\n")
            with connection.makefile("rb") as lines:
                line = lines.readline()
        except TimeoutError:
            raise LocalClusterError(f"the supervisor did not respond to `{operation}` within {timeout_s:g} s") from None
        except OSError:
            line = b""
    if not line:
        raise LocalClusterError(f"the supervisor (pid {supervisor['pid']}) exited while handling `{operation}`")
    response = json.loads(line)
    if not response["ok"]:
        raise LocalClusterError(response["error"])
    return response["result"]


def fetch_status(directory: Path) -> list[NodeRow]:
    """Return the status of each node of the cluster in `directory`. Raise the same errors as `ask_cluster`."""
    return [row_from_dict(row) for row in ask_cluster(directory, "status")]
