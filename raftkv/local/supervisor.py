"""`AsyncLocalCluster`: starts, watches, signals and stops the node processes of one cluster.

The process that runs the `AsyncLocalCluster` is called the cluster's supervisor. The *state file*, cluster.json in the
cluster's directory, stores the *layout* (the nodes and their ports) and a record that identifies the supervisor.

    async with AsyncLocalCluster(nodes=5) as cluster:
        await cluster.kill("leader")
        await cluster.wait_leader()

A *fault* is a simulated problem, such as a network partition or a full disk. The supervisor sends each node its fault
settings through a socket, the node's *fault channel*.

No node process is left behind, even after an error or Ctrl-C. Normally, `close` stops the nodes. If `close` is never
called, an `atexit` handler kills them. If the supervisor gets SIGKILL, the nodes die with it (see
`raftkv.local.lifeline`).
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import dataclasses
import fcntl
import os
import re
import sys
import tempfile
import time
import weakref
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from raftkv.common import supervisor_record
from raftkv.common.cluster_size import MEMBERS_MAX
from raftkv.common.own_files import RANDOM_SUFFIX, private_file_opener, remove_if_empty, remove_tree
from raftkv.common.stored_cluster import STATE_FILE, NodeSettings, NodeSpec
from raftkv.local import cluster_files, ports
from raftkv.local import layout as layouts
from raftkv.local.errors import (
    ClusterRunning,
    ClusterUnreachable,
    FaultsActive,
    LocalClusterError,
    NodeExited,
    NotReady,
    PortInUse,
    StateFileDamaged,
    TopologyMismatch,
    UnknownNode,
)
from raftkv.local.faults.injector import Injector
from raftkv.local.faults.kinds import Fault, make_fault
from raftkv.local.layout import Layout
from raftkv.local.process import NodeProcess
from raftkv.local.status import NoAnswer, NodeRow, NotAllowed, Probe, is_healthy, leader_of, make_rows, summarize_rows
from raftkv.local.upgrade import NODE_TIMEOUT_S, StepCallback, Upgrade

if TYPE_CHECKING:
    from raftkv._pb import maintenance_pb2
    from raftkv.client.connections.tls import TLS

NODE_COMMAND = (sys.executable, "-m", "raftkv", "node")
NODES_DEFAULT = 5
# The polling interval while waiting for the cluster to reach a state.
_POLL_S = 0.025
# The timeout of one Status call.
_STATUS_TIMEOUT_S = 0.5
# The timeout for waiting for a leader, and also for clearing the NOSPACE alarm.
_LEADER_TIMEOUT_S = 10.0
# The time that a node needs to notice that its disk has free space again.
_DISK_CHECK_S = 0.5
# The maximum number of attempts in `start`, which retries if another process takes a chosen port.
_PORT_ATTEMPTS = 3
# Temporary cluster directories are named raftkv-PID-RANDOM.
_TEMPORARY_PREFIX = "raftkv-"

# The clusters whose nodes the atexit handler kills.
_clusters_to_kill: weakref.WeakSet[AsyncLocalCluster] = weakref.WeakSet()


class AsyncLocalCluster:
    """A cluster of real node processes on this machine, for development and tests.

    Entering the block starts the nodes and waits until they serve requests. Leaving it stops them. In between, you can
    kill, pause and restart nodes, and inject faults. Methods that take a `target` accept a node name, a comma-separated
    list of names, "leader", "followers" or "all".

    This class is for asyncio. Its blocking twin is `raftkv.local.LocalCluster`.

    ```python
    async with AsyncLocalCluster(3) as cluster, raftkv.AsyncClient(cluster.endpoints) as client:
        await client.put("color", "green")
        await cluster.kill("leader")
        item = await client.get("color", timeout=30)
        assert item.text == "green"
    ```

    Args:
        nodes: the number of nodes. Defaults to the size of the existing cluster in `directory`, or five.
        directory: where the nodes store their logs and data. `close` keeps this directory, and your own files in it are
            never touched. With None, the cluster uses a temporary directory, which `close` deletes.
        base_port: the first of the nodes' consecutive ports. Each node takes a client port and then a peer port. With
            None or 0, free ports are chosen and reserved so that other local clusters do not use them.
        host: the address on which the nodes listen.
        arguments: extra arguments for every `raftkv node`.
        environment: extra environment variables for every node.
        command: the command to run instead of `python -m raftkv node`.
        tls: whether to use mutual TLS on all ports, with a throwaway CA. Defaults to the setting saved in `directory`.
    """

    def __init__(
        self,
        nodes: int | None = None,
        *,
        directory: Path | str | None = None,
        base_port: int | None = None,
        host: str = "127.0.0.1",
        arguments: Sequence[str] = (),
        environment: dict[str, str] | None = None,
        command: Sequence[str] = NODE_COMMAND,
        tls: bool | None = None,
    ) -> None:
        if nodes is not None and not 1 <= nodes <= MEMBERS_MAX:
            raise LocalClusterError(f"nodes: {nodes} is not between 1 and {MEMBERS_MAX}")
        last_port = (base_port or 0) + 2 * (nodes or NODES_DEFAULT) - 1
        if base_port and (base_port < 1 or last_port > 65535):
            raise LocalClusterError(f"base_port: {base_port} leaves no room for the nodes' ports below 65536")
        self._node_count = nodes
        self._base_port = base_port or 0
        self._directory = None if directory is None else Path(directory).expanduser().absolute()
        self._host = host
        self._arguments = tuple(arguments)
        self._environment = environment or {}
        self._tls = tls
        self._command = tuple(command)
        # The layout is None unless the cluster is started.
        self._layout: Layout | None = None
        self._processes: dict[str, NodeProcess] = {}
        self._probes: dict[str, Probe] = {}  # by node name
        # The fault injector is None until it is first needed.
        self._injector: Injector | None = None
        self._port_reservation: ports.PortReservation | None = None
        # The descriptor of the lock file in the cluster's directory.
        self._lock_fd: int | None = None
        # The nodes that had no data before this start. If the first start of a cluster fails, only their files are
        # removed.
        self._new_nodes: list[str] = []
        self._is_new_directory = False
        # The task in which `upgrade` runs.
        self._upgrade_task: asyncio.Task[Any] | None = None
        # Only the process with this pid may stop the nodes. A forked child must not.
        self._owner_pid = os.getpid()

    # ---- nodes and addresses ----

    @property
    def layout(self) -> Layout:
        """The cluster's directory and host, and the nodes' names and ports. Available after `start`."""
        if self._layout is None:
            raise LocalClusterError("the cluster has not been started")
        return self._layout

    @property
    def names(self) -> tuple[str, ...]:
        """The nodes' names: n1, n2, …"""
        return self.layout.names

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The client address (host:port) of every node, in the order of `names`."""
        return tuple(self.layout.client(node) for node in self.layout.nodes)

    @property
    def tls(self) -> TLS | None:
        """The TLS settings to pass to `Client(..., tls=...)`, or None if TLS is disabled."""
        return self.layout.client_tls()

    @property
    def directory(self) -> Path:
        """The directory of the nodes' logs and data."""
        return self.layout.directory

    def process(self, name: str) -> NodeProcess:
        """Return a node's process handle."""
        if name not in self._processes:
            raise UnknownNode(name, self.names)
        return self._processes[name]

    def endpoint(self, name: str) -> str:
        """Return a node's client address (host:port)."""
        for node in self.layout.nodes:
            if node.name == name:
                return self.layout.client(node)
        raise UnknownNode(name, self.names)

    def log(self, name: str) -> Path:
        """Return the path of a node's log file."""
        # This call raises `UnknownNode` for an invalid name.
        self.process(name)
        return self.layout.log(name)

    # ---- start and stop ----

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def start(self, *, timeout_s: float = 30.0) -> None:
        """Start all nodes at once and wait until they follow one leader.

        Raises:
            PortInUse: a required port is already in use.
            ClusterRunning: another supervisor runs a cluster in the directory.
            TopologyMismatch: the directory holds a cluster with a different node count or base port.
            NodeExited: a node exited during startup. The message includes the last line of its log.
            NotReady: the nodes did not agree on a leader in time.
            LocalClusterError: one of your files in the directory has a name that the new cluster needs.
        """
        for attempt in range(1, _PORT_ATTEMPTS + 1):
            is_new_cluster = self._prepare()
            try:
                for process in self._processes.values():
                    process.start()
                # `wait_healthy` leaves out a node that has already exited, which must fail the start too.
                self._check_alive(self.names)
                await self.wait_healthy(timeout_s=timeout_s)
                self._check_alive(self.names)
                return
            except BaseException as error:
                has_port_conflict = is_new_cluster and isinstance(error, NodeExited) and self._has_port_conflict()
                self._kill_now()
                output = self._processes[error.name].error_output() if isinstance(error, NodeExited) else ()
                self._release(remove=is_new_cluster)
                # Retry with new ports only if another process took an automatically chosen port.
                if has_port_conflict and not self._base_port and attempt < _PORT_ATTEMPTS:
                    continue
                if isinstance(error, NodeExited) and not error.log.exists():
                    raise NodeExited(error.name, error.exit_code, error.last_line, error.log, output=output) from None
                raise

    async def close(self, *, grace_s: float | None = None) -> None:
        """Stop all nodes and release ports and files. Safe to call more than once.

        In a child of os.fork(), this does nothing: the nodes belong to the parent process.

        Args:
            grace_s: the time between SIGTERM and SIGKILL. Defaults to 5 s, or to 0 s if the directory is temporary.
        """
        if self._owner_pid != os.getpid():
            return
        # End any running upgrade first, because it would restart the nodes.
        await self._end_upgrade()
        try:
            await self._stop_all(grace_s=(5.0 if self._directory else 0.0) if grace_s is None else grace_s)
        finally:
            self._kill_now()
            self._release(remove=self._directory is None)

    async def _stop_all(self, *, grace_s: float = 5.0) -> None:
        """Send SIGTERM to every node, and SIGKILL to those that still run after `grace_s`."""
        running = [process for process in self._processes.values() if process.alive]
        if grace_s > 0:
            for process in running:
                process.terminate()
            await asyncio.gather(*(process.wait_exit(grace_s) for process in running))
        for process in running:
            process.kill()
        await asyncio.gather(*(process.wait_exit(timeout_s=5.0) for process in running))

    def _kill_now(self) -> None:
        """Kill every node and reap it, without an event loop."""
        for process in self._processes.values():
            process.kill_now()

    # ---- status ----

    async def status(self, *, timeout_s: float = _STATUS_TIMEOUT_S) -> list[NodeRow]:
        """Return the status of each node. Nodes that do not respond within `timeout_s` get the role "silent"."""
        return self._make_rows(await self._fetch_statuses(timeout_s))

    def _overview(self) -> dict[str, list[dict[str, Any]]]:
        """Return the process states and active faults as a JSON-serializable dict with the keys "nodes" and "faults".

        Unlike `status`, this makes no RPCs. It is therefore cheap, but reports every node's role as "silent".
        """
        return {
            "nodes": [row.as_dict() for row in self._make_rows(statuses={})],
            "faults": [fault.as_dict() for fault in self.faults],
        }

    def _make_rows(self, statuses: dict[str, maintenance_pb2.StatusResponse | None]) -> list[NodeRow]:
        nodes = [
            (self._processes[node.name], self.layout.client(node), self.layout.peer(node)) for node in self.layout.nodes
        ]
        return make_rows(nodes, statuses)

    async def leader(self, *, timeout_s: float = _STATUS_TIMEOUT_S) -> str | None:
        """Return the leader's name, or None if no node claims leadership within `timeout_s`."""
        return leader_of(await self._fetch_statuses(timeout_s))

    async def wait_leader(self, *, timeout_s: float = 10.0, other_than: str | None = None) -> str:
        """Wait for a leader and return its name. The node named `other_than` does not count as a leader.

        Raises:
            NotReady: no such node became leader in time.
        """
        leaders: list[str] = []

        async def has_leader() -> bool:
            leader = await self.leader()
            if leader is None or leader == other_than:
                return False
            leaders.append(leader)
            return True

        await self._wait_until("led by a node", has_leader, timeout_s)
        return leaders[0]

    async def wait_healthy(self, *, timeout_s: float = 30.0) -> None:
        """Wait until every running, unpaused node responds and all follow one leader.

        Raises:
            NodeExited: one of these nodes exited during the wait.
            NotReady: these nodes did not agree on a leader in time.
            LocalClusterError: no node is running.
        """
        active_processes = [process for process in self._processes.values() if process.alive and not process.paused]
        if not active_processes:
            raise LocalClusterError("no node is running")

        async def healthy() -> bool:
            # Check with TCP connects first, which are about 100 times cheaper than gRPC calls.
            if not await self._all_listening([process.name for process in active_processes]):
                return False
            return is_healthy(
                await self._fetch_statuses(_STATUS_TIMEOUT_S, [process.name for process in active_processes])
            )

        await self._wait_until("healthy (all nodes following one leader)", healthy, timeout_s)

    # ---- signals, restarts, upgrades ----

    async def _resolve(self, target: str) -> list[str]:
        """Expand a target into a list of node names.

        For the targets `leader` and `followers`, this method waits up to 10 s for a leader, because an election may be
        in progress or the machine may be busy. It waits only while a majority of the nodes is running.

        Args:
            target: a node's name, `leader`, `followers`, `all`, or a comma-separated list of these.

        Raises:
            UnknownNode: there is no such node, or no leader.
        """
        names: list[str] = []
        for word in (part.strip() for part in target.split(",")):
            if word in ("leader", "followers"):
                leader = await self._wait_leader_or_none()
                if leader is None:
                    raise UnknownNode(word, self.names, "there is currently no leader")
                names += [leader] if word == "leader" else [name for name in self.names if name != leader]
            elif word == "all":
                names += self.names
            elif word in self._processes:
                names.append(word)
            else:
                raise UnknownNode(word, self.names, accepts_roles=True)
        return list(dict.fromkeys(names))

    async def kill(self, target: str) -> list[str]:
        """Send SIGKILL and wait for the processes to exit. Return the names of the killed nodes.

        Args:
            target: a node's name, `leader`, `followers`, `all`, or a comma-separated list of these. While a majority of
                the nodes is running, `leader` and `followers` wait up to 10 s for a leader.

        Raises:
            UnknownNode: there is no such node, or no leader.
        """
        return await self._signal_and_wait(target, NodeProcess.kill, grace_s=5.0)

    async def stop(self, target: str, *, grace_s: float = 10.0) -> list[str]:
        """Like `kill`, but send SIGTERM first, and SIGKILL only to nodes that still run after `grace_s`."""
        return await self._signal_and_wait(target, NodeProcess.terminate, grace_s)

    async def pause(self, target: str) -> list[str]:
        """Send SIGSTOP and return the names of the paused nodes. Their connections stay open but unresponsive."""
        paused = [name for name in await self._resolve(target) if self._processes[name].pause()]
        await asyncio.gather(*(self._processes[name].wait_stopped(timeout_s=5.0) for name in paused))
        return paused

    async def resume(self, target: str) -> list[str]:
        """Send SIGCONT and return the names of the signalled nodes."""
        return [name for name in await self._resolve(target) if self._processes[name].resume()]

    async def restart(
        self, target: str, *, wait: bool = True, timeout_s: float = 30.0, command: Sequence[str] | None = None
    ) -> list[str]:
        """Restart the target nodes with their existing data, and return their names.

        A paused node is stopped with SIGKILL.

        Args:
            wait: whether to wait for the restarted nodes. With active faults, wait until those nodes accept
                connections. Without faults, wait until all running nodes agree on a leader, but only if enough
                nodes are running to elect one.
            command: a new start command for these nodes. None keeps their current command.

        Raises:
            NodeExited: a node exited during startup. The message includes the last line of its log.
            NotReady: a node did not join in time.
        """
        names = await self._resolve(target)
        for name in names:
            await self._processes[name].end()
        for name in names:
            if command is not None:
                self._processes[name] = self._new_process(name, command)
            self._probes[name].close()
            await self._processes[name].start_again()
        if wait and self.faults:
            await self._wait_until("listening", lambda: self._all_listening(names), timeout_s)
        elif wait and self._is_majority_running():
            await self.wait_healthy(timeout_s=timeout_s)
        return names

    async def start_nodes(self, target: str = "all", *, timeout_s: float = 30.0) -> list[str]:
        """Start those target nodes that are down, with their existing data, and return their names.

        Running and paused nodes are left alone. This waits until the started nodes know a leader. With active faults
        or without a quorum, it waits only until they accept connections. It raises the same errors as `restart`.
        """
        # Treat `followers` as `all`, to avoid waiting for a leader. The result is the same, because only nodes that are
        # down get started, and such a node is never the leader.
        words = ["all" if word.strip() == "followers" else word for word in target.split(",")]
        names = [name for name in await self._resolve(",".join(words)) if not self._processes[name].alive]

        # This check is used instead of `wait_healthy`, which would keep waiting while an alarm is active.
        async def have_joined() -> bool:
            if not await self._all_listening(names):
                return False
            if self.faults or not self._is_majority_running():
                return True
            statuses = await self._fetch_statuses(_STATUS_TIMEOUT_S, names)
            return all(status is not None and status.leader for status in statuses.values())

        if names:
            await self.restart(",".join(names), wait=False)
            await self._wait_until("following a leader", have_joined, timeout_s)
        return names

    async def upgrade(
        self,
        command: Sequence[str] = NODE_COMMAND,
        *,
        gate_s: float = NODE_TIMEOUT_S,
        report: StepCallback = lambda step: None,
    ) -> None:
        """Perform a rolling upgrade: restart the nodes one by one with a new command, the leader last.

        SDK clients keep working throughout. If a restarted node does not rejoin and serve requests in time, or if this
        call is cancelled, the nodes are rolled back to their old command.

        Args:
            command: the new start command, such as `("/other/venv/bin/python", "-m", "raftkv", "node")`.
            gate_s: the timeout for each restarted node to serve requests and catch up.
            report: called after each step.

        Raises:
            UpgradeFailed: a node failed to serve requests. The message says why, and which version the nodes now run.
            LocalClusterError: the cluster was unhealthy before the upgrade, so nothing was changed.
        """
        if self._upgrade_task is not None:
            raise LocalClusterError("an upgrade is already in progress")
        if self.faults:
            raise FaultsActive(layouts.command_text("heal", self.directory, for_any_terminal=True))
        self._upgrade_task = asyncio.current_task()
        try:
            await Upgrade(self, command, gate_s, report).run()
        finally:
            self._upgrade_task = None

    async def _signal_and_wait(
        self, target: str, send_signal: Callable[[NodeProcess], bool], grace_s: float
    ) -> list[str]:
        signalled_names = [name for name in await self._resolve(target) if send_signal(self._processes[name])]
        for name in signalled_names:
            process = self._processes[name]
            if not await process.wait_exit(grace_s):
                process.kill()
                await process.wait_exit(timeout_s=5.0)
        return signalled_names

    # ---- faults ----

    @property
    def faults(self) -> tuple[Fault, ...]:
        """The faults that are active, oldest first."""
        return () if self._injector is None else self._injector.faults

    async def inject(self, kind: str, target: str, amount: str | float | None = None) -> Fault:
        """Inject a fault. The fault is active on return, and lasts until `heal`, even across node restarts.

        Args:
            kind: partition, cut, delay, drop, reset, slow-disk, full-disk, clock or memory.
            target: nodes, as for `kill`. Network faults also accept "n1,n2/n3" (between groups) and "n1:n2" (one
                direction).
            amount: a number, or text such as "200ms", "10%", "2x" or "64M". None selects the default for `kind`.

        Raises:
            LocalClusterError: an argument is invalid, or the nodes do not support fault injection.
        """
        fault = await make_fault(kind, target, amount, self._resolve)
        # Only a network fault has `links`, the affected (sender, receiver) pairs. For such a fault, every node must
        # support fault injection, because the first network fault reroutes all peer connections through proxies.
        injector = await self._injector_for(self.names if fault.links else fault.nodes)
        return await injector.add(fault)

    async def heal(self, id: int | None = None) -> list[Fault]:
        """Remove the fault with this id, or all faults if `id` is None. Return the removed faults.

        Killed and paused nodes are not affected. Removing the last full-disk fault also clears the NOSPACE alarm.

        Raises:
            LocalClusterError: no fault has this id, or the alarm could not be cleared. In the second case, the fault
                has still been removed.
        """
        injector = await self._injector_for(names=())
        removed_faults = await injector.remove(id)
        if "full-disk" in {fault.kind for fault in removed_faults} - {fault.kind for fault in self.faults}:
            await self._clear_space_alarms()
        return removed_faults

    async def power_cut(self, target: str) -> list[str]:
        """Simulate a power cut: let the nodes run for one second, then kill them. Return their names.

        Data that the nodes wrote to their files during that second is discarded, unless they synced it to disk.
        """
        names = [name for name in await self._resolve(target) if self._processes[name].alive]
        await (await self._injector_for(names)).cut_power(names)
        return names

    async def _injector_for(self, names: Sequence[str]) -> Injector:
        """Return the fault injector, after checking that the named nodes support fault injection."""
        for name in names:
            channel = self._processes[name].fault_channel
            # A node that supports fault injection acknowledges its settings on the fault channel before it listens for
            # clients. So if a node listens but has not acknowledged, it lacks that support.
            if not channel.has_acknowledged and await self._is_listening(name):
                channel.send_and_poll()  # updates `has_acknowledged`
                if not channel.has_acknowledged:
                    raise LocalClusterError(
                        f"{name} does not support fault injection because it runs another program than raftkv"
                    )
        self._injector = self._injector or Injector(self.layout, self.process)
        return self._injector

    async def _clear_space_alarms(self) -> None:
        deadline = time.monotonic() + _LEADER_TIMEOUT_S
        while True:
            await asyncio.sleep(_DISK_CHECK_S)
            try:
                leader = await self._wait_leader_or_none()
                if leader is None:
                    raise NoAnswer("there is no leader")
                return await self._probes[leader].clear_space_alarms(_LEADER_TIMEOUT_S)
            except NoAnswer as error:
                # The subclass NotAllowed means that the node requires authentication, so a retry would not help.
                if isinstance(error, NotAllowed) or not self._is_majority_running() or time.monotonic() > deadline:
                    raise LocalClusterError(
                        f"healed, but the NOSPACE alarm may still be active ({error}): "
                        f"`raftkv alarm disarm{self.layout.client_flags()}` clears it"
                    ) from error

    # ---- for control.py, upgrade.py and takeover.py ----

    @property
    def _upgrading(self) -> bool:
        """Whether an upgrade is in progress."""
        return self._upgrade_task is not None

    def _cancel_upgrade(self) -> bool:
        """Cancel the running upgrade, which triggers a rollback. Return False if no upgrade is running."""
        return self._upgrade_task is not None and self._upgrade_task.cancel()

    async def _end_upgrade(self) -> None:
        """Cancel the running upgrade, if any, and wait for its task to finish."""
        task = self._upgrade_task
        if task is not None and task is not asyncio.current_task():
            task.cancel()
            await asyncio.wait([task])

    def _kill_at_exit(self) -> None:
        """Make sure that the nodes are killed if this process exits without calling `close`."""
        self._owner_pid = os.getpid()
        _clusters_to_kill.add(self)

    def _announce(self, socket: str) -> None:
        """Record this process as the supervisor in the cluster's state file, cluster.json.

        `socket` is the path of the control socket on which this process accepts commands.
        """
        self.layout.save(supervisor_record.of_this_process(socket))

    def _new_process(self, name: str, command: Sequence[str]) -> NodeProcess:
        """Create, but do not start, a process that runs the named node with `command`."""
        node = next(node for node in self.layout.nodes if node.name == name)
        # `_arguments` may already contain the TLS flags, because a supervisor that takes over during an upgrade copies
        # its arguments from a running node.
        tls_flags = [flag for flag in self.layout.tls_arguments() if flag not in self._arguments]
        command_line = [*command, *self.layout.arguments(node), *tls_flags, *self._arguments]
        process = NodeProcess(name, command_line, self.layout.log(name), self._environment)
        if self._injector is not None:
            process.fault_channel.settings = self._injector.settings(name)
        return process

    async def _replace_process(self, name: str, process: NodeProcess) -> None:
        """Stop a node's process and start `process` on the same data. Do not wait for it to become ready."""
        await self.process(name).end()
        self._probes[name].close()
        self._processes[name] = process
        await process.start_again()

    def _probe(self, name: str) -> Probe:
        """Return the gRPC client for a node."""
        # This call raises `UnknownNode` for an invalid name.
        self.process(name)
        return self._probes[name]

    # ---- internal ----

    def _is_majority_running(self) -> bool:
        running = sum(process.alive and not process.paused for process in self._processes.values())
        return running > len(self._processes) // 2

    async def _wait_leader_or_none(self) -> str | None:
        """Wait for a leader and return its name. Return None on timeout, or if too few nodes run for a quorum."""
        deadline = time.monotonic() + _LEADER_TIMEOUT_S
        while True:
            leader = await self.leader()
            if leader is not None or not self._is_majority_running() or time.monotonic() >= deadline:
                return leader
            await asyncio.sleep(_POLL_S)

    async def _fetch_statuses(
        self, timeout_s: float, names: Sequence[str] | None = None
    ) -> dict[str, maintenance_pb2.StatusResponse | None]:
        """Return each named node's Status response, or None if it does not respond. `names` defaults to all nodes."""
        names = self.names if names is None else names
        running = [name for name in names if (process := self._processes[name]).alive and not process.paused]
        responses = await asyncio.gather(*(self._probes[name].status(timeout_s) for name in running))
        return dict.fromkeys(names) | dict(zip(running, responses, strict=True))

    def _check_alive(self, names: Sequence[str]) -> None:
        """Raise NodeExited if any of these nodes has exited."""
        for name in names:
            self._processes[name].check_alive()

    async def _all_listening(self, names: Sequence[str]) -> bool:
        """Return whether all these nodes accept connections. Raise NodeExited if any has exited."""
        self._check_alive(names)
        # Check one node at a time, because polling takes CPU time from the nodes that are starting.
        for name in names:
            if not await self._is_listening(name):
                return False
        return True

    async def _is_listening(self, name: str) -> bool:
        """Return whether the node accepts connections on its client port."""
        node = next(node for node in self.layout.nodes if node.name == name)
        try:
            async with asyncio.timeout(1.0):
                _, writer = await asyncio.open_connection(self._host, node.client_port)
        except OSError, TimeoutError:
            return False
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()
        return True

    async def _wait_until(
        self, state_description: str, condition: Callable[[], Awaitable[bool]], timeout_s: float
    ) -> None:
        """Poll `condition` until it returns True. Raise NotReady with `state_description` after `timeout_s`."""
        deadline = time.monotonic() + timeout_s
        while not await condition():
            if time.monotonic() >= deadline:
                statuses = await self._fetch_statuses(_STATUS_TIMEOUT_S)
                raise NotReady(state_description, timeout_s, summarize_rows(self._make_rows(statuses), statuses))
            await asyncio.sleep(_POLL_S)

    def _prepare(self) -> bool:
        """Lock the directory, reserve the ports, and create the process handles.

        Return True if the cluster is new. A failed start then deletes the files that it has created.
        """
        if self._layout is not None:
            raise LocalClusterError("the cluster is already started")
        if self._directory is None:
            _remove_temporary_directories()
            directory = Path(tempfile.mkdtemp(prefix=f"{_TEMPORARY_PREFIX}{os.getpid()}-"))
        else:
            directory = self._directory
        names = layouts.node_names(self._node_count or NODES_DEFAULT)
        check_directory(directory, names, tls=self._tls)
        self._is_new_directory = not directory.exists()
        is_new_lock = not cluster_files.has_lock_file(directory)
        self._lock_fd = take_lock(directory)
        # A node may already have data although the cluster is new, for example after a backup was restored into its
        # folder. A failed start must not delete that data.
        self._new_nodes = sorted({*names} - {*cluster_files.nodes_with_data(directory, names)})
        try:
            saved_layout, _ = layouts.read_state_file(directory)
            if saved_layout is not None:
                self._layout = saved_layout
                self._check_topology(self._layout)
                self._host = self._layout.host
                self._port_reservation = self._reserve_saved_ports(self._layout)
            else:
                self._layout = Layout(directory, self._host, self._choose_ports())
            if self._tls is not None:
                self._layout = dataclasses.replace(self._layout, tls=self._tls)
            for node in self._layout.nodes:
                self._processes[node.name] = self._new_process(node.name, self._command)
                self._probes[node.name] = Probe(self._layout.client(node), self.tls)
            # Record this process as the supervisor in the state file.
            self._layout.save(supervisor_record.of_this_process(control_socket=None))
        except BaseException:
            self._layout = None
            if self._directory is None:
                remove_tree(directory)
            elif is_new_lock and not os.path.lexists(directory / STATE_FILE):
                self._remove_first_start(directory)
            self._release(remove=False)
            raise
        self._kill_at_exit()
        return saved_layout is None

    def _check_topology(self, saved_layout: Layout) -> None:
        if self._node_count is not None and self._node_count != len(saved_layout.nodes):
            raise TopologyMismatch(saved_layout.directory, "nodes", len(saved_layout.nodes), self._node_count)
        if self._base_port and self._base_port != saved_layout.nodes[0].client_port:
            raise TopologyMismatch(
                saved_layout.directory, "base port", saved_layout.nodes[0].client_port, self._base_port
            )

    def _choose_ports(self) -> tuple[NodeSpec, ...]:
        """Reserve ports for a new cluster, and return the resulting node specifications."""
        count = self._node_count or NODES_DEFAULT
        if self._base_port:
            nodes = layouts.nodes_from_port(self._base_port, count)
            self._port_reservation = self._reserve_fixed(nodes)
            return nodes
        self._port_reservation = ports.reserve_free(2 * count, self._host)
        free_ports = iter(self._port_reservation.ports)
        return tuple(NodeSpec(f"n{i + 1}", next(free_ports), next(free_ports)) for i in range(count))

    def _reserve_saved_ports(self, layout: Layout) -> ports.PortReservation:
        """Reserve the ports of a cluster that has run before."""
        try:
            return self._reserve_fixed(layout.nodes)
        except PortInUse as error:
            raise PortInUse(error.port, error.use, error.host, directory=layout.directory) from None

    def _reserve_fixed(self, nodes: Sequence[NodeSpec]) -> ports.PortReservation:
        port_purposes = [(node.client_port, f"{node.name}, clients") for node in nodes]
        port_purposes += [(node.peer_port, f"{node.name}, peers") for node in nodes]
        return ports.reserve_fixed(port_purposes, self._host)

    def _has_port_conflict(self) -> bool:
        """Return whether any exited node has a port that is now in use by another process."""
        exited_nodes = [node for node in self.layout.nodes if not self._processes[node.name].alive]
        return any(
            not ports.is_free(port, self._host) for node in exited_nodes for port in (node.client_port, node.peer_port)
        )

    def _release(self, *, remove: bool) -> None:
        """Release connections, ports and the directory lock.

        A temporary directory is always deleted. In a user-supplied directory, the files of a failed first start are
        deleted if `remove` is true.
        """
        for probe in self._probes.values():
            probe.close()
        if self._injector is not None:
            self._injector.close()
            self._injector = None
        if self._port_reservation is not None:
            self._port_reservation.release()
        layout, self._layout, self._port_reservation = self._layout, None, None
        if layout is not None:
            if self._directory is None:
                remove_tree(layout.directory)
            elif remove:
                self._remove_first_start(layout.directory)
            elif layout.directory.exists():
                self._remove_from_state_file(layout)
        if self._lock_fd is not None:
            os.close(self._lock_fd)
            self._lock_fd = None
        self._processes, self._probes = {}, {}
        _clusters_to_kill.discard(self)

    def _remove_first_start(self, directory: Path) -> None:
        cluster_files.remove_nodes(directory, self._new_nodes)
        if self._tls:
            cluster_files.remove_certificates(directory, uses_tls=True)
        cluster_files.remove_state_and_locks(directory, layouts.LOCK_FILE)
        if self._is_new_directory:
            remove_if_empty(directory)

    def _remove_from_state_file(self, layout: Layout) -> None:
        """Remove this supervisor's record from the state file."""
        layout.save(supervisor=None)


