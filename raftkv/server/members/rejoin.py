"""Asks the leader to readmit this node: with --rejoin, or after the node itself has set its data aside.

The cluster records the id of each voter's data directory. A node is *not on record* if the id of its directory differs
from the recorded id. The node's votes then do not count until it is readmitted.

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
    """Send MemberReplace requests for this node until the cluster has readmitted it, unless that is up to an operator.

    The node rejoins as a learner, and is promoted after catching up.

    Args:
        node: this node.
        admission_check: reports whether this node is on record.
        storage: reports whether its store has taken the place of data that was set aside.
    """
    request = MemberReplaceRequest(ID=node.node_id).SerializeToString()
    log = structlog.get_logger()
    failures = RateLimitedLog(log, "rejoin_refused")  # `add` logs the event "rejoin_refused", at a limited rate
    was_accepted = False
    while admission_check.standing.reason == NOT_ON_RECORD and (node.config.rejoin or storage.awaits_readmission):
        if node.leader and (node.config.rejoin or await _is_past_repair(node)):
            try:
                deadline = asyncio.get_running_loop().time() + REQUEST_TIMEOUT_S
                await node.members.ask_leader("MemberReplace", request, deadline)
            except RelayedError as error:  # the leader has refused, or has not answered in time
                failures.add(reason=error.status.text)
            except OSError as error:
                failures.add(reason=describe_connection_error(error))
            else:
                log.info("rejoining")  # the leader has accepted the request
                if not was_accepted:
                    log_audit("MemberReplace", request, user="", address=node.config.advertise_peer, result="OK")
                was_accepted = True
        await asyncio.sleep(RETRY_S)


async def _is_past_repair(node: NodeApi) -> bool:
    """Return whether the node has caught up and has no alarm of a repair, during which the leader readmits it."""
    try:
        await node.read_barrier(None)
    except RequestError:
        return False
    return node.node_id not in node.machine.diverged_members
