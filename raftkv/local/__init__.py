"""A local cluster: node processes on this machine, supervised, for demos, development and tests.

Nodes always run as processes. `LocalCluster` is `AsyncLocalCluster` for programs that do not use asyncio.

Names are imported on first use. Each node process imports this package too, and must start fast. A node needs only
`raftkv.local.lifeline`, which ends the node when its supervisor ends.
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

# The modules that define these names. `errors` defines all others.
_MODULES = {
    "AsyncLocalCluster": "supervisor",
    "Fault": "faults.kinds",
    "LocalCluster": "blocking",
    "NodeRow": "status",
    "UpgradeStep": "upgrade",
}


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        module = import_module(f"{__name__}.{_MODULES.get(name, 'errors')}")
    except ModuleNotFoundError as fault:
        if fault.name != "fcntl":
            raise
        raise ImportError("the nodes of raftkv need Linux or macOS; on Windows, run them in WSL or Docker") from fault
    return getattr(module, name)
