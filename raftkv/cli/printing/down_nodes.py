"""Says which nodes of a local cluster are down or paused, and gives the commands that bring them back."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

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


def fetch_down_lines(directory: Path) -> list[str]:
    """Return `down_lines` for the cluster in `directory`."""
    return down_lines(directory, _stopped_nodes(directory))


def explain_silence(addresses: Iterable[str]) -> tuple[list[str], set[str]]:
    """Look for addresses that gave no answer among the stopped nodes of the default local cluster.

    Return `down_lines` for those nodes, and their names and given addresses.
    """
    from raftkv.local.running import running_layout

    given = {address.replace("localhost:", "127.0.0.1:"): address for address in addresses}
    layout = running_layout() if given else None
    if layout is None or given.keys().isdisjoint(map(layout.client, layout.nodes)):
        return [], set()
    directory = layout.directory.absolute()
    rows = [row for row in _stopped_nodes(directory) if row.client in given]
    return down_lines(directory, rows), {word for row in rows for word in (row.name, given[row.client])}


def _stopped_nodes(directory: Path) -> list[NodeRow]:
    """Ask the supervisor, which need not wait for any node. Return [] if it does not answer."""
    from raftkv.local.control import ask_cluster
    from raftkv.local.errors import LocalClusterError
    from raftkv.local.status import NodeRow

    try:
        nodes = ask_cluster(directory, "overview", timeout_s=2.0)["nodes"]
    except LocalClusterError:
        return []
    return [NodeRow.from_dict(node) for node in nodes if node["process"] != "running"]
