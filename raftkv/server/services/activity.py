"""Activity: a stream of reports on what this node does in consensus. The dashboard follows it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable

from raftkv._pb.activity_pb2 import ActivityReport, FollowRequest, LatencyBucket
from raftkv.raft.types import NodeId
from raftkv.server.activity import Activity, Subscription
from raftkv.server.measures import Histogram, Measures
from raftkv.server.node_api import NodeApi, fill_header
from raftkv.server.services.methods import Context, Method, Service

REPORT_EVERY_S = 0.1
AFTER_EVENT_S = 0.02
"""A report follows an event after this time. It then has the next events too, and does not hold up an election."""
LOG_TERMS = 16


class _NewRequests:
    """Finds what was added to a histogram."""

    def __init__(self, histogram: Histogram) -> None:
        self._histogram = histogram
        self._seen = histogram.buckets.copy()

    def take(self) -> list[LatencyBucket]:
        """The requests since the previous call."""
        if self._seen == self._histogram.buckets:
            return []
        before, self._seen = self._seen, self._histogram.buckets.copy()
        bounds = self._histogram.bounds
        buckets = zip((0.0, *bounds), (*bounds, bounds[-1]), before, self._seen, strict=True)
        return [LatencyBucket(low=low, high=high, count=new - old) for low, high, old, new in buckets if new > old]


class ActivityService:
    """Serves raftkv.v1.Activity. `has_stream` tells whether the stream from a peer to this node is open."""

    def __init__(
        self, node: NodeApi, activity: Activity, measures: Measures, has_stream: Callable[[NodeId], bool]
    ) -> None:
        self._node = node
        self._activity = activity
        self._measures = measures
        self._has_stream = has_stream

    def service(self) -> Service:
        """The service, ready to be registered."""
        return Service(("raftkv.v1.Activity",), (Method("Follow", stream=self.follow, endless=True, limited=False),))

    async def follow(self, raw: bytes, context: Context) -> AsyncGenerator[bytes, None]:
        """Send reports until the client leaves or the node stops."""
        FollowRequest.FromString(raw)
        loop, measures = asyncio.get_running_loop(), self._measures
        writes, reads, failed = _NewRequests(measures.writes), _NewRequests(measures.reads), measures.writes_failed
        with self._activity.subscribe() as subscription:
            while True:
                report = self._report(subscription)
                report.writes.extend(writes.take())
                report.reads.extend(reads.take())
                report.failed, failed = measures.writes_failed - failed, measures.writes_failed
                yield report.SerializeToString()
                # All nodes report at the same moments of the wall clock, so that their indexes can be compared. The
                # margin keeps a timer that ends a little early from causing two reports for one moment.
                margin = REPORT_EVERY_S / 10
                wait_s = REPORT_EVERY_S + margin - (time.time() + margin) % REPORT_EVERY_S
                timer = loop.call_later(wait_s, subscription.due.set)
                await subscription.due.wait()
                timer.cancel()
                if subscription.events:
                    await asyncio.sleep(AFTER_EVENT_S)

    def _report(self, subscription: Subscription) -> ActivityReport:
        """The node's state now, and what `subscription` has collected, which is emptied."""
        node, activity, raft = self._node, self._activity, self._activity.raft
        log = raft.log
        report = ActivityReport(
            at=time.perf_counter(),
            incarnation=activity.incarnation,
            role=raft.role.value,
            leader=raft.leader,
            leader_since=activity.leader_since,
            last_index=log.last,
            commit=raft.commit,
            applied=node.machine.applied_index,
            log_terms=[log.term(index) or 0 for index in range(max(log.first, log.last - LOG_TERMS + 1), log.last + 1)],
            written_at=activity.written_at,
            events=subscription.events,
            not_serving=sorted(node.not_serving_reasons),
            connected=filter(self._has_stream, raft.conf.members()),
        )
        report.header.revision = node.machine.revision
        fill_header(node, report.header)
        for (sender, kind), count in subscription.received.items():
            report.received.add(sender=sender, kind=kind.__name__, count=count)
        subscription.events.clear()
        subscription.received.clear()
        subscription.due.clear()
        return report
