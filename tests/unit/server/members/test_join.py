"""A starting node, n4, asks the members of a running cluster for its own entry in the member list.

`three` holds the real leader n1 and its followers, in virtual time. `hold` keeps a node from applying anything until
`release`, and `pending` counts the requests that wait for it. `lose_leader` freezes n1 and n3, and returns n2. With the
setting `rejoin`, a node may ask to be added by itself.
"""

from __future__ import annotations

import asyncio
import copy
from pathlib import Path
from typing import Any

import grpc
import pytest

from raftkv._pb.cluster_pb2 import MemberAddRequest, MemberListRequest
from raftkv.rpc.call import CallStatus
from raftkv.server.members.join import (
    MEMBERS_PATH,
    JoinRefused,
    call_node,
    is_outdated,
    join,
)
from raftkv.server.settings.config import NodeConfig
from tests.support.waiting import eventually
from tests.unit.server.served import Served, lose_leader

OWN_ADDRESS = "127.0.0.4:2380"


def added(contact: Served, **settings: Any) -> NodeConfig:
    """The settings of n4, which an operator has added, and which knows only `contact`."""
    return NodeConfig(
        name="n4",
        data_dir=Path("n4"),
        initial_cluster={contact.member.name: contact.node.config.listen_peer, "n4": OWN_ADDRESS},
        initial_cluster_state="existing",
        listen_peer=OWN_ADDRESS,
        **settings,
    )


async def add(leader: Served) -> int:
    """Add n4, and return its id."""
    return (await leader.cluster.MemberAdd(MemberAddRequest(name="n4", peerURLs=[f"http://{OWN_ADDRESS}"]))).member.ID


async def test_a_member_that_lags_does_not_turn_a_new_one_away(three: list[Served]) -> None:
    """A member that has not applied the addition of n4 catches up before it answers."""
    leader, lagging, _ = three
    lagging.hold()
    node_id = await add(leader)
    joined = asyncio.create_task(join(added(lagging), leader.node.environment))
    await eventually(lambda: lagging.pending or joined.done())
    assert node_id not in lagging.node.conf.members()
    lagging.release()
    assert (await joined).node_id == node_id


async def test_a_node_that_was_not_added_is_turned_away(three: list[Served]) -> None:
    with pytest.raises(JoinRefused, match="the cluster has no member n4"):
        await join(added(three[0]), three[0].node.environment)


async def test_a_founder_gives_up_its_id_only_for_its_own_cluster(three: list[Served]) -> None:
    """`is_outdated` says whether an initial member must drop its ID and join anew. The test asks with a copy of n2."""
    founder = copy.copy(three[1].node)
    dial = three[1].node.environment.dial_peer
    founder.config = added(three[0], rejoin=True)
    assert not await is_outdated(founder, dial), "it is a member"
    # The node's own cluster does not list this ID.
    founder.node_id += 1
    assert await is_outdated(founder, dial)
    # The member list of another cluster proves nothing.
    founder.cluster_id += 1
    assert not await is_outdated(founder, dial)


async def test_a_member_without_a_leader_does_not_list(three: list[Served]) -> None:
    node = (await lose_leader(three, 60)).node
    dial, address = node.environment.dial_peer, node.config.listen_peer
    with pytest.raises(CallStatus) as refused:
        await call_node(dial, address, MEMBERS_PATH, MemberListRequest(linearizable=True).SerializeToString())
    assert refused.value.code is grpc.StatusCode.UNAVAILABLE
    assert refused.value.reason == "etcdserver: request timed out, possibly due to previous leader failure"
    assert await call_node(dial, address, MEMBERS_PATH, b""), "the cluster's id needs no leader"
