"""The Prometheus endpoint, /metrics, with etcd's names where they exist; see docs/operate/monitoring.md.

Values are collected at scrape time. Between scrapes, the node only updates plain counters and histograms, which it
keeps in objects named `measures`.

The response is compressed with gzip if the client accepts that.
"""

from __future__ import annotations

import asyncio
import gzip
import itertools
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from grpc import StatusCode

import raftkv
from raftkv._pb.maintenance_pb2 import CORRUPT, LOST_WRITES, NOSPACE, AlarmType
from raftkv.common.conditions import CONDITIONS
from raftkv.raft.core import Raft
from raftkv.raft.ready import EVENT_KINDS
from raftkv.raft.types import Role
from raftkv.rpc.server import Server
from raftkv.server.grpc_errors import REFUSALS
from raftkv.server.http.connection import HttpConnection, HttpRequest
from raftkv.server.node_api import NodeApi
from raftkv.server.observe.measures import Durations, Histogram
from raftkv.server.peers.incoming import IncomingStreams
from raftkv.server.peers.links import Peers
from raftkv.server.pending_requests import PendingRequests
from raftkv.server.process.tls import NodeTls
from raftkv.server.services import Services
from raftkv.server.services.maintenance import ETCD_VERSION
from raftkv.state.results import RefusalCode

if TYPE_CHECKING:
    from prometheus_client.core import Metric

_BUCKET_BOUNDS: Final = (*map(str, Histogram.bounds), "+Inf")
_METHOD_LABELS: Final = ("grpc_type", "grpc_service", "grpc_method")
_CODE_NAMES: Final = {code: code.name.title().replace("_", "") for code in StatusCode} | {
    StatusCode.OK: "OK",
    StatusCode.CANCELLED: "Canceled",
}
"""The names of the status codes as grpc-go spells them."""
_ALERTING_CODES: Final = (
    StatusCode.UNAVAILABLE,
    StatusCode.DEADLINE_EXCEEDED,
    StatusCode.RESOURCE_EXHAUSTED,
    StatusCode.INTERNAL,
)
"""Codes that alerts depend on. Their series are exported with the value 0 until the first error. If a series first
appeared with the value 1, Prometheus would see no increase."""
_KEY_COUNT_WAIT_S: Final = 0.2
"""The longest time that a scrape waits after it has started to count the keys. The count then continues in the
background.
"""
_ACCEPTS_TEXT: Final = re.compile(r"text/plain|text/\*|\*/\*")
"""Matches an Accept header that allows Prometheus's text format."""
_UNSUFFIXED_COUNTER_TYPE: Final = re.compile(rb"(# TYPE etcd_server_health_\w+) untyped")
"""Matches the TYPE lines of etcd's counters whose names lack "_total". prometheus-client appends that suffix to every
counter, so these metrics are created as untyped, and their type is corrected in the encoded text.
"""


@dataclass(frozen=True, slots=True)
class _Scrape:
    """A Prometheus collector that yields already collected metrics, plus the standard process metrics."""

    families: Sequence[Metric]

    def collect(self) -> Iterator[Metric]:
        from prometheus_client import ProcessCollector

        yield from self.families
        yield from ProcessCollector(registry=None).collect()


