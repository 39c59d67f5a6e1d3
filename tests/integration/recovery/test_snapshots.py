"""A real node that lags far behind gets a snapshot. It is sent only what it lacks, and keeps no more than it needs.

With the flags `OFTEN`, a node compacts its Raft log after every 20 entries. `facts(cluster, name, event)` returns a
node's log lines of one event, in which `bytes` is the size of a snapshot and `sent_bytes` is the part that was sent.
"""

from __future__ import annotations

import contextlib
import os
import random
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import raftkv
from raftkv.local import LocalCluster
from raftkv.storage.data_dir import BALLAST_NAME
from tests.support.nodes import OFTEN, Nodes, facts, votes
from tests.support.waiting import until

pytestmark = pytest.mark.integration


def test_a_follower_that_has_most_of_the_state_gets_the_rest(
    raftkv_cluster_factory: Callable[..., LocalCluster],
) -> None:
    """The follower has 1.2 MB of large values and misses 60 small ones, so under a fifth of the snapshot is sent."""
    cluster = raftkv_cluster_factory(nodes=3, arguments=OFTEN)
    with raftkv.Client(cluster.endpoints, timeout=20) as client:
        for number in range(60):
            client.put(f"large{number}", f"{number:05}" * 4000)
        cluster.wait_healthy()
        leader = cluster.wait_leader()
        late = next(name for name in cluster.names if name != leader)
        with raftkv.Client([cluster.endpoint(late)], timeout=20) as own:
            # After this linearizable read, the follower has applied all large values.
            assert own.get("large59") is not None
        cluster.kill(late)
        for number in range(60):
            client.put(f"small{number}", "x")
        # A restart empties the caches of recent entries, from which the follower could still catch up.
        for name in cluster.names:
            if name != late:
                cluster.restart(name)
        cluster.wait_leader()
        client.put("after", "2")
    cluster.restart(late)
    until(lambda: facts(cluster, late, "snapshot_installed"), "the snapshot is installed")
    until(lambda: any(facts(cluster, name, "snapshot_sent") for name in cluster.names), "its sender knows")
    (sent,) = [fact for name in cluster.names for fact in facts(cluster, name, "snapshot_sent")]
    assert sent["bytes"] > 1_000_000
    assert sent["sent_bytes"] < sent["bytes"] / 5
    data = cluster.directory / late / "data"
    until(lambda: len(list(data.glob("state-*"))) == 1, "the state that was replaced is gone")
    with raftkv.Client([cluster.endpoint(late)], timeout=20) as own:
        assert own.range("large", prefix=True, count_only=True).count == 60
        assert own.range("small", prefix=True, count_only=True).count == 60


def disk_bytes(directory: Path) -> int:
    """The space of all files, while the node creates and deletes some.

    The ballast does not count: it grows to the size of the state at any time after the transfer, if there is room.
    """
    total = 0
    # Unlike `rglob`, `os.walk` skips a folder that was just deleted.
    for folder, _, names in os.walk(directory):
        for name in set(names) - {BALLAST_NAME}:
            with contextlib.suppress(FileNotFoundError):
                total += Path(folder, name).stat().st_blocks * 512
    return total


@contextlib.contextmanager
def writing(client: raftkv.Client, value_bytes: int) -> Iterator[None]:
    """Put one value after the other from a thread during the block."""
    ended = threading.Event()

    def put() -> None:
        for number in range(1_000_000):
            if ended.wait(0.005):
                return
            client.put(f"meanwhile{number % 100}", random.randbytes(value_bytes))

    writer = threading.Thread(target=put)
    writer.start()
    try:
        yield
    finally:
        ended.set()
        writer.join()


@pytest.mark.full
def test_a_state_reaches_a_new_node_at_the_first_try_beside_writes(
    raftkv_cluster_factory: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    """One transfer of the 40 MB state is enough, although the log is compacted many times meanwhile.

    The new node's directory always stays below twice the size of the state.
    """
    cluster = raftkv_cluster_factory(nodes=3, arguments=OFTEN)
    sizes = []
    with raftkv.Client(cluster.endpoints, timeout=60) as client:
        for number in range(800):
            client.put(f"large{number}", random.randbytes(50_000))
        with writing(client, 2000), Nodes(tmp_path, 3) as nodes:
            nodes.start("n4", "--join", cluster.endpoints[0])

            def measure_until_it_votes():
                sizes.append(disk_bytes(tmp_path / "n4"))
                return votes(client, "n4")

            # The short pause samples the size often enough to see its peak.
            until(measure_until_it_votes, timeout_s=90, pause_s_max=0.02)
            with raftkv.Client(nodes.client["n4"], timeout=60) as own:
                assert own.range("large", prefix=True, count_only=True).count == 800
    (sent,) = [fact for name in cluster.names for fact in facts(cluster, name, "snapshot_sending")]
    assert sent["bytes"] > 40_000_000
    assert max(sizes) < 2 * sent["bytes"]
    assert len([fact for name in cluster.names for fact in facts(cluster, name, "compacted")]) > 5
