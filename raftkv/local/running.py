"""Finds the running local cluster.

Every client command that is run without `--endpoints` uses this module, so its imports are kept small.
"""

from __future__ import annotations

from pathlib import Path

from raftkv.local import layout as layouts


def running_endpoints() -> list[str]:
    """Return the client addresses of the cluster running in the default directory, or []. Never raises."""
    layout = running_layout()
    return [] if layout is None else [layout.client(node) for node in layout.nodes]


def running_layout(directory: Path | None = None) -> layouts.Layout | None:
    """Return the nodes and ports of the cluster that is running in `directory`, or None. Never raises.

    If `directory` is None, look in the default cluster directory.
    """
    return layouts.Layout.find_running(directory)
