"""`LocalCluster`: a local cluster for code without asyncio, such as plain scripts, tests and the Python prompt.

    with LocalCluster(3) as cluster:
        client = raftkv.Client(cluster.endpoints)

Each method delegates to an `AsyncLocalCluster`, whose event loop runs in a background thread. That thread spawns the
nodes, and Linux kills a node when its spawning thread exits (PR_SET_PDEATHSIG). So the thread must outlive the nodes.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, TypeVar

from raftkv.host_process import real_time
from raftkv.local.errors import LocalClusterError
from raftkv.local.faults.kinds import Fault
from raftkv.local.layout import Layout
from raftkv.local.process import NodeProcess
from raftkv.local.status import NodeRow
from raftkv.local.supervisor import NODE_COMMAND, AsyncLocalCluster
from raftkv.local.upgrade import NODE_TIMEOUT_S, StepCallback

if TYPE_CHECKING:
    from raftkv.client.connections.tls import TLS

T = TypeVar("T")


class LocalCluster:
    """A synchronous wrapper around `AsyncLocalCluster`, with the same constructor arguments.

    `nodes` is the cluster's size. Each node is started with `command`, plus the extra `arguments` and `environment`.
    The nodes keep their logs and data in `directory`, and use consecutive ports from `base_port` on. By default, they
    get a temporary directory and free ports. If `directory` already holds a cluster, its size and its `tls` setting are
    the defaults. A new cluster has five nodes by default.

    Methods that take a `target` accept a node name, a comma-separated list of names, "leader", "followers" or "all".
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
        self._cluster = AsyncLocalCluster(
            nodes,
            directory=directory,
            base_port=base_port,
            host=host,
            arguments=arguments,
            environment=environment,
            command=command,
            tls=tls,
        )
        self._loop: asyncio.AbstractEventLoop | None = None  # created on first use
        self._thread: threading.Thread | None = None  # runs `_loop`

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(self, *, timeout_s: float = 30.0) -> None:
        """Start all nodes and wait until they agree on a leader. See `AsyncLocalCluster.start` for the errors."""
        was_running = self._cluster._layout is not None  # only a started cluster has a layout
        try:
            self._run(self._cluster.start(timeout_s=timeout_s))
        except BaseException:
            # One cause of failure is that the cluster was already running. In that case the thread must keep running,
            # because its exit would kill the nodes.
            if not was_running:
                self._stop_loop()
            raise

    def close(self, *, grace_s: float | None = None) -> None:
        """Stop all nodes as `AsyncLocalCluster.close` does. Safe to call more than once.

        `grace_s` is the time between SIGTERM and SIGKILL. The default is 5 s, or 0 s if the directory is temporary.

        In a child of os.fork(), this does nothing: the nodes belong to the parent process.
        """
        if self._loop is None or self._cluster.owner_pid != os.getpid():
            return
        try:
            self._run(self._cluster.close(grace_s=grace_s))
        finally:
            self._stop_loop()

    @property
    def layout(self) -> Layout:
        """The cluster's directory and host, and the nodes' names and ports."""
        return self._cluster.layout

    @property
    def names(self) -> tuple[str, ...]:
        """The nodes' names."""
        return self._cluster.names

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The client address (host:port) of every node."""
        return self._cluster.endpoints

    @property
    def tls(self) -> TLS | None:
        """The TLS settings to pass to `Client(..., tls=...)`, or None if TLS is disabled."""
        return self.layout.client_tls()

    @property
    def directory(self) -> Path:
        """The directory of the nodes' logs and data."""
        return self._cluster.directory

    def endpoint(self, name: str) -> str:
        """Return a node's client address (host:port)."""
        return self._cluster.endpoint(name)

    def log(self, name: str) -> Path:
        """Return the path of a node's log file."""
        return self._cluster.log(name)

    def process(self, name: str) -> NodeProcess:
        """Return a node's process handle."""
        return self._cluster.process(name)

    def status(self, *, timeout_s: float = 0.5) -> list[NodeRow]:
        """Return the status of each node. Nodes that do not respond within `timeout_s` get the role "silent"."""
        return self._run(self._cluster.status(timeout_s=timeout_s))

    def leader(self, *, timeout_s: float = 0.5) -> str | None:
        """Return the leader's name, or None if no node claims leadership within `timeout_s`."""
        return self._run(self._cluster.leader(timeout_s=timeout_s))

    def wait_leader(self, *, timeout_s: float = 10.0, other_than: str | None = None) -> str:
        """Wait for a leader and return its name. The node named `other_than` does not count as a leader."""
        return self._run(self._cluster.wait_leader(timeout_s=timeout_s, other_than=other_than))

    def wait_healthy(self, *, timeout_s: float = 30.0) -> None:
        """Wait until every running node follows one leader."""
        self._run(self._cluster.wait_healthy(timeout_s=timeout_s))

    def kill(self, target: str) -> list[str]:
        """Kill the target nodes with SIGKILL, and return the names of the killed nodes."""
        return self._run(self._cluster.kill(target))

    def stop(self, target: str, *, grace_s: float = 10.0) -> list[str]:
        """Like `kill`, but send SIGTERM first, and SIGKILL only to nodes still running after `grace_s`."""
        return self._run(self._cluster.stop(target, grace_s=grace_s))

    def pause(self, target: str) -> list[str]:
        """Pause the target nodes with SIGSTOP, and return their names."""
        return self._run(self._cluster.pause(target))

    def resume(self, target: str) -> list[str]:
        """Resume the target nodes with SIGCONT, and return their names."""
        return self._run(self._cluster.resume(target))

    def restart(
        self, target: str, *, wait: bool = True, timeout_s: float = 30.0, command: Sequence[str] | None = None
    ) -> list[str]:
        """Restart the target nodes with their existing data, and return their names.

        With `wait`, block until the nodes follow a leader. If `command` is given, it replaces the nodes' start command.
        """
        return self._run(self._cluster.restart(target, wait=wait, timeout_s=timeout_s, command=command))

    def start_nodes(self, target: str = "all", *, timeout_s: float = 30.0) -> list[str]:
        """Start those target nodes that are down, and return their names. Running and paused nodes are left alone."""
        return self._run(self._cluster.start_nodes(target, timeout_s=timeout_s))

    @property
    def faults(self) -> tuple[Fault, ...]:
        """The faults that are active, oldest first."""
        return self._cluster.faults

    def inject(self, kind: str, target: str, amount: str | float | None = None) -> Fault:
        """Inject a fault, such as `inject("delay", "leader", "200ms")`. See `AsyncLocalCluster.inject`."""
        return self._run(self._cluster.inject(kind, target, amount))

    def heal(self, id: int | None = None) -> list[Fault]:
        """Remove the fault with this id, or all faults if `id` is None. Return the removed faults.

        Killed and paused nodes are not affected.
        """
        return self._run(self._cluster.heal(id))

    def power_cut(self, target: str) -> list[str]:
        """Simulate a power cut: let the nodes run for one second, then kill them.

        Writes made during that second are discarded unless they were synced to disk.
        """
        return self._run(self._cluster.power_cut(target))

    def upgrade(
        self,
        command: Sequence[str] = NODE_COMMAND,
        *,
        gate_s: float = NODE_TIMEOUT_S,
        report: StepCallback = lambda step: None,
    ) -> None:
        """Perform a rolling upgrade, restarting the leader last. See `AsyncLocalCluster.upgrade` for the errors.

        Args:
            command: the new command that starts a node.
            gate_s: the timeout for each restarted node to serve requests and catch up.
            report: called from the background thread after each step, such as the restart of one node.
        """
        self._run(self._cluster.upgrade(command, gate_s=gate_s, report=report))

    def _run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the background thread's event loop, and return its result."""
        if self._loop is not None and self._cluster.owner_pid != os.getpid():
            coroutine.close()
            # This is a forked child process, in which the background thread does not exist.
            raise LocalClusterError(f"this cluster belongs to process {self._cluster.owner_pid}, which started it")
        if self._loop is None:
            self._loop = asyncio.new_event_loop()
            real_time.protect(self._loop)
            self._thread = threading.Thread(target=self._loop.run_forever, name="local-cluster", daemon=True)
            self._thread.start()
        future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        try:
            return future.result()
        except BaseException:
            # Ctrl-C interrupts only the calling thread, so the coroutine must be cancelled explicitly.
            future.cancel()
            raise

    def _stop_loop(self) -> None:
        loop, thread, self._loop, self._thread = self._loop, self._thread, None, None
        if loop is None or thread is None:
            return

        async def cancel_tasks() -> None:
            # Let the cancelled tasks clean up. An interrupted `start` must still kill processes and remove files.
            tasks = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

        asyncio.run_coroutine_threadsafe(cancel_tasks(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
