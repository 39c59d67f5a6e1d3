"""Nodes that move: to another address, behind another address than the one that they listen on, or to other disks."""

from __future__ import annotations

import asyncio
import shutil

import pytest

from raftkv.client import AsyncClient, Compacted
from raftkv.local import AsyncLocalCluster
from raftkv.local.faults.proxy import Proxy
from raftkv.state.commands import JUMP_SIZE
from raftkv.state.restoring import BUMP_MIN
from tests.integration.members.test_changes import ours, until
from tests.integration.members.test_joining import Spare, listed, until_all_vote
from tests.integration.recovery.test_restore import check_alike
from tests.integration.sdk.test_exactly_once import Talk

pytestmark = pytest.mark.integration


def peer_urls(client):
    return {member.name: list(member.peer_urls) for member in client.cluster.members()}


def test_a_node_that_starts_at_another_address_tells_the_others(tmp_path):
    first, second = Spare(tmp_path), Spare(tmp_path)
    founders = listed({"n1": first.peer, "n2": second.peer})
    with first.running("n1", "--initial-cluster", founders) as client:
        with second.running("n2", "--initial-cluster", founders):
            client.put("before", "1")
            until_all_vote(client, 2)
        moved = Spare(tmp_path)
        with moved.running("n2", "--initial-cluster", founders, "--advertise-peer", moved.peer) as moved_client:
            client.put("after", "2")  # needs both nodes
            assert [moved_client.get(key).text for key in ("before", "after")] == ["1", "2"]
            until(lambda: peer_urls(client)["n2"] == [f"http://{moved.peer}"], "the member list has the new address")


async def test_a_node_joins_from_behind_a_port_mapping(tmp_path):
    first, second = Spare(tmp_path), Spare(tmp_path)

    def join_through(mapping):
        with (
            first.running("n1") as client,
            second.running("n2", "--join", first.client, "--advertise-peer", mapping.address) as joined,
        ):
            until_all_vote(client, 2)
            client.put("k", "v")
            assert joined.get("k").text == "v"
            assert peer_urls(client)["n2"] == [f"http://{mapping.address}"]
            assert mapping.link.connections

    async with Proxy.in_front_of([second.peer]) as (mapping,):
        await asyncio.to_thread(join_through, mapping)


@pytest.mark.timeout(200)
async def test_a_cluster_that_starts_from_older_copies_repeats_no_number(tmp_path):
    async with (
        AsyncLocalCluster(3, directory=tmp_path / "cluster") as cluster,
        AsyncClient(cluster.endpoints, timeout=30) as client,
    ):
        await client.put("k", "copied")
        await cluster.kill("all")
        for name in cluster.names:
            shutil.copytree(cluster.layout.data(name), tmp_path / name)
        await cluster.restart("all")
        talk = Talk(cluster.endpoint(await cluster.wait_leader()))
        session = await talk.open()
        await talk.close()
        async with client.lock("job", ttl=60) as lock:
            token = lock.fence
        async with client.watch("k") as watch:  # it stays open, and waits for a revision that the copies lack
            lost = (await client.put("k", "lost")).revision
            await anext(watch)
            await cluster.kill("all")
            for name in cluster.names:
                shutil.rmtree(cluster.layout.data(name))
                shutil.copytree(tmp_path / name, cluster.layout.data(name))
            await cluster.restart("all", wait=False)
            async with AsyncClient(cluster.endpoints, timeout=30) as new:  # its write waits for the leader
                assert (await new.put("first", "")).revision > JUMP_SIZE > lost
            with pytest.raises(Compacted):
                await asyncio.wait_for(anext(watch), 60)
        assert (await client.get("k")).text == "copied"
        async with client.lock("job", ttl=60) as lock:
            assert lock.fence > JUMP_SIZE > token
        talk = Talk(cluster.endpoint(await cluster.wait_leader()))
        assert await talk.open() > session + JUMP_SIZE
        await talk.close()
        await check_alike(cluster)
        assert "take a new backup" in cluster.layout.log("n1").read_text()


def test_copies_start_without_an_absent_learner_and_say_that_numbers_may_repeat(tmp_path):
    first, copy = Spare(tmp_path), tmp_path / "copy"
    with first.running("n1") as client:
        revision = client.put("k", "v").revision
        assert ours(first.client, "member", "add", "n2", "--peer", Spare(tmp_path).peer)[0] == 0
    (tmp_path / "n1").rename(copy)
    shutil.copytree(copy, tmp_path / "n1")
    with first.running("n1", "--tick-ms=2") as client:  # it waits for the learner for a number of ticks
        assert client.put("k", "w").revision == revision + 1
        until(lambda: "revision_not_raised" in (tmp_path / "n1.log").read_text(), "the node says so")
        assert ours(first.client, "snapshot", "save", str(tmp_path / "backup"))[0] == 0
    shutil.rmtree(tmp_path / "n1")
    alone = ("--initial-cluster", f"n1={first.peer}")
    options = ("--name", "n1", "--data-dir", str(tmp_path / "n1"), *alone)
    assert ours(first.client, "snapshot", "restore", str(tmp_path / "backup"), *options)[0] == 0
    with first.running("n1", *alone) as client:
        assert client.put("k", "x").revision > BUMP_MIN
