"""Tracks the active faults of a local cluster and applies them.

Disk, clock and memory faults are sent as settings to `raftkv.injected`, which runs inside each node process.

Network faults use one TCP proxy per link, where a link is an ordered pair of nodes (sender, receiver). A node sends
Raft messages only over connections that it opened itself. Each proxy therefore carries messages in one direction only,
and can disrupt that direction without parsing the traffic.

Nodes connect to each other directly until the first network fault. That fault starts the proxies, and the connections
are then rerouted through them in several rounds. The proxies stay in place afterwards.
"""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from raftkv.local.errors import LocalClusterError
from raftkv.local.faults import power
from raftkv.local.faults.kinds import Fault
from raftkv.local.faults.proxy import Conditions
from raftkv.local.faults.proxy_process import ProxyProcess
from raftkv.local.layout import Layout
from raftkv.local.process import NodeProcess

_POLL_S = 0.005
# This timeout is generous, because a node that is still starting is slow to acknowledge its settings.
_ACK_TIMEOUT_S = 30.0
# How long to wait for nodes to reconnect through new proxies. The wait needs a limit, because a node that was removed
# from the cluster never reconnects.
_RECONNECT_TIMEOUT_S = 1.0


def conditions_of(faults: Iterable[Fault]) -> Conditions:
    """Combine the faults on a link into its network conditions. For each kind, the most recent fault wins."""
    # A fault's amount is in seconds for "delay". For "drop" and "reset", it is the probability per packet that the
    # packet is lost or the connection breaks. "partition" and "cut" (one direction only) block the link completely.
    amounts = {fault.kind: fault.amount for fault in faults}
    is_cut = "partition" in amounts or "cut" in amounts
    return Conditions(
        is_cut, delay_s=amounts.get("delay", 0.0), drop=amounts.get("drop", 0.0), reset=amounts.get("reset", 0.0)
    )


