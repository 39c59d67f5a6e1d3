"""Follows the reports of one node, and comes back to it when it was away."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable

from raftkv._pb.activity_pb2 import ActivityReport, FollowRequest
from raftkv._pb.maintenance_pb2 import StatusRequest
from raftkv.client import AsyncClient, PermissionDenied, RaftkvError, Unauthenticated
from raftkv.client.connections.routing import Purpose
from raftkv.client.methods import STATUS, Method
from raftkv.dashboard.access import is_loopback

FOLLOW = Method("/raftkv.v1.Activity/Follow", FollowRequest.SerializeToString, ActivityReport.FromString)
RETRY_S = 0.1
STATUS_EVERY_S = 0.15
"""How often a node is asked for its status if it lacks the Activity service, or the user may not follow it."""
SILENT_S = 0.7
"""A node counts as silent if no report has come for this long."""
SAME_CLOCK_S = 1.0
"""A node on loopback shares our clock if its reports seem to take less than this. Otherwise it is behind a tunnel."""

_EPOCH = time.time() - time.perf_counter()


def now() -> float:
    """The dashboard's clock: seconds since 1970, but it never jumps."""
    return _EPOCH + time.perf_counter()


class NodeFeed:
    """The latest report of the node at one address."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.report = ActivityReport()
        self.reported_at = 0.0
        self.error = ""  # why the node cannot be followed now
        self._delays: deque[float] = deque(maxlen=100)  # our clock at the arrival of a report, minus the node's in it

    @property
    def answers(self) -> bool:
        """Whether `report` is fresh."""
        return not self.error and now() - self.reported_at < SILENT_S

    def our_time(self, at: float) -> float:
        """A time of the node on the dashboard's clock.

        For another machine it is late by the time that the fastest recent report has travelled.
        """
        delay = min(self._delays)
        same_clock = 0 <= delay < SAME_CLOCK_S and is_loopback(self.address.rpartition(":")[0])
        return _EPOCH + at + (0 if same_clock else delay)

    def take(self, report: ActivityReport) -> None:
        """A report has arrived."""
        if report.incarnation != self.report.incarnation:
            self._delays.clear()  # the machine may have booted again
        self._delays.append(time.perf_counter() - report.at)
        self.report, self.reported_at, self.error = report, now(), ""

    async def follow(self, client: AsyncClient, on_change: Callable[[NodeFeed], None]) -> None:
        """Call `on_change` after each report, and when the node is lost. `client` has only this node's address."""
        async with client:
            while True:
                try:
                    await self._read(client, on_change)
                except RaftkvError as error:
                    is_news, self.error = not self.error, error.message or error.code
                    if is_news:
                        on_change(self)
                await asyncio.sleep(RETRY_S)

    async def _read(self, client: AsyncClient, on_change: Callable[[NodeFeed], None]) -> None:
        try:
            async with contextlib.aclosing(client.stream(FOLLOW, FollowRequest())) as reports:
                async for report in reports:
                    self.take(report)
                    on_change(self)
        except RaftkvError as error:
            if error.code != "UNIMPLEMENTED" and not isinstance(error, PermissionDenied | Unauthenticated):
                raise
            while True:
                self.take(await _report_from_status(client))
                on_change(self)
                await asyncio.sleep(STATUS_EVERY_S)


async def _report_from_status(client: AsyncClient) -> ActivityReport:
    """As much of a report as etcd's Status tells. It has no incarnation."""
    status = await client.with_options(retry=None).call(STATUS, StatusRequest(), Purpose.STALE_READ)
    status.header.raft_term = status.raftTerm
    return ActivityReport(
        header=status.header,
        at=time.perf_counter(),
        role="leader" if status.leader == status.header.member_id else "follower",
        leader=status.leader,
        last_index=status.raftIndex,
        commit=status.raftIndex,
        applied=status.raftAppliedIndex,
        not_serving=status.errors,
    )
