"""The metrics with etcd's names are true, and agree with a real etcd.

`node` is the address of one real node, which the tests share and which runs with `PATCHED`. `metric(address, name,
**labels)` returns the sum of a metric's samples. `ask` sends an HTTP request and returns the status and the body,
`post` calls a route under /v3/ that must succeed, and `opened` yields a response, of which `result` reads one message.
"""

import gzip
import re
import signal
import socket
import sys
import time

import pytest

import raftkv
from tests.compat.gateway import ask, b64, opened, post, result
from tests.support.clusters import running_cluster
from tests.support.commands import run_raftkv
from tests.support.nodes import Nodes, http, metric
from tests.support.waiting import until

pytestmark = pytest.mark.integration

KEYS = "etcd_debugging_mvcc_keys_total"
COUNTS = (KEYS, *(f"etcd_mvcc_{name}_total" for name in ("range", "put", "delete", "txn")))
PATCHED = """
import asyncio, pathlib, sys
from raftkv.cli import main
from raftkv.server.disk import defragmenter
from raftkv.server.runtime import runtime

async def defragment(self, release=pathlib.Path(sys.argv.pop(1))):
    while not release.exists():
        await asyncio.sleep(0.01)

defragmenter.Defragmenter.defragment, runtime.APPLY_SLOW_S = defragment, 0
main()
"""
"""A node on which every apply is slow, and a defragmentation lasts until a file exists."""


def wait_healthy(address):
    until(lambda: http(address, "/health")[0] == 200)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("metrics"), 1) as nodes:
        nodes.command = (sys.executable, "-c", PATCHED, str(nodes.directory / "release"), "node")
        nodes.start("n1")
        wait_healthy(nodes.client["n1"])
        yield nodes


@pytest.fixture
def node(nodes):
    return nodes.client["n1"]


def growth_by_request(address):
    """Send requests of every shape, and return how much each of them has changed each metric of `COUNTS`."""
    a, b, c = ({"key": b64(f"shape/{name}"), "value": b64("v")} for name in "abc")
    key = {"key": a["key"]}
    everything = {"key": b64("shape/"), "range_end": b64("shape0")}
    exists = {**key, "target": "VERSION", "result": "GREATER", "version": 0}
    nested = {"request_txn": {"compare": [exists], "success": [{"request_put": b}]}}
    requests = [
        ("kv/put", a),
        ("kv/put", a),
        ("kv/put", {**a, "prev_kv": True}),
        ("kv/range", everything),
        ("kv/range", {**key, "revision": 1 << 40}),
        ("kv/txn", {"compare": [exists], "success": [{"request_put": a}]}),
        ("kv/txn", {"compare": [exists], "success": [{"request_range": key}]}),
        ("kv/txn", {"success": [{"request_put": c}, nested, {"request_range": key}]}),
        ("kv/deleterange", {**key, "prev_kv": True}),
        ("kv/deleterange", key),
        ("kv/txn", {"compare": [exists], "success": [{"request_put": a}], "failure": [{"request_range": key}]}),
        ("lease/grant", {"ID": 7, "TTL": 600}),
        ("kv/put", {**a, "lease": 7}),
        ("kv/put", {**b, "lease": 7}),
        ("lease/revoke", {"ID": 7}),
        ("kv/deleterange", everything),
    ]

    def counts():
        values = dict(re.findall(r"^(\w+) (\S+)$", ask(address, "/metrics")[1], re.MULTILINE))
        return [float(values[name]) for name in COUNTS]

    growth = []
    before = counts()
    for route, body in requests:
        ask(address, f"/v3/{route}", body)
        after = counts()
        growth.append((route, [new - old for old, new in zip(before, after, strict=True)]))
        before = after
    return growth


def shapes(address):
    """The type and the label names of each metric that has a series."""
    text = ask(address, "/metrics")[1]
    return {
        name: (kind, set(re.findall(r'(\w+)="', series[1])))
        for name, kind in re.findall(r"^# TYPE (\w+) (\w+)$", text, re.MULTILINE)
        if (series := re.search(rf"^{name}(?:_count)?(\{{.*\}}|) ", text, re.MULTILINE))
    }


