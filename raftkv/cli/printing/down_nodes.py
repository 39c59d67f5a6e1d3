"""Says which local nodes are down or paused and which faults are active, with the commands to undo that."""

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
    """Return one line for the injected faults, if there are any."""
    if not faults:
        return []
    names = ", ".join(f"fault {fault['id']} ({fault['text']})" for fault in faults)
    are, them = ("is", "it") if len(faults) == 1 else ("are", "them")
    return [f"{names} {are} active; `{command_text('heal', directory)}` removes {them}"]


def fetch_down_lines(directory: Path) -> list[str]:
    """Return `down_lines` and `heal_lines` for the cluster in `directory`."""
    rows, faults = _stopped_nodes_and_faults(directory)
    return down_lines(directory, rows) + heal_lines(directory, faults)


def explain_trouble(asked: Iterable[str], silent: Collection[str]) -> tuple[list[str], set[str]]:
    """If the `asked` addresses belong to the default local cluster, look for its faults and its stopped nodes.

    Return the lines for the faults and for the stopped nodes among `silent`, and those nodes' names and addresses.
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
    """Ask the supervisor, which need not wait for any node. Both lists are empty if it does not answer."""
    from raftkv.local.status import NodeRow

    overview = _overview(directory)
    stopped = [NodeRow.from_dict(node) for node in overview["nodes"] if node["process"] != "running"]
    return stopped, overview.get("faults", [])


def _overview(directory: Path) -> dict[str, Any]:
    from raftkv.local.control import ask_cluster
    from raftkv.local.errors import LocalClusterError

    try:
        return dict(ask_cluster(directory, "overview", timeout_s=2.0))
    except LocalClusterError:
        return {"nodes": []}
