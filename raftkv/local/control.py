"""The control socket of a cluster's supervisor, for commands such as `raftkv cluster kill`.

Request and answer are one line of JSON each:

    {"op": "kill", "target": "leader"}   ->   {"ok": true, "result": ["n3"]}
                                              {"ok": false, "error": "'n9': no such node; the nodes are n1, n2, n3"}

The state file in the cluster's directory contains the path of the socket. Only the supervisor's user can open the
socket.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import socket
import tempfile
from pathlib import Path
from typing import Any, Self

from raftkv.local import layout as layouts
from raftkv.local import supervisor_record
from raftkv.local.errors import ClusterNotRunning, ClusterUnreachable, LocalClusterError
from raftkv.local.status import NodeRow
from raftkv.local.supervisor import AsyncLocalCluster

_LINE_BYTES_MAX = 1 << 20  # of a request; a longer one is refused
_SOCKET_PATH_MAX = 100  # bytes; the address of a Unix socket has room for 104 on macOS, 108 on Linux
SOCKET_FILE = "cluster.sock"


class ControlServer:
    """The supervisor's side of the control socket.

    Args:
        cluster: the cluster to control.
        socket_file: the socket's name in the cluster's directory. If that path is too long for a socket, the socket is
            created in a new temporary directory instead.
    """

    def __init__(self, cluster: AsyncLocalCluster, socket_file: str = SOCKET_FILE) -> None:
        self.cluster = cluster
        self.down_requested: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        """Resolved when a client asks to end the cluster. The result says whether to remove the cluster's data too."""
        self.successor: int | None = None
        """The pid of the supervisor that has taken the nodes over, if it asked this one to end. None otherwise."""
        self._socket_file = socket_file
        self._server: asyncio.Server | None = None
        self._path: Path | None = None
        self._handlers: set[asyncio.Task[None]] = set()  # each answers one connection
        self._operation_lock = asyncio.Lock()  # two restarts of one node must not overlap
        self._down_clients: list[asyncio.StreamWriter] = []  # they asked for the cluster's end; see `confirm_down`

    async def __aenter__(self) -> Self:
        directory = self.cluster.directory
        self._path = directory / self._socket_file
        if len(os.fsencode(self._path)) > _SOCKET_PATH_MAX:
            self._path = Path(tempfile.mkdtemp(prefix="raftkv-control-")) / self._socket_file
        self._path.unlink(missing_ok=True)
        umask = os.umask(0o177)
        try:
            self._server = await asyncio.start_unix_server(self._serve, self._path, limit=_LINE_BYTES_MAX)
        finally:
            os.umask(umask)
        self.cluster.announce(str(self._path))  # writes the path into the state file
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
        """Answer the clients that asked to end the cluster. Call this when the cluster has ended."""
        for writer in self._down_clients:
            writer.write(b'{"ok": true, "result": null}\n')
            with contextlib.suppress(OSError):
                await writer.drain()
            writer.close()

    def _remove_socket(self) -> None:
        if self._path is not None:
            self._path.unlink(missing_ok=True)
            if self._path.parent.name.startswith("raftkv-control-"):
                shutil.rmtree(self._path.parent, ignore_errors=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer the request of a new connection. Each connection has only one."""
        task = asyncio.current_task()
        assert task is not None
        self._handlers.add(task)
        try:
            try:
                request = json.loads(await reader.readline())
                if request["op"] == "down" and not self.cluster.upgrading:
                    self.successor = request.get("successor")
                    self._down_clients.append(writer)
                    if not self.down_requested.done():
                        self.down_requested.set_result(bool(request.get("remove", False)))
                    return
                answer = {"ok": True, "result": await self._execute(request)}
            except LocalClusterError as error:
                answer = {"ok": False, "error": str(error)}
            except (ValueError, KeyError, TypeError) as error:
                answer = {"ok": False, "error": f"not a request that this version understands: {error}"}
            writer.write(json.dumps(answer).encode() + b"\n")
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
            return cluster.overview()
        if operation == "faults":
            return [fault.as_dict() for fault in cluster.faults]
        if operation == "cancel-upgrade":
            return cluster.cancel_upgrade()
        if cluster.upgrading:
            raise LocalClusterError(f"an upgrade is under way: {operation} when it is done, or end it with Ctrl-C")
        async with self._operation_lock:
            return await operate(cluster, request)


async def operate(cluster: AsyncLocalCluster, request: dict[str, Any]) -> Any:
    """Carry out a request that changes processes or faults. The result is made of plain values."""
    operation, target = request["op"], str(request.get("target", ""))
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
        case "power-cut":
            return await cluster.power_cut(target)
        case "inject":
            return (await cluster.inject(request["kind"], target, request.get("amount"))).as_dict()
        case "heal":
            return [fault.as_dict() for fault in await cluster.heal(request.get("id"))]
    raise ValueError(f"op {operation!r}")


def ask(directory: Path, operation: str, *, timeout_s: float = 60.0, **arguments: Any) -> Any:
    """Ask the supervisor of the cluster in `directory` for an operation, such as "kill", and return its result.

    During an upgrade there are two supervisors. The one that does the upgrade is asked first, and the other one only if
    the first does not run.

    Raises:
        ClusterNotRunning: no supervisor runs.
        ClusterUnreachable: the supervisor runs, but does not listen on a control socket.
        LocalClusterError: the supervisor refused, with its reason.
    """
    for supervisor in supervisors(directory):
        try:
            return ask_supervisor(supervisor, operation, timeout_s=timeout_s, **arguments)
        except ConnectionError:
            continue
    _, silent_supervisor = layouts.read_state_file(directory)
    if silent_supervisor and supervisor_record.is_alive(silent_supervisor):
        raise ClusterUnreachable(directory, silent_supervisor["pid"])
    raise ClusterNotRunning(directory)


def supervisors(directory: Path) -> list[dict[str, Any]]:
    """The supervisors that the state file of `directory` names. A successor comes before its predecessor."""
    _, supervisor = layouts.read_state_file(directory)
    found: list[dict[str, Any]] = []
    while supervisor:
        if supervisor.get("socket"):
            found.insert(0, supervisor)
        supervisor = supervisor.get("successor")
    return found


def ask_supervisor(supervisor: dict[str, Any], operation: str, *, timeout_s: float = 60.0, **arguments: Any) -> Any:
    """Ask one supervisor, given by its record in the state file, for an operation.

    Raises:
        ConnectionError: the supervisor does not run.
        LocalClusterError: the supervisor refused, with its reason, or gave no answer.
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
            raise LocalClusterError(f"the supervisor gave no answer to {operation} in {timeout_s:g} s") from None
        except OSError:
            line = b""
    if not line:
        raise LocalClusterError(f"the supervisor (pid {supervisor['pid']}) ended while it worked on {operation}")
    answer = json.loads(line)
    if not answer["ok"]:
        raise LocalClusterError(answer["error"])
    return answer["result"]


def fetch_status(directory: Path) -> list[NodeRow]:
    """The status of each node of the cluster that runs in `directory`. Raises as `ask`."""
    return [NodeRow.from_dict(each) for each in ask(directory, "status")]


def running_endpoints() -> list[str]:
    """Client addresses of the cluster in the default directory; empty if none runs there. Never raises."""
    layout = running_layout()
    return [] if layout is None else [layout.client(node) for node in layout.nodes]


def running_layout() -> layouts.Layout | None:
    """The cluster in the default directory, if it runs. Never raises."""
    try:
        layout, supervisor = layouts.read_state_file(layouts.default_directory())
        if layout is None or not supervisor or not supervisor_record.is_alive(supervisor):
            return None
    except (OSError, LocalClusterError, ValueError, KeyError, TypeError, AttributeError):
        return None
    return layout
