"""The Activity service, which streams reports on this node's Raft activity to the dashboard and to `raftkv doctor`.

An `Activity` object records the node's events, such as elections. Each stream has a `Subscription`, which collects the
events and message counts since its last report. `Measures` holds the node's metrics.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable

from raftkv._pb.activity_pb2 import ActivityReport, FollowRequest, LatencyBucket, NodeFacts, ScrubFacts
from raftkv.raft.types import NodeId
from raftkv.server.auth.access import Access
from raftkv.server.health.verdict import Needs
from raftkv.server.node_api import NodeApi, fill_header
from raftkv.server.observe.activity import Activity, Subscription
from raftkv.server.observe.measures import Histogram, Measures
from raftkv.server.process.tls import NodeTls
from raftkv.server.services.methods import Context, Service, ServiceMethod

INTERVAL_S = 0.1
"""The interval between two reports."""
SLOW_INTERVAL_S = 0.5
"""The interval between two reports if the client asks for fewer reports."""
DELAY_AFTER_EVENT_S = 0.02
"""An event triggers a report after this delay. The delay lets related events join the same report, and keeps the work
of reporting from slowing an election."""
FACTS_INTERVAL_S = 2.0
LOG_TERMS_REPORTED = 16
"""A report lists the Raft terms of this many entries at the end of the log."""
SHARED_SETTINGS = (
    *("max_request_bytes", "max_txn_ops", "max_key_bytes", "max_response_bytes", "heartbeat_ms", "election_ms"),
    *("auto_compaction_mode", "auto_compaction_retention", "auth_token_ttl", "strict_auth", "client_cert_auth"),
)
"""Settings that should be equal on all members, or else the outcome of a request depends on the node that gets it."""


def seconds_to_next_multiple(interval_s: float, now: float) -> float:
    """Return the time until the wall clock, which shows `now`, reaches the next multiple of `interval_s`.

    All nodes therefore report at the same moments, which makes their log indexes comparable.
    """
    # The margin keeps a slightly early timer from firing twice.
    margin_s = 0.01
    return interval_s + margin_s - (now + margin_s) % interval_s


class _HistogramDelta:
    """Tracks the requests that a latency histogram records between two reports."""

    def __init__(self, histogram: Histogram) -> None:
        self._histogram = histogram
        self._previous_counts = histogram.buckets.copy()

    def take(self) -> list[LatencyBucket]:
        """Return a histogram of the requests recorded since the previous call."""
        if self._previous_counts == self._histogram.buckets:
            return []
        before, self._previous_counts = self._previous_counts, self._histogram.buckets.copy()
        return _latency_buckets([new - old for old, new in zip(before, self._previous_counts, strict=True)])


def _latency_buckets(counts: list[int]) -> list[LatencyBucket]:
    # The last bucket counts durations above all bounds. It is reported with the last bound as both low and high.
    bounds = Histogram.bounds
    buckets = zip((0.0, *bounds), (*bounds, bounds[-1]), counts, strict=True)
    return [LatencyBucket(low=low, high=high, count=count) for low, high, count in buckets if count]


class ActivityService:
    """Serves raftkv.v1.Activity. `has_stream` returns whether the stream from a peer to this node is open."""

    def __init__(
        self,
        node: NodeApi,
        access: Access,
        activity: Activity,
        measures: Measures,
        has_stream: Callable[[NodeId], bool],
        tls: NodeTls,
    ) -> None:
        self._node = node
        self._access = access
        self._activity = activity
        self._measures = measures
        self._has_stream = has_stream
        self._tls = tls

    def service(self) -> Service:
        """Return the service, ready to be registered."""
        # The stream never ends by itself, and is exempt from the limits on in-flight requests.
        return Service(
            ("raftkv.v1.Activity",),
            (ServiceMethod("Follow", stream=self.follow, endless=True, inflight_limited=False, needs=Needs.NOTHING),),
        )

    async def follow(self, raw: bytes, context: Context) -> AsyncGenerator[bytes]:
        """Send reports until the client disconnects or the node stops. `raw` is a serialized FollowRequest."""
        interval_s = SLOW_INTERVAL_S if FollowRequest.FromString(raw).slow else INTERVAL_S
        loop = asyncio.get_running_loop()
        measures = self._measures
        caller = self._access.caller(context)
        writes = _HistogramDelta(measures.writes)
        reads = _HistogramDelta(measures.reads)
        reported_failures = measures.writes_failed
        facts_due_at = 0.0
        with self._activity.subscribe() as subscription:
            while True:
                # Check before each report, because the permission may have been revoked since the call began.
                caller.check_root()
                report = self._report(subscription)
                report.writes.extend(writes.take())
                report.reads.extend(reads.take())
                report.failed = measures.writes_failed - reported_failures
                reported_failures = measures.writes_failed
                if report.at >= facts_due_at:
                    report.facts.CopyFrom(self._facts())
                    facts_due_at = report.at + FACTS_INTERVAL_S
                yield report.SerializeToString()
                pause_s = seconds_to_next_multiple(interval_s, self._node.environment.wall_clock())
                timer = loop.call_later(pause_s, subscription.report_due.set)
                # `report_due` is set by the timer, or earlier if the node records an event, such as an election.
                await subscription.report_due.wait()
                timer.cancel()
                if subscription.events:
                    await asyncio.sleep(DELAY_AFTER_EVENT_S)

    def _facts(self) -> NodeFacts:
        # psutil is imported lazily, to save startup time and memory on nodes whose activity nobody follows.
        import psutil

        config = self._node.config
        scrub = self._node.scrub.report()
        settings = {name: str(getattr(config, name)).lower() for name in SHARED_SETTINGS}
        # Report only the token type. The rest of the setting, after the first comma, names key files.
        settings["auth_token"] = config.auth_token.partition(",")[0].strip()
        return NodeFacts(
            resident_bytes=psutil.Process().memory_info().rss,
            certificate_expiries={
                setting: int(end.timestamp()) for port in self._tls.ports for setting, end in port.expiries.items()
            },
            election_ms=config.election_ms,
            wall_clock=self._node.environment.wall_clock(),
            shared_settings=settings,
            log_syncs=_latency_buckets(self._measures.fsyncs.buckets),
            may_bootstrap=config.initial_cluster_state == "new" and not config.join,
            last_backup_time=self._node.last_backup.time,
            running_backups=self._node.running_backups(),
            scrub=ScrubFacts(
                finished_time=self._node.last_scrub_time,
                index=scrub.index,
                digest=b"" if self._node.machine.soundness.damage else scrub.digest,
                is_running=scrub.is_running,
            ),
        )

    def _report(self, subscription: Subscription) -> ActivityReport:
        """Return a report of the node's current state and recent activity. Clear `subscription`."""
        node = self._node
        activity = self._activity
        raft = self._activity.raft
        log = raft.log
        report = ActivityReport(
            # The times in `at`, `leader_since` and `written_at` all come from `activity.clock`.
            at=activity.clock(),
            # The incarnation is a random ID that changes whenever the node restarts.
            incarnation=activity.incarnation,
            role=raft.role.value,
            leader=raft.leader,
            leader_since=activity.leader_since,
            last_index=log.last,
            commit=raft.commit,
            applied=node.machine.applied_index,
            log_terms=[
                log.term(index) or 0 for index in range(max(log.first, log.last - LOG_TERMS_REPORTED + 1), log.last + 1)
            ],
            # `written_at` is the time at which this node last applied a write.
            written_at=activity.last_write_at,
            events=subscription.events,
            not_serving=sorted(node.not_serving_reasons),
            connected=filter(self._has_stream, raft.conf.members()),
        )
        report.header.revision = node.machine.revision
        fill_header(node, report.header)
        for (sender, message_class), count in subscription.message_counts.items():
            report.received.add(sender=sender, kind=message_class.__name__, count=count)
        subscription.events.clear()
        subscription.message_counts.clear()
        subscription.report_due.clear()
        return report
