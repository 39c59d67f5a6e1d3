"""`AsyncLocalCluster`: starts, watches, signals and stops the node processes of one cluster.

The process that does this is called the cluster's supervisor.

    async with AsyncLocalCluster(nodes=5) as cluster:
        await cluster.kill("leader")
        await cluster.wait_leader()

No node process is left behind, even after an error, Ctrl-C or SIGKILL of this process: `close` stops the nodes, an
`atexit` handler kills those that still run, and a node dies with its supervisor (`raftkv.local.lifeline`).
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import dataclasses
import fcntl
import os
import re
import shutil
import sys
import tempfile
import time
import weakref
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from raftkv.cluster_size import MEMBERS_MAX
from raftkv.local import layout as layouts
from raftkv.local import node_code, ports, supervisor_record
from raftkv.local.errors import (
    ClusterRunning,
    ClusterUnreachable,
    FaultsActive,
    LocalClusterError,
    NodeExited,
    NotReady,
    TopologyMismatch,
    UnknownNode,
)
from raftkv.local.faults.injector import Injector
from raftkv.local.faults.kinds import Fault, make_fault
from raftkv.local.layout import Layout, NodeSpec
from raftkv.local.process import NodeProcess
from raftkv.local.status import NoAnswer, NodeRow, NotAllowed, Probe, is_healthy, leader_of, make_rows, summary
from raftkv.local.upgrade import NODE_TIMEOUT_S, StepCallback, Upgrade

if TYPE_CHECKING:
    from raftkv._pb import maintenance_pb2
    from raftkv.client.connections.tls import TLS

NODE_COMMAND = (sys.executable, "-m", "raftkv", "node")
NODES_DEFAULT = 5
_POLL_S = 0.025  # pause between two looks at the nodes while something is awaited
_STATUS_TIMEOUT_S = 0.5  # of one Status call
_LEADER_TIMEOUT_S = 10.0  # how long `resolve` waits for a leader
_DISK_CHECK_S = 0.5  # a node has noticed by then that its disk has space again
_PORT_ATTEMPTS = 3  # how often `start` chooses ports, if other processes take the chosen ones
_TEMPORARY_PREFIX = "raftkv-"  # of a temporary cluster's directory; this process's pid follows

_clusters_to_kill: weakref.WeakSet[AsyncLocalCluster] = weakref.WeakSet()  # at the exit of this process


class AsyncLocalCluster:
    """A cluster of node processes on this machine.

    Args:
        nodes: the number of nodes. None means as many as the cluster in `directory` has, or five for a new cluster.
        directory: where the nodes keep logs and data. They stay there when the cluster ends. None takes a temporary
            directory, which is removed when the cluster ends.
        base_port: n1 gets this port for clients and the next for peers, n2 the next two, and so on. None or 0 takes
            free ports, which other clusters on this machine cannot take while this cluster exists.
        host: the address on which the nodes listen.
        arguments: more arguments for every `raftkv node`.
        environment: more environment variables for every node.
        command: what to run instead of `python -m raftkv node`.
        tls: whether all ports have mutual TLS, from a throw-away authority. None means as before in `directory`.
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
            raise LocalClusterError(f"nodes: {nodes} is not from 1 to {MEMBERS_MAX}")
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
        self._layout: Layout | None = None  # None unless the cluster is started
        self._processes: dict[str, NodeProcess] = {}
        self._probes: dict[str, Probe] = {}  # by node name; each calls one node
        self._injector: Injector | None = None  # None until the first fault
        self._reservation: ports.PortReservation | None = None  # of the nodes' ports
        self._lock: int | None = None  # descriptor of the locked file in the directory
        self._upgrading: asyncio.Task[Any] | None = None  # the task in which `upgrade` runs
        self.owner_pid = os.getpid()  # of the process that started the nodes; a child of os.fork() has a copy of this

    # ---- nodes and addresses ----

    @property
    def layout(self) -> Layout:
        """The cluster's directory and host, and the nodes' names and ports. Known once the cluster was started."""
        if self._layout is None:
            raise LocalClusterError("the cluster has not been started")
        return self._layout

    @property
    def names(self) -> tuple[str, ...]:
        """The nodes' names: n1, n2, …"""
        return self.layout.names

    @property
    def endpoints(self) -> tuple[str, ...]:
        """host:port of every node for clients, in the order of `names`."""
        return tuple(self.layout.client(node) for node in self.layout.nodes)

    @property
    def tls(self) -> TLS | None:
        """For `Client(cluster.endpoints, tls=cluster.tls)`. None if the cluster has no TLS."""
        return self.layout.client_tls()

    @property
    def directory(self) -> Path:
        """The directory of the nodes' logs and data."""
        return self.layout.directory

    def process(self, name: str) -> NodeProcess:
        """One node's process."""
        if name not in self._processes:
            raise UnknownNode(name, self.names)
        return self._processes[name]

    def endpoint(self, name: str) -> str:
        """host:port of one node for clients."""
        for node in self.layout.nodes:
            if node.name == name:
                return self.layout.client(node)
        raise UnknownNode(name, self.names)

    def log(self, name: str) -> Path:
        """One node's log file."""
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
            PortInUse: a port is in use. The message names the port, and what the node needs it for.
            ClusterRunning: another supervisor runs a cluster in the directory.
            TopologyMismatch: the directory holds a cluster with another number of nodes or other ports.
            NodeExited: a node ended at once. The message has the last line of its log.
            NotReady: the nodes did not agree on a leader in time.
        """
        for attempt in range(1, _PORT_ATTEMPTS + 1):
            is_new = self._prepare()
            try:
                for process in self._processes.values():
                    process.start()
                await self.wait_healthy(timeout_s=timeout_s)
                return
            except BaseException as error:
                port_taken = is_new and isinstance(error, NodeExited) and self._port_taken()
                self.kill_now()
                self._release(remove=is_new)
                # If another process took one of the chosen ports after it was checked, choose other ports.
                if not port_taken or self._base_port or attempt == _PORT_ATTEMPTS:
                    raise

    async def close(self, *, grace_s: float | None = None) -> None:
        """Stop all nodes and release ports and files. May be called twice.

        In a child of os.fork(), this does nothing: the nodes belong to the parent process.

        Args:
            grace_s: time from SIGTERM to SIGKILL. None means 5 s if the data is kept, and 0 s if it is temporary.
        """
        if self.owner_pid != os.getpid():
            return
        await self.end_upgrade()  # an upgrade that goes on would start nodes again
        try:
            await self.stop_all(grace_s=(5.0 if self._directory else 0.0) if grace_s is None else grace_s)
        finally:
            self.kill_now()
            self._release(remove=self._directory is None)

    async def stop_all(self, *, grace_s: float = 5.0) -> None:
        """Send SIGTERM to every node, and SIGKILL to those that still run after `grace_s`."""
        running = [process for process in self._processes.values() if process.alive]
        if grace_s > 0:
            for process in running:
                process.terminate()
            await asyncio.gather(*(process.wait_exit(grace_s) for process in running))
        for process in running:
            process.kill()
        await asyncio.gather(*(process.wait_exit(5.0) for process in running))

    def kill_now(self) -> None:
        """Kill every node and reap it, without an event loop."""
        for process in self._processes.values():
            process.kill_now()

    # ---- status ----

    async def status(self, *, timeout_s: float = _STATUS_TIMEOUT_S) -> list[NodeRow]:
        """The status of each node. A node that does not answer within `timeout_s` is shown as silent."""
        return self._rows(await self._statuses(timeout_s))

    def overview(self) -> dict[str, list[dict[str, Any]]]:
        """`nodes` (as `status`, but each is silent) and `faults` as plain values. It is cheap: no node is called."""
        return {"nodes": [row.as_dict() for row in self._rows({})], "faults": [each.as_dict() for each in self.faults]}

    def _rows(self, statuses: dict[str, maintenance_pb2.StatusResponse | None]) -> list[NodeRow]:
        nodes = [
            (self._processes[node.name], self.layout.client(node), self.layout.peer(node)) for node in self.layout.nodes
        ]
        return make_rows(nodes, statuses)

    async def leader(self, *, timeout_s: float = _STATUS_TIMEOUT_S) -> str | None:
        """The name of the leader, or None if no node says within `timeout_s` that it leads."""
        return leader_of(await self._statuses(timeout_s))

    async def wait_leader(self, *, timeout_s: float = 10.0, other_than: str | None = None) -> str:
        """Wait until a node other than `other_than` leads, and return its name.

        Raises:
            NotReady: no such node led in time.
        """
        leaders: list[str] = []

        async def has_leader() -> bool:
            leader = await self.leader()
            if leader is None or leader == other_than:
                return False
            leaders.append(leader)
            return True

        await self._wait("led by a node", has_leader, timeout_s)
        return leaders[0]

    async def wait_healthy(self, *, timeout_s: float = 30.0) -> None:
        """Wait until every running, unpaused node answers and all follow one leader.

        Raises:
            NodeExited: one of these nodes ended meanwhile.
            NotReady: these nodes did not agree on a leader in time.
            LocalClusterError: no node is running.
        """
        watched = [process for process in self._processes.values() if process.alive and not process.paused]
        if not watched:
            raise LocalClusterError("no node is running")

        async def healthy() -> bool:
            # First check that all nodes listen, because a plain connection costs a hundredth of a gRPC call.
            if not await self._all_listen([process.name for process in watched]):
                return False
            return is_healthy(await self._statuses(_STATUS_TIMEOUT_S, [process.name for process in watched]))

        await self._wait("healthy (all nodes following one leader)", healthy, timeout_s)

    # ---- signals, restarts, upgrades ----

    async def resolve(self, target: str) -> list[str]:
        """The names of the nodes that a target means.

        For `leader` and `followers`, this waits up to 10 s for a leader while a majority runs: an election may be under
        way, or the nodes of a busy machine may answer late.

        Args:
            target: a node's name, `leader`, `followers`, `all`, or several of these with commas.
        Raises:
            UnknownNode: there is no such node, or no leader.
        """
        names: list[str] = []
        for word in (part.strip() for part in target.split(",")):
            if word in ("leader", "followers"):
                leader = await self._await_leader()
                if leader is None:
                    raise UnknownNode(word, self.names, "no node leads now")
                names += [leader] if word == "leader" else [name for name in self.names if name != leader]
            elif word == "all":
                names += self.names
            elif word in self._processes:
                names.append(word)
            else:
                raise UnknownNode(word, self.names)
        return list(dict.fromkeys(names))

    async def kill(self, target: str) -> list[str]:
        """Send SIGKILL, and wait for the processes to end. Returns the nodes that were running."""
        return await self._end(target, NodeProcess.kill, 5.0)

    async def stop(self, target: str, *, grace_s: float = 10.0) -> list[str]:
        """Like `kill`, but send SIGTERM first, and SIGKILL only to nodes that still run after `grace_s`."""
        return await self._end(target, NodeProcess.terminate, grace_s)

    async def pause(self, target: str) -> list[str]:
        """Send SIGSTOP. A paused process keeps its connections but does not answer. Returns the paused nodes."""
        paused = [name for name in await self.resolve(target) if self._processes[name].pause()]
        await asyncio.gather(*(self._processes[name].wait_stopped(5.0) for name in paused))
        return paused

    async def resume(self, target: str) -> list[str]:
        """Send SIGCONT. Returns the nodes that got it."""
        return [name for name in await self.resolve(target) if self._processes[name].resume()]

    async def restart(
        self, target: str, *, wait: bool = True, timeout_s: float = 30.0, command: Sequence[str] | None = None
    ) -> list[str]:
        """Stop the named nodes if they run, and start them with the data they have.

        A paused node is stopped with SIGKILL.

        Args:
            wait: return only when all running nodes follow one leader. If no majority runs, there can be no leader, so
                this returns at once. While faults are active, it waits only until these nodes listen.
            command: what these nodes run from now on instead of `python -m raftkv node`. None keeps their command.

        Raises:
            NodeExited: a node ended at once. The message has the last line of its log.
            NotReady: a node did not join in time.
        """
        names = await self.resolve(target)
        for name in names:
            await self._processes[name].end()
        for name in names:
            if command is not None:
                self._processes[name] = self.new_process(name, command)
            self._probes[name].close()
            await self._processes[name].start_again()
        if wait and self.faults:
            await self._wait("listening", lambda: self._all_listen(names), timeout_s)
        elif wait and self._majority_runs():
            await self.wait_healthy(timeout_s=timeout_s)
        return names

    async def upgrade(
        self,
        command: Sequence[str] = NODE_COMMAND,
        *,
        gate_s: float = NODE_TIMEOUT_S,
        report: StepCallback = lambda step: None,
    ) -> None:
        """Restart all nodes with another command, one by one, the leader last. Users of raftkv's client do not notice.

        After each restart, the cluster must serve again, with the restarted node. If it does not, or if this call is
        cancelled, the nodes return to their old command.

        Args:
            command: what to run from now on, for instance `("/other/venv/bin/python", "-m", "raftkv", "node")`.
            gate_s: how long a node may take until it serves and has caught up.
            report: called with each step when it is done.

        Raises:
            UpgradeFailed: a node did not serve. The message says why, and what the nodes run now.
            LocalClusterError: the cluster did not serve before the upgrade; nothing was changed.
        """
        if self._upgrading is not None:
            raise LocalClusterError("an upgrade is under way already")
        if self.faults:
            raise FaultsActive(layouts.command_text("heal", self.directory))
        self._upgrading = asyncio.current_task()
        try:
            await Upgrade(self, command, gate_s, report).run()
        finally:
            self._upgrading = None

    async def _end(self, target: str, send_signal: Callable[[NodeProcess], bool], grace_s: float) -> list[str]:
        ended = [name for name in await self.resolve(target) if send_signal(self._processes[name])]
        for name in ended:
            process = self._processes[name]
            if not await process.wait_exit(grace_s):
                process.kill()
                await process.wait_exit(5.0)
        return ended

    # ---- faults ----

    @property
    def faults(self) -> tuple[Fault, ...]:
        """The faults that are active, oldest first."""
        return () if self._injector is None else self._injector.faults

    async def inject(self, kind: str, target: str, amount: str | float | None = None) -> Fault:
        """Begin a fault. It is in force on return, and lasts until `heal`, also if its nodes restart.

        Args:
            kind: partition, cut, delay, drop, reset, slow-disk, full-disk, clock or memory.
            target: nodes as for `resolve`. For the network also "n1,n2/n3" (between groups) or "n1:n2" (one way).
            amount: such as "200ms", "10%", "2x" or "64M", or a number. None takes the kind's default.
        Raises:
            LocalClusterError: an argument is wrong, or the nodes run a program that takes no faults.
        """
        fault = await make_fault(kind, target, amount, self.resolve)
        injector = await self._injector_for(self.names if fault.links else fault.nodes)
        return await injector.add(fault)

    async def heal(self, id: int | None = None) -> list[Fault]:
        """End the fault with this id, or all faults, and return them. Killed and paused nodes stay as they are.

        The end of the last full disk also clears the alarm NOSPACE.

        Raises:
            LocalClusterError: there is no such fault; or the faults have ended, but the alarm stays.
        """
        ended = await (await self._injector_for(())).remove(id)
        if "full-disk" in {fault.kind for fault in ended} - {fault.kind for fault in self.faults}:
            await self._clear_space_alarms()
        return ended

    async def power_cut(self, target: str) -> list[str]:
        """Kill nodes a second from now, and undo what they wrote in that second without a sync. Returns the nodes."""
        names = [name for name in await self.resolve(target) if self._processes[name].alive]
        await (await self._injector_for(names)).cut_power(names)
        return names

    async def _injector_for(self, names: Sequence[str]) -> Injector:
        """The injector, if these nodes can take faults."""
        for name in names:
            channel = self._processes[name].fault_channel
            # The library answers before its node listens.
            if not channel.has_answered and await self._listens(name):
                channel.deliver()
                if not channel.has_answered:
                    raise LocalClusterError(f"{name} runs an older raftkv or another program, which takes no faults")
        self._injector = self._injector or Injector(self.layout, self.process)
        return self._injector

    async def _clear_space_alarms(self) -> None:
        deadline = time.monotonic() + _LEADER_TIMEOUT_S
        while True:
            await asyncio.sleep(_DISK_CHECK_S)
            try:
                leader = await self._await_leader()
                if leader is None:
                    raise NoAnswer("no node leads")
                return await self._probes[leader].clear_space_alarms(_LEADER_TIMEOUT_S)
            except NoAnswer as error:
                if isinstance(error, NotAllowed) or not self._majority_runs() or time.monotonic() > deadline:
                    raise LocalClusterError(
                        f"healed, but the alarm NOSPACE may still be active ({error}): `raftkv alarm disarm` clears it"
                    ) from error

    # ---- for control.py, upgrade.py and takeover.py ----

    @property
    def upgrading(self) -> bool:
        """Whether an upgrade is under way."""
        return self._upgrading is not None

    def cancel_upgrade(self) -> bool:
        """Cancel the upgrade that is under way: its nodes return to their old command. False if there is none."""
        return self._upgrading is not None and self._upgrading.cancel()

    async def end_upgrade(self) -> None:
        """Cancel the upgrade that is under way, if there is one, and wait until it has ended."""
        task = self._upgrading
        if task is not None and task is not asyncio.current_task():
            task.cancel()
            await asyncio.wait([task])

    def kill_at_exit(self) -> None:
        """Make sure that the nodes are killed if this process ends without `close`."""
        self.owner_pid = os.getpid()
        _clusters_to_kill.add(self)

    def announce(self, socket: str) -> None:
        """Record in the state file that this process supervises the cluster and answers on this socket."""
        self.layout.save(supervisor_record.of_this_process(socket))

    def new_process(self, name: str, command: Sequence[str]) -> NodeProcess:
        """A process for this node that will run `command`. It is not started yet."""
        node = next(node for node in self.layout.nodes if node.name == name)
        # After a takeover, `_arguments` has those for TLS already.
        tls = [word for word in self.layout.tls_arguments() if word not in self._arguments]
        command_line = [*command, *self.layout.arguments(node), *tls, *self._arguments]
        process = NodeProcess(name, command_line, self.layout.log(name), self._environment)
        if self._injector is not None:
            process.fault_channel.settings = self._injector.settings(name)
        return process

    async def replace_process(self, name: str, process: NodeProcess) -> None:
        """End a node's process and start `process` instead, with the same data. Does not wait until it serves."""
        await self.process(name).end()
        self._probes[name].close()
        self._processes[name] = process
        await process.start_again()

    def probe(self, name: str) -> Probe:
        """The object that calls one node."""
        self.process(name)
        return self._probes[name]

    # ---- internal ----

    def _majority_runs(self) -> bool:
        running = sum(process.alive and not process.paused for process in self._processes.values())
        return running > len(self._processes) // 2

    async def _await_leader(self) -> str | None:
        """The leader; waits for one while a majority runs."""
        deadline = time.monotonic() + _LEADER_TIMEOUT_S
        while True:
            leader = await self.leader()
            if leader is not None or not self._majority_runs() or time.monotonic() >= deadline:
                return leader
            await asyncio.sleep(_POLL_S)

    async def _statuses(
        self, timeout_s: float, names: Sequence[str] | None = None
    ) -> dict[str, maintenance_pb2.StatusResponse | None]:
        """The answers of these nodes (by default all) to a Status call. None for a node that does not answer."""
        names = self.names if names is None else names
        running = [name for name in names if (process := self._processes[name]).alive and not process.paused]
        answers = await asyncio.gather(*(self._probes[name].status(timeout_s) for name in running))
        return dict.fromkeys(names) | dict(zip(running, answers, strict=True))

    async def _all_listen(self, names: Sequence[str]) -> bool:
        """Whether all these nodes accept connections. Raises NodeExited if one has ended."""
        for name in names:
            self._processes[name].check_alive()
        return all(await asyncio.gather(*map(self._listens, names)))

    async def _listens(self, name: str) -> bool:
        """Whether the node accepts connections on its port for clients."""
        node = next(node for node in self.layout.nodes if node.name == name)
        try:
            _, writer = await asyncio.wait_for(asyncio.open_connection(self._host, node.client_port), 1.0)
        except (OSError, TimeoutError):
            return False
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()
        return True

    async def _wait(self, wanted: str, reached: Callable[[], Awaitable[bool]], timeout_s: float) -> None:
        """Call `reached` until it returns True. Raises NotReady, which names the `wanted` state, after `timeout_s`."""
        deadline = time.monotonic() + timeout_s
        while not await reached():
            if time.monotonic() >= deadline:
                raise NotReady(wanted, timeout_s, summary(await self.status()))
            await asyncio.sleep(_POLL_S)

    def _prepare(self) -> bool:
        """Lock the directory and reserve the ports. Returns whether the cluster is new: only then may a failed start
        remove its files."""
        if self._layout is not None:
            raise LocalClusterError("the cluster is already started")
        if self._directory is None:
            _remove_temporary_directories()
            directory = Path(tempfile.mkdtemp(prefix=f"{_TEMPORARY_PREFIX}{os.getpid()}-"))
        else:
            directory = self._directory
        self._lock = take_lock(directory)
        try:
            stored, _ = layouts.read_state_file(directory)
            if stored is not None:
                self._layout = stored
                self._check_topology(self._layout)
                self._host = self._layout.host
                self._reservation = self._reserve_fixed(self._layout.nodes)
            else:
                self._layout = Layout(directory, self._host, self._choose_ports())
            if self._tls is not None:
                self._layout = dataclasses.replace(self._layout, tls=self._tls)
            for node in self._layout.nodes:
                self._processes[node.name] = self.new_process(node.name, self._command)
                self._probes[node.name] = Probe(self._layout.client(node), self.tls)
            self._layout.save(supervisor_record.of_this_process(None))
        except BaseException:
            self._layout = None
            self._release(remove=False)
            if self._directory is None:
                shutil.rmtree(directory, ignore_errors=True)
            raise
        self.kill_at_exit()
        return stored is None

    def _check_topology(self, stored: Layout) -> None:
        if self._node_count is not None and self._node_count != len(stored.nodes):
            raise TopologyMismatch(stored.directory, "nodes", len(stored.nodes), self._node_count)
        if self._base_port and self._base_port != stored.nodes[0].client_port:
            raise TopologyMismatch(stored.directory, "base port", stored.nodes[0].client_port, self._base_port)

    def _choose_ports(self) -> tuple[NodeSpec, ...]:
        """Reserve ports for a new cluster; returns its nodes with these ports."""
        count = self._node_count or NODES_DEFAULT
        if self._base_port:
            nodes = layouts.nodes_from_port(self._base_port, count)
            self._reservation = self._reserve_fixed(nodes)
            return nodes
        self._reservation = ports.reserve_free(2 * count, self._host)
        free_ports = iter(self._reservation.ports)
        return tuple(NodeSpec(f"n{i + 1}", next(free_ports), next(free_ports)) for i in range(count))

    def _reserve_fixed(self, nodes: Sequence[NodeSpec]) -> ports.PortReservation:
        uses = [(node.client_port, f"{node.name}, clients") for node in nodes]
        uses += [(node.peer_port, f"{node.name}, peers") for node in nodes]
        return ports.reserve_fixed(uses, self._host)

    def _port_taken(self) -> bool:
        """Whether another process listens on a port of a node that has ended."""
        ended = [node for node in self.layout.nodes if not self._processes[node.name].alive]
        return any(not ports.is_free(port, self._host) for node in ended for port in (node.client_port, node.peer_port))

    def _release(self, *, remove: bool) -> None:
        """Release connections, ports and the directory's lock. A temporary directory is deleted. `remove` says whether
        to delete the cluster from a directory that the caller chose."""
        for probe in self._probes.values():
            probe.close()
        if self._injector is not None:
            self._injector.close()
            self._injector = None
        if self._reservation is not None:
            self._reservation.release()
        layout, self._layout, self._reservation = self._layout, None, None
        if layout is not None:
            if self._directory is None:
                shutil.rmtree(layout.directory, ignore_errors=True)
            elif remove:
                _remove_files(layout)
            elif layout.directory.exists():
                self._remove_from_state_file(layout)
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None
        self._processes, self._probes = {}, {}
        _clusters_to_kill.discard(self)

    def _remove_from_state_file(self, layout: Layout) -> None:
        """Remove this supervisor's record from the state file."""
        layout.save(None)


