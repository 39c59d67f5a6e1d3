"""No acknowledged write is lost when the disk of one of three real nodes is emptied or set back.

`facts(cluster, name, event)` returns a node's log lines, either all or those of one event.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

import raftkv
from raftkv.local import LocalCluster
from tests.support.nodes import facts
from tests.support.waiting import until

pytestmark = pytest.mark.integration

Factory = Callable[..., LocalCluster]


@pytest.mark.parametrize("loss", ["empty", "older copy"])
def test_two_nodes_that_never_saw_a_write_elect_no_leader(
    raftkv_cluster_factory: Factory, tmp_path: Path, loss: str
) -> None:
    """n1 and n2 acknowledge a write while n3 is down. Then n2 loses its disk, and n1 is down.

    n2 and n3 are a majority without the write, so n2 must not vote. Once n1 is back, every node has the write.
    """
    cluster = raftkv_cluster_factory(nodes=3)
    with raftkv.Client(cluster.endpoints, timeout=20) as client:
        client.put("before", "1")
        cluster.stop("n2")
        shutil.copytree(cluster.layout.data("n2"), tmp_path / "copy")
        cluster.restart("n2")
        client.put("between", "1")
        cluster.stop("n3")
        client.put("acknowledged", "yes")
    cluster.stop("n1,n2")
    shutil.rmtree(cluster.layout.data("n2"))
    if loss == "older copy":
        shutil.copytree(tmp_path / "copy", cluster.layout.data("n2"))
    old_line_count = {name: len(facts(cluster, name)) for name in cluster.names}
    cluster.restart("n2,n3", wait=False)
    with raftkv.Client([cluster.endpoint("n2"), cluster.endpoint("n3")], timeout=3) as client:
        until(lambda: facts(cluster, "n2", "store_not_on_record"), "n2 says so")
        with pytest.raises(raftkv.RaftkvError):
            client.put("lost?", "no")
        for name in ("n2", "n3"):
            assert "became_leader" not in [each["event"] for each in facts(cluster, name)[old_line_count[name] :]]
    cluster.restart("n1", wait=False)
    # Each node answers a linearizable read.
    for name in cluster.names:
        with raftkv.Client(cluster.endpoint(name), timeout=30) as one:
            assert one.get("acknowledged").value == b"yes", name
