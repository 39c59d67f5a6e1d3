"""Reads that may be stale within a bound: an age (`max_staleness`), a revision (`min_revision`), or both.

The request is a linearizable one that names its bounds. A node whose state is within them answers by itself. Every
other node reads linearizably, and so do etcd and older nodes, which ignore the bounds. So no answer is ever too old.
"""

from __future__ import annotations

import math
from typing import Final

from raftkv._pb.kv_pb2 import RangeRequest, RangeResponse
from raftkv.client.calls.context import ClientContext
from raftkv.client.connections.routing import Purpose
from raftkv.client.errors import ConfigError, FutureRevision
from raftkv.client.methods import RANGE
from raftkv.client.options import TimeoutArg, check_seconds

AGE_UNKNOWN_US: Final = 2**64 - 1
REVISION_MAX: Final = 2**63 - 1


async def read_within(
    context: ClientContext,
    request: RangeRequest,
    serializable: bool | None,
    max_staleness: float | None,
    min_revision: int,
    timeout: TimeoutArg,
) -> RangeResponse:
    """Add the bounds of the call and the client to `request`, and send it. The arguments are those of `get`."""
    if serializable is not None:
        if max_staleness is not None or min_revision:
            raise ConfigError("serializable", "leave it out if you give max_staleness or min_revision")
        return await context.call(RANGE, request, context.read_purpose(serializable), timeout)
    if type(min_revision) is not int or not 0 <= min_revision <= REVISION_MAX:
        raise ConfigError("min_revision", f"{min_revision!r} is not a whole number from 0 to {REVISION_MAX}")
    if max_staleness is not None:
        check_seconds("max_staleness", max_staleness)
        request.max_staleness_us = max(1, int(min(max_staleness * 1e6, AGE_UNKNOWN_US - 1)))
    request.serializable = False
    request.min_revision = min_revision
    if context.consistency == "read-your-writes":
        request.min_revision = max(min_revision, context.pool.revision)
    response = await context.call(RANGE, request, Purpose.STALE_READ, timeout)
    if response.header.revision < min_revision:  # the read was linearizable, so no node has this revision
        text = f"min_revision: {min_revision} has not been written; the cluster is at {response.header.revision}"
        raise FutureRevision(text, code="FUTURE_REVISION")
    return response


def age_of(request: RangeRequest, response: RangeResponse) -> float:
    """`RangeResult.age` of an answer."""
    return math.inf if request.serializable or response.age_us == AGE_UNKNOWN_US else response.age_us / 1e6
