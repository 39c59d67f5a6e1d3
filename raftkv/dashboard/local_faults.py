"""Faults at a click: passes the page's actions to the supervisor of a local cluster, and asks what is in force."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from raftkv.dashboard.cluster_view import ClusterView
from raftkv.dashboard.node_feed import now
from raftkv.dashboard.sentences import Event
from raftkv.local.control import ask
from raftkv.local.errors import LocalClusterError
from raftkv.local.faults.kinds import KINDS

POLL_S = 0.15
_PROCESS_EVENTS = {
    "kill": ("fault", "{} is killed"),
    "pause": ("fault", "{} is paused"),
    "restart": ("repair", "{} is started again"),
    "resume": ("repair", "{} goes on"),
}
_PROCESS_STATES = {"running": "up", "paused": "paused"}


class LocalFaults:
    """The supervisor in `directory`. It is used only while it runs the nodes at `endpoints`, and no others."""

    def __init__(self, directory: Path, endpoints: Sequence[str], view: ClusterView) -> None:
        self.actions: tuple[str, ...] = ()  # what the page may ask for now
        self.is_allowed: Callable[[], bool] = lambda: True
        self._directory = directory
        self._endpoints = {each.replace("localhost:", "127.0.0.1:") for each in endpoints}
        self._view = view

    async def follow(self) -> None:
        """Keep the view's processes and faults up to date, whoever causes them."""
        while True:
            overview: dict[str, Any] = {"nodes": [], "faults": []}
            with contextlib.suppress(LocalClusterError, OSError):
                answer = await self._ask("overview", timeout_s=5.0)
                if self._endpoints <= {node["client"] for node in answer["nodes"]}:
                    overview = answer
            self._take(overview)
            await asyncio.sleep(POLL_S if overview["nodes"] else 10 * POLL_S)

    def _take(self, overview: dict[str, Any]) -> None:
        view = self._view
        self.actions = (*_PROCESS_EVENTS, *KINDS, "heal") if overview["nodes"] and self.is_allowed() else ()
        view.processes = {node["name"]: _PROCESS_STATES.get(node["process"], "down") for node in overview["nodes"]}
        for fault in overview["faults"]:
            fault["text"] = fault["text"][:1].upper() + fault["text"][1:]
            if fault not in view.faults:
                view.add_event(Event(now() - (time.time() - fault["since"]), "", "fault", detail=fault["text"]))
        for fault in view.faults:
            if fault not in overview["faults"]:
                view.add_event(Event(now(), "", "repair", detail=f"Healed: {fault['text']}"))
        view.faults = overview["faults"]

    async def act(self, action: str, target: str) -> None:
        """Carry out one of `actions`. The target of "heal" is the id of a fault, or empty for all.

        Raises:
            LocalClusterError: it is refused; the text says why.
        """
        if not self.actions:
            raise LocalClusterError("faults work only on a cluster that `raftkv cluster up` runs on this machine")
        if action not in self.actions:
            raise LocalClusterError(f"action: {action!r} is not one of {', '.join(self.actions)}")
        if action in KINDS:
            await self._ask("inject", kind=action, target=target)
        elif action == "heal":
            await self._ask("heal", id=int(target) if target else None)
        else:
            began, (kind, text) = now(), _PROCESS_EVENTS[action]
            for name in await self._ask(action, target=target, wait=False):
                self._view.add_event(Event(began, name, kind, detail=text.format(name)))

    async def _ask(self, operation: str, **arguments: Any) -> Any:
        return await asyncio.to_thread(ask, self._directory, operation, **arguments)