@pytest.mark.system
def test_types_labels_and_counts_are_those_of_etcd(node, tmp_path):
    with running_cluster("etcd", tmp_path, 1) as cluster:
        (etcd,) = cluster.endpoints
        ours = growth_by_request(node)
        theirs = growth_by_request(etcd)
        assert ours == theirs
        # Each metric has changed at least once, so the comparison is not one of zeros.
        assert all(map(any, zip(*(growth for _, growth in ours), strict=True)))
        until(lambda: "etcd_cluster_version" in shapes(etcd))
        ours = shapes(node)
        theirs = shapes(etcd)
    shared = ours.keys() & theirs.keys()
    assert shared >= {*COUNTS, "etcd_cluster_version", "etcd_server_health_failures"}
    assert {name: ours[name] for name in shared} == {name: theirs[name] for name in shared}


def test_requests_are_timed_by_type_and_outcome_whichever_way_they_come(node):
    """A put, a failed read, a transaction and a read-only one each count, over HTTP and over the SDK's stream.

    The read fails because its revision is in the future.
    """

    def counts():
        name = "etcd_server_request_duration_seconds_count"
        return [
            metric(node, name, type="Put", success="true"),
            metric(node, name, type="Range", success="false"),
            metric(node, name, type="Txn", success="true"),
            metric(node, name, type="ReadonlyTxn", success="true"),
            metric(node, "etcd_server_range_duration_seconds_count", success="false"),
        ]

    def over_http():
        key = {"key": b64("timed")}
        post(node, "kv/put", **key)
        ask(node, "/v3/kv/range", {**key, "revision": 1 << 40})
        post(node, "kv/txn", success=[{"request_put": key}])
        post(node, "kv/txn", success=[{"request_range": key}])

    def over_the_stream():
        with raftkv.Client(node, timeout=60) as client:
            client.put("timed", "")
            with pytest.raises(raftkv.RaftkvError):
                client.get("timed", revision=1 << 40)
            client.txn().then(raftkv.Put("timed", "")).commit()
            client.txn().then(raftkv.Get("timed")).commit()

    for send in (over_http, over_the_stream):
        before = counts()
        send()
        assert all(new > old for old, new in zip(before, counts(), strict=True)), send
    # `PATCHED` makes every apply count as slow.
    assert metric(node, "etcd_server_slow_apply_total") > 0


def test_alarms_and_failed_health_checks_show(node):
    # The parser of prometheus-client appends "_total" to the names of counters.
    passed = metric(node, "etcd_server_health_success_total")
    assert passed > 0
    failed = metric(node, "etcd_server_health_failures_total")
    # The metric shows the member ID 255 as "ff". The alarm makes one health check fail.
    post(node, "maintenance/alarm", action="ACTIVATE", alarm="NOSPACE", memberID=255)
    ask(node, "/health")
    active = metric(node, "etcd_debugging_server_alarms", server_id="ff", alarm_type="NOSPACE")
    post(node, "maintenance/alarm", action="DEACTIVATE", alarm="NOSPACE", memberID=255)
    assert active == 1
    assert metric(node, "etcd_debugging_server_alarms") == 0
    assert metric(node, "etcd_server_health_failures_total") == failed + 1
    assert metric(node, "etcd_server_health_success_total") == passed


def test_a_defragmentation_shows_while_it_runs(nodes, node):
    with socket.create_connection(node.split(":")) as caller:
        caller.sendall(b"POST /v3/maintenance/defragment HTTP/1.1\r\nHost: n1\r\nContent-Length: 2\r\n\r\n{}")
        until(lambda: metric(node, "etcd_disk_defrag_inflight") == 1)
        (nodes.directory / "release").touch()
        until(lambda: metric(node, "etcd_disk_defrag_inflight") == 0)


def test_a_watcher_that_does_not_read_is_slow(node):
    with opened(node, "/v3/watch", {"create_request": {"key": b64("watched")}}) as stream:
        assert result(stream)["created"]
        assert metric(node, "etcd_debugging_mvcc_watcher_total") == 1
        assert metric(node, "etcd_debugging_mvcc_slow_watcher_total") == 0
        with raftkv.Client(node, timeout=60) as client:

            def write_and_see_it_slow():
                client.put("watched", bytes(1 << 20))
                return metric(node, "etcd_debugging_mvcc_slow_watcher_total")

            until(write_and_see_it_slow)
    until(lambda: metric(node, "etcd_debugging_mvcc_watcher_total") == 0)


