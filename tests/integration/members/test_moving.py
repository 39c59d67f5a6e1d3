"""Real nodes that move to another address, behind a port mapping, or onto copies of their disks.

`Nodes(tmp_path, count)` reserves addresses for `count` founders and for further nodes, and starts none. `nodes.running`
runs a node during a block and yields a client of it. Nothing listens at `nodes.spare`. `Talk.open` opens a session and
returns its number, and `check_alike` asserts that all nodes have the same hash.

A cluster that starts from copies of its directories skips at least `JUMP_SIZE` revisions and draws new session IDs,
because the originals may have gone on.
"""

from __future__ import annotations

import asyncio
import shutil

import pytest

from raftkv.client import AsyncClient, Compacted
from raftkv.local import AsyncLocalCluster
from raftkv.local.faults.proxy import Proxy
from raftkv.state.commands import JUMP_SIZE
from tests.support.backups import check_alike
from tests.support.commands import ask_raftkv
from tests.support.nodes import Nodes, wait_voters
from tests.support.sessions import Talk
from tests.support.waiting import eventually, until

pytestmark = pytest.mark.integration


def peer_urls(client):
    return {member.name: list(member.peer_urls) for member in client.cluster.members()}


def test_a_node_that_starts_at_another_address_tells_the_others(tmp_path):
    with Nodes(tmp_path, 2) as nodes, nodes.running("n1") as client:
        founders = ",".join(f"{name}={nodes.peer[name]}" for name in nodes.names)
        with nodes.running("n2"):
            client.put("before", "1")
            wait_voters(client, 2)
        # n2 moves to the unused addresses of n3.
        nodes.client["n2"] = nodes.client["n3"]
        nodes.peer["n2"] = nodes.peer["n3"]
        with nodes.running("n2", "--initial-cluster", founders, "--advertise-peer", nodes.peer["n2"]) as moved:
            # This write needs both nodes.
            client.put("after", "2")
            assert [moved.get(key).text for key in ("before", "after")] == ["1", "2"]
            until(lambda: peer_urls(client)["n2"] == [f"http://{nodes.peer['n2']}"], "the new address in the list")


async def test_a_node_joins_from_behind_a_port_mapping(tmp_path):
    def join_through(mapping):
        with (
            nodes.running("n1") as client,
            nodes.running("n2", "--join", nodes.client["n1"], "--advertise-peer", mapping.address) as joined,
        ):
            wait_voters(client, 2)
            client.put("k", "v")
            assert joined.get("k").text == "v"
            assert peer_urls(client)["n2"] == [f"http://{mapping.address}"]
            # The leader has reached n2 through the proxy.
            assert mapping.link.connections

    with Nodes(tmp_path, 0, joining=2) as nodes:
        async with Proxy.in_front_of([nodes.peer["n2"]]) as (mapping,):
            await asyncio.to_thread(join_through, mapping)


@pytest.mark.timeout(200)
async def test_a_cluster_that_starts_from_older_copies_repeats_no_number(tmp_path):
    """After the copies are made, the cluster gives out a session, a fencing token and a revision.

    When all nodes start from the copies, each new number is beyond the jump, and an open watch is told of the gap.
    """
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
        # The watch stays open, and waits for a revision that the copies lack.
        async with client.watch("k") as watch:
            lost = (await client.put("k", "lost")).revision
            await anext(watch)
            await cluster.kill("all")
            for name in cluster.names:
                shutil.rmtree(cluster.layout.data(name))
                shutil.copytree(tmp_path / name, cluster.layout.data(name))
            await cluster.restart("all", wait=False)
            # The write waits until there is a leader.
            async with AsyncClient(cluster.endpoints, timeout=30) as new:
                assert (await new.put("first", "")).revision > JUMP_SIZE > lost
            with pytest.raises(Compacted):
                await asyncio.wait_for(anext(watch), 60)
        assert (await client.get("k")).text == "copied"
        async with client.lock("job", ttl=60) as lock:
            assert lock.fence > JUMP_SIZE > token
        talk = Talk(cluster.endpoint(await cluster.wait_leader()))
        # The high bits of a session ID are random for each start, and the same for all sessions of that start.
        assert await talk.open() >> 32 != session >> 32
        await talk.close()
        await check_alike(cluster)
        await eventually(lambda: "revision_raised" in cluster.layout.log("n1").read_text(), "the event in the log")


def test_a_start_from_copies_raises_the_revision_although_a_learner_is_absent(tmp_path):
    with Nodes(tmp_path, 0) as nodes:
        endpoint = nodes.client["n1"]
        data = tmp_path / "n1"
        with nodes.running("n1") as client:
            revision = client.put("k", "v").revision
            assert ask_raftkv(endpoint, "member", "add", "n2", "--peer", nodes.spare)[0] == 0
        shutil.copytree(data.rename(tmp_path / "copy"), data)
        with nodes.running("n1") as client:
            assert client.put("k", "w").revision > revision + JUMP_SIZE
