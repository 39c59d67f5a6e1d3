"""What a node does before it serves and after it has stopped serving."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv.server.assembly import publish_member_attributes
from raftkv.server.environment import Environment
from raftkv.server.errors import Stopping
from raftkv.server.members.join import JoinRefused, join
from raftkv.server.process.tls import NodeTls
from raftkv.server.settings.config import NodeConfig


async def test_a_node_without_anybody_to_ask_does_not_wait_for_ever(tmp_path: Path) -> None:
    """The node is told to join an existing cluster, but its `initial_cluster` lists only itself."""
    config = NodeConfig(name="n1", data_dir=tmp_path, initial_cluster_state="existing")
    with pytest.raises(JoinRefused, match="names no other member"):
        async with asyncio.timeout(30):
            await join(config, Environment.real(NodeTls(config)))


async def test_a_node_that_stops_gives_up_telling_its_addresses(tmp_path: Path) -> None:
    """Publishing the node's addresses returns if `propose` raises `Stopping`. Retrying would make this test hang."""

    async def propose(*_: object, deadline: None) -> None:
        raise Stopping

    config = NodeConfig(name="n1", data_dir=tmp_path)
    node = SimpleNamespace(config=config, node_id=1, machine=SimpleNamespace(members={}), propose=propose)
    await publish_member_attributes(node, lambda: None)
