"""`raftkv cluster up --tls`: the lines that it prints are all that a client needs, and the cluster stays manageable."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv import TLS, Client, RaftkvError

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(240)]


def test_a_cluster_with_mutual_tls(tmp_path: Path) -> None:
    directory = tmp_path / "a cluster"
    variables = {"RAFTKV_CLUSTER_DIR": str(directory), "RAFTKV_TIMEOUT": "30s"}

    def run(words: str) -> str:
        command = [sys.executable, "-m", "raftkv", *words.split()]
        return subprocess.check_output(command, env={**os.environ, **variables}, text=True)

    lines = run("cluster up -n 3 --base-port 0 --detach --tls").splitlines()
    try:
        variables.update(shlex.split(line)[1].split("=", 1) for line in lines if line.startswith("export "))
        anonymous = TLS(ca=variables["RAFTKV_CACERT"])
        with Client(variables["RAFTKV_ENDPOINTS"], tls=anonymous, timeout=1) as client, pytest.raises(RaftkvError):
            client.get("k")
        run("cluster partition leader")
        run("put k through-the-proxies")
        run("cluster heal")
        run("cluster upgrade")
        assert "through-the-proxies" in run("get k")
        members = run("member list")
        assert "https://" in members
        assert "http://" not in members
    finally:
        run("cluster down --remove")
    assert not directory.exists()
