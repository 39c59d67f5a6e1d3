"""A new supervisor that takes over a running cluster from the former one, by upgrading the nodes one by one.

    former     n1 n2 n3       n2 n3       n3            is asked to end
    successor             n1       n1 n2      n1 n2 n3  takes cluster.lock, the ports and the state file

So the new version's code does the upgrade and supervises the nodes afterwards. The successor needs only those
operations that every version has: status, restart, down. If an upgraded node must return to the old version,
the former supervisor starts it again. Until the takeover is complete, the state file names both supervisors, so that
commands find the one that answers.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil

from raftkv.local import layout as layouts
from raftkv.local import ports, supervisor_record
from raftkv.local.control import ask_supervisor, supervisors
from raftkv.local.errors import ClusterNotRunning, ClusterRunning, FaultsActive, LocalClusterError
from raftkv.local.layout import Layout
from raftkv.local.process import NodeProcess
from raftkv.local.status import Probe
from raftkv.local.supervisor import AsyncLocalCluster, take_lock

_DOWN_TIMEOUT_S = 10.0  # how long the former supervisor may take to end before it is killed
_POLL_S = 0.025
# `Layout.arguments` sets these for each node. All other arguments are the same for all nodes.
_NODE_OPTIONS = ("--name", "--data-dir", "--listen-client", "--listen-peer", "--initial-cluster")


class FormerSupervisor:
    """The supervisor that started the nodes, and that this process replaces.

    Args:
        supervisor: its record in the state file (supervisor_record.py).
    """

    def __init__(self, supervisor: dict[str, Any]) -> None:
        self.process = psutil.Process(supervisor["pid"])
        self._record = supervisor

    async def ask(self, operation: str, **arguments: Any) -> Any:
        """Ask this supervisor for an operation. Raises LocalClusterError if it refused or has ended."""
        try:
            return await asyncio.to_thread(ask_supervisor, self._record, operation, **arguments)
        except ConnectionError:
            raise LocalClusterError(f"the former supervisor (pid {self.process.pid}) has ended") from None

    async def has_faults(self) -> bool:
        """Whether faults are active. A version that refuses the question has none."""
        with contextlib.suppress(LocalClusterError):
            return bool(await self.ask("faults"))
        return False

    async def pid_of(self, name: str) -> int | None:
        """The process id of a node that this supervisor runs. None if the node has ended."""
        pids = {row["name"]: row["pid"] for row in await self.ask("status")}
        pid: int | None = pids[name]
        return pid

    async def end(self, successor: int | None) -> None:
        """Make this supervisor end together with its nodes. If it does not answer, kill it.

        `successor` is the pid of the supervisor that has taken the nodes over, or None if the whole cluster ends.
        """
        try:
            await self.ask("down", remove=False, successor=successor, timeout_s=_DOWN_TIMEOUT_S)
        except LocalClusterError:
            with contextlib.suppress(psutil.NoSuchProcess):
                self.process.kill()


class AdoptedProcess(NodeProcess):
    """A node that the former supervisor started. This process can send it signals, but cannot start it again."""

    def __init__(self, name: str, log: Path, pid: int | None, former: FormerSupervisor) -> None:
        super().__init__(name, (), log)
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
        """The process id, or None if the process does not run."""
        return self._process.pid if self._process is not None and self.alive else None

    @property
    def exit_code(self) -> int | None:
        """Always None: only the parent process learns the exit code."""
        return None

    def check_alive(self) -> None:
        """Raise LocalClusterError if the process has ended."""
        if not self.alive:
            raise LocalClusterError(f"node {self.name} has ended: {self.last_line()} (log: {self.log})")

    def start(self) -> None:
        """Not possible: see `start_again`."""
        raise LocalClusterError(f"{self.name} is of the former supervisor; `raftkv cluster upgrade` takes it over")

    async def start_again(self) -> None:
        """Make the former supervisor start the node again."""
        refusal = None
        try:
            await self._former.ask("restart", target=self.name)
        except LocalClusterError as error:
            # The node may run all the same: the former supervisor also reports an error if none of its own nodes leads.
            refusal = error
        pid = await self._former.pid_of(self.name)
        if pid is None:
            raise refusal or LocalClusterError(f"node {self.name} ended at once: {self.last_line()} (log: {self.log})")
        self._process = psutil.Process(pid)

    def send(self, number: int) -> bool:
        """Send a signal. False if the process has ended already."""
        if self._process is None or not self.alive:
            return False
        with contextlib.suppress(psutil.NoSuchProcess):
            self._process.send_signal(number)
            return True
        return False

    def kill_now(self) -> None:
        """Do nothing: the node belongs to another supervisor, so it does not end with this process."""


class SuccessorSupervisor(AsyncLocalCluster):
    """The new supervisor. It supervises the nodes that it has upgraded, and in the end the whole cluster.

        await successor.start()          finds the running nodes
        await successor.upgrade(...)     upgrades them; if that fails, the former supervisor keeps all nodes
        await successor.take_over()      ends the former supervisor

    Args:
        directory: the directory of a running cluster.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__(directory=directory)
        self._cluster_directory = directory
        self._former: FormerSupervisor | None = None  # None before `start`, and when the former supervisor has ended
        self._former_record: dict[str, Any] | None = None  # the former supervisor's record in the state file

    @property
    def has_nodes(self) -> bool:
        """Whether this supervisor has started a node that still runs."""
        return any(process.alive for process in self._processes.values() if not isinstance(process, AdoptedProcess))

    async def start(self, *, timeout_s: float = 30.0) -> None:
        """Find the running nodes.

        Raises:
            ClusterNotRunning: no supervisor answers for the directory.
            LocalClusterError: another upgrade is under way, or the nodes' command lines cannot be read.
        """
        layout, record = layouts.read_state_file(self._cluster_directory)
        if layout is None:
            raise ClusterNotRunning(self._cluster_directory)
        try:
            self._lock = take_lock(self._cluster_directory, layouts.UPGRADE_LOCK_FILE)
        except ClusterRunning:
            raise LocalClusterError(f"an upgrade of the cluster in {self._cluster_directory} is under way") from None
        try:
            rows, self._former = await self._find_supervisor()
            if await self._former.has_faults():
                raise FaultsActive(layouts.command_text("heal", self._cluster_directory))
            self._former_record = record
            for row in rows:
                log = layout.log(row["name"])
                self._processes[row["name"]] = AdoptedProcess(row["name"], log, row["pid"], self._former)
                self._probes[row["name"]] = Probe(row["client"], layout.client_tls())
            self._arguments = _common_arguments([row["pid"] for row in rows if row["pid"]])
            self._layout, self._host = layout, layout.host
            self.kill_at_exit()
        except BaseException:
            self.release_upgrade_lock()
            raise

    async def _find_supervisor(self) -> tuple[list[dict[str, Any]], FormerSupervisor]:
        """The status of each node, and the supervisor that reported it."""
        for supervisor in supervisors(self._cluster_directory):
            with contextlib.suppress(ConnectionError, psutil.NoSuchProcess):
                rows = await asyncio.to_thread(ask_supervisor, supervisor, "status")
                return rows, FormerSupervisor(supervisor)
        raise ClusterNotRunning(self._cluster_directory)

    def announce(self, socket: str) -> None:
        """Record this process in the state file. While the former supervisor still runs, both are recorded."""
        record = supervisor_record.of_this_process(socket)
        self.layout.save(record if self._former is None else _with_successor(self._former_record, record))

    async def take_over(self) -> None:
        """Replace the former supervisor, which has no nodes left."""
        assert self._former is not None
        await self._former.end(os.getpid())
        # Keep the upgrade lock until this process has the cluster's lock. Otherwise `cluster down --remove` could find
        # both free, and delete the data of running nodes.
        upgrade_lock, self._lock = self._lock, None
        try:
            while self._lock is None:
                try:
                    self._lock = take_lock(self._cluster_directory)
                except ClusterRunning:  # a concurrent `cluster up` holds the lock until it finds the ports in use
                    await asyncio.sleep(_POLL_S)
        finally:
            if upgrade_lock is not None:
                os.close(upgrade_lock)
        self._former, self._former_record = None, None
        self._reservation = ports.reserve_own(
            [port for node in self.layout.nodes for port in (node.client_port, node.peer_port)]
        )

    async def close(self, *, grace_s: float | None = None) -> None:
        """Stop the nodes that this supervisor has started, and release ports and files. May be called twice."""
        await self.end_upgrade()
        self._processes = {
            name: process for name, process in self._processes.items() if not isinstance(process, AdoptedProcess)
        }
        await super().close(grace_s=grace_s)

    async def end_former(self) -> None:
        """End the former supervisor with its nodes, if it still runs: the whole cluster must stop."""
        if self._former is not None:
            await self._former.end(None)
            self._former, self._former_record = None, None

    def _remove_from_state_file(self, layout: Layout) -> None:
        layout.save(self._former_record)  # if the former supervisor still runs, its record stays

    def release_upgrade_lock(self) -> None:
        """Release the lock on the upgrade, so that another upgrade can begin."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None


def _with_successor(supervisor: dict[str, Any] | None, successor: dict[str, Any]) -> dict[str, Any]:
    """The record of a supervisor with `successor` added after its last successor."""
    if not supervisor:
        return successor
    return {**supervisor, "successor": _with_successor(supervisor.get("successor"), successor)}


def _common_arguments(pids: Sequence[int]) -> tuple[str, ...]:
    """The arguments that all nodes share, which a topology file has set. Read from one of their command lines."""
    words: list[str] = []
    for pid in pids:
        with contextlib.suppress(psutil.NoSuchProcess):
            words = psutil.Process(pid).cmdline()
            break
    if "--name" not in words:
        raise LocalClusterError("the nodes' command lines cannot be read, and with them the settings they have")
    # `Layout.arguments` comes first: an option and a value for each of _NODE_OPTIONS.
    return tuple(words[words.index("--name") + 2 * len(_NODE_OPTIONS) :])
