"""Asks the leader to readmit this node, if it runs with --rejoin or has set its own data aside.

The cluster registers the id of each voter's data directory. If a node's directory has another id, the node has the
status `NOT_ON_RECORD`, and its votes do not count until it is readmitted.

--rejoin is the automatic equivalent of `raftkv member replace`.
"""

from __future__ import annotations

import asyncio

import structlog

from raftkv._pb.cluster_pb2 import MemberReplaceRequest
from raftkv.replica.admission.check import AdmissionCheck
from raftkv.replica.admission.standing import NOT_ON_RECORD
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.errors import RequestError
from raftkv.server.grpc_errors import RelayedError
from raftkv.server.logs.repeated import RateLimitedLog
from raftkv.server.logs.security import log_audit
from raftkv.server.node_api import NodeApi
from raftkv.server.peers.link_log import describe_connection_error

RETRY_S = 1.0
"""The pause between two requests."""
REQUEST_TIMEOUT_S = 10.0
"""The timeout for one request."""


async def rejoin(node: NodeApi, admission_check: AdmissionCheck, storage: NodeStorage) -> None:
    """Send MemberReplace requests for this node until the cluster has readmitted it.

    The node rejoins as a learner, and is promoted after catching up. Requests are sent only with --rejoin, or if the
    node itself has set its data aside. Otherwise an operator must readmit the node.

    Args:
        node: this node.
        admission_check: reports whether this node's data directory is registered.
        storage: reports whether the data directory has replaced data that the node set aside.
    """
    request = MemberReplaceRequest(ID=node.node_id).SerializeToString()
    log = structlog.get_logger()
    # `failures.add` logs the event "rejoin_refused" at a limited rate.
    failures = RateLimitedLog(log, "rejoin_refused")
    was_accepted = False
    while admission_check.standing.reason == NOT_ON_RECORD and (node.config.rejoin or storage.awaits_readmission):
        if node.leader and (node.config.rejoin or await _is_past_repair(node)):
            try:
                deadline = asyncio.get_running_loop().time() + REQUEST_TIMEOUT_S
                await node.members.ask_leader("MemberReplace", request, deadline)
            except RelayedError as error:
                # The leader has rejected the request, or has not responded in time.
                failures.add(reason=error.status.text)
            except OSError as error:
                failures.add(reason=describe_connection_error(error))
            else:
                # The leader has accepted the request.
                log.info("rejoining")
                if not was_accepted:
                    log_audit("MemberReplace", request, user="", address=node.config.advertise_peer, result="OK")
                was_accepted = True
        await asyncio.sleep(RETRY_S)


async def _is_past_repair(node: NodeApi) -> bool:
    """Return whether this node has caught up and no CORRUPT alarm marks its replica as diverged.

    While that alarm is active, the replica is being repaired, and the leader readmits the node without being asked.
    """
    try:
        await node.read_barrier(None)
    except RequestError:
        return False
    return node.node_id not in node.machine.alarms.diverged_members