def remove_cluster(layout: Layout) -> None:
    """Delete a stopped cluster's logs and data. Delete its directory too, if nothing else is in it.

    Raises:
        ClusterUnreachable: a supervisor has locked the directory. Its nodes may run on this data.
    """
    locks: list[int] = []
    try:
        # While a supervisor takes the cluster over from another one, it may hold only the first of these locks.
        locks.append(take_lock(layout.directory, layouts.UPGRADE_LOCK_FILE))
        locks.append(take_lock(layout.directory))
        _remove_files(layout)
    except ClusterRunning as error:
        raise ClusterUnreachable(layout.directory, error.pid) from None
    finally:
        for lock in locks:
            os.close(lock)


def _remove_files(layout: Layout) -> None:
    """Do what `remove_cluster` does. The caller has locked the directory."""
    for name in layout.names:
        shutil.rmtree(layout.directory / name, ignore_errors=True)
    shutil.rmtree(layout.directory / node_code.CODE_FOLDER, ignore_errors=True)
    shutil.rmtree(layout.directory / layouts.TLS_FOLDER, ignore_errors=True)
    files = [layouts.STATE_FILE, layouts.SUPERVISOR_LOG_FILE]
    files += [path.name for path in layout.directory.glob("cluster*.sock")]  # left by supervisors that were killed
    # The locks come last: without them, another supervisor can start a cluster here.
    for file in (*files, layouts.UPGRADE_LOCK_FILE, layouts.LOCK_FILE):
        (layout.directory / file).unlink(missing_ok=True)
    with contextlib.suppress(OSError):
        layout.directory.rmdir()


