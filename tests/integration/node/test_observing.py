"""What a running cluster of real nodes shows of itself: probes, metrics and traces.

`ask` sends an HTTP request and returns the status and the body. `post` calls a route under /v3/ that must succeed, and
`opened` yields a response, of which `result` reads one message. `metric(address, name, **labels)` returns the sum of a
metric's samples. "YQ==" is the key "a" in base64.
"""

import json
import re
import socket

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF

import raftkv
from raftkv.local import LocalCluster
from raftkv.server.http.routes import ROUTES
from tests.compat.gateway import ask, b64, opened, post, result
from tests.support import ROOT
from tests.support.commands import run_raftkv
from tests.support.nodes import Nodes, metric
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def three_nodes():
    """A cluster that the tests share."""
    with LocalCluster(3) as running:
        yield running


@pytest.fixture
def node(three_nodes):
    """The client address of n1."""
    return three_nodes.endpoints[0]


def test_probes_of_a_healthy_node(node):
    assert ask(node, "/health") == (200, {"health": "true", "reason": ""})
    assert ask(node, "/livez") == ask(node, "/readyz") == ask(node, "/readyz/non_learner") == (200, "ok\n")
    lines = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\nok\n"
    assert ask(node, "/readyz?verbose&exclude=non_learner") == (200, lines)


@pytest.mark.parametrize(("alarm", "readiness"), [("NOSPACE", 200), ("CORRUPT", 503)])
def test_probes_show_alarms(node, alarm, readiness):
    """Any alarm fails /health unless it is excluded, and none fails /livez. Only CORRUPT fails /readyz."""
    post(node, "maintenance/alarm", action="ACTIVATE", alarm=alarm, memberID=1)
    try:
        assert ask(node, "/health") == (503, {"health": "false", "reason": f"ALARM {alarm}"})
        assert ask(node, f"/health?exclude={alarm}")[0] == ask(node, "/livez")[0] == 200
        assert ask(node, "/readyz")[0] == readiness
        assert metric(node, "raftkv_alarm", alarm=alarm) == 1
    finally:
        post(node, "maintenance/alarm", action="DEACTIVATE", alarm=alarm, memberID=1)


@pytest.mark.failover
def test_a_failover_and_a_lost_majority_show():
    with LocalCluster(3) as cluster:
        (dead,) = cluster.kill("leader")
        last, other = (name for name in cluster.names if name != dead)
        node = cluster.endpoint(last)
        until(lambda: ask(node, "/health")[0] == 200)
        # The node has seen the first leader and its successor, and it has one peer left.
        assert metric(node, "etcd_server_leader_changes_seen_total") >= 2
        assert metric(node, "raftkv_failover_duration_seconds_sum") > 0
        assert metric(node, "etcd_network_active_peers") == 1
        # Without a majority, only the probes that need no leader pass.
        cluster.kill(other)
        assert ask(node, "/health")[0] == 503, "at once, though the node may still believe in a leader"
        until(lambda: ask(node, "/health")[1]["reason"] == "RAFT NO LEADER")
        assert "[-]linearizable_read failed: no leader" in ask(node, "/readyz")[1]
        assert ask(node, "/livez")[0] == ask(node, "/health?serializable=true")[0] == 200
        assert metric(node, "etcd_server_has_leader") == metric(node, "raftkv_serving") == 0
        status, refused = ask(node, "/v3/kv/put", {"key": "YQ=="}, headers={"Grpc-Metadata-hasleader": "true"})
        assert status == 503
        assert refused["message"] == "etcdserver: no leader"


