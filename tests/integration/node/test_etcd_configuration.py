"""Real nodes that are configured like etcd, or are pointed at its data.

`Nodes` reserves a client and a peer address for each founder and for one more node, and one spare address.
`wait_logged` waits until a node's log has a text. `run_raftkv(..., code=1)` asserts that a command exits with that
code.
"""

import json
import os
import subprocess

import pytest

import raftkv
from raftkv.local import LocalCluster
from raftkv.local.certificates import Authority
from tests.support.commands import ask_raftkv, run_raftkv
from tests.support.nodes import Nodes
from tests.support.waiting import until

pytestmark = pytest.mark.integration


def make_etcd_dir(path):
    for name in ("member/snap/db", "member/wal/0000000000000000-0000000000000000.wal"):
        (path / name).parent.mkdir(parents=True)
        (path / name).write_bytes(b"etcd's")


def tree(path):
    """Return the mode and the modification time of everything below `path`."""
    return {each: (each.stat().st_mode, each.stat().st_mtime_ns) for each in path.rglob("*")}


def test_etcds_data_is_refused_and_untouched(tmp_path):
    """A data directory is refused if it is etcd's, lies just above etcd's, or lies inside it."""
    etcd_dir = tmp_path / "lib/etcd/default"
    make_etcd_dir(etcd_dir)
    before = tree(tmp_path / "lib")
    for words in (
        ("node", "--name=a", "--data-dir", etcd_dir),
        ("node", "--name=a", "--data-dir", etcd_dir.parent),
        ("node", "--name=a", "--data-dir", etcd_dir / "member/snap"),
        ("node", "--name=a", "--data-dir", etcd_dir / "new", "--initial-cluster-state=existing"),
        ("recover", etcd_dir, "--data-dir", tmp_path / "new"),
    ):
        done = run_raftkv(*words, code=1)
        assert f"{etcd_dir}/member holds etcd's data" in done.stderr
        assert "`raftkv snapshot restore FILE" in done.stderr
    assert tree(tmp_path / "lib") == before


def test_data_that_was_stored_beside_etcds_still_opens(tmp_path):
    with Nodes(tmp_path, 1) as nodes, raftkv.Client(nodes.endpoints, timeout=60) as client:
        nodes.start("n1")
        client.put("k", "v")
        nodes.stop("n1")
        make_etcd_dir(tmp_path / "n1")
        nodes.start("n1")
        assert client.get("k").text == "v"
        nodes.wait_logged("n1", "etcd_data_unused")


def test_members_with_several_addresses(tmp_path):
    """With etcd's flags, two founders and an added member each advertise two URLs, and the member list has both."""
    with Nodes(tmp_path, 2) as nodes, raftkv.Client(nodes.endpoints, timeout=60) as client:

        def urls(address):
            return [f"http://{address}", f"http://{address.replace('127.0.0.1', 'localhost')}"]

        def start(name, members, *more):
            cluster = ",".join(f"{each}={url}" for each in members for url in urls(nodes.peer[each]))
            nodes.start(
                name,
                f"--initial-cluster={cluster}",
                f"--initial-advertise-peer-urls={','.join(urls(nodes.peer[name]))}",
                f"--advertise-client-urls={','.join(urls(nodes.client[name]))}",
                *("-heartbeat-interval", "125", "--election-timeout=777", *more),
            )

        for name in nodes.names:
            start(name, nodes.names)
        until(lambda: all(member.client_urls for member in client.cluster.members()))
        add = ("member", "add", "n3", "--peer", urls(nodes.peer["n3"])[1])
        # An attempt that reports an error may still have added the member.
        until(lambda: ask_raftkv(nodes.client["n1"], *add)[0] == 0 or len(client.cluster.members()) == 3)
        start("n3", ["n1", "n2", "n3"], "--initial-cluster-state=existing")
        expected = {name: (urls(nodes.client[name]), urls(nodes.peer[name])) for name in ("n1", "n2", "n3")}
        until(lambda: {m.name: (list(m.client_urls), list(m.peer_urls)) for m in client.cluster.members()} == expected)


