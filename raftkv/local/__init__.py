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
    from raftkv.local.status import NodeRow  # the status of one node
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


if not TYPE_CHECKING:  # a type checker would accept every misspelt name

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        try:
            module = import_module(f"{__name__}.{_MODULES.get(name, 'errors')}")
        except ModuleNotFoundError as error:
            if error.name != "fcntl":  # `fcntl` is missing on Windows
                raise
            raise ImportError(
                "the nodes of raftkv need Linux or macOS; on Windows, run them in WSL or Docker"
            ) from error
        return getattr(module, name)
