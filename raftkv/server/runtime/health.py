"""`NodeHealth`: gathers the facts that decide whether a node serves, and reports its Raft events."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace

import structlog

from raftkv.raft.ready import RaftEvent
from raftkv.raft.types import NodeId
from raftkv.replica.driver import Driver
from raftkv.replica.replica import Replica
from raftkv.server.disk.log_writer import RaftLogWriter
from raftkv.server.health.commit_watch import CommitWatch
from raftkv.server.health.first_state import FirstState
from raftkv.server.health.leader_probe import LeaderProbe
from raftkv.server.health.read_probe import ReadProbe
from raftkv.server.health.serving_status import ServingStatus
from raftkv.server.health.verdict import NO_STATE, Facts, judge
from raftkv.server.logs.repeated import RateLimitedLog
from raftkv.server.logs.slow import SlowLog
from raftkv.server.members.admission_host import NodeAdmissionHost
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
        admission_host: NodeAdmissionHost,
        leader_probe: LeaderProbe,
        serving_status: ServingStatus,
        read_probe: ReadProbe,
        activity: Activity,
        slow_log: SlowLog,
    ) -> None:
        self._node = node
        self._replica = replica
        self._raft = replica.raft
        self._driver = driver
        self._log_writer = log_writer
        self._requests = requests
        self._admission_host = admission_host
        self._leader_probe = leader_probe
        self._serving_status = serving_status
        self._read_probe = read_probe
        self._activity = activity
        self._slow_log = slow_log
        self._log = structlog.get_logger().bind(node=node.config.name)
        self._first_state = FirstState(replica, node.machine.applied_index, self.update)
        self._commit_watch = CommitWatch(node.config)
        # Compute an initial health status now, because clients may connect before the first call of `update`.
        first = judge(
            Facts(standing=admission_host.admission_check.standing, lacks_state=self._first_state.is_lacking())
        )
        serving_status.verdict = replace(first, reasons=serving_status.verdict.reasons)
        # The leader that this node knew at the time of the last Raft event.
        self.last_seen_leader: NodeId = 0
        self._repeated_event_logs = {
            kind: RateLimitedLog(self._log, kind, distinct_by=("term", "detail"), level=logging.INFO)
            for kind in REPEATED_EVENTS
        }

    def update(self) -> None:
        """Recompute the node's health status.

        If the status has changed, publish it, and end the calls that the node may no longer serve.
        """
        self._slow_log.record_write(self._log_writer.pop_slowest_write_s())
        verdict = judge(self._gather_facts())
        previous = self._serving_status.verdict
        if verdict == previous:
            return
        self._serving_status.update(verdict)
        self._node.on_verdict(verdict)
        # Fail the pending requests if the node is out of service for a new reason. NO_STATE is exempt, because the
        # requests get their results as soon as the node has received its first state.
        if verdict.out_of_service not in ("", NO_STATE, previous.out_of_service):
            # Fail the requests only after the current run of the driver, which may still deliver the results of the
            # entries that it has applied.
            asyncio.get_running_loop().call_soon(self._requests.fail_all, verdict.out_of_service)

    def _gather_facts(self) -> Facts:
        node = self._node
        raft = self._raft
        probe = self._read_probe
        status = self._serving_status
        standing = self._admission_host.update()
        machine = node.machine
        leader = node.leader
        awaited = self._replica.awaited_index
        has_backlog = raft.commit - machine.applied_index > node.config.apply_lag_max and not probe.is_excused
        probe.update(
            leader, machine.applied_index, awaited, machine.is_applying, lacks_entries=awaited > raft.log.stable
        )
        awaits_commit = leader == node.node_id and raft.log.last > raft.commit and not probe.is_excused
        self._commit_watch.update(raft.commit + 1 if awaits_commit else 0, probe.passed_s)
        return Facts(
            standing=standing,
            is_stopping=node.stopping,
            is_left_out=raft.room.is_left_out,
            is_disk_stalled=status.is_disk_stalled(self._log_writer.late_since),
            lacks_state=self._first_state.is_lacking(),
            is_diverged=machine.soundness.is_diverged,
            is_restoring=self._driver().is_installing or has_backlog,
            lacks_leader=status.lacks_leader(leader),
            follows_leader=leader not in (0, node.node_id),
            cannot_commit=self._commit_watch.is_stalled,
            read_failure=probe.reason,
            read_delay=probe.delay,
        )

    def report(self, event: RaftEvent) -> None:
        """Log a Raft event. If the leader has changed, update the health status."""
        node = self._node
        node.measures.events[event.kind] += 1
        self._activity.on_event(event)
        self._admission_host.admission_check.on_event(event)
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
        if event.kind == "leader_doubted":
            # Another node suspects that the leader has failed.
            self._leader_probe.probe_if_leader(self._raft.leader)
        if self._raft.leader != self.last_seen_leader:
            if self.last_seen_leader == node.node_id:
                # This node has stepped down as leader. The metric for the duration of a failover counts from
                # `leader_heard_at`, so set that time to now.
                node.measures.leader_heard_at = node.clock()
            self.last_seen_leader = self._raft.leader
            node.measures.record_leader(self.last_seen_leader, self._raft.term, node.clock())
            if self.last_seen_leader:
                # A leader is known again, so mark the recurring pre-votes as resolved.
                self._repeated_event_logs["pre_campaign"].end()
            self.update()
