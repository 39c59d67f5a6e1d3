"""Finds the local cluster that is running. Every client command without `--endpoints` asks, so this imports little."""

from __future__ import annotations

from pathlib import Path

from raftkv.local import layout as layouts


def running_endpoints() -> list[str]:
    """Return the client addresses of the cluster running in the default directory, or []. Never raises."""
    layout = running_layout()
    return [] if layout is None else [layout.client(node) for node in layout.nodes]


def running_layout(directory: Path | None = None) -> layouts.Layout | None:
    """Return the nodes and ports of the cluster running in `directory` or the default one, or None. Never raises."""
    return layouts.Layout.find_running(directory)
