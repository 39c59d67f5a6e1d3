"""Reads whose staleness is bounded by an age (`max_staleness`), a revision (`min_revision`), or both.

The client sends a linearizable request with the bounds as extra fields. A node whose local state satisfies the bounds
answers without contacting the leader. Otherwise the node performs a normal linearizable read. etcd ignores the extra
fields and always reads linearizably. So the response satisfies the bounds, unless the whole cluster has not reached
`min_revision` yet. In that case, the client raises FutureRevision.
"""

from __future__ import annotations

import math
from typing import Final

from raftkv._pb.kv_pb2 import RangeRequest, RangeResponse
from raftkv.client.calls.context import ClientContext
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.errors import ConfigError, FutureRevision
from raftkv.client.methods import RANGE
from raftkv.client.options import Duration, TimeoutArg, check_seconds

# The `age_us` that a node reports if it does not know its staleness.
AGE_UNKNOWN_US: Final = 2**64 - 1
REVISION_MAX: Final = 2**63 - 1


async def read_with_bounded_staleness(
    context: ClientContext,
    request: RangeRequest,
    serializable: bool | None,
    max_staleness: Duration | None,
    min_revision: int,
    timeout: TimeoutArg,
) -> RangeResponse:
    """Add the staleness bounds to `request`, send it, and return the response.

    Args:
        context: the client's settings and connection pool.
        serializable: the user's explicit choice of consistency, or None. Such a choice cannot be combined with bounds.
        max_staleness: the maximum age of the data in seconds, or None for no such bound.
        min_revision: the lowest acceptable revision, or 0 for no such bound.
    """
    if serializable is not None:
        if max_staleness is not None or min_revision:
            raise ConfigError("serializable", "leave it out if you give max_staleness or min_revision")
        # The read has no staleness bounds, and the explicit `serializable` argument overrides the client's
        # "read-your-writes" consistency.
        return await context.call(RANGE, request, context.read_purpose(serializable), timeout)
    if type(min_revision) is not int or not 0 <= min_revision <= REVISION_MAX:
        raise ConfigError("min_revision", f"{min_revision!r} is not a whole number from 0 to {REVISION_MAX}")
    if max_staleness is not None:
        max_staleness = check_seconds("max_staleness", max_staleness)
        # Keep the bound above 0, which would mean no bound. Keep it below `AGE_UNKNOWN_US`, or else a node that does
        # not know its staleness would satisfy it.
        request.max_staleness_us = max(1, int(min(max_staleness * 1e6, AGE_UNKNOWN_US - 1)))
    request.serializable = False
    request.min_revision = min_revision
    if context.consistency == "read-your-writes":
        # The data must be at least as new as every response that this client has received.
        request.min_revision = max(min_revision, context.pool.view.highest_revision)
    response = await context.call(RANGE, request, RoutingPurpose.STALE_READ, timeout)
    # A node that is behind `min_revision` reads linearizably, and so returns the cluster's latest revision. If that
    # revision is still too low, the cluster itself has not reached `min_revision`.
    if response.header.revision < min_revision:
        text = f"min_revision: {min_revision} has not been written; the cluster is at {response.header.revision}"
        raise FutureRevision(text, code="FUTURE_REVISION")
    return response


def staleness_of(request: RangeRequest, response: RangeResponse) -> float:
    """Return the maximum staleness of `response` in seconds, or infinity if it is unknown."""
    return math.inf if request.serializable or response.age_us == AGE_UNKNOWN_US else response.age_us / 1e6
