"""Each node of a mixed cluster is shown with its own version, not with that of the program that asks.

The nodes are real processes. `unpack_once(LAST).command` runs the last release's node, and `NODE_COMMAND` that of this
checkout. `RENUMBERED` is this checkout under another version number.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

import raftkv
from raftkv.local import LocalCluster
from raftkv.local.supervisor import NODE_COMMAND
from tests.browser.browsers import serving
from tests.integration.dashboard.api import Api
from tests.support.commands import Terminal
from tests.support.nodes import metric
from tests.support.pseudo_terminal import run_on_terminal
from tests.support.released import LAST, unpack_once
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(300)]

RENUMBERED = "import raftkv; raftkv.__version__ = '9.8.7'; from raftkv.__main__ import main; main()"


def test_status_metrics_and_the_dashboard_follow_an_upgrade(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    def on_dashboard() -> dict[str, str]:
        return {name: each["version"] for name, each in Api(url).get("cluster").get("details", {}).items()}

    def assert_shown(*versions: str) -> None:
        expected = {name: f"raftkv {version}" for name, version in zip(cluster.names, versions, strict=True)}
        cluster.wait_healthy()
        table = run_on_terminal("status", RAFTKV_ENDPOINTS=endpoints)
        assert dict(re.findall(r"^(n\d) .*  (raftkv \S+)", table, re.MULTILINE)) == expected
        until(lambda: on_dashboard() == expected, f"{expected} on the dashboard")

    with LocalCluster(3, command=unpack_once(LAST, tmp_path_factory).command) as cluster:
        endpoints = ",".join(cluster.endpoints)
        cluster.restart("n3", command=NODE_COMMAND)
        with serving(Terminal(tmp_path, RAFTKV_ENDPOINTS=endpoints), "dashboard", "--no-open") as url:
            assert_shown(LAST, LAST, raftkv.__version__)
            cluster.restart("n1", command=(sys.executable, "-c", RENUMBERED, "node"))
            assert_shown("9.8.7", LAST, raftkv.__version__)
        for endpoint, version in zip(cluster.endpoints, ("9.8.7", LAST, raftkv.__version__), strict=True):
            assert metric(endpoint, "raftkv_node_info", version=version) == 1