@pytest.mark.parametrize(
    ("accepted", "encoding"), [("gzip", "gzip"), ("br, GZIP;q=0.5", "gzip"), ("gzip; q=0", None), ("zstd", None)]
)
def test_the_page_is_compressed_on_request(node, accepted, encoding):
    with opened(node, "/metrics", headers={"Accept-Encoding": accepted}) as response:
        assert response.getheader("Content-Encoding") == encoding
        body = response.read()
    assert b'etcd_cluster_version{cluster_version="3.6"} 1' in (gzip.decompress(body) if encoding else body)


@pytest.mark.parametrize(
    "accepted",
    [
        "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5",
        "application/openmetrics-text;version=1.0.0;q=0.5,*/*;q=0.4",
    ],
)
def test_a_scraper_that_prefers_openmetrics_gets_the_types_of_etcd(node, accepted):
    """OpenMetrics allows no counter without the suffix "_total", which some of etcd's lack. So plain text is sent."""
    with opened(node, "/metrics", headers={"Accept": accepted}) as response:
        assert response.getheader("Content-Type").startswith("text/plain")
        lines = response.read().decode().splitlines()
    assert "# TYPE etcd_server_health_success counter" in lines
    assert "# TYPE etcd_server_health_failures counter" in lines
    assert "# TYPE etcd_mvcc_put_total counter" in lines


def test_a_scraper_that_accepts_only_openmetrics_gets_it(node):
    with opened(node, "/metrics", headers={"Accept": "application/openmetrics-text;version=1.0.0"}) as response:
        assert response.getheader("Content-Type").startswith("application/openmetrics-text")
        lines = response.read().decode().splitlines()
    assert "# TYPE etcd_server_health_success unknown" in lines
    assert lines[-1] == "# EOF"


def test_the_number_of_keys_is_counted_in_data_that_lacks_it_and_after_a_restore(tmp_path, release_0_2):
    def run(command, key):
        """Start the node with that version's command, and add one key."""
        nodes.command = command
        nodes.start("n1")
        wait_healthy(node)
        post(node, "kv/put", key=b64(key))

    with Nodes(tmp_path, 1) as nodes:
        node = nodes.client["n1"]
        run(release_0_2.command, "first")
        nodes.stop("n1")
        run(Nodes.command, "second")
        nodes.stop("n1")
        run(Nodes.command, "third")
        until(lambda: metric(node, KEYS) == 3)
        run_raftkv("snapshot", "save", "backup", f"--endpoints={node}", cwd=tmp_path, code=0)
        nodes.kill("n1")
        (tmp_path / "n1").rename(tmp_path / "old")
        cluster = f"--initial-cluster=n1={nodes.peer['n1']}"
        run_raftkv("snapshot", "restore", "backup", "--name=n1", "--data-dir=n1", cluster, cwd=tmp_path, code=0)
        run(Nodes.command, "fourth")
        until(lambda: metric(node, KEYS) == 4)


def test_a_stalled_leader_counts_its_late_heartbeats(tmp_path):
    def has_late_heartbeats():
        for name in nodes.names:
            if metric(nodes.client[name], "etcd_server_is_leader"):
                nodes.processes[name].send_signal(signal.SIGSTOP)
                # This stall is the fault. It lasts for more than two heartbeat intervals.
                time.sleep(0.9)
                nodes.processes[name].send_signal(signal.SIGCONT)
                post(nodes.client[name], "maintenance/status")
        return sum(metric(each, "etcd_server_heartbeat_send_failures_total") for each in nodes.endpoints)

    with Nodes(tmp_path, 2) as nodes:
        for name in nodes.names:
            nodes.start(name)
        for endpoint in nodes.endpoints:
            wait_healthy(endpoint)
        until(has_late_heartbeats)


def test_a_node_that_installs_a_snapshot_knows_the_number_of_keys(tmp_path):
    with Nodes(tmp_path, 1) as nodes:
        first = nodes.client["n1"]
        joined = nodes.client["n2"]
        nodes.start("n1", "--snapshot-count=10", "--snapshot-catchup-entries=1")
        wait_healthy(first)
        for number in range(100):
            post(first, "kv/put", key=b64(str(number % 70)))
        nodes.start("n2", "--join", nodes.peer["n1"])
        wait_healthy(joined)
        assert metric(joined, "raftkv_snapshots_total", outcome="installed") > 0
        # Of the 100 puts, 70 had distinct keys. One more put adds one key and counts once.
        puts = metric(joined, "etcd_mvcc_put_total")
        post(joined, "kv/put", key=b64("new"))
        assert metric(joined, KEYS) == 71
        assert metric(joined, "etcd_mvcc_put_total") == puts + 1
