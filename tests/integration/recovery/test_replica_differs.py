"""A replica whose state was changed on its disk is found, set aside and repaired, while clients go on."""

from __future__ import annotations

import json
import random
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import raftkv
from raftkv.local import LocalCluster
from raftkv.storage.state_store import StateStore

pytestmark = pytest.mark.integration


def facts(cluster: LocalCluster, name: str) -> Iterator[dict[str, Any]]:
    lines = cluster.log(name).read_text().splitlines()
    return (json.loads(line) for line in lines if line.startswith("{"))


def events(cluster: LocalCluster, name: str) -> list[str]:
    return [each["event"] for each in facts(cluster, name)]


def forget_key(data: Path, key: bytes) -> None:
    """Make the state of a stopped node one in which the key does not exist."""
    (state,) = data.glob("state-*")
    store = StateStore.open(state, create=False)
    assert store.get(b"c" + key) is not None
    store.write((), [b"c" + key])
    store.sync()
    store.close()


def test_a_replica_that_differs_is_repaired_while_clients_go_on(
    raftkv_cluster_factory: Callable[..., LocalCluster],
) -> None:
    cluster = raftkv_cluster_factory(nodes=3)
    data = cluster.log("n3").parent / "data"
    with raftkv.Client(cluster.endpoints, timeout=20) as client:
        values = random.Random(1)
        for number in range(40):
            client.put(f"intact/{number}", values.randbytes(100_000))
        client.put("odd", "1")
        client.put("other", "1")
        with raftkv.Client(cluster.endpoint("n3"), timeout=20) as third:
            assert third.get("other") is not None  # a linearizable read: all before it is applied there
        cluster.stop("n3")
        forget_key(data, b"odd")
        cluster.restart("n3")
        client.delete("odd")  # deletes a key on two nodes, and none on the third
        cluster.stop("n1")
        cluster.restart("n1")  # a member that comes back is compared at once
        end = time.monotonic() + 60
        client.put("going on", "0")  # it may all be over already
        writes = 1
        while "replica_set_aside" not in events(cluster, "n3") or client.maintenance.alarms():
            assert time.monotonic() < end, events(cluster, "n3")[-30:]
            client.put("going on", str(writes))
            writes += 1
            time.sleep(0.02)
        assert "replica_differs" in events(cluster, "n3")
        (evidence,) = data.glob("evidence-*")
        assert {"log", "differs", "store"} <= {path.name for path in evidence.iterdir()}
        for name in ("n1", "n2"):
            assert "replica_differs" not in events(cluster, name)
        sent = [each for name in ("n1", "n2") for each in facts(cluster, name) if each["event"] == "snapshot_sent"]
        assert sent
        assert all(each["sent_bytes"] < each["bytes"] / 4 for each in sent), "intact blocks come from the evidence"
    with raftkv.Client(cluster.endpoint("n3"), timeout=20) as repaired:
        item = repaired.get("going on")
        assert item is not None
        assert item.value == str(writes - 1).encode()
        assert repaired.get("odd") is None
