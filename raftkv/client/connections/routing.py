"""The kinds of request, and the role of the node that each should go to.

Linearizable reads and session writes go to the leader, which saves a hop. Both are safe to retry if the leader dies.

Other writes go to a follower. If the leader dies, the follower still learns from its own log whether the write was
committed, and responds. The caller then sees a short delay instead of an unknown outcome.

etcd's followers keep forwarding writes to a dead leader, where they hang for seconds. So on etcd, writes go to the
leader.
"""

from __future__ import annotations

import enum
from typing import Final

from raftkv.client.options import Routing


class RoutingPurpose(enum.Enum):
    """The kind of a request, which determines where it is routed."""

    # A linearizable read.
    READ = enum.auto()
    # A write outside a session. A retry could execute it twice.
    WRITE = enum.auto()
    # A stream of session writes and linearizable reads, all of which may be retried.
    SESSION = enum.auto()
    # A serializable read, which any node serves locally.
    STALE_READ = enum.auto()
    # A request that only the leader can execute.
    LEADER = enum.auto()
    # A login. It does not wait until the client has chosen its cluster, because the choice may need a token.
    LOGIN = enum.auto()
    # A read of a node's own member list. It is allowed even if the endpoints belong to different clusters.
    INSPECTION = enum.auto()


# The requests that any node serves locally.
_LOCAL: Final = (RoutingPurpose.STALE_READ, RoutingPurpose.LOGIN, RoutingPurpose.INSPECTION)


def prefers_leader(purpose: RoutingPurpose, routing: Routing, *, is_etcd: bool) -> bool | None:
    """Return whether a request prefers the leader (True), prefers another node (False), or takes any node (None)."""
    if purpose is RoutingPurpose.LEADER or routing == "leader":
        return True
    if routing == "any":
        return None
    return is_etcd if purpose is RoutingPurpose.WRITE else purpose not in _LOCAL
