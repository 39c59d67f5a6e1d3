"""raftkv: a linearizable key-value and lock service that you install with pip.

This package re-exports the client SDK, for example `raftkv.AsyncClient` and `raftkv.Client`. The SDK is imported
on first use, to keep `import raftkv` and `raftkv --help` fast.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftkv.client.public import *

__version__ = "0.12.0"

__all__ = [
    "DEFAULT",
    "TLS",
    "Alarm",
    "AsyncClient",
    "AttemptFailed",
    "AuthError",
    "AuthStatus",
    "BlockingAuth",
    "BlockingCluster",
    "BlockingElection",
    "BlockingLeadership",
    "BlockingLease",
    "BlockingLock",
    "BlockingMaintenance",
    "BlockingQuotas",
    "BlockingTxn",
    "BlockingWatch",
    "Branches",
    "BreakerChanged",
    "BreakerConfig",
    "BreakerState",
    "Client",
    "ClientStats",
    "Closed",
    "CompactResult",
    "Compacted",
    "Comparison",
    "ConditionFailed",
    "ConfigError",
    "ConnectionChanged",
    "ConnectionState",
    "DeadlineExceeded",
    "Delete",
    "DeleteResult",
    "Duration",
    "Election",
    "EndpointStatus",
    "Event",
    "FutureRevision",
    "Get",
    "Guard",
    "Guards",
    "HashKV",
    "InvalidRequest",
    "Json",
    "Key",
    "KeyHistory",
    "KeyValue",
    "LeaderChanged",
    "LeaderSeen",
    "Leadership",
    "Lease",
    "LeaseArg",
    "LeaseGrant",
    "LeaseInfo",
    "LeaseLost",
    "LeaseNotFound",
    "LeaseState",
    "Lock",
    "LockLost",
    "LockState",
    "LockTimeout",
    "LostWrites",
    "Member",
    "NoLeader",
    "NoLeaderInTime",
    "NotLeading",
    "Op",
    "OutcomeUnknown",
    "Overloaded",
    "Permission",
    "PermissionDenied",
    "Put",
    "PutResult",
    "Quota",
    "QuotaExceeded",
    "RaftkvError",
    "RangeResult",
    "RequestTooLarge",
    "Retry",
    "Role",
    "SavedSnapshot",
    "SessionExpired",
    "SnapshotDamaged",
    "Status",
    "Text",
    "Timeout",
    "TimeoutArg",
    "Txn",
    "TxnResult",
    "Unauthenticated",
    "Unavailable",
    "User",
    "Watch",
    "WatchBatch",
    "__version__",
]


# Hide `__getattr__` from type checkers, which would otherwise accept every misspelt name.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name in __all__:
            return getattr(importlib.import_module("raftkv.client"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__