def note_settings(cluster: AsyncLocalCluster, settings: NodeSettings) -> None:
    """Record the names of the nodes' settings in the cluster's layout.

    They are written to the state file (cluster.json) the next time that it is saved.
    """
    cluster._layout = dataclasses.replace(cluster.layout, settings=settings)


def check_directory(directory: Path, names: Sequence[str], *, tls: bool | None, for_command: bool = False) -> None:
    """Raise LocalClusterError if starting a cluster would overwrite one of the user's files. Change nothing.

    Args:
        names: the names that the nodes get if the cluster is new.
        tls: whether TLS is requested, or None to keep the setting that is saved in the directory.
        for_command: whether the cluster is started by `raftkv cluster up`, which writes additional files.
    """
    if not os.path.isdir(directory) or not os.access(directory, os.W_OK | os.X_OK):  # noqa: PTH112 - it never raises
        # The directory is missing or unusable. Later, `create_directory` creates it or reports the problem.
        return
    try:
        cluster_files.check_first_use(directory, names, for_command=for_command)
        saved_layout, _ = layouts.read_state_file(directory)
        if tls and not (saved_layout and saved_layout.tls):
            cluster_files.check_first_use_of_tls(directory)
    except PermissionError as error:
        raise LocalClusterError(f"{error.filename}: {error.strerror}; nothing was changed") from error


