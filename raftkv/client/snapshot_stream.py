"""Streams a snapshot from the first node that can send one with every acknowledged write.

A node that is cut off from its cluster still sends a snapshot, which lacks the latest writes. So each node first has to
answer a call that needs a quorum, which works with etcd and with every release of raftkv. The request itself asks the
node for the same check, because a proxy may lead the two calls to different nodes.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, Sequence
from typing import Final, NamedTuple

from raftkv._pb.maintenance_pb2 import AlarmRequest, SnapshotRequest, StatusRequest
from raftkv.client.calls.context import ClientContext
from raftkv.client.calls.one_node import NodeCall, call_endpoint, prepare_stream
from raftkv.client.connections.agreement import Choice
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.grace import Role, requests_as
from raftkv.client.connections.pool import Pool
from raftkv.client.errors import AuthError, Closed, ConfigError, RaftkvError, Unavailable
from raftkv.client.methods import ALARM, SNAPSHOT, STATUS
from raftkv.client.options import TimeoutArg

CHECK_S: Final = 10.0
"""How long a node may take to answer before the next one is tried, if the client has no timeout."""
# The longest wait for the endpoints to name their cluster. The nodes are then tried anyway, to report their errors.
CHOICE_S: Final = 2.0
# A node that fails with one of these codes sends no stale snapshot either.
_REFUSALS: Final = ("NO_BACKUP", "NO_SPACE", "OUT_OF_SERVICE")


class SnapshotPart(NamedTuple):
    """A chunk of a snapshot, the number of bytes that are still to come, and the address of the node that sends it."""

    blob: bytes
    remaining_bytes: int
    endpoint: str


async def stream_snapshot(
    context: ClientContext, addresses: Sequence[str], request: SnapshotRequest, timeout: TimeoutArg, stale_option: str
) -> AsyncGenerator[SnapshotPart]:
    """Yield a snapshot from one node. Until a byte has arrived, a failure leads to the next node.

    Args:
        addresses: the endpoints to try, in this order. If it is empty, all nodes are tried, the healthy ones first.
        timeout: the timeout for all attempts together.
        stale_option: how the caller's user asks for a snapshot without a quorum, for the error message.
    """
    named = [context.pool.select(address)[0] for address in addresses]
    failures: dict[Endpoint, RaftkvError] = {}
    # `prepare_stream` logs in, and picks a node if none is named.
    stream = await prepare_stream(context, named[0] if named else None, timeout)
    if len(named) > 1:
        await _wait_for_choice(context.pool)
    while True:
        has_sent = False
        try:
            await _check_node(context, stream, request, len(_untried(context, named, failures)))
            if stream.endpoint.is_in_other_cluster and len(named) != 1:
                raise Unavailable("the node belongs to another cluster", endpoint=stream.endpoint.address, attempts=1)
            async with contextlib.aclosing(stream.responses(SNAPSHOT, request)) as responses:
                async for response in responses:
                    if response.blob:
                        has_sent = True
                        yield SnapshotPart(response.blob, response.remaining_bytes, stream.endpoint.address)
            return
        except AuthError, Closed:
            raise
        except RaftkvError as error:
            if has_sent:
                raise
            failures[stream.endpoint] = error
            untried = _untried(context, named, failures)
            if not untried:
                _explain(error, failures, stale_option if request.linearizable else "")
                raise
            stream = stream.at(untried[0])


async def _wait_for_choice(pool: Pool) -> None:
    """Wait briefly until the endpoints have shown their cluster. Raise ConfigError if they belong to several."""
    agreement = pool.view.agreement

    def is_settled() -> bool:
        return agreement.phase is not Choice.WAITING or pool.outages.has_every_dial_failed()

    await pool.wait_until(is_settled, CHOICE_S)
    if problem := agreement.problem():
        raise ConfigError("endpoints", problem)


def _untried(context: ClientContext, named: list[Endpoint], failures: dict[Endpoint, RaftkvError]) -> list[Endpoint]:
    """Return the endpoints that have not failed yet, in the order in which to try them."""
    members = [endpoint for endpoint in context.pool.endpoints if not endpoint.is_in_other_cluster]
    candidates = named or sorted(members, key=lambda endpoint: not endpoint.is_healthy())
    return [endpoint for endpoint in candidates if endpoint not in failures]


async def _check_node(context: ClientContext, stream: NodeCall, request: SnapshotRequest, untried_count: int) -> None:
    """Check that the stream's node answers, and has a quorum if `request` needs one. Leave time for the other nodes."""
    limit_s = context.timeout.total or CHECK_S
    if (remaining_s := stream.remaining_s()) is not None:
        limit_s = min(limit_s, remaining_s / max(1, untried_count))
    # `prepare_stream` has already begun the call that this request belongs to.
    with requests_as(Role.FOLLOW_UP):
        status = await call_endpoint(context, stream.endpoint, STATUS, StatusRequest(), limit_s)
        # A node without data has no quorum either, but a stale snapshot would be no remedy.
        if status.raftkv_version and not status.raftAppliedIndex:
            text = "this node has no data yet; save the backup from another node"
            raise Unavailable(text, code="NO_BACKUP", endpoint=stream.endpoint.address, attempts=1)
        if request.linearizable:
            # Listing the alarms waits for every acknowledged write like a linearizable read, but works under any alarm.
            await call_endpoint(context, stream.endpoint, ALARM, AlarmRequest(action=AlarmRequest.GET), limit_s)


def _explain(last: RaftkvError, failures: dict[Endpoint, RaftkvError], stale_option: str) -> None:
    """Extend the last error's message by the other nodes' errors, and by `stale_option` if that option may help."""
    if len(failures) > 1:
        reasons = "; ".join(f"{endpoint.address}: {error.message}" for endpoint, error in failures.items())
        last.message = f"no node could send a snapshot: {reasons}"
        last.endpoint = None
    if stale_option and any(each.is_ready() and error.code not in _REFUSALS for each, error in failures.items()):
        last.message += f"; without a quorum, use {stale_option} for a snapshot that may lack the latest writes"
