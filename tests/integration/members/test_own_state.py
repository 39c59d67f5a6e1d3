"""A real node that was removed, or that lacks the cluster's state, serves no data and says so.

`http(address, path, body)` calls a node's HTTP port, and returns the status and the text of the answer.
"""

from __future__ import annotations

import json
import shutil
import urllib.error
import urllib.request
from pathlib import Path

import pytest

import raftkv
from tests.support.nodes import Nodes, http
from tests.support.waiting import until

pytestmark = pytest.mark.integration

# This is a serializable read of the key "k", in base64. A healthy node answers it without asking the leader.
STALE_READ = {"key": "aw==", "serializable": True}


def wait_ready(nodes: Nodes, *names: str) -> None:
    until(lambda: all(http(nodes.client[name], "/readyz")[0] == 200 for name in names))


def test_a_removed_node_ends_its_watches_and_fails_its_probes(tmp_path: Path) -> None:
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name)
        wait_ready(nodes, *nodes.names)
        removed = nodes.client["n3"]
        create = json.dumps({"create_request": {"key": "aw=="}}).encode()
        with urllib.request.urlopen(f"http://{removed}/v3/watch", create, timeout=30) as watch:
            member = json.loads(watch.readline())["result"]["header"]["member_id"]
            assert http(removed, "/v3/cluster/member/remove", {"ID": member})[0] == 200
            assert b"out of service: not a member" in watch.readline()
        for path in ("/health", "/health?serializable=true", "/readyz?exclude=linearizable_read"):
            status, text = http(removed, path)
            assert status == 503, path
            assert "not a member" in text, path
        assert http(removed, "/v3/kv/range", STALE_READ)[0] == 503
        for path in ("/livez", "/version", "/metrics"):
            assert http(removed, path)[0] == 200, path
        assert "not a member" in http(removed, "/v3/maintenance/status", {})[1]
        # A client that knows the removed node moves on to a member.
        with raftkv.Client([removed, nodes.client["n1"]], timeout=30) as client:
            client.put("k", "v")


def test_a_joining_node_serves_nothing_before_it_has_the_state(tmp_path: Path) -> None:
    """n2 joins, but advertises an address at which nothing listens, so the leader cannot send it the state.

    When n2 then joins properly, the first stale read that it answers already has the key.
    """
    with Nodes(tmp_path, 1) as nodes, raftkv.Client(nodes.endpoints, timeout=30) as client:
        nodes.start("n1")
        client.put("k", "v")
        joining = nodes.client["n2"]
        nodes.start("n2", f"--join={nodes.client['n1']}", f"--advertise-peer={nodes.spare}")
        until(lambda: http(joining, "/livez")[0] == 200)
        for path, body in (("/v3/kv/range", STALE_READ), ("/health?serializable=true", None), ("/readyz", None)):
            status, text = http(joining, path, body)
            assert status == 503, path
            assert "no state yet" in text, path
        nodes.kill("n2")
        client.cluster.remove("n2")
        shutil.rmtree(tmp_path / "n2")
        nodes.start("n2", f"--join={nodes.client['n1']}")

        def first_answer():
            assert nodes.processes["n2"].poll() is None
            status, text = http(joining, "/v3/kv/range", STALE_READ)
            return status == 200 and text

        assert "kvs" in until(first_answer, pause_s_max=0.001)