class Metrics:
    """The metrics of one node."""

    def __init__(
        self,
        *,
        node: NodeApi,
        raft: Raft,
        requests: PendingRequests,
        peers: Peers,
        incoming: IncomingStreams,
        services: Services,
        client_server: Server,
        tls: NodeTls,
    ) -> None:
        self._node = node
        self._raft = raft
        self._requests = requests
        self._peers = peers
        self._incoming = incoming
        self._services = services
        self._server = client_server
        self._tls = tls
        # This lock makes scrapes run one at a time, so that they occupy at most one thread.
        self._encode_lock = asyncio.Lock()
        self._key_counting: asyncio.Task[None] | None = None
        self._has_library = False

    async def handle_scrape(self, connection: HttpConnection, request: HttpRequest) -> None:
        """Respond to a scrape. The values are collected on the event loop and encoded in a thread."""
        if not self._has_library:
            # The library is imported at the first scrape, because it would make a node's startup 5% slower. The import
            # runs in a thread, so that it does not delay heartbeats.
            await asyncio.to_thread(import_module, "prometheus_client.core")
            self._has_library = True
        from prometheus_client.exposition import choose_encoder

        # Like etcd, prefer Prometheus's text format. OpenMetrics cannot declare a counter whose name lacks "_total",
        # and it describes every other counter under its name without that suffix.
        accepted_types = request.headers.get("accept", "")
        encode, content_type = choose_encoder("" if _ACCEPTS_TEXT.search(accepted_types) else accepted_types)
        is_compressed = _accepts_gzip(request.headers.get("accept-encoding", ""))

        def encode_body(scrape: _Scrape) -> bytes:
            text = _UNSUFFIXED_COUNTER_TYPE.sub(rb"\1 counter", encode(scrape))
            return gzip.compress(text, compresslevel=1) if is_compressed else text

        await self._count_keys_if_unknown()
        async with self._encode_lock:
            scrape = _Scrape(
                [
                    *self._consensus_metrics(),
                    *self._state_metrics(),
                    *self._operation_metrics(),
                    *self._network_metrics(),
                    *self._call_metrics(),
                    *self._process_metrics(),
                ]
            )
            body = await asyncio.to_thread(encode_body, scrape)
        encoding = (("Content-Encoding", "gzip"),) if is_compressed else ()
        connection.respond(HTTPStatus.OK, body, content_type, (("Vary", "Accept-Encoding"), *encoding))

    async def _count_keys_if_unknown(self) -> None:
        """Start counting the keys if their number is unknown, and wait briefly for the result.

        The number is unknown after a restore or an upgrade from a version that did not store it. The metric
        `etcd_debugging_mvcc_keys_total` has no value until the count has finished.
        """
        node = self._node
        is_counting = self._key_counting is not None and not self._key_counting.done()
        if node.machine.key_count.value is None and not is_counting and not node.stopping:
            # This does not use `Tasks.spawn`, because the metrics port may be scraped before the node has started.
            self._key_counting = asyncio.create_task(self._services.count_keys())
            await asyncio.wait([self._key_counting], timeout=_KEY_COUNT_WAIT_S)

    def _consensus_metrics(self) -> Iterator[Metric]:
        node = self._node
        measures = self._node.measures
        raft = self._raft
        status = raft.status()
        tick_s = node.config.tick_ms / 1000
        yield _gauge("etcd_server_has_leader", "1 if this node knows a leader.", bool(node.leader))
        yield _gauge("etcd_server_is_leader", "1 if this node is the leader.", node.leader == node.node_id)
        yield _gauge("etcd_server_is_learner", "1 if this node has no vote.", not status.conf.is_voter(status.id))
        yield _counter("etcd_server_leader_changes_seen", "Leader changes seen by this node.", measures.leader_changes)
        yield _gauge("etcd_server_proposals_committed_total", "The commit index; an entry is a batch.", status.commit)
        yield _gauge("etcd_server_proposals_applied_total", "The applied index.", node.machine.applied_index)
        yield _gauge("etcd_server_proposals_pending", "Writes in flight on this node.", self._requests.command_count)
        yield _counter(
            "etcd_server_proposals_failed", "Writes that timed out or whose outcome is unknown.", measures.writes_failed
        )
        yield _counter(
            "etcd_server_heartbeat_send_failures",
            "Heartbeats that this leader sent more than two intervals after the previous one.",
            measures.late_heartbeats,
        )
        yield _gauge("raftkv_term", "The term of this node.", status.term)
        yield _gauge("raftkv_voters", "Number of voting members.", len(status.conf.voters))
        yield _histogram(
            "raftkv_failover_duration_seconds",
            "Time from the old leader's last message until a new leader is known.",
            measures.failovers,
        )
        # A follower adapts its election timeout to the gaps between heartbeats. The learned timeout is 0 at first.
        timeout_ticks = raft.learned_timeout.ticks or raft.election_timeout
        # `election_elapsed` can be negative after a heartbeat of an idle leader; see `raftkv.raft.quiet`.
        silent_ticks = 0 if status.role is Role.LEADER else max(0, raft.election_elapsed)
        suspicion = min(1.0, silent_ticks / timeout_ticks) if status.leader else 1.0
        yield _gauge(
            "raftkv_leader_suspicion_ratio",
            "Time since the leader's last message, as a fraction of the election timeout; 1 without a leader.",
            suspicion,
        )
        yield _gauge("raftkv_election_timeout_seconds", "The current election timeout.", timeout_ticks * tick_s)
        events = {kind: measures.events[kind] for kind in sorted(EVENT_KINDS)}
        yield _counter("raftkv_raft_events", "Raft events, such as campaigns and votes.", events, "kind")
        lags = {f"{peer:x}": status.last - progress.match for peer, progress in status.progress.items()}
        yield _gauge("raftkv_peer_lag_entries", "Log entries that a peer lacks (reported by the leader).", lags, "To")
        snapshots = {outcome: measures.snapshots[outcome] for outcome in ("sent", "failed", "installed")}
        yield _counter("raftkv_snapshots", "Snapshot transfers between nodes.", snapshots, "outcome")

    def _state_metrics(self) -> Iterator[Metric]:
        node = self._node
        machine = self._node.machine
        status = self._node.status()
        measures = node.measures
        watches = self._services.watches
        yield _gauge("etcd_server_quota_backend_bytes", "The storage quota.", node.config.quota_backend_bytes)
        yield _gauge("etcd_mvcc_db_total_size_in_bytes", "Database size on disk.", status.state_bytes)
        yield _gauge(
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "Database size, excluding reclaimable space. This counts towards the quota.",
            status.state_bytes_in_use,
        )
        forecast = node.growth.forecast
        yield _gauge(
            "raftkv_uncompactable_bytes",
            "The part of the quota that compaction cannot free.",
            {} if forecast is None else forecast.kept_bytes,
        )
        yield _gauge(
            "raftkv_quota_full_timestamp_seconds",
            "When the quota will be full; absent without growth.",
            {} if forecast is None or forecast.full_at is None else round(forecast.full_at),
        )
        yield _histogram("etcd_disk_wal_fsync_duration_seconds", "Time to write and fsync the log.", measures.fsyncs)
        yield _histogram(
            "etcd_disk_backend_commit_duration_seconds", "Time to apply a batch of entries.", measures.applies
        )
        yield _gauge("etcd_debugging_mvcc_current_revision", "The current revision.", machine.revision)
        yield _gauge(
            "etcd_debugging_mvcc_compact_revision",
            "The revision of the last compaction.",
            # `compact_revision` is -1 until the first compaction.
            max(0, machine.compact_revision),
        )
        key_count = machine.key_count.value
        yield _gauge("etcd_debugging_mvcc_keys_total", "Number of keys.", {} if key_count is None else key_count)
        yield _gauge("raftkv_index_bytes", "Memory of the index of live keys.", machine.index.size_bytes)
        yield _gauge("raftkv_index_max_bytes", "The value of --index-bytes-max.", machine.index.bytes_max)
        yield _gauge("raftkv_index_keys", "Keys that the index has in memory.", machine.index.keys_in_memory)
        yield _counter(
            "etcd_server_slow_apply", "Batches of writes that took over 100 ms to apply.", measures.slow_applies
        )
        yield _gauge(
            "etcd_disk_defrag_inflight", "1 while a Defragment call runs.", bool(measures.running_defragmentations)
        )
        yield _gauge("etcd_debugging_mvcc_watcher_total", "The same as raftkv_watches.", len(watches))
        yield _gauge(
            "etcd_debugging_mvcc_slow_watcher_total", "The same as raftkv_watches_behind.", watches.behind_count
        )
        yield _gauge("raftkv_watches", "Watches at this node.", len(watches))
        yield _gauge(
            "raftkv_watches_behind", "Watches that are catching up or blocked by a slow client.", watches.behind_count
        )
        yield _gauge("raftkv_leases", "Leases in the cluster.", len(machine.leases))
        yield _gauge(
            "raftkv_sessions", "Client sessions in the cluster, used to deduplicate writes.", len(machine.sessions)
        )
        active_alarms = {kind for _, kind in machine.alarms.active}
        alarms = {AlarmType.Name(kind): kind in active_alarms for kind in (NOSPACE, CORRUPT, LOST_WRITES)}
        yield _gauge("raftkv_alarm", "1 while the alarm is active.", alarms, "alarm")
        by_member = {
            (f"{member:x}", AlarmType.Name(AlarmType.ValueType(kind))): 1 for member, kind in machine.alarms.active
        }
        yield _gauge("etcd_debugging_server_alarms", "1 per active alarm.", by_member, "server_id", "alarm_type")

    def _operation_metrics(self) -> Iterator[Metric]:
        measures = self._node.measures
        operations = measures.operations
        ranges = _by_success(measures.ranges)
        range_count = operations.ranges + sum(histogram.count for histogram in ranges.values())
        yield _counter("etcd_mvcc_range", "Reads of keys, including compares and previous values.", range_count)
        yield _counter("etcd_mvcc_put", "Applied puts, including those of transactions.", operations.puts)
        yield _counter("etcd_mvcc_delete", "Applied deletes, also by transactions and leases.", operations.deletes)
        yield _counter("etcd_mvcc_txn", "Atomic groups of more than one read or write.", operations.txns)
        yield _histogram(
            "etcd_server_range_duration_seconds",
            "Time to read a range, without the wait for a quorum.",
            ranges,
            "success",
        )
        requests = {
            (request_type, success): histogram
            for request_type, durations in measures.requests.items()
            for success, histogram in _by_success(durations).items()
            if histogram.count
        }
        yield _histogram(
            "etcd_server_request_duration_seconds",
            "Latency of key, lease, alarm and authentication requests.",
            requests,
            "type",
            "success",
        )

    def _network_metrics(self) -> Iterator[Metric]:
        node = self._node
        server = self._server
        # A link is the connection to one peer.
        links = {f"{link.peer:x}": link for link in self._peers.links()}
        active = {(f"{node.node_id:x}", peer): link.is_connected for peer, link in links.items()}
        yield _gauge("etcd_network_active_peers", "1 while the stream to a peer is open.", active, "Local", "Remote")
        sent = {peer: link.measures.sent_bytes for peer, link in links.items()}
        yield _counter("etcd_network_peer_sent_bytes", "Bytes of messages to a peer, without snapshots.", sent, "To")
        received = {peer: self._incoming.received_bytes.get(link.peer, 0) for peer, link in links.items()}
        yield _counter("etcd_network_peer_received_bytes", "Bytes from a peer, without snapshots.", received, "From")
        dropped = {peer: link.measures.dropped for peer, link in links.items()}
        yield _counter(
            "etcd_network_peer_sent_failures", "Messages dropped because the peer was not connected.", dropped, "To"
        )
        round_trips = {peer: link.measures.round_trips for peer, link in links.items()}
        yield _histogram("etcd_network_peer_round_trip_time_seconds", "Ping round-trip time.", round_trips, "To")
        yield _counter("etcd_network_client_grpc_sent_bytes", "Bytes to gRPC clients.", server.traffic.sent)
        yield _counter("etcd_network_client_grpc_received_bytes", "Bytes from gRPC clients.", server.traffic.received)
        yield _gauge("raftkv_client_connections", "Open client connections.", server.connection_count)
        yield _counter(
            "raftkv_client_connections_refused",
            "Connections rejected because of the connection limit.",
            server.refused_connection_count,
        )

    def _call_metrics(self) -> Iterator[Metric]:
        # Each gRPC method has a `counts` object. Its `failed` counts errors by status code, and its `reasons` counts
        # them by raftkv's error name, such as "NO_LEADER".
        methods = {counts.labels: counts for counts in self._services.counts.values()}
        started = {labels: counts.started for labels, counts in methods.items()}
        yield _counter(
            "grpc_server_started", "Calls begun, also over HTTP and the SDK's stream.", started, *_METHOD_LABELS
        )
        handled = {
            (*labels, _CODE_NAMES[code]): count
            for labels, counts in methods.items()
            for code, count in {StatusCode.OK: counts.ok, **dict.fromkeys(_ALERTING_CODES, 0), **counts.failed}.items()
        }
        yield _counter("grpc_server_handled", "Calls that have ended.", handled, *_METHOD_LABELS, "grpc_code")
        durations = {labels: counts.durations for labels, counts in methods.items() if counts.durations.count}
        yield _histogram(
            "grpc_server_handling_seconds",
            "Duration of unary calls, except Lock, Campaign and those on the SDK's stream.",
            durations,
            *_METHOD_LABELS,
        )
        consensus_latencies = {"write": self._node.measures.writes, "read": self._node.measures.reads}
        yield _histogram(
            "raftkv_request_duration_seconds",
            "Time that writes and linearizable reads wait for consensus.",
            consensus_latencies,
            "kind",
        )
        reasons: Counter[str] = sum((counts.reasons for counts in methods.values()), Counter())
        yield _counter("raftkv_request_errors", "Errors returned to clients.", reasons, "reason")
        refusals = self._services.refusals.counts
        yield _counter("raftkv_auth_failures", "Failed logins and denied calls.", refusals, "event")
        # A write that requires a lock fails with GUARD_FAILED if the lock is lost. `REFUSALS` maps that code to the
        # error name under which `reasons` counts it.
        lock_lost_count = reasons[REFUSALS[RefusalCode.GUARD_FAILED].name]
        yield _counter(
            "raftkv_fence_refusals", "Writes rejected because the client had lost its lock.", lock_lost_count
        )
        yield _gauge("raftkv_lock_waiters", "Waiting Lock and Campaign calls.", self._services.waiters.calls.total)

    def _process_metrics(self) -> Iterator[Metric]:
        from prometheus_client.core import UnknownMetricFamily

        node = self._node
        yield _gauge(
            "etcd_server_version",
            "The etcd version that raftkv is compatible with.",
            {ETCD_VERSION: 1},
            "server_version",
        )
        yield _gauge(
            "etcd_cluster_version",
            "The etcd version that raftkv is compatible with, without its patch number.",
            {ETCD_VERSION.rpartition(".")[0]: 1},
            "cluster_version",
        )
        checks = node.measures.health_checks
        yield UnknownMetricFamily("etcd_server_health_success", "Requests for /health that passed.", checks[True])
        yield UnknownMetricFamily("etcd_server_health_failures", "Requests for /health that failed.", checks[False])
        yield _gauge("etcd_server_id", "The id of this member.", {f"{node.node_id:x}": 1}, "server_id")
        yield _gauge(
            "raftkv_node_info",
            "This node's name and raftkv version.",
            {(node.config.name, raftkv.__version__): 1},
            "name",
            "version",
        )
        yield _gauge("raftkv_serving", "1 while the gRPC health status is SERVING.", not node.not_serving_reasons)
        active = {condition.name for condition in node.conditions()}
        conditions = {name: name in active for name in CONDITIONS}
        yield _gauge("raftkv_condition", "1 while a state that needs an operator holds.", conditions, "condition")
        yield _histogram(
            "raftkv_event_loop_lag_seconds",
            "How late the event loop ran each Raft tick. Idle followers rarely sample it.",
            node.measures.loop_lag,
        )
        yield _gauge(
            "raftkv_last_backup_timestamp_seconds",
            "When the last backup was taken from this node; 0 if it knows of none.",
            node.last_backup.time,
        )
        yield _gauge(
            "raftkv_last_scrub_timestamp_seconds",
            "When this node last finished a pass over its stored data; 0 if it has not since its start.",
            round(node.last_scrub_time),
        )
        # `setting` is the name of the setting that specifies the certificate's file.
        expiry_timestamps = {
            setting: expiry.timestamp() for port in self._tls.ports for setting, expiry in port.expiries.items()
        }
        yield _gauge(
            "raftkv_certificate_expiry_timestamp_seconds", "When a certificate expires.", expiry_timestamps, "setting"
        )


