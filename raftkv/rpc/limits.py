"""`Limits`: the size limits, flow-control windows and keepalive settings of a gRPC connection."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The settings of this side of a connection. The *peer* is the other side, and a *call* is one gRPC stream."""

    message_bytes_max: int = 64 << 20
    """The largest message that the peer may send. A larger message fails its call."""
    call_window_bytes: int = 16 << 20
    """The flow-control window of one call: how many unacknowledged bytes the peer may send."""
    window_bytes: int = 16 << 20
    """The flow-control window of the connection, which all its calls share."""
    frame_bytes: int = 1 << 20
    """The longest HTTP/2 frame that the peer may send."""
    calls_max: int = 16
    """The maximum number of concurrent calls that the peer may start.

    Between nodes, two calls are needed: one for Raft messages and one for a snapshot.
    """
    keepalive_s: float = 1.0
    """Ping the peer after it has been silent for this long."""
    ping_timeout_s: float = 1.0
    """If nothing arrives within this time after the ping, the connection is dropped."""
    ping_interval_min_s: float = 0.0
    """The minimum interval between the peer's pings while we send no data. A peer that keeps pinging faster is
    disconnected with gRPC's standard reason, `too_many_pings`."""
    batches_writes: bool = False
    """Whether to combine the output of one event-loop iteration into one write, rather than write immediately."""
    stops_reading_when_blocked: bool = False
    """Whether to stop reading new requests while the peer leaves many responses unread."""


NODE_TO_NODE_LIMITS: Final = Limits()
"""The limits for connections between the nodes of a cluster."""


def peer_limits(election_ms: int) -> Limits:
    """Return the limits for connections between nodes, given the cluster's election timeout.

    The ping timeout is at least the election timeout, so that a connection does not time out before a leader does.
    """
    return replace(NODE_TO_NODE_LIMITS, ping_timeout_s=max(NODE_TO_NODE_LIMITS.ping_timeout_s, election_ms / 1000))
