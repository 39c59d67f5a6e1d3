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
"""The exceeded limit: its value if the request is invalid, or its name if the node is overloaded."""
COMPACT_REVISION_TRAILER: Final = "raftkv-compact-revision"
"""The oldest revision that can still be read."""
REASON_TRAILER: Final = "raftkv-reason"
"""Further details of the error. They cannot go into the error message, which etcd clients compare exactly."""
RETRY_AFTER_TRAILER: Final = "grpc-retry-pushback-ms"
"""How many milliseconds to wait before the next attempt, if the node is overloaded or a quota is exceeded."""
