"""A replica whose state was changed on its disk is found, set aside and repaired, while clients go on.

The cluster is three real nodes. `forget_key` removes a key from the state of a stopped node, and `facts(cluster, name,
event)` returns a node's log lines of one event.
"""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

import raftkv
from raftkv.local import LocalCluster
from tests.support.nodes import facts
from tests.support.operated import forget_key
from tests.support.waiting import until

pytestmark = pytest.mark.integration


def test_a_replica_that_differs_is_repaired_while_clients_go_on(
    raftkv_cluster_factory: Callable[..., LocalCluster],
) -> None:
    """n3 alone moves its data into an `evidence-*` folder and installs a snapshot. Every write succeeds meanwhile."""
    cluster = raftkv_cluster_factory(nodes=3)
    data = cluster.layout.data("n3")
    with raftkv.Client(cluster.endpoints, timeout=20) as client:
        values = random.Random(1)
        for number in range(40):
            client.put(f"intact/{number}", values.randbytes(100_000))
        client.put("odd", "1")
        client.put("other", "1")
        with raftkv.Client(cluster.endpoint("n3"), timeout=20) as third:
            # After this linearizable read, n3 has applied all earlier writes.
            assert third.get("other") is not None
        cluster.stop("n3")
        forget_key(data, b"odd")
        cluster.restart("n3")
        # This deletes a key on two nodes, and none on n3.
        client.delete("odd")
        cluster.stop("n1")
        # The replicas are compared at once when a member comes back.
        cluster.restart("n1")
        writes = []

        def write_and_see_it_repaired() -> bool:
            writes.append(str(len(writes)))
            client.put("going on", writes[-1])
            return facts(cluster, "n3", "replica_set_aside") and not client.maintenance.alarms()

        until(write_and_see_it_repaired)
        assert facts(cluster, "n3", "replica_differs")
        (evidence,) = data.glob("evidence-*")
        assert {"log", "differs", "store"} <= {path.name for path in evidence.iterdir()}
        for name in ("n1", "n2"):
            assert not facts(cluster, name, "replica_differs")
        sent = until(lambda: [each for name in ("n1", "n2") for each in facts(cluster, name, "snapshot_sent")])
        # n3 takes the 4 MB of intact values from its old data, so most of the snapshot is not sent.
        assert all(each["sent_bytes"] < each["bytes"] / 4 for each in sent), "intact blocks come from the evidence"
    with raftkv.Client(cluster.endpoint("n3"), timeout=20) as repaired:
        item = repaired.get("going on")
        assert item is not None
        assert item.text == writes[-1]
        assert repaired.get("odd") is None
