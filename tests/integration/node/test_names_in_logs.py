"""The logs of real nodes give each member's name beside its id, which is always hexadecimal.

`facts(cluster, name, event)` returns a node's parsed log lines, either all or those of one event.
"""

from __future__ import annotations

import json

import pytest

from raftkv import Client
from raftkv.local import LocalCluster
from tests.support.nodes import facts
from tests.support.waiting import until

pytestmark = pytest.mark.integration


def test_every_line_about_a_member_names_it() -> None:
    """A change of the leader and a removal make the nodes log the events that mention members.

    No line has a decimal id. An id in the free text `detail` has its name in `names`, and an id in a field has its name
    in the companion field.
    """
    with LocalCluster(3) as cluster, Client(cluster.endpoints, timeout=60) as client:
        members = client.cluster.members()
        leader = cluster.wait_leader()
        successor, removed = (name for name in cluster.names if name != leader)
        client.cluster.move_leader(successor)
        until(lambda: facts(cluster, leader, "stepped_down"))
        until(lambda: client.cluster.remove(removed))
        lines = [line for name in cluster.names for line in facts(cluster, name)]

    assert {"conf_changed", "leader_changed", "stepped_down", "vote_granted"} <= {line["event"] for line in lines}
    for line in lines:
        for member in members:
            id = f"{member.id:x}"
            assert str(member.id) not in json.dumps(line), line
            if id in line.get("detail", ""):
                assert line["names"][id] == member.name, line
            for id_field, name_field in (("peer", "name"), ("leader", "leader_name"), ("member", "node")):
                if line.get(id_field) == id:
                    assert line[name_field] == member.name, line
