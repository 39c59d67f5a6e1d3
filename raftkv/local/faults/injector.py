"""Keeps the list of a cluster's faults, and puts it in force: in the proxies, and in the library inside each node.

    n1 --> proxy (n1, n2) --> n2       Each node sends on the connections that it has dialled. So one proxy carries
    n1 <-- proxy (n2, n1) <-- n2       the messages of one direction, and need not look into them.

The proxies come with the first fault of the network, and stay. Until then, the nodes are connected directly.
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
_CONFIRM_TIMEOUT_S = 30.0  # a node that is starting confirms its settings late
_RECONNECT_TIMEOUT_S = 1.0  # a node that is no member any longer never connects again


def conditions_of(faults: Iterable[Fault]) -> Conditions:
    """What these faults together do to a link. Of two faults of one kind, the later one counts."""
    amounts = {fault.kind: fault.amount for fault in faults}
    is_cut = "partition" in amounts or "cut" in amounts
    return Conditions(is_cut, amounts.get("delay", 0.0), amounts.get("drop", 0.0), amounts.get("reset", 0.0))


class Injector:
    """The faults of one started cluster. `process` gives the present process of a node."""

    def __init__(self, layout: Layout, process: Callable[[str], NodeProcess]) -> None:
        self.faults: tuple[Fault, ...] = ()
        self._layout = layout
        self._process = process
        self._ids = itertools.count(1)
        self._lock = asyncio.Lock()
        self._links = list(itertools.permutations(layout.names, 2))  # sender and receiver
        self._proxies: ProxyProcess | None = None
        self._routes: dict[tuple[str, str], int] = {}  # the port of each link's proxy
        self._unsynced: dict[str, power.UnsyncedWrites] = {}  # by node, before a power cut

    async def add(self, fault: Fault) -> Fault:
        """Put a fault in force. Returns it with its id."""
        async with self._lock:
            self._forget_dead_proxies()
            before = self.faults
            try:
                if self._proxies is None and fault.links:
                    await self._insert_proxies()
                fault = dataclasses.replace(fault, id=next(self._ids), since=time.time())
                self.faults += (fault,)
                await self._apply()
            except LocalClusterError:
                self.faults = before
                self._send_settings()
                raise
            return fault

    async def remove(self, number: int | None) -> list[Fault]:
        """End the fault with this id, or all faults. Returns those that have ended."""
        async with self._lock:
            ended = [fault for fault in self.faults if number in (None, fault.id)]
            if number is not None and not ended:
                active = ", ".join(str(fault.id) for fault in self.faults) or "none"
                raise LocalClusterError(f"there is no fault {number!r} (active: {active})")
            self.faults = tuple(fault for fault in self.faults if fault not in ended)
            self._forget_dead_proxies()
            await self._apply()
            return ended

    async def cut_power(self, names: Sequence[str]) -> None:
        """Record the syncs of these nodes for a while, kill them together, and undo their other writes."""
        async with self._lock:
            self._unsynced = {name: power.UnsyncedWrites(self._layout.data(name)) for name in names}
            try:
                await self._apply()
                await asyncio.sleep(power.WINDOW_S)
                for name in names:
                    self._process(name).kill()
                for name in names:  # without an await, so that no restart comes between
                    self._process(name).kill_now()
                    self._unsynced[name].lose()
            finally:
                self._unsynced = {}
                self._send_settings()

    def settings(self, name: str) -> dict[str, Any]:
        """What the library in a node is to do: see `raftkv.injected`."""
        settings: dict[str, Any] = {}
        for node in self._layout.nodes:
            if port := self._routes.get((name, node.name)):
                settings.setdefault("routes", []).append((node.peer_port, port))
        if name in self._unsynced:
            settings["sync_journal"] = str(self._unsynced[name].journal)
        for fault in self.faults:
            match fault.kind if name in fault.nodes else None:
                case "slow-disk":
                    settings["sync_s"] = fault.amount
                case "full-disk":
                    settings["disk_is_full"] = True
                case "clock":
                    settings["clock_offset_s" if fault.is_offset else "clock_rate"] = fault.amount
                case "memory":
                    settings["ballast_bytes"] = int(fault.amount)
        return settings

    def close(self) -> None:
        """End the proxies. Needs no event loop."""
        if self._proxies is not None:
            self._proxies.close()
        self._proxies, self._routes = None, {}

    def _forget_dead_proxies(self) -> None:
        if self._proxies is not None and not self._proxies.alive:
            self.close()
            self.faults = tuple(fault for fault in self.faults if not fault.links)

    async def _insert_proxies(self) -> None:
        """Move all connections to proxies. Each node moves one at a time, so that the others still hear the leader."""
        layout, names = self._layout, self._layout.names
        peers = {node.name: layout.peer(node) for node in layout.nodes}
        self._proxies = ProxyProcess()
        try:
            ports = await self._proxies.listen([peers[receiver] for _, receiver in self._links], layout.host)
            for distance in range(1, len(names)):
                moved = list(zip(names, names[distance:] + names[:distance], strict=True))
                self._routes |= {link: ports[self._links.index(link)] for link in moved}
                deadline = time.monotonic() + _RECONNECT_TIMEOUT_S
                expected = {link for link in moved if all(map(self._runs, link))}
                while expected - await self._apply() and time.monotonic() < deadline:  # noqa: ASYNC110 - no event
                    await asyncio.sleep(_POLL_S)
        except BaseException:
            self.close()
            self._send_settings()
            raise

    async def _apply(self) -> set[tuple[str, str]]:
        """Put `faults` in force. Returns the links whose proxies carry a connection."""
        deadline = time.monotonic() + _CONFIRM_TIMEOUT_S
        while late := self._send_settings():
            if time.monotonic() > deadline:
                raise LocalClusterError(f"{late[0]} has not confirmed its faults within {_CONFIRM_TIMEOUT_S:g} s")
            await asyncio.sleep(_POLL_S)
        if self._proxies is None:
            return set()
        conditions = [conditions_of(fault for fault in self.faults if link in fault.links) for link in self._links]
        return set(itertools.compress(self._links, await self._proxies.set(conditions)))

    def _send_settings(self) -> list[str]:
        """Returns the nodes whose confirmation is due. A paused or ended node gets its settings when it runs again."""
        late = []
        for name in self._layout.names:
            channel = self._process(name).fault_channel
            channel.settings = self.settings(name)
            if not channel.deliver() and (channel.settings or channel.has_answered) and self._runs(name):
                late.append(name)
        return late

    def _runs(self, name: str) -> bool:
        return self._process(name).alive and not self._process(name).is_stopped()
