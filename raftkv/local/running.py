"""Finds the local cluster that is running. Every client command without `--endpoints` asks, so this imports little."""

from __future__ import annotations

from pathlib import Path

from raftkv.local import layout as layouts
from raftkv.local import supervisor_record
from raftkv.local.errors import LocalClusterError


def running_endpoints() -> list[str]:
    """Return the client addresses of the cluster running in the default directory, or []. Never raises."""
    layout = running_layout()
    return [] if layout is None else [layout.client(node) for node in layout.nodes]


def running_layout(directory: Path | None = None) -> layouts.Layout | None:
    """Return the nodes and ports of the cluster running in `directory` or the default one, or None. Never raises."""
    try:
        layout, supervisor = layouts.read_state_file(directory or layouts.default_directory())
        if layout is None or not supervisor or not supervisor_record.is_alive(supervisor):
            return None
    except (OSError, LocalClusterError, ValueError, KeyError, TypeError, AttributeError):
        return None
    return layout
