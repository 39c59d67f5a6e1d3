"""Local clusters with real nodes: status, signals, restarts, and a load while the leader is away.

The `raftkv_*` fixtures are those of raftkv's own pytest plugin, which is tested here too. `raftkv_cluster` has three
nodes that all tests share, and is healed before each test. The clients put their keys under a prefix that is unique to
the test, `raftkv_namespace`. Some tests therefore examine what the test before them has left.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from raftkv import AsyncClient, Client
from raftkv.local import AsyncLocalCluster, LocalCluster, LocalClusterError
from raftkv.local.load import Load
from tests.support.waiting import until

pytestmark = pytest.mark.integration


def test_the_table_shows_one_leader_and_what_was_written(raftkv_cluster: LocalCluster, raftkv_client: Client) -> None:
    revision = raftkv_client.put("a", "1").revision
    assert revision > 1
    rows = []

    def has_one_leader_and_one_term() -> bool:
        """A single look at the status may meet an election."""
        rows[:] = raftkv_cluster.status(timeout_s=20)
        roles = sorted(row.role for row in rows)
        return roles == ["follower"] * (len(rows) - 1) + ["leader"] and len({row.term for row in rows}) == 1

    until(has_one_leader_and_one_term)
    assert len({row.member_id for row in rows}) == len(rows)
    # Each row has a commit index, and the memory of a real Python process.
    assert all((row.commit or 0) > 0 and (row.rss_bytes or 0) > 10_000_000 for row in rows)


def test_one_test_does_not_see_the_keys_of_another(raftkv_client: Client) -> None:
    """The previous test has written the key "a" to the same cluster."""
    assert raftkv_client.get("a") is None


def test_the_session_cluster_heals_between_tests_first(raftkv_cluster: LocalCluster) -> None:
    """Leave the shared cluster without a quorum, as a failed test might. The next test checks that it is healed."""
    raftkv_cluster.kill("leader")
    raftkv_cluster.pause("n1,n2")
    assert [row.process for row in raftkv_cluster.status()].count("running") <= 1


def test_the_session_cluster_heals_between_tests_second(raftkv_cluster: LocalCluster, raftkv_client: Client) -> None:
    assert [row.process for row in raftkv_cluster.status()] == ["running"] * len(raftkv_cluster.names)
    raftkv_client.put("still", "there")


def test_a_second_start_is_refused_and_ends_nothing(raftkv_cluster: LocalCluster, raftkv_client: Client) -> None:
    with pytest.raises(LocalClusterError, match="already started"):
        raftkv_cluster.start()
    assert raftkv_client.put("k", "v").revision
    raftkv_cluster.wait_healthy()


async def test_the_async_client_has_its_own_keys(raftkv_async_client: AsyncClient, raftkv_namespace: str) -> None:
    await raftkv_async_client.put("a", "2")
    item = await raftkv_async_client.get("a")
    assert item is not None
    assert item.value == b"2"

    # A client without a prefix finds the key under the prefix of this test.
    async with AsyncClient(raftkv_async_client.endpoints, timeout=30) as plain_client:
        stored = await plain_client.get(raftkv_namespace + "a")
    assert stored is not None
    assert stored.value == b"2"


def test_data_survives_stopping_all_nodes_and_killing_all_nodes(
    raftkv_cluster_factory: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    with LocalCluster(3, directory=tmp_path / "c") as cluster, Client(cluster.endpoints, timeout=30) as client:
        first = client.put("k", "v")
        cluster.kill("all")
        cluster.restart("all")
        second = client.put("l", "w")
        assert second.revision == first.revision + 1
    again = raftkv_cluster_factory(directory=tmp_path / "c")
    with Client(again.endpoints, timeout=30) as client:
        item = client.get("k")
        assert item is not None
        assert item.value == b"v"
        assert item.mod_revision == first.revision


@pytest.mark.failover
async def test_a_load_loses_nothing_and_sees_no_error_when_the_leader_goes() -> None:
    """The leader is killed, stopped and paused in turn under `Load`, which records errors and acknowledged writes."""
    async with AsyncLocalCluster(3) as cluster, AsyncClient(cluster.endpoints, timeout=30.0) as client:
        async with Load(client, writers=4, readers=2, pause_s=0.02) as load:
            await load.wait_writes(50, timeout_s=30)
            for how in ("kill", "stop", "pause"):
                (leader,) = await getattr(cluster, how)(await cluster.wait_leader())
                assert await cluster.wait_leader(other_than=leader, timeout_s=30) != leader
                await load.wait_writes(50, timeout_s=30)
                await (cluster.resume if how == "pause" else cluster.restart)(leader)
                await cluster.wait_healthy()
                await load.wait_writes(20, timeout_s=30)
        verdict = await load.verify(client)
        assert load.errors == {}, load.error_texts
        assert verdict.is_intact, verdict.lost[:5]
        # The test has waited for 50 writes, and then for 50 + 20 in each of three rounds.
        assert verdict.acknowledged >= 260