def test_calls_count_whichever_way_they_come(node):
    puts = {"grpc_service": "etcdserverpb.KV", "grpc_method": "Put", "grpc_type": "unary", "grpc_code": "OK"}
    before = metric(node, "grpc_server_handled_total", **puts)
    post(node, "kv/put", key=b64("counted"))
    assert metric(node, "grpc_server_handled_total", **puts) == before + 1
    with raftkv.Client(node, timeout=60) as client:
        client.put("counted", "")
        # The SDK may repeat a call.
        assert metric(node, "grpc_server_handled_total", **puts) >= before + 2
        with client.lock("counted") as lock:
            guard = lock.guard()
        assert metric(node, "raftkv_fence_refusals_total") == 0
        with pytest.raises(raftkv.RaftkvError):
            client.put("counted", "", guards=[guard])
        for name in (
            "raftkv_fence_refusals_total",
            "raftkv_sessions",
            "raftkv_request_duration_seconds_sum",
            "raftkv_event_loop_lag_seconds_count",
            "grpc_server_handling_seconds_sum",
            "etcd_disk_wal_fsync_duration_seconds_sum",
            "etcd_disk_backend_commit_duration_seconds_sum",
            "etcd_network_peer_sent_bytes_total",
            "etcd_network_peer_received_bytes_total",
            "etcd_network_client_grpc_sent_bytes_total",
        ):
            assert metric(node, name) > 0, name
    until(lambda: metric(node, "etcd_network_peer_round_trip_time_seconds_sum") > 0)


def test_the_manual_lists_the_metrics_that_there_are(node):
    names = r"((?:etcd|grpc|raftkv)_\w+)"
    page = (ROOT / "docs" / "operate" / "monitoring.md").read_text()
    assert set(re.findall(f"# TYPE {names}", ask(node, "/metrics")[1])) == set(re.findall(f"`{names}`", page))


def test_every_route_reaches_its_method(node):
    """Whatever a route answers to this request, it is JSON, and neither an unknown method nor an internal error."""
    for path, route in ROUTES.items():
        with opened(node, f"/v3/{path}", {"create_request": {}}, headers={"Grpc-Timeout": "200m"}) as response:
            assert response.getheader("Content-Type") == "application/json"
            assert b"there is no /" not in response.readline(), route
            assert response.status != 500, route


def test_a_client_that_leaves_gives_up_its_watch_and_its_place_in_a_queue(node):
    holder, waiter = (post(node, "lease/grant", TTL=600)["ID"] for _ in range(2))
    post(node, "lock/lock", name=b64("queue"), lease=holder)
    body = json.dumps({"name": b64("queue"), "lease": waiter})

    def queued():
        """Return the number of keys in the lock's queue, which the gateway gives as a string."""
        return post(node, "kv/range", key=b64("queue/"), range_end=b64("queue0"))["count"]

    with socket.create_connection(node.split(":")) as waiting, opened(node, "/v3/watch", {"create_request": {}}):
        waiting.sendall(f"POST /v3/lock/lock HTTP/1.1\r\nHost: a\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
        until(lambda: queued() == "2" and metric(node, "raftkv_watches") > 0)
    until(lambda: queued() == "1" and metric(node, "raftkv_watches") == 0)


def test_a_port_for_metrics_tokens_and_the_end_of_a_node(tmp_path):
    """One node shows three things: a separate port for metrics, logins over HTTP, and the end of a watch."""
    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1", f"--listen-metrics={nodes.spare}", "--bcrypt-cost=4")
        nodes.wait_logged("n1", "node_started")
        node = nodes.client["n1"]
        # With --listen-metrics, /metrics and /health move to that port, which serves no API.
        until(lambda: ask(nodes.spare, "/health")[0] == 200)
        assert ask(node, "/metrics")[0] == ask(node, "/health")[0] == ask(nodes.spare, "/v3/kv/put", {})[0] == 404
        assert ask(node, "/version")[0] == 200
        # With authentication on, the API needs a valid token, but the metrics need none.
        post(node, "auth/user/add", name="root", password="a secret")
        post(node, "auth/user/grant", user="root", role="root")
        post(node, "auth/enable")
        assert ask(node, "/v3/kv/put", {"key": "YQ=="})[1]["message"] == "etcdserver: user name is empty"
        assert ask(node, "/v3/kv/put", {"key": "YQ=="}, headers={"Authorization": "wrong"})[0] == 401
        token = {"Authorization": post(node, "auth/authenticate", name="root", password="a secret")["token"]}
        assert metric(nodes.spare, "etcd_server_is_leader") == 1
        with opened(node, "/v3/watch", {"create_request": {"key": "YQ=="}}, headers=token) as stream:
            assert ask(node, "/v3/kv/put", {"key": "YQ=="}, headers=token)[0] == 200
            assert result(stream)["created"]
            assert result(stream)["events"]
            # A stopping node ends the watch with UNAVAILABLE, whose code is 14.
            nodes.stop("n1")
            assert json.loads(stream.read())["error"]["grpc_code"] == 14
        assert "a secret" not in nodes.log("n1")
        assert token["Authorization"] not in nodes.log("n1")


@pytest.fixture
def spans(monkeypatch):
    """A function that returns the spans that have ended in this process, including those that nodes have reported."""
    provider = TracerProvider()
    exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    # A process can set its global provider only once.
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)
    yield exporter.get_finished_spans
    provider.shutdown()


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("options", [{}, {"retry": None}], ids=["stream", "unary"])
def test_one_trace_reaches_from_the_caller_to_the_disk(three_nodes, spans, role, options):
    """A put inside a caller's span gives one trace, with spans of the SDK, the node `taker` and the leader.

    With `trace_ratio=0`, the second put, which has no parent span, gives none. No span has the key or the value.
    """
    leader = three_nodes.wait_leader()
    taker = leader if role == "leader" else next(name for name in three_nodes.names if name != leader)
    with raftkv.Client(three_nodes.endpoint(taker), trace_ratio=0, timeout=60, **options) as client:
        with trace.get_tracer("shop").start_as_current_span("raftkv caller"):
            client.put("secret key", "secret value")
        client.put("not traced", "")
    # Each span is named "raftkv STEP". `places` says on which node each step runs.
    found = {span.name.split()[1]: span for span in spans()}
    assert len(found) == len(spans())
    assert len({span.context.trace_id for span in spans()}) == 1
    places = {
        "caller": None,
        "Put": None,
        "serve": taker,
        "apply": taker,
        **dict.fromkeys(("propose", "disk", "quorum"), leader),
    }
    if role == "follower":
        places["forward"] = taker
    assert {name: span.attributes.get("raftkv.node") for name, span in found.items()} == places
    for child, parent in (("Put", "caller"), ("serve", "Put"), ("quorum", "serve")):
        assert found[child].parent.span_id == found[parent].context.span_id
        assert found[parent].start_time <= found[child].start_time < found[child].end_time <= found[parent].end_time
    assert found["propose"].start_time <= found["quorum"].start_time < found["apply"].start_time
    assert not [span for span in spans() if "secret" in span.to_json()]


