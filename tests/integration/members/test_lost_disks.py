"""Disks that are replaced, emptied or set back: nothing that was acknowledged is lost."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import raftkv
from raftkv.local import LocalCluster

pytestmark = pytest.mark.integration

Factory = Callable[..., LocalCluster]


def facts(cluster: LocalCluster, name: str) -> list[dict[str, Any]]:
    lines = cluster.log(name).read_text().splitlines()
    return [json.loads(line) for line in lines if line.startswith("{")]


def until(holds: Callable[[], object], what: str, seconds: float = 30.0) -> None:
    end = time.monotonic() + seconds
    while not holds():
        assert time.monotonic() < end, f"not within {seconds} s: {what}"
        time.sleep(0.02)


def data_of(cluster: LocalCluster, name: str) -> Path:
    return cluster.log(name).parent / "data"


def empty(cluster: LocalCluster, name: str) -> None:
    shutil.rmtree(data_of(cluster, name))


def set_back(cluster: LocalCluster, name: str, copy: Path) -> None:
    shutil.rmtree(data_of(cluster, name))
    shutil.copytree(copy, data_of(cluster, name))


@pytest.mark.parametrize("loss", ["empty", "older copy"])
def test_two_nodes_that_never_saw_a_write_elect_no_leader(
    raftkv_cluster_factory: Factory, tmp_path: Path, loss: str
) -> None:
    """n3 is away while n1 and n2 acknowledge a write; n2 loses its disk while n1 is down."""
    cluster = raftkv_cluster_factory(nodes=3)
    with raftkv.Client(cluster.endpoints, timeout=20) as client:
        client.put("before", "1")
        cluster.stop("n2")
        shutil.copytree(data_of(cluster, "n2"), tmp_path / "copy")
        cluster.restart("n2")
        client.put("between", "1")
        cluster.stop("n3")
        client.put("acknowledged", "yes")
    cluster.stop("n1,n2")
    if loss == "empty":
        empty(cluster, "n2")
    else:
        set_back(cluster, "n2", tmp_path / "copy")
    told = {name: len(facts(cluster, name)) for name in cluster.names}
    cluster.restart("n2,n3", wait=False)
    with raftkv.Client([cluster.endpoint("n2"), cluster.endpoint("n3")], timeout=3) as client:
        until(lambda: any(each["event"] == "store_not_on_record" for each in facts(cluster, "n2")), "n2 says so")
        with pytest.raises(raftkv.RaftkvError):
            client.put("lost?", "no")
        for name in ("n2", "n3"):
            assert "became_leader" not in [each["event"] for each in facts(cluster, name)[told[name] :]]
    cluster.restart("n1", wait=False)
    with raftkv.Client(cluster.endpoints, timeout=30) as client:
        for name in cluster.names:  # a linearizable read of each node
            with raftkv.Client(cluster.endpoint(name), timeout=30) as one:
                item = one.get("acknowledged")
                assert item is not None, name
                assert item.value == b"yes"