def _accepts_gzip(header: str) -> bool:
    """Return whether an Accept-Encoding header accepts gzip, which means that it lists gzip without `q=0`."""
    codings = header.lower().replace(" ", "").split(",")
    return any(coding.partition(";")[0] == "gzip" and not re.search(r";q=0\.?0*$", coding) for coding in codings)


def _by_success(durations: Durations) -> dict[str, Histogram]:
    return {"true": durations.succeeded, "false": durations.failed}


# In the helpers below, `values` is a single value if there are no labels. Otherwise it is {label value: value} for one
# label, or {tuple of label values: value} for several.


def _gauge(name: str, help_text: str, values: float | Mapping[Any, float], *labels: str) -> Metric:
    from prometheus_client.core import GaugeMetricFamily

    family = GaugeMetricFamily(name, help_text, labels=labels)
    for label_values, value in _series(values):
        family.add_metric(label_values, value)
    return family


def _counter(name: str, help_text: str, values: float | Mapping[Any, float], *labels: str) -> Metric:
    from prometheus_client.core import CounterMetricFamily

    family = CounterMetricFamily(name, help_text, labels=labels)
    for label_values, value in _series(values):
        family.add_metric(label_values, value)
    return family


def _histogram(name: str, help_text: str, values: Histogram | Mapping[Any, Histogram], *labels: str) -> Metric:
    from prometheus_client.core import HistogramMetricFamily

    family = HistogramMetricFamily(name, help_text, labels=labels)
    for label_values, histogram in _series(values):
        family.add_metric(
            label_values, list(zip(_BUCKET_BOUNDS, itertools.accumulate(histogram.buckets), strict=True)), histogram.sum
        )
    return family


def _series(values: object) -> list[tuple[Sequence[str], Any]]:
    """Normalize `values` to a list of (label values, value) pairs."""
    if not isinstance(values, Mapping):
        return [((), values)]
    return [
        ((label_values,) if isinstance(label_values, str) else label_values, value)
        for label_values, value in values.items()
    ]
