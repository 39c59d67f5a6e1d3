"""Reports a local cluster's down or paused nodes and its injected faults, with the commands that undo each."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftkv.local.layout import command_text

if TYPE_CHECKING:
    from raftkv.local.status import NodeRow


def down_lines(directory: Path, rows: Sequence[NodeRow]) -> list[str]:
    """Return one line for the nodes that are down and one for those that are paused, if there are any."""
    lines = []
    for process, state, verb in (("exited", "down", "start"), ("paused", "paused", "resume")):
        if names := [row.name for row in rows if row.process == process]:
            command = command_text(verb if verb == "start" else f"{verb} {' '.join(names)}", directory)
            are, them = ("is", "it") if len(names) == 1 else ("are", "them")
            lines.append(f"{', '.join(names)} {are} {state}; `{command}` {verb}s {them}")
    return lines


def heal_lines(directory: Path, faults: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return a line that lists the injected faults and the command that heals them, or [] if there are none."""
    if not faults:
        return []
    names = ", ".join(f"fault {fault['id']} ({fault['text']})" for fault in faults)
    are, them = ("is", "it") if len(faults) == 1 else ("are", "them")
    return [f"{names} {are} active; `{command_text('heal', directory)}` removes {them}"]


def fetch_down_lines(directory: Path) -> list[str]:
    """Return the lines that report the down or paused nodes and the injected faults of the cluster in `directory`."""
    rows, faults = _stopped_nodes_and_faults(directory)
    return down_lines(directory, rows) + heal_lines(directory, faults)


def explain_trouble(asked: Iterable[str], silent: Collection[str]) -> tuple[list[str], set[str]]:
    """Look for injected faults and stopped nodes that explain why the addresses in `silent` did not respond.

    Return lines that report the faults and the stopped nodes among `silent`, and the set of those nodes' names and
    addresses. Both are empty unless one of the `asked` addresses belongs to the default local cluster.
    """
    from raftkv.local.running import running_layout

    given = {address.replace("localhost:", "127.0.0.1:"): address for address in asked}
    layout = running_layout()
    if layout is None or given.keys().isdisjoint(map(layout.client, layout.nodes)):
        return [], set()
    directory = layout.directory.absolute()
    rows, faults = _stopped_nodes_and_faults(directory)
    rows = [row for row in rows if given.get(row.client) in silent]
    lines = down_lines(directory, rows) + heal_lines(directory, faults)
    return lines, {word for row in rows for word in (row.name, given[row.client])}


def fetch_running_names(directory: Path) -> set[str]:
    """Return the names of the nodes that are known to be neither down nor paused."""
    return {node["name"] for node in _overview(directory)["nodes"] if node["process"] == "running"}


def _stopped_nodes_and_faults(directory: Path) -> tuple[list[NodeRow], list[dict[str, Any]]]:
    """Return the down or paused nodes and the injected faults. Both are empty if the supervisor does not respond.

    The supervisor reports these without contacting the nodes, so an unresponsive node causes no delay.
    """
    from raftkv.local.status import row_from_dict

    overview = _overview(directory)
    stopped = [row_from_dict(node) for node in overview["nodes"] if node["process"] != "running"]
    return stopped, overview.get("faults", [])


def _overview(directory: Path) -> dict[str, Any]:
    from raftkv.local.control import ask_cluster
    from raftkv.local.errors import LocalClusterError

    try:
        return dict(ask_cluster(directory, "overview", timeout_s=2.0))
    except LocalClusterError:
        return {"nodes": []}
