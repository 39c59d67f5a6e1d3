"""The names of the gRPC trailers that a node uses to describe a failed call to the client SDK.

These names are part of the wire format. The SDK identifies an error by its trailers, never by its message.
"""

from __future__ import annotations

from typing import Final

ERROR_TRAILER: Final = "raftkv-error"
"""What went wrong, as a name in UPPER_SNAKE_CASE. See `raftkv.server.grpc_errors`."""
EXECUTED_TRAILER: Final = "raftkv-executed"
"""Whether the request took effect: "no" (nothing was changed and nothing will be) or "unknown"."""
FIELD_TRAILER: Final = "raftkv-field"
"""The field of the request that is invalid."""
LIMIT_TRAILER: Final = "raftkv-limit"
"""The value or the name of the exceeded limit."""
COMPACT_REVISION_TRAILER: Final = "raftkv-compact-revision"
"""The oldest revision that can still be read."""
REASON_TRAILER: Final = "raftkv-reason"
"""Further details of the error. The error message cannot include them, because etcd clients match its exact text."""
RETRY_AFTER_TRAILER: Final = "grpc-retry-pushback-ms"
"""How many milliseconds to wait before the next attempt, if the node is overloaded."""