def test_a_local_cluster_ignores_etcds_variables(tmp_path, monkeypatch):
    # A node that saw this variable would refuse to start.
    monkeypatch.setenv("ETCD_AUTO_TLS", "true")
    with LocalCluster(1, directory=tmp_path) as cluster, raftkv.Client(cluster.endpoints, timeout=60) as client:
        client.put("k", "v")


@pytest.mark.system
def test_variables_secure_a_node_and_curl_reaches_it_over_http2(tmp_path, monkeypatch):
    """ETCD_* variables give a node a TLS port and a plain port, both for clients and for metrics.

    `curl` returns the body, followed by a line with the HTTP version and the status. The status 000 means no answer.
    """
    files = Authority(tmp_path / "tls").issue("node")
    with Nodes(tmp_path, 1) as nodes:
        # n2 never runs, so its addresses serve as further addresses of n1.
        secure = f"https://{nodes.client['n1']}"
        plain = f"http://{nodes.client['n2']}"
        secure_metrics = f"https://{nodes.peer['n2']}"
        plain_metrics = f"http://{nodes.spare}"
        for name, value in {
            "CERT_FILE": files.cert,
            "KEY_FILE": files.key,
            "TRUSTED_CA_FILE": files.ca,
            "LISTEN_METRICS_URLS": f"{secure_metrics},{plain_metrics}",
            "FEATURE_GATES": "InitialCorruptCheck=true",
        }.items():
            monkeypatch.setenv(f"ETCD_{name}", str(value))
        nodes.start("n1", f"--listen-client-urls={secure},{plain}")
        nodes.wait_logged("n1", "InitialCorruptCheck in ETCD_FEATURE_GATES is always on")
        anonymous = ["curl", "-qsN", "--noproxy", "*", "--max-time", "60", "--cacert", os.fspath(files.ca)]
        known = [*anonymous, "--cert", os.fspath(files.cert), "--key", os.fspath(files.key)]

        def curl(command, *words):
            words = [*command, "-w", "\n%{http_version} %{http_code}", *words]
            return subprocess.run(words, capture_output=True, text=True, check=False).stdout

        # The plain ports answer anybody in HTTP/1.1.
        until(lambda: curl(anonymous, f"{plain_metrics}/readyz").endswith("1.1 200"))
        assert curl(anonymous, f"{plain}/version").endswith("1.1 200")
        # The TLS ports need a client certificate, and speak HTTP/2.
        for url in (secure, secure_metrics):
            assert curl(anonymous, f"{url}/version").endswith(" 000")
            assert curl(known, f"{url}/version").endswith("\n2 200")
            assert "etcd_server_has_leader" in curl(known, f"{url}/metrics")
            until(lambda url=url: curl(known, f"{url}/health").endswith("\n2 200"))
        # A large value passes through a watch on the key "k", and back through a put of the key "l".
        watch = [*known, f"{secure}/v3/watch", "-d", '{"create_request":{"key":"aw==","start_revision":1}}']
        with subprocess.Popen(watch, stdout=subprocess.PIPE) as watcher:
            try:
                assert json.loads(watcher.stdout.readline())["result"]["created"]
                tls = raftkv.TLS(ca=files.ca, cert=files.cert, key=files.key)
                with raftkv.Client(secure, tls=tls, timeout=60) as client:
                    client.put("k", bytes(900_000))
                (event,) = json.loads(watcher.stdout.readline())["result"]["events"]
                (tmp_path / "put").write_text(json.dumps({"key": "bA==", "value": event["kv"]["value"]}))
                assert curl(known, f"{secure}/v3/kv/put", "-d", f"@{tmp_path / 'put'}").endswith("\n2 200")
                # The node refuses this request before curl has sent all of it, so curl may miss the answer at first.
                (tmp_path / "put").write_text("x" * 6_000_000)
                until(lambda: "larger than max" in curl(known, f"{secure}/v3/kv/put", "-d", f"@{tmp_path / 'put'}"))
                # A stopping node ends the watch with an error.
                nodes.stop("n1")
                assert b"error" in watcher.stdout.read()
            finally:
                watcher.kill()
