"""Updates the client's knowledge of a node after a request to that node has failed."""

from __future__ import annotations

from raftkv.client.calls.faults import Fault, FaultKind
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.pool import Pool


def update_routing_after_fault(pool: Pool, endpoint: Endpoint, connection_epoch: int, fault: Fault) -> None:
    """Record why a request to `endpoint` failed (`fault`), so that later calls and streams can avoid a bad node.

    Args:
        pool: the client's endpoints and routing state.
        connection_epoch: the value of `endpoint.breaker.connection_epoch` when the request was sent. This counter
            increases when the endpoint reconnects or recovers. If the counter has increased since the request was
            sent, the fault is not counted against the endpoint.
    """
    kind = fault.kind
    if kind.blames_endpoint:  # the attempt timed out, or the connection failed
        pool.record_no_response(endpoint, connection_epoch, timed_out=kind is FaultKind.NO_RESPONSE)
        return
    endpoint.record_response(connection_epoch)  # even an error response shows that the node is alive
    if kind is FaultKind.LEARNER:  # the node refused the request because it is a Raft learner
        endpoint.is_learner = True
        pool.router.clear_route_cache()
        endpoint.cancel_streams()  # the streams' owners reopen them on another node
    # A node that is out of service says so through its health, which may have reported its return already.
    elif kind is FaultKind.STOPPING and fault.code != "OUT_OF_SERVICE":
        pool.on_shutting_down(endpoint)
    elif kind is FaultKind.NO_LEADER:
        pool.record_no_leader(endpoint)
    elif kind is FaultKind.LEADER_CHANGED:
        pool.find_leader()  # starts a search in the background
