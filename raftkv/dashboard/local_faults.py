"""Injects faults into a local cluster at the request of the dashboard page, and polls for active faults.

A *local cluster* is one that `raftkv cluster up` runs on this machine. All requests go to its *supervisor*, the process
that runs the cluster's nodes. The page can act on a node's process (kill, pause, restart, resume), inject one of
`INJECTED_FAULTS` (such as a partition), or heal injected faults.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from raftkv.dashboard.cluster_view import ClusterView
from raftkv.dashboard.event_descriptions import NodeEvent
from raftkv.dashboard.node_feed import dashboard_time
from raftkv.dashboard.recording import RecordedFault
from raftkv.local.control import ask_cluster
from raftkv.local.errors import LocalClusterError
from raftkv.local.faults.kinds import INJECTED_FAULTS

POLL_S = 0.15
# Process action -> (kind, text) of the event that the page shows.
_PROCESS_EVENTS = {
    "kill": ("fault", "{} is killed"),
    "pause": ("fault", "{} is paused"),
    "restart": ("repair", "{} is restarted"),
    "resume": ("repair", "{} resumes"),
}
# Maps the supervisor's name for a process state to the page's name.
_PROCESS_STATES = {"running": "up", "paused": "paused"}


class LocalFaults:
    """A client of a local cluster's supervisor.

    Args:
        directory: the local cluster's directory, through which the supervisor is found.
        endpoints: the addresses that the dashboard watches. Actions are offered only if each of them is the client
            address of one of the supervisor's nodes.
        view: the state that the page displays.
    """

    def __init__(self, directory: Path, endpoints: Sequence[str], view: ClusterView) -> None:
        # The actions that the page may currently request.
        self.actions: tuple[str, ...] = ()
        # While this function returns False, no actions are offered.
        self.is_allowed: Callable[[], bool] = lambda: True
        self._directory = directory
        self._endpoints = {endpoint.replace("localhost:", "127.0.0.1:") for endpoint in endpoints}
        self._view = view
        # The faults that have a start event, but no repair event yet.
        self._announced_faults: list[RecordedFault] = []

    async def follow(self) -> None:
        """Keep the view's processes and faults up to date, including faults injected with the CLI."""
        while True:
            overview: dict[str, Any] = {"nodes": [], "faults": []}
            with contextlib.suppress(LocalClusterError, OSError):
                response = await self._call_supervisor("overview", timeout_s=5.0)
                if self._endpoints <= {node["client"] for node in response["nodes"]}:  # the nodes' client addresses
                    overview = response
            self._apply_overview(overview)
            await asyncio.sleep(POLL_S if overview["nodes"] else 10 * POLL_S)

    def _apply_overview(self, overview: dict[str, Any]) -> None:
        view = self._view
        self.actions = (*_PROCESS_EVENTS, *INJECTED_FAULTS, "heal") if overview["nodes"] and self.is_allowed() else ()
        view.process_states = {node["name"]: _PROCESS_STATES.get(node["process"], "down") for node in overview["nodes"]}
        view.faults = overview["faults"]
        if not overview["nodes"]:
            # The cluster's state could not be obtained from the supervisor. Do not announce the known faults as healed,
            # because they may still be active.
            return
        for fault in overview["faults"]:
            fault["text"] = fault["text"][:1].upper() + fault["text"][1:]
            if fault not in self._announced_faults:
                # `fault["since"]` is on the wall clock, whereas the dashboard's clock is monotonic.
                started_at = dashboard_time() - (time.time() - fault["since"])
                # An empty `node` means that the event is not about a particular node.
                view.add_event(NodeEvent(started_at, node="", kind="fault", detail=fault["text"], fault=fault))
        for fault in self._announced_faults:
            if fault not in overview["faults"]:
                text = f"Healed: {fault['text']}"
                view.add_event(NodeEvent(dashboard_time(), node="", kind="repair", detail=text, fault=fault))
        self._announced_faults = overview["faults"]

    async def act(self, action: str, target: str) -> None:
        """Carry out one of `actions`.

        Args:
            target: the nodes to act on, such as "n1" or "leader". For "heal", the id of a fault, or "" for all faults.
        Raises:
            LocalClusterError: the action was rejected.
        """
        if not self.actions:
            raise LocalClusterError("faults work only on a cluster that `raftkv cluster up` runs on this machine")
        if action not in self.actions:
            raise LocalClusterError(f"action: {action!r} is not one of {', '.join(self.actions)}")
        if action in INJECTED_FAULTS:
            await self._call_supervisor("inject", kind=action, target=target)
        elif action == "heal":
            await self._call_supervisor("heal", id=int(target) if target else None)
        else:
            requested_at = dashboard_time()
            (kind, text) = _PROCESS_EVENTS[action]
            # The reply lists the affected nodes. With `wait=False`, a restart does not wait until they are ready.
            for name in await self._call_supervisor(action, target=target, wait=False):
                self._view.add_event(NodeEvent(requested_at, name, kind, detail=text.format(name)))

    async def _call_supervisor(self, operation: str, **arguments: Any) -> Any:
        return await asyncio.to_thread(ask_cluster, self._directory, operation, **arguments)
