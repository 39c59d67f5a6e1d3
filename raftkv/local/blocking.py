"""`LocalCluster`: a local cluster for plain scripts, tests and the Python prompt, which do not use asyncio.

    with LocalCluster(3) as cluster:
        client = raftkv.Client(cluster.endpoints)

Each method calls the method of the same name of an `AsyncLocalCluster`, in an event loop that runs in its own thread.
The thread lives as long as the cluster, because on Linux a node dies with the thread that started it.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, TypeVar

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
    """A cluster of node processes on this machine, used without asyncio. It takes `AsyncLocalCluster`'s arguments."""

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
        self._loop: asyncio.AbstractEventLoop | None = None  # in which the calls run; None before the first call
        self._thread: threading.Thread | None = None  # in which `_loop` runs

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(self, *, timeout_s: float = 30.0) -> None:
        """Start all nodes and wait until they follow one leader. Raises as `AsyncLocalCluster.start`."""
        is_running = self._cluster._layout is not None
        try:
            self._run(self._cluster.start(timeout_s=timeout_s))
        except BaseException:
            if not is_running:  # otherwise the nodes of an earlier start would end with the loop's thread
                self._end_loop()
            raise

    def close(self, *, grace_s: float | None = None) -> None:
        """Stop all nodes as `AsyncLocalCluster.close` does. May be called twice.

        In a child of os.fork(), this does nothing: the nodes belong to the parent process.
        """
        if self._loop is None or self._cluster.owner_pid != os.getpid():
            return
        try:
            self._run(self._cluster.close(grace_s=grace_s))
        finally:
            self._end_loop()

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
        """host:port of every node for clients."""
        return self._cluster.endpoints

    @property
    def tls(self) -> TLS | None:
        """For `Client(cluster.endpoints, tls=cluster.tls)`. None if the cluster has no TLS."""
        return self.layout.client_tls()

    @property
    def directory(self) -> Path:
        """The directory of the nodes' logs and data."""
        return self._cluster.directory

    def endpoint(self, name: str) -> str:
        """host:port of one node for clients."""
        return self._cluster.endpoint(name)

    def log(self, name: str) -> Path:
        """One node's log file."""
        return self._cluster.log(name)

    def process(self, name: str) -> NodeProcess:
        """One node's process."""
        return self._cluster.process(name)

    def status(self, *, timeout_s: float = 0.5) -> list[NodeRow]:
        """The status of each node. A node that does not answer within `timeout_s` is shown as silent."""
        return self._run(self._cluster.status(timeout_s=timeout_s))

    def leader(self, *, timeout_s: float = 0.5) -> str | None:
        """The name of the leader, or None if no node says within `timeout_s` that it leads."""
        return self._run(self._cluster.leader(timeout_s=timeout_s))

    def wait_leader(self, *, timeout_s: float = 10.0, other_than: str | None = None) -> str:
        """Wait until a node other than `other_than` leads, and return its name."""
        return self._run(self._cluster.wait_leader(timeout_s=timeout_s, other_than=other_than))

    def wait_healthy(self, *, timeout_s: float = 30.0) -> None:
        """Wait until every running node follows one leader."""
        self._run(self._cluster.wait_healthy(timeout_s=timeout_s))

    def kill(self, target: str) -> list[str]:
        """Send SIGKILL. `target` is a node's name, several names with commas, `leader`, `followers` or `all`."""
        return self._run(self._cluster.kill(target))

    def stop(self, target: str, *, grace_s: float = 10.0) -> list[str]:
        """Send SIGTERM, and SIGKILL to nodes that still run after `grace_s`. `target` is as in `kill`."""
        return self._run(self._cluster.stop(target, grace_s=grace_s))

    def pause(self, target: str) -> list[str]:
        """Send SIGSTOP. `target` is as in `kill`."""
        return self._run(self._cluster.pause(target))

    def resume(self, target: str) -> list[str]:
        """Send SIGCONT. `target` is as in `kill`."""
        return self._run(self._cluster.resume(target))

    def restart(
        self, target: str, *, wait: bool = True, timeout_s: float = 30.0, command: Sequence[str] | None = None
    ) -> list[str]:
        """Stop the named nodes if they run, and start them with the data they have.

        `target` is as in `kill`. With `wait`, this returns when the nodes follow a leader. If `command` is given, the
        nodes run it from now on.
        """
        return self._run(self._cluster.restart(target, wait=wait, timeout_s=timeout_s, command=command))

    @property
    def faults(self) -> tuple[Fault, ...]:
        """The faults that are active, oldest first."""
        return self._cluster.faults

    def inject(self, kind: str, target: str, amount: str | float | None = None) -> Fault:
        """Begin a fault, such as `inject("delay", "leader", "200ms")`. See `AsyncLocalCluster.inject`."""
        return self._run(self._cluster.inject(kind, target, amount))

    def heal(self, id: int | None = None) -> list[Fault]:
        """End the fault with this id, or all faults, and return them. Killed and paused nodes stay as they are."""
        return self._run(self._cluster.heal(id))

    def power_cut(self, target: str) -> list[str]:
        """Kill nodes a second from now, and undo what they wrote in that second without a sync."""
        return self._run(self._cluster.power_cut(target))

    def upgrade(
        self,
        command: Sequence[str] = NODE_COMMAND,
        *,
        gate_s: float = NODE_TIMEOUT_S,
        report: StepCallback = lambda step: None,
    ) -> None:
        """Restart all nodes with another command, one by one, the leader last. Raises as `AsyncLocalCluster.upgrade`.

        Args:
            command: what the nodes run from now on.
            gate_s: how long a node may take until it serves and has caught up.
            report: called with each step when it is done, in the cluster's own thread.
        """
        self._run(self._cluster.upgrade(command, gate_s=gate_s, report=report))

    def _run(self, call: Coroutine[Any, Any, T]) -> T:
        """Run a call of `AsyncLocalCluster` in the loop's thread, and wait for its result."""
        if self._loop is not None and self._cluster.owner_pid != os.getpid():
            call.close()
            # The loop's thread runs only in the parent process.
            raise LocalClusterError(f"this cluster belongs to process {self._cluster.owner_pid}, which started it")
        if self._loop is None:
            self._loop = asyncio.new_event_loop()
            self._thread = threading.Thread(target=self._loop.run_forever, name="local-cluster", daemon=True)
            self._thread.start()
        future = asyncio.run_coroutine_threadsafe(call, self._loop)
        try:
            return future.result()
        except BaseException:
            # KeyboardInterrupt is raised here, in the caller's thread, while the loop's thread is still working.
            future.cancel()
            raise

    def _end_loop(self) -> None:
        loop, thread, self._loop, self._thread = self._loop, self._thread, None, None
        if loop is None or thread is None:
            return

        async def end_tasks() -> None:
            # A cancelled task (Ctrl-C during start) may still have to kill processes and remove files.
            tasks = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

        asyncio.run_coroutine_threadsafe(end_tasks(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