def remove_failed_command(directory: Path) -> None:
    """Remove the files that a failed `raftkv cluster up` has left, unless the directory holds a cluster."""
    # Ignore errors during the cleanup, so that they do not hide the error that made the start fail.
    with contextlib.suppress(LocalClusterError, OSError):
        lock = take_lock(directory)
        try:
            if not os.path.lexists(directory / STATE_FILE):
                cluster_files.remove_files_of_command(directory)
                cluster_files.remove_state_and_locks(directory, layouts.LOCK_FILE)
        finally:
            os.close(lock)


def remove_cluster(layout: Layout) -> None:
    """Delete a stopped cluster's logs and data. Delete its directory too, if nothing else is in it.

    Raises:
        ClusterUnreachable: a supervisor has locked the directory. Its nodes may still be using the data.
    """
    locks: list[int] = []
    try:
        # The directory lock alone is not enough. During an upgrade, a second supervisor runs nodes while it has locked
        # only `UPGRADE_LOCK_FILE`.
        locks.append(take_lock(layout.directory, layouts.UPGRADE_LOCK_FILE))
        locks.append(take_lock(layout.directory))
        cluster_files.remove_nodes(layout.directory, layout.names)
        cluster_files.remove_certificates(layout.directory, uses_tls=layout.tls)
        cluster_files.remove_files_of_command(layout.directory)
        cluster_files.remove_state_and_locks(layout.directory, layouts.UPGRADE_LOCK_FILE, layouts.LOCK_FILE)
        remove_if_empty(layout.directory)
    except ClusterRunning as error:
        raise ClusterUnreachable(layout.directory, error.pid) from None
    finally:
        for lock in locks:
            os.close(lock)


