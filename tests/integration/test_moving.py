"""Nodes that others reach at another address than before, or at another address than the one that they listen on."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.local.faults.proxy import Proxy
from tests.integration.test_joining import Spare, listed, until_all_vote
from tests.integration.test_members import until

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
