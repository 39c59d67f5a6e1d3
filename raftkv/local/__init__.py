"""Runs and supervises a cluster of node processes on this machine, for demos, development and tests.

Use `AsyncLocalCluster` from asyncio code and `LocalCluster` from synchronous code.

The public names are imported lazily to keep node startup fast. Every node imports this package, but needs only
`raftkv.local.lifeline`, which kills the node when its parent process dies.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftkv.local.blocking import LocalCluster
    from raftkv.local.errors import (
        ClusterRunning,
        LocalClusterError,
        NodeExited,
        NotReady,
        PortInUse,
        TopologyMismatch,
        UnknownNode,
        UpgradeFailed,
    )
    from raftkv.local.faults.kinds import Fault
    from raftkv.local.status import NodeRow
    from raftkv.local.supervisor import AsyncLocalCluster
    from raftkv.local.upgrade import UpgradeStep

__all__ = [
    "AsyncLocalCluster",
    "ClusterRunning",
    "Fault",
    "LocalCluster",
    "LocalClusterError",
    "NodeExited",
    "NodeRow",
    "NotReady",
    "PortInUse",
    "TopologyMismatch",
    "UnknownNode",
    "UpgradeFailed",
    "UpgradeStep",
]

# Public name -> submodule that defines it. Names not listed here are defined in `errors`.
_MODULES = {
    "AsyncLocalCluster": "supervisor",
    "Fault": "faults.kinds",
    "LocalCluster": "blocking",
    "NodeRow": "status",
    "UpgradeStep": "upgrade",
}


# `__getattr__` is hidden from type checkers, because it would make them accept every misspelt name.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        try:
            module = import_module(f"{__name__}.{_MODULES.get(name, 'errors')}")
        except ModuleNotFoundError as error:
            # The module `fcntl` is missing on Windows, which gets a clearer error below.
            if error.name != "fcntl":
                raise
            raise ImportError(
                "the nodes of raftkv need Linux or macOS; on Windows, run them in WSL or Docker"
            ) from error
        return getattr(module, name)
