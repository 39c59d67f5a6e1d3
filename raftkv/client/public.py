"""The public names of the SDK, which `raftkv` and `raftkv.client` export."""

from __future__ import annotations

from raftkv.client.auth import AuthStatus, Permission, Role, User
from raftkv.client.blocking.access import BlockingAuth, BlockingQuotas
from raftkv.client.blocking.client import BlockingCluster, BlockingMaintenance, BlockingTxn, Client
from raftkv.client.blocking.coordination import (
    BlockingElection,
    BlockingLeadership,
    BlockingLease,
    BlockingLock,
    BlockingWatch,
)
from raftkv.client.calls.retry import Retry
from raftkv.client.client import AsyncClient
from raftkv.client.codecs import Json
from raftkv.client.connections.breaker import BreakerConfig, BreakerState
from raftkv.client.connections.events import AttemptFailed, BreakerChanged, ConnectionChanged, LeaderSeen
from raftkv.client.connections.pool import ClientStats, ConnectionState
from raftkv.client.connections.tls import TLS
from raftkv.client.coordination.base_lock import LockState
from raftkv.client.coordination.election import Election, Leadership
from raftkv.client.coordination.lease import Lease, LeaseGrant, LeaseInfo, LeaseState
from raftkv.client.coordination.lock import Lock
from raftkv.client.coordination.watch import Watch
from raftkv.client.errors import (
    AuthError,
    Closed,  # the client was closed
    Compacted,
    ConditionFailed,
    ConfigError,
    DeadlineExceeded,
    FutureRevision,
    InvalidRequest,
    LeaderChanged,
    LeaseLost,
    LeaseNotFound,
    LockLost,
    LockTimeout,
    NoLeader,
    NoLeaderInTime,  # the cluster had no known leader when the call timed out
    NotLeading,  # the candidate of an `Election` is not its leader
    OutcomeUnknown,
    Overloaded,
    PermissionDenied,
    QuotaExceeded,
    RaftkvError,
    RequestTooLarge,
    SessionExpired,  # the client's session, which deduplicates retried writes, has expired
    Unauthenticated,
    Unavailable,
)
from raftkv.client.keys import LeaseArg, Text
from raftkv.client.maintenance import SnapshotDamaged
from raftkv.client.options import (
    DEFAULT,  # pass this as a call's `timeout` to use the client's timeout
    Duration,
    Timeout,  # timeout settings
    TimeoutArg,
)
from raftkv.client.quotas import Quota
from raftkv.client.results import (
    Alarm,
    CompactResult,
    DeleteResult,
    EndpointStatus,
    Event,  # a change reported by a watch
    HashKV,
    KeyHistory,
    KeyValue,
    LostWrites,
    Member,
    PutResult,
    RangeResult,
    SavedSnapshot,
    Status,  # the status of one node
    TxnResult,
    WatchBatch,
)
from raftkv.client.txn import (
    Branches,
    Comparison,
    Delete,
    Get,
    Guard,  # makes a write fail unless a given lock is still held
    Guards,
    Key,  # builds the conditions of a transaction
    Op,
    Put,
    Txn,
)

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
]
