"""A node asks the members of a running cluster for its own entry."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import grpc
import pytest

from raftkv._pb.state_pb2 import MemberAttributes
from raftkv.raft.types import ConfChange, ConfChangeKind
from raftkv.rpc.call import CallStatus
from raftkv.rpc.connection import dial
from raftkv.rpc.server import Server
from raftkv.server.environment import Environment
from raftkv.server.members import join as joining
from raftkv.server.members.join import MEMBERS_PATH, JoinRefused, MemberListService, call_node, is_outdated, join
from raftkv.server.process.tls import NodeTls
from raftkv.server.settings.config import NodeConfig
from raftkv.state.commands import CommandKind, context_with_command
from tests.support.waiting import eventually
from tests.unit.server.fake_node import FakeNode

OWN_ADDRESS = "127.0.0.1:2580"


@contextlib.asynccontextmanager
async def listing(node: FakeNode) -> AsyncIterator[str]:
    """Have `node` list its members; gives the address."""
    server = Server({MEMBERS_PATH: MemberListService(node).members})
    try:
        port = await server.bind("127.0.0.1:0")
        await server.start()
        yield f"127.0.0.1:{port}"
    finally:
        server.close()


def added(directory: Path, address: str) -> NodeConfig:
    """The settings of n3, which an operator has added."""
    return NodeConfig(
        name="n3",
        data_dir=directory / "n3",
        initial_cluster={"n1": address, "n3": OWN_ADDRESS},
        initial_cluster_state="existing",
        listen_peer=OWN_ADDRESS,
    )


async def add(node: FakeNode) -> None:
    """Apply the change that adds n3."""
    attributes = MemberAttributes(id=99, name="n3", peer_urls=[f"http://{OWN_ADDRESS}"])
    context = context_with_command(CommandKind.MEMBER_ATTR, attributes.SerializeToString())
    await node.change_conf(ConfChange(((ConfChangeKind.JOIN, 99),), context), None)


async def test_a_member_that_lags_does_not_turn_a_new_one_away(tmp_path: Path) -> None:
    """It has not applied the change that added the new one."""
    node = FakeNode(tmp_path)
    node.hold()
    async with listing(node) as address, asyncio.timeout(20):
        config = added(tmp_path, address)
        joined = asyncio.create_task(join(config, Environment.real(NodeTls(config))))
        await eventually(lambda: node.barriers or joined.done())
        await add(node)
        node.release()
        assert (await joined).node_id == 99


async def test_a_node_that_was_not_added_is_turned_away(tmp_path: Path) -> None:
    async with listing(FakeNode(tmp_path)) as address:
        with pytest.raises(JoinRefused, match="the cluster has no member n3"):
            await join(config := added(tmp_path, address), Environment.real(NodeTls(config)))


async def test_an_older_version_leaves_adding_to_the_operator(tmp_path: Path) -> None:
    """Its peer port only lists the members."""
    node = FakeNode(tmp_path)
    async with listing(node) as address:
        config = replace(added(tmp_path, address), rejoin=True)
        with pytest.raises(JoinRefused, match=f"run `raftkv member add n3 --peer {OWN_ADDRESS}`, then start"):
            await join(config, Environment.real(NodeTls(config)))
        await add(node)
        assert (await join(config, Environment.real(NodeTls(config)))).node_id == 99


async def test_a_founder_gives_up_its_id_only_for_its_own_cluster(tmp_path: Path) -> None:
    member, founder = FakeNode(tmp_path), FakeNode(tmp_path)
    async with listing(member) as address:
        founder.config = replace(added(tmp_path, address), rejoin=True)
        assert not await is_outdated(founder, dial), "it is a member"
        founder.node_id += 1
        assert await is_outdated(founder, dial)
        founder.cluster_id += 1
        assert not await is_outdated(founder, dial)


async def test_a_member_without_a_leader_does_not_list(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(joining, "READ_BARRIER_TIMEOUT_S", 0.05)
    node = FakeNode(tmp_path)
    node.leader = 0
    node.hold()
    async with listing(node) as address:
        with pytest.raises(CallStatus) as refused:
            await call_node(
                dial, address, MEMBERS_PATH, joining.MemberListRequest(linearizable=True).SerializeToString()
            )
        assert (refused.value.code, refused.value.reason) == (grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader")
        assert await call_node(dial, address, MEMBERS_PATH, b""), "the cluster's id needs no leader"
