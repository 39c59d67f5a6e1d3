"""Receives the activity reports of one node, and reconnects whenever the stream fails.

The node's Activity service streams these reports, which describe its Raft state and its recent requests.
A report's `at` is its send time on the node's monotonic clock, `time.perf_counter`.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable

from raftkv._pb.activity_pb2 import ActivityReport, FollowRequest, NodeFacts
from raftkv._pb.cluster_pb2 import MemberListRequest
from raftkv._pb.maintenance_pb2 import StatusRequest, StatusResponse
from raftkv.client import AsyncClient, PermissionDenied, RaftkvError, Unauthenticated
from raftkv.client.connections.leader_search import status_from_members
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.methods import MEMBER_LIST, STATUS, Method
from raftkv.common.host_port import split_host_port
from raftkv.dashboard.access import is_loopback

FOLLOW = Method("/raftkv.v1.Activity/Follow", FollowRequest.SerializeToString, ActivityReport.FromString)
RECONNECT_DELAY_S = 0.1
STATUS_EVERY_S = 0.15
"""The interval for polling etcd's Status call when the Activity service is missing or forbidden."""
DETAILS_EVERY_S = 2.0
"""The interval for polling a responding node's Status call for its version, database size and alarms."""
SLOW_INTERVAL_S = 0.5
"""The interval between reports while the dashboard shows nothing that needs frequent updates."""
SILENT_S = 0.7
"""A node counts as silent if no report has come for this long."""
SAME_CLOCK_S = 1.0
"""The limit for deciding whether a node at a loopback address shares the dashboard's monotonic clock.

The node shares the clock if its timestamps are less than this old on arrival. A larger difference means that the
loopback address is a tunnel to another machine.
"""

# Adding this offset converts a `perf_counter` value to Unix time.
_UNIX_TIME_OFFSET = time.time() - time.perf_counter()


def dashboard_time() -> float:
    """Return the time on the dashboard's clock, which counts seconds since 1970 but is monotonic."""
    return _UNIX_TIME_OFFSET + time.perf_counter()


class NodeFeed:
    """The latest report of the node at one address."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.report = ActivityReport()
        # The latest `NodeFacts` that the node has sent. Not every report includes them.
        self.facts = NodeFacts()
        self.status = StatusResponse()
        # The `dashboard_time` since which reports have been arriving without an outage.
        self.following_since = 0.0
        # The `dashboard_time` at which `report` arrived.
        self.reported_at = 0.0
        # This function returns whether two reports per second are enough.
        self.wants_slow_reports: Callable[[], bool] = lambda: False
        self._is_slow_stream = False
        # Whether the node is an etcd server that denies this user the Status call, so that its leader is unknown.
        self.is_leader_hidden = False
        # The reason why no reports can be received now, or "" if there is none.
        self.error = ""
        # Each delay is a report's arrival time (our clock) minus its send time (the node's clock).
        self._delays: deque[float] = deque(maxlen=100)

    @property
    def is_responding(self) -> bool:
        """Whether `report` is fresh."""
        timeout_s = SILENT_S + (SLOW_INTERVAL_S if self._is_slow_stream else 0)
        return not self.error and dashboard_time() - self.reported_at < timeout_s

    def to_dashboard_time(self, at: float) -> float:
        """Convert a time on the node's clock to the dashboard's clock.

        For a node on another machine, the clock offset is estimated from the recent report with the smallest delay. The
        result is therefore too late by that report's network delay.
        """
        delay = min(self._delays)
        same_clock = 0 <= delay < SAME_CLOCK_S and is_loopback(split_host_port(self.address)[0])
        return _UNIX_TIME_OFFSET + at + (0 if same_clock else delay)

    def add_report(self, report: ActivityReport) -> None:
        """Store a report that has just arrived."""
        # The incarnation changes whenever the node restarts.
        if report.incarnation != self.report.incarnation:
            # If the machine has rebooted, the node's clock was reset.
            self._delays.clear()
            self.facts = NodeFacts()
        if self.error or not self.reported_at:
            self.following_since = dashboard_time()
        if report.HasField("facts"):
            self.facts = report.facts
        self._delays.append(time.perf_counter() - report.at)
        self.report = report
        self.reported_at = dashboard_time()
        self.error = ""

    async def follow(self, client: AsyncClient, on_change: Callable[[NodeFeed], None]) -> None:
        """Receive the node's reports until cancelled. Call `on_change` after each report, and once for each outage.

        The only endpoint of `client` must be this node's address.
        """
        async with client, asyncio.TaskGroup() as tasks:
            tasks.create_task(self._poll_status(client))
            while True:
                try:
                    await self._read(client, on_change)
                except RaftkvError as error:
                    was_connected, self.error = not self.error, error.message or error.code
                    if was_connected:
                        on_change(self)
                    await asyncio.sleep(RECONNECT_DELAY_S)

    async def _poll_status(self, client: AsyncClient) -> None:
        while True:
            if self.is_responding:
                # Errors can be ignored here, because `follow` detects and reports an outage of the node.
                with contextlib.suppress(RaftkvError):
                    self.status = await self._read_status(client)
                await asyncio.sleep(DETAILS_EVERY_S)
            else:
                await asyncio.sleep(STATUS_EVERY_S)

    async def _read(self, client: AsyncClient, on_change: Callable[[NodeFeed], None]) -> None:
        """Read one stream. Return when `wants_slow_reports` changes, because a new interval needs a new stream."""
        self._is_slow_stream = self.wants_slow_reports()
        try:
            async with contextlib.aclosing(client.stream(FOLLOW, FollowRequest(slow=self._is_slow_stream))) as reports:
                async for report in reports:
                    self.add_report(report)
                    on_change(self)
                    # Each report counts the requests since the previous one. Closing the stream loses the counts that
                    # are not reported yet, so switch streams right after a report.
                    if self._is_slow_stream != self.wants_slow_reports():
                        return
        except RaftkvError as error:
            if error.code != "UNIMPLEMENTED" and not isinstance(error, PermissionDenied | Unauthenticated):
                raise
            # The Activity service is missing or forbidden, so poll the Status call instead.
            while True:
                self.add_report(_report_from_status(await self._read_status(client)))
                on_change(self)
                self._is_slow_stream = self.wants_slow_reports()
                await asyncio.sleep(SLOW_INTERVAL_S if self._is_slow_stream else STATUS_EVERY_S)

    async def _read_status(self, client: AsyncClient) -> StatusResponse:
        once = client.with_options(retry=None)
        # STALE_READ routes the call like a serializable read, which needs no leader.
        purpose = RoutingPurpose.STALE_READ
        try:
            status = await once.call(STATUS, StatusRequest(), purpose)
            self.is_leader_hidden = False
        except PermissionDenied:
            # etcd 3.5.30 allows the Status call only for root, so derive a partial status from the member list.
            members = await once.call(MEMBER_LIST, MemberListRequest(), purpose)
            status = status_from_members(members)
            self.is_leader_hidden = not (members.history or members.header.leader)
        return status


def _report_from_status(status: StatusResponse) -> ActivityReport:
    """Return a partial report built from etcd's Status call. Its `incarnation` is 0, which marks it as partial."""
    status.header.raft_term = status.raftTerm
    return ActivityReport(
        header=status.header,
        at=time.perf_counter(),
        role="leader" if status.leader == status.header.member_id else "follower",
        leader=status.leader,
        commit=status.raftIndex,
        applied=status.raftAppliedIndex,
        not_serving=[error for error in status.errors if "alarm:" not in error],
    )