def test_what_is_sampled(node, spans):
    """Nothing is traced without `trace_ratio`, or under an unsampled parent. A call without a parent is at ratio 1."""
    with raftkv.Client(node) as plain, trace.use_span(trace.get_tracer("shop").start_span("never ended")):
        plain.put("k", "")
    with raftkv.Client(node, trace_ratio=1) as client:
        with TracerProvider(ALWAYS_OFF).get_tracer("shop").start_as_current_span("not sampled"):
            client.put("k", "")
        assert not spans()
        client.get("k")
    assert {span.name for span in spans()} == {"raftkv Range", "raftkv serve", "raftkv quorum"}
    with pytest.raises(raftkv.ConfigError, match="trace_ratio"):
        raftkv.Client(node, trace_ratio=2)


def test_a_failed_call_is_in_the_log_under_its_trace_id(three_nodes, node, spans):
    with raftkv.Client(node, trace_ratio=1) as client, pytest.raises(raftkv.RaftkvError):
        # There is no such lease.
        client.put("k", "", lease=987)
    (span,) = spans()
    assert not span.status.is_ok
    until(lambda: f'"trace_id":"{span.context.trace_id:032x}"' in three_nodes.log("n1").read_text())
    # A malformed trace header does not fail a call.
    assert ask(node, "/v3/kv/put", {"key": "YQ=="}, headers={"traceparent": "nonsense"})[0] == 200


def test_the_command_prints_a_waterfall(node):
    shown = run_raftkv("trace", "put", "traced", "yes", "--endpoints", node, "--timeout=30s", code=0).stdout
    assert set(re.findall(r"^ *(\w+) .* ms +[█#]+$", shown, re.MULTILINE)) >= {
        "Put",
        "serve",
        "disk",
        "quorum",
        "apply",
    }
    assert post(node, "kv/range", key=b64("traced"))["kvs"][0]["value"] == b64("yes")
