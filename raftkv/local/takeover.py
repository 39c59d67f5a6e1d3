"""Transfers a running local cluster to a new supervisor (the parent process of the nodes) during an upgrade.

The new supervisor, called the successor, runs the new raftkv version. It stops the former supervisor's nodes one at a
time and restarts each as its own child. To roll a node back, it asks the former supervisor to restart that node.

A supervisor holds the *directory lock*, a file lock in the cluster's directory. During the upgrade, the successor holds
only a second file lock, the *upgrade lock*. Once all nodes have moved, the successor shuts down the former supervisor.
The successor then takes over the directory lock, the port reservations and the state file (cluster.json).

The former supervisor may run the last release. The successor sends it only the control socket requests "status",
"faults", "restart" and "down".

The state file holds the cluster's *layout* (its nodes and ports), and a *record* with the supervisor's pid and control
socket. Until the takeover completes, the file has records of both supervisors, so that CLI commands can reach whichever
is running.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil

from raftkv.common import supervisor_record
from raftkv.common.versions import OLDEST_PEER, is_too_old
from raftkv.local import layout as layouts
from raftkv.local import ports
from raftkv.local.control import ask_supervisor, supervisor_records
from raftkv.local.errors import ClusterNotRunning, ClusterRunning, FaultsActive, LocalClusterError
from raftkv.local.layout import Layout
from raftkv.local.process import NodeProcess
from raftkv.local.status import Probe
from raftkv.local.supervisor import AsyncLocalCluster, take_lock

# The time that the former supervisor may take to exit before it is killed.
_DOWN_TIMEOUT_S = 10.0
_STATUS_TIMEOUT_S = 2.0
_POLL_S = 0.025
# The options whose values are generated per node. All other arguments are identical on every node.
_NODE_OPTIONS = ("--name", "--data-dir", "--listen-client", "--listen-peer", "--initial-cluster")


class FormerSupervisor:
    """The supervisor that started the nodes, and that this process replaces.

    Args:
        supervisor: its record in the state file.
    """

    def __init__(self, supervisor: dict[str, Any]) -> None:
        self.process = psutil.Process(supervisor["pid"])
        self._record = supervisor

    async def ask(self, operation: str, **arguments: Any) -> Any:
        """Send a control request. Raise LocalClusterError if the supervisor rejects it or has exited."""
        try:
            return await asyncio.to_thread(ask_supervisor, self._record, operation, **arguments)
        except ConnectionError:
            raise LocalClusterError(f"the former supervisor (pid {self.process.pid}) has exited") from None

    async def pid_of(self, name: str) -> int | None:
        """Return the process id of a node that this supervisor runs, or None if the node has exited."""
        pids = {node["name"]: node["pid"] for node in await self.ask("status")}
        pid: int | None = pids[name]
        return pid

    async def shut_down(self, successor_pid: int | None) -> None:
        """Ask this supervisor to stop its nodes and exit. Kill it if the request fails.

        `successor_pid` is the pid of the supervisor that took over, or None if the whole cluster is shutting down.
        """
        try:
            await self.ask("down", successor=successor_pid, timeout_s=_DOWN_TIMEOUT_S)
        except LocalClusterError:
            with contextlib.suppress(psutil.NoSuchProcess):
                self.process.kill()


class AdoptedProcess(NodeProcess):
    """A node that is still a child of the former supervisor.

    The successor can send signals to the node, but must ask the former supervisor to start it.
    """

    def __init__(self, name: str, log: Path, pid: int | None, former: FormerSupervisor) -> None:
        super().__init__(name, command=(), log=log)
        self._former = former
        self._process = None if pid is None else psutil.Process(pid)

    @property
    def alive(self) -> bool:
        """Whether the process is running or paused."""
        try:
            return self._process is not None and self._process.status() != psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return False

    @property
    def pid(self) -> int | None:
        """The process id, or None if the process is not running."""
        return self._process.pid if self._process is not None and self.alive else None

    @property
    def exit_code(self) -> int | None:
        """Always None: only the parent process learns the exit code."""
        return None

    def check_alive(self) -> None:
        """If the process has exited, raise LocalClusterError with the last line of its log."""
        if not self.alive:
            raise LocalClusterError(f"node {self.name} has exited: {self.last_line()} (log: {self.log})")

    def start(self) -> None:
        """Always raise LocalClusterError. Use `start_again`, which goes through the former supervisor."""
        raise LocalClusterError(
            f"{self.name} belongs to the former supervisor; run `raftkv cluster upgrade` to take it over"
        )

    async def start_again(self) -> None:
        """Make the former supervisor start the node again."""
        restart_error = None
        try:
            await self._former.ask("restart", target=self.name)
        except LocalClusterError as error:
            # The node may have started despite the error. After restarting a node, the former supervisor waits for a
            # leader, but asks only its own nodes. That wait times out if the leader has already moved to the new
            # supervisor.
            restart_error = error
        pid = await self._former.pid_of(self.name)
        if pid is None:
            raise restart_error or LocalClusterError(
                f"node {self.name} exited immediately: {self.last_line()} (log: {self.log})"
            )
        self._process = psutil.Process(pid)

    def send(self, number: int) -> bool:
        """Send the signal with this number. Return False if the process has already exited."""
        if self._process is None or not self.alive:
            return False
        with contextlib.suppress(psutil.NoSuchProcess):
            self._process.send_signal(number)
            return True
        return False

    def kill_now(self) -> None:
        """Do nothing: the node belongs to another supervisor, so it must outlive this process."""


class SuccessorSupervisor(AsyncLocalCluster):
    """The new supervisor. It supervises the nodes that it has upgraded, and eventually the whole cluster.

        await successor.start()          finds the running nodes
        await successor.upgrade(...)     upgrades them; if that fails, the former supervisor keeps all nodes
        await successor.take_over(...)   shuts down the former supervisor

    Args:
        directory: the directory of a running cluster.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__(directory=directory)
        self._cluster_directory = directory
        # This is None before `start`, and after the former supervisor has exited.
        self._former: FormerSupervisor | None = None
        # The former supervisor's record in the state file.
        self._former_record: dict[str, Any] | None = None

    @property
    def has_nodes(self) -> bool:
        """Whether any node started by this supervisor is still running."""
        return any(process.alive for process in self._processes.values() if not isinstance(process, AdoptedProcess))

    async def start(self, *, timeout_s: float = 30.0) -> None:
        """Find the running nodes.

        Raises:
            ClusterNotRunning: no supervisor is running for the directory.
            LocalClusterError: another upgrade is in progress, the nodes are too old for a rolling upgrade, or their
                command lines cannot be read.
        """
        layout, record = layouts.read_state_file(self._cluster_directory)
        if layout is None:
            raise ClusterNotRunning(self._cluster_directory)
        try:
            self._lock_fd = take_lock(self._cluster_directory, layouts.UPGRADE_LOCK_FILE)
        except ClusterRunning:
            raise LocalClusterError(
                f"an upgrade of the cluster in {self._cluster_directory} is already in progress"
            ) from None
        try:
            node_statuses, self._former = await self._find_supervisor()
            self._probes = {status["name"]: Probe(status["client"], layout.client_tls()) for status in node_statuses}
            await self._refuse_old_nodes()
            if await self._former.ask("faults"):
                raise FaultsActive(layouts.command_text("heal", self._cluster_directory, for_any_terminal=True))
            self._former_record = record
            for status in node_statuses:
                name = status["name"]
                self._processes[name] = AdoptedProcess(name, layout.log(name), status["pid"], self._former)
            # The nodes that this supervisor starts get the same command-line arguments as the running nodes.
            self._arguments = _common_arguments([status["pid"] for status in node_statuses if status["pid"]])
            self._layout, self._host = layout, layout.host
            self._kill_at_exit()
        except BaseException:
            self.release_upgrade_lock()
            raise

    async def _refuse_old_nodes(self) -> None:
        """Raise LocalClusterError if a node runs a release that an upgraded node would refuse as its peer."""
        for name, probe in self._probes.items():
            status = await probe.status(_STATUS_TIMEOUT_S)
            if status is not None and is_too_old(status.raftkv_version):
                down, up = (
                    layouts.command_text(word, self._cluster_directory, for_any_terminal=True)
                    for word in ("down", "up")
                )
                raise LocalClusterError(
                    f"a rolling upgrade needs nodes of raftkv {OLDEST_PEER} or later, which {name} does not run; "
                    f"run `{down}` and then `{up}`, which keeps the data"
                )

    async def _find_supervisor(self) -> tuple[list[dict[str, Any]], FormerSupervisor]:
        """Return the status of each node, and the supervisor that reported it."""
        for supervisor in supervisor_records(self._cluster_directory):
            with contextlib.suppress(ConnectionError, psutil.NoSuchProcess):
                node_statuses = await asyncio.to_thread(ask_supervisor, supervisor, "status")
                return node_statuses, FormerSupervisor(supervisor)
        raise ClusterNotRunning(self._cluster_directory)

    def _announce(self, socket: str) -> None:
        """Add this process and its control socket to the state file.

        If the former supervisor is still running, its record stays in the file too.
        """
        record = supervisor_record.of_this_process(socket)
        self.layout.save(record if self._former is None else _with_successor(self._former_record, record))

    async def take_over(self, socket: str) -> None:
        """Replace the former supervisor, which has no nodes left, and record the control `socket` in the state file."""
        assert self._former is not None
        await self._former.shut_down(successor_pid=os.getpid())
        # `_lock_fd` changes from the upgrade lock to the directory lock. Keep the upgrade lock until the directory lock
        # is acquired. If both locks were free for a moment, `cluster down --remove` could delete the data of running
        # nodes.
        upgrade_lock, self._lock_fd = self._lock_fd, None
        try:
            while self._lock_fd is None:
                try:
                    self._lock_fd = take_lock(self._cluster_directory)
                except ClusterRunning:
                    # A concurrent `cluster up` holds the lock on the cluster's directory. That command will soon fail,
                    # as the ports are in use.
                    await asyncio.sleep(_POLL_S)
        finally:
            if upgrade_lock is not None:
                os.close(upgrade_lock)
        self._former, self._former_record = None, None
        # Reserve the nodes' ports, so that other local clusters do not choose them.
        self._port_reservation = ports.reserve_already_bound(
            [port for node in self.layout.nodes for port in (node.client_port, node.peer_port)]
        )
        self._announce(socket)

    async def close(self, *, grace_s: float | None = None) -> None:
        """Stop the nodes that this supervisor has started, and release ports and files. Safe to call repeatedly."""
        # Cancel any running upgrade, and wait for its rollback.
        await self._end_upgrade()
        self._processes = {
            name: process for name, process in self._processes.items() if not isinstance(process, AdoptedProcess)
        }
        await super().close(grace_s=grace_s)

    async def shut_down_former(self) -> None:
        """Shut down the former supervisor and its nodes, if it is still running. Used to stop the whole cluster."""
        if self._former is not None:
            await self._former.shut_down(successor_pid=None)
            self._former, self._former_record = None, None

    def _remove_from_state_file(self, layout: Layout) -> None:
        # If the former supervisor is still running, its record stays in the state file.
        layout.save(self._former_record)

    def release_upgrade_lock(self) -> None:
        """Release the lock on the upgrade, so that another upgrade can begin."""
        if self._lock_fd is not None:
            os.close(self._lock_fd)
            self._lock_fd = None


def _with_successor(supervisor: dict[str, Any] | None, successor: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of the `supervisor` record with `successor` added.

    Records form a linked list through their "successor" keys. The new record goes at the end of that list. The list
    can already have several records, because a successor that could not roll back its nodes keeps running.
    """
    if not supervisor:
        return successor
    return {**supervisor, "successor": _with_successor(supervisor.get("successor"), successor)}


def _common_arguments(pids: Sequence[int]) -> tuple[str, ...]:
    """Return the extra arguments that all nodes share, by reading the command line of a running node."""
    command_line: list[str] = []
    for pid in pids:
        with contextlib.suppress(psutil.NoSuchProcess):
            command_line = psutil.Process(pid).cmdline()
            break
    if "--name" not in command_line:
        raise LocalClusterError("cannot read the nodes' command lines, so their settings are unknown")
    # Skip the per-node options, which come first and take two words each (flag and value).
    return tuple(command_line[command_line.index("--name") + 2 * len(_NODE_OPTIONS) :])
