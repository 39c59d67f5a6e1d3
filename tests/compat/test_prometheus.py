"""A real Prometheus with the files of cluster/observe scrapes real nodes, feeds the dashboard, and alerts."""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
import yaml

import raftkv
from raftkv.local.ports import reserve_free
from tests.support import ROOT
from tests.support.clusters import get_json, running_cluster
from tests.support.nodes import http
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.system, pytest.mark.failover]

OBSERVE = ROOT / "cluster" / "observe"
RULES = yaml.safe_load((OBSERVE / "alerts.yml").read_text())["groups"][0]["rules"]
FORECAST = "raftkv_quota_full_timestamp_seconds"


@dataclass(frozen=True)
class Prometheus:
    address: str

    def query(self, expression: str) -> list[dict[str, Any]]:
        """The series that have a number now. Empty for a wrong expression."""
        answer = get_json(self.address, "/api/v1/query?" + urlencode({"query": expression}))
        return [series for series in answer["data"]["result"] if series["value"][1] != "NaN"] if answer else []

    def wait_for(self, expression: str) -> None:
        """Wait until a PromQL expression has a result. A comparison has one only while it holds."""
        until(lambda: self.query(expression), expression, 90)


@contextlib.contextmanager
def scraping(endpoints: Sequence[str], folder: Path) -> Iterator[Prometheus]:
    """Prometheus with our configuration and rules. Only the targets and the intervals differ."""
    settings = yaml.safe_load((OBSERVE / "prometheus.yml").read_text())
    settings["global"] |= {"scrape_interval": "2s", "evaluation_interval": "1s"}
    settings["rule_files"] = [str(OBSERVE / name) for name in settings["rule_files"]]
    settings["scrape_configs"][0]["static_configs"] = [{"targets": list(endpoints)}]
    (folder / "prometheus.yml").write_text(yaml.safe_dump(settings))
    reservation = reserve_free(1)
    address = f"127.0.0.1:{reservation.ports[0]}"
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
    with subprocess.Popen(["prometheus", *flags], cwd=folder) as process:
        try:
            yield Prometheus(address)
        finally:
            process.kill()
            reservation.release()


def dashboard_queries() -> list[str]:
    """The queries of all panels, with the variables filled in."""
    panels = json.loads((OBSERVE / "grafana.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels if panel["type"] != "row" for target in panel["targets"]]
    return [query.replace("$job", "raftkv").replace("$__rate_interval", "5m") for query in queries]


@pytest.mark.parametrize("arguments", ["check config prometheus.yml", "test rules alerts_test.yml"])
def test_promtool(arguments: str) -> None:
    """promtool accepts the shipped configuration, and the shipped unit tests of the alert rules pass."""
    subprocess.run(["promtool", *arguments.split()], cwd=OBSERVE, check=True)


@pytest.mark.integration
@pytest.mark.slow
@pytest.mark.timeout(400)
def test_five_nodes_lose_their_leader_and_then_their_majority(tmp_path: Path) -> None:
    no_leader = 'ALERTS{alertname="RaftkvNoLeader", alertstate="firing"}'
    with running_cluster("raftkv", tmp_path / "nodes", 5) as cluster, scraping(cluster.endpoints, tmp_path) as observer:
        observer.wait_for("sum(up) == 5 and sum(etcd_server_has_leader) == 5 and sum(etcd_server_is_leader) == 1")

        # With two of five nodes down, the cluster works, both nodes get an alert, and every panel has data.
        for _ in range(2):
            cluster.kill(cluster.leader())
        with raftkv.Client(cluster.leader(), timeout=60) as client:
            client.put("k", "v")
            client.get("k")
        observer.wait_for('count(ALERTS{alertname="RaftkvMemberAway"}) == 2 and sum(etcd_server_is_leader) == 1')
        for query in dashboard_queries():
            observer.wait_for(query)
        # promtool's tests make up their series. Here the rules, without their thresholds, must find the real ones.
        # The forecast has no series until the data has grown for hours, so only its name is checked.
        assert f"# TYPE {FORECAST} gauge" in http(cluster.leader(), "/metrics")[1]
        for rule in RULES:
            expression = rule["expr"].partition("\nunless")[0].strip()
            # This removes the final comparison of the rule.
            observer.wait_for(re.sub(r" (>|==) [\d.]+(?=(\n\))?$)", "", expression.replace(FORECAST, "up")))
        observer.wait_for(f"absent({no_leader})")

        # With three nodes down, there is no leader.
        cluster.kill(cluster.leader())
        observer.wait_for(f"{no_leader} and on () sum(up) == 2")

        cluster.heal()
        observer.wait_for('absent(ALERTS{alertname=~"RaftkvNoLeader|RaftkvMemberAway"})')


@pytest.mark.integration
@pytest.mark.slow
def test_prometheus_knows_the_type_of_every_metric(tmp_path: Path) -> None:
    """Prometheus parses each `# TYPE` line of /metrics as it is declared, also for a counter without `_total`."""
    with running_cluster("raftkv", tmp_path / "nodes", 1) as cluster, scraping(cluster.endpoints, tmp_path) as observer:
        observer.wait_for("up == 1")
        declared = dict(re.findall(r"^# TYPE (\w+) (\w+)$", http(cluster.leader(), "/metrics")[1], re.MULTILINE))
        metadata = get_json(observer.address, "/api/v1/metadata")["data"]
    seen = {name: descriptions[0]["type"] for name, descriptions in metadata.items()}
    assert seen["etcd_server_health_success"] == "counter"
    assert seen == declared