def take_lock(directory: Path, file: str = layouts.LOCK_FILE) -> int:
    """Lock a file of the directory until the returned descriptor is closed. Creates both if they are missing.

    Raises:
        ClusterRunning: another process has locked the file.
        LocalClusterError: the directory cannot be created or written to.
    """
    while True:
        layouts.create_directory(directory)
        try:
            descriptor = os.open(directory / file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except FileNotFoundError:
            continue  # `remove_cluster` of another process has just deleted the directory
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(descriptor)
            _, supervisor = layouts.read_state_file(directory)
            raise ClusterRunning(directory, supervisor["pid"] if supervisor else None) from None
        # If `remove_cluster` has deleted the file meanwhile, this lock excludes no other process.
        with contextlib.suppress(FileNotFoundError):
            if os.path.samestat(os.fstat(descriptor), (directory / file).stat()):
                return descriptor
        os.close(descriptor)


def _remove_temporary_directories() -> None:
    """Remove the directories of temporary clusters whose supervisors were killed."""
    for directory in Path(tempfile.gettempdir()).glob(f"{_TEMPORARY_PREFIX}*"):
        # Exactly as `mkdtemp` makes them: a directory such as raftkv-2026-12-21 may be a user's backup.
        temporary = re.fullmatch(rf"{_TEMPORARY_PREFIX}(\d{{1,9}})-[a-z0-9_]{{8}}", directory.name, re.ASCII)
        if temporary is None or not (directory / layouts.LOCK_FILE).exists():
            continue
        try:
            os.kill(int(temporary[1]), 0)
        except ProcessLookupError:
            shutil.rmtree(directory, ignore_errors=True)
        except OSError:
            continue


def _leave_clusters_to_parent() -> None:
    """In a child of os.fork(): neither end the parent's nodes nor hold the locks of its directories."""
    for cluster in list(_clusters_to_kill):
        if cluster._lock is not None:
            os.close(cluster._lock)
            cluster._lock = None
    _clusters_to_kill.clear()


os.register_at_fork(after_in_child=_leave_clusters_to_parent)


@atexit.register
def _kill_remaining_nodes() -> None:
    for cluster in list(_clusters_to_kill):
        cluster.kill_now()
        cluster._release(remove=False)
