"""`NodeHealth`: gathers the facts that decide whether a node serves, and reports its Raft events."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

import structlog

from raftkv.raft.ready import RaftEvent
from raftkv.raft.types import NodeId
from raftkv.replica.driver import Driver
from raftkv.replica.replica import Replica
from raftkv.server.disk.log_writer import RaftLogWriter
from raftkv.server.health.first_state import NO_STATE, FirstState
from raftkv.server.health.leader_probe import LeaderProbe
from raftkv.server.health.read_probe import ReadProbe
from raftkv.server.health.serving_status import DISK_FULL, ServingStatus
from raftkv.server.logs.repeated import RateLimitedLog
from raftkv.server.logs.slow import SlowLog
from raftkv.server.members.gate_host import NodeGateHost
from raftkv.server.node_api import NodeApi
from raftkv.server.observe.activity import Activity
from raftkv.server.pending_requests import PendingRequests

REPEATED_EVENTS = ("pre_campaign", "leader_doubted")
"""Raft events that keep recurring while a node cannot reach a majority: this node starts a pre-vote, or another node
suspects the leader. Their log lines are rate-limited."""


class NodeHealth:
    """The health of one node. `update` is called periodically, and after events that may change it."""

    def __init__(
        self,
        *,
        node: NodeApi,
        replica: Replica,
        driver: Callable[[], Driver],
        log_writer: RaftLogWriter,
        requests: PendingRequests,
        gate_host: NodeGateHost,
        leader_probe: LeaderProbe,
        serving_status: ServingStatus,
        read_probe: ReadProbe,
        activity: Activity,
        slow_log: SlowLog,
    ) -> None:
        self._node, self._replica, self._raft, self._driver = node, replica, replica.raft, driver
        self._log_writer, self._requests, self._gate_host = log_writer, requests, gate_host
        self._leader_probe, self._serving_status, self._read_probe = leader_probe, serving_status, read_probe
        self._activity, self._slow_log = activity, slow_log
        self._log = structlog.get_logger().bind(node=node.config.name)
        self._first_state = FirstState(replica, node.machine.applied_index, self.update)
        standing = gate_host.gate.standing  # clients may arrive before the first `update`
        node.out_of_service = self._first_state.reason() if standing.serves else standing.reason
        self.last_seen_leader: NodeId = 0  # the leader at the time of the last Raft event
        self._repeated_event_logs = {
            kind: RateLimitedLog(self._log, kind, distinct_by=("term", "detail"), level=logging.INFO)
            for kind in REPEATED_EVENTS
        }

    def update(self) -> None:
        """Work out whether the node serves, and tell those who need to know."""
        node, driver = self._node, self._driver()
        lag = self._raft.commit - node.machine.applied_index
        # The node is *restoring* while it installs a snapshot, or has far too many entries left to apply.
        restoring = driver.is_installing or (lag > node.config.apply_lag_max and not self._read_probe.is_excused)
        standing = self._gate_host.update()
        is_left_out = self._raft.room.is_left_out
        self._set_out_of_service((DISK_FULL if is_left_out else "") if standing.serves else standing.reason)
        # `awaited_index` is the log index that must be applied before the next read can be served.
        self._read_probe.update(
            node.leader, node.machine.applied_index, self._replica.awaited_index, node.machine.is_applying
        )
        self._slow_log.record_write(self._log_writer.pop_slowest_write_s())
        # `is_diverged` means that the state is corrupt. `standing.reason` says why this node's votes are ignored.
        reason = node.out_of_service or ("replica differs" if node.machine.is_diverged else standing.reason)
        self._serving_status.update(
            node.leader,
            self._log_writer.late_since,  # the time at which the current disk write counts as overdue
            stopping=node.stopping,
            restoring=restoring,
            replica_problem=reason,
            read_probe_problem="" if is_left_out else self._read_probe.reason,  # why the health check's read is failing
        )

    def _set_out_of_service(self, reason: str) -> None:
        node = self._node
        reason = reason or self._first_state.reason()
        has_changed, node.out_of_service = reason != node.out_of_service, reason
        if reason and has_changed:
            node.on_out_of_service(reason)
            if reason != NO_STATE:  # otherwise the requests get their results as soon as the state has arrived
                # After this turn, which may still deliver the results of the entries that it has applied.
                asyncio.get_running_loop().call_soon(self._requests.fail_all, reason)

    def report(self, event: RaftEvent) -> None:
        """Log a Raft event. If the leader has changed, update the health status."""
        node = self._node
        node.measures.events[event.kind] += 1
        self._activity.on_event(event)
        self._gate_host.gate.on_event(event)
        fields: dict[str, object] = {"term": event.term}
        if event.leader:
            fields["leader"] = f"{event.leader:x}"
        if event.peer:  # the other node involved
            fields["peer"] = f"{event.peer:x}"
        if event.detail:
            fields["detail"] = event.detail
        if event.kind in REPEATED_EVENTS:
            self._repeated_event_logs[event.kind].add(**fields)
        elif event.kind == "commit_conflict":
            self._log.error(event.kind, **fields)
        else:
            self._log.info(event.kind, **fields)
        if event.kind == "leader_doubted":  # another node suspects that the leader has failed
            self._leader_probe.probe_if_leader(self._raft.leader)
        if self._raft.leader != self.last_seen_leader:
            if self.last_seen_leader == node.node_id:
                # This node has stepped down. The failover metric counts from `leader_heard_at`, so start it now.
                node.measures.leader_heard_at = node.clock()
            self.last_seen_leader = self._raft.leader
            node.measures.record_leader(self.last_seen_leader, self._raft.term, node.clock())
            if self.last_seen_leader:
                self._repeated_event_logs["pre_campaign"].end()  # marks the recurring problem as resolved
            self.update()