class Injector:
    """Manages the faults of a running cluster. `process` returns the current process for a node name."""

    def __init__(self, layout: Layout, process: Callable[[str], NodeProcess]) -> None:
        self.faults: tuple[Fault, ...] = ()
        self._layout = layout
        self._get_process = process
        self._ids = itertools.count(1)
        self._lock = asyncio.Lock()
        self._links = list(itertools.permutations(layout.names, 2))  # (sender, receiver) pairs
        self._proxies: ProxyProcess | None = None
        # The port of each link's proxy.
        self._proxy_ports: dict[tuple[str, str], int] = {}
        # The unsynced writes of each node, by node name. This is empty except during `cut_power`.
        self._unsynced_writes: dict[str, power.UnsyncedWrites] = {}

    async def add(self, fault: Fault) -> Fault:
        """Activate a fault, and return a copy with its assigned id and its start time (`since`)."""
        async with self._lock:
            self._forget_dead_proxies()
            previous_faults = self.faults
            try:
                # Only network faults have links.
                if self._proxies is None and fault.links:
                    await self._insert_proxies()
                fault = dataclasses.replace(fault, id=next(self._ids), since=time.time())
                self.faults += (fault,)
                await self._apply()
            except LocalClusterError:
                self.faults = previous_faults
                self._send_settings()
                raise
            return fault

    async def remove(self, fault_id: int | None) -> list[Fault]:
        """Remove the fault with this id, or all faults if the id is None. Return the removed faults."""
        async with self._lock:
            removed_faults = [fault for fault in self.faults if fault_id in (None, fault.id)]
            if fault_id is not None and not removed_faults:
                active_ids = ", ".join(str(fault.id) for fault in self.faults) or "none"
                raise LocalClusterError(f"there is no fault {fault_id!r} (active: {active_ids})")
            self.faults = tuple(fault for fault in self.faults if fault not in removed_faults)
            self._forget_dead_proxies()
            await self._apply()
            return removed_faults

    async def cut_power(self, names: Sequence[str]) -> None:
        """Simulate a power cut on the named nodes.

        The nodes first record their disk syncs for `power.TRACKING_WINDOW_S` seconds. They are then killed, and the
        writes that they did not sync are discarded.
        """
        async with self._lock:
            self._unsynced_writes = {name: power.UnsyncedWrites(self._layout.data(name)) for name in names}
            try:
                await self._apply()
                await asyncio.sleep(power.TRACKING_WINDOW_S)
                for name in names:
                    self._get_process(name).kill()
                # This loop must not await, or a node could restart before its writes are discarded.
                for name in names:
                    # Unlike `kill`, `kill_now` blocks until the process has exited.
                    self._get_process(name).kill_now()
                    self._unsynced_writes[name].discard()
            finally:
                self._unsynced_writes = {}
                self._send_settings()

    def settings(self, name: str) -> dict[str, Any]:
        """Return the fault settings for a node, in the format that `raftkv.injected` expects."""
        settings: dict[str, Any] = {}
        for node in self._layout.nodes:
            if port := self._proxy_ports.get((name, node.name)):
                # A route tells the node to connect to the proxy's port instead of the peer's port.
                settings.setdefault("routes", []).append((node.peer_port, port))
        if name in self._unsynced_writes:
            # The file in which the node records its disk syncs before a power cut.
            settings["sync_journal"] = str(self._unsynced_writes[name].journal)
        for fault in self.faults:
            match fault.kind if name in fault.nodes else None:
                case "slow-disk":
                    # The amount is the delay of each disk sync.
                    settings["sync_s"] = fault.amount
                case "full-disk":
                    settings["disk_is_full"] = True
                case "clock":
                    # A clock fault either shifts the clock or changes its rate.
                    settings["clock_offset_s" if fault.is_offset else "clock_rate"] = fault.amount
                case "memory":
                    # The amount is the extra memory that the node allocates.
                    settings["ballast_bytes"] = int(fault.amount)
        return settings

    def close(self) -> None:
        """Stop the proxies. This works without a running event loop."""
        if self._proxies is not None:
            self._proxies.close()
        self._proxies, self._proxy_ports = None, {}

    def _forget_dead_proxies(self) -> None:
        """If the proxy process has died, forget the proxies' ports and remove all network faults."""
        if self._proxies is not None and not self._proxies.alive:
            self.close()
            self.faults = tuple(fault for fault in self.faults if not fault.links)

    async def _insert_proxies(self) -> None:
        """Start the proxies and reroute all peer connections through them.

        Rerouting briefly drops a connection. So the links are rerouted in rounds, each with one outgoing link per node.
        The leader then loses at most one follower at a time. With three nodes, the first round reroutes n1->n2, n2->n3
        and n3->n1.
        """
        layout = self._layout
        names = self._layout.names
        peers = {node.name: layout.peer(node) for node in layout.nodes}
        self._proxies = ProxyProcess()
        try:
            ports = await self._proxies.listen([peers[receiver] for _, receiver in self._links], layout.host)
            for ring_offset in range(1, len(names)):
                rerouted_links = list(zip(names, names[ring_offset:] + names[:ring_offset], strict=True))
                self._proxy_ports |= {link: ports[self._links.index(link)] for link in rerouted_links}
                deadline = time.monotonic() + _RECONNECT_TIMEOUT_S
                expected_links = {link for link in rerouted_links if all(map(self._is_running, link))}
                # Wait until each link in `expected_links` has a connection through its proxy.
                while expected_links - await self._apply() and time.monotonic() < deadline:  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_S)
        except BaseException:
            self.close()
            self._send_settings()
            raise

    async def _apply(self) -> set[tuple[str, str]]:
        """Apply `faults` to the nodes and proxies. Return the links whose proxy has an open connection."""
        deadline = time.monotonic() + _ACK_TIMEOUT_S
        while pending_nodes := self._send_settings():
            if time.monotonic() > deadline:
                raise LocalClusterError(
                    f"{pending_nodes[0]} did not acknowledge its fault settings within {_ACK_TIMEOUT_S:g} s"
                )
            await asyncio.sleep(_POLL_S)
        if self._proxies is None:
            return set()
        conditions = [conditions_of(fault for fault in self.faults if link in fault.links) for link in self._links]
        connection_counts = await self._proxies.set_conditions(conditions)
        return set(itertools.compress(self._links, connection_counts))

    def _send_settings(self) -> list[str]:
        """Send each node its settings, and return the running nodes that have not acknowledged them yet.

        A paused or exited node receives its settings when it runs again.
        """
        pending_nodes = []
        for name in self._layout.names:
            channel = self._get_process(name).fault_channel
            channel.settings = self.settings(name)
            is_acknowledged = channel.send_and_poll()
            # A node that has never acknowledged any settings might not support fault injection. So if its settings are
            # empty, do not wait for such a node.
            if not is_acknowledged and (channel.settings or channel.has_acknowledged) and self._is_running(name):
                pending_nodes.append(name)
        return pending_nodes

    def _is_running(self, name: str) -> bool:
        """Return whether the node's process is alive and not paused by SIGSTOP."""
        return self._get_process(name).alive and not self._get_process(name).is_stopped()