def take_lock(directory: Path, file: str = layouts.LOCK_FILE) -> int:
    """Lock `directory / file`, creating it if necessary. Return a descriptor that holds the lock until closed.

    Raises:
        ClusterRunning: another process has locked the file.
        LocalClusterError: the directory cannot be created or written to.
    """
    while True:
        layouts.create_directory(directory)
        try:
            descriptor = private_file_opener(directory / file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC)
        except FileNotFoundError:
            # `remove_cluster` in another process has just deleted the directory.
            continue
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(descriptor)
            supervisor = None
            with contextlib.suppress(StateFileDamaged):
                _, supervisor = layouts.read_state_file(directory)
            raise ClusterRunning(directory, supervisor["pid"] if supervisor else None) from None
        # `remove_cluster` may have deleted the file since it was opened. A lock on a deleted file is useless, so retry.
        with contextlib.suppress(FileNotFoundError):
            if os.path.samestat(os.fstat(descriptor), (directory / file).stat()):
                return descriptor
        os.close(descriptor)


def _remove_temporary_directories() -> None:
    """Remove the directories of temporary clusters whose supervisors were killed."""
    for directory in Path(tempfile.gettempdir()).glob(f"{_TEMPORARY_PREFIX}*"):
        # Match only names generated by `mkdtemp`. A directory such as raftkv-2026-12-21 may be a user's backup.
        name_match = re.fullmatch(rf"{_TEMPORARY_PREFIX}(\d{{1,9}})-{RANDOM_SUFFIX}", directory.name, re.ASCII)
        # Unlike `Path.exists`, `os.path.exists` does not raise an error for another user's directory.
        if name_match is None or not os.path.exists(directory / layouts.LOCK_FILE):  # noqa: PTH110
            continue
        try:
            # Signal 0 only checks whether the supervisor's pid exists.
            os.kill(int(name_match[1]), 0)
        except ProcessLookupError:
            if not _is_of_another_supervisor(directory, int(name_match[1])):
                remove_tree(directory)
        except OSError:
            continue


def _is_of_another_supervisor(directory: Path, pid: int) -> bool:
    """Return whether the directory holds a cluster whose state file does not name `pid` as its supervisor.

    In that case the user chose the directory, and its name only looks like that of a temporary directory.
    """
    try:
        layout, supervisor = layouts.read_state_file(directory)
    except LocalClusterError, OSError:
        return False
    return layout is not None and (supervisor or {}).get("pid") != pid


def _leave_clusters_to_parent() -> None:
    """In a forked child, close the inherited lock descriptors, and prevent the nodes from being killed at exit."""
    for cluster in list(_clusters_to_kill):
        if cluster._lock_fd is not None:
            os.close(cluster._lock_fd)
            cluster._lock_fd = None
    _clusters_to_kill.clear()


os.register_at_fork(after_in_child=_leave_clusters_to_parent)


@atexit.register
def _kill_remaining_nodes() -> None:
    for cluster in list(_clusters_to_kill):
        cluster._kill_now()
        # Drop the `Probe` objects without closing their connections to the nodes. Those connections belong to an event
        # loop, and end with the process anyway.
        cluster._probes = {}
        cluster._release(remove=False)
