"""A lease that is granted as never renewed works in a cluster with members of 0.5.0, which predates such leases.

`Nodes` runs real node processes. n1 runs this checkout (`NODE`), and n2 and n3 run the release.
"""

from __future__ import annotations

import time

import pytest

import raftkv
from tests.support.commands import NODE
from tests.support.nodes import Nodes, wait_voters
from tests.support.released import unpack_once
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.full]
TTL_S = 12


@pytest.mark.parametrize("leaders", [("n1", "n2", "n3"), ("n2", "n1", "n2")], ids=["today first", "release first"])
def test_it_never_ends_early_whoever_leads(leaders, tmp_path, tmp_path_factory):
    """Two such leases live through three `leaders`, and one of them is renewed after all, under the second.

    Neither key disappears before a whole TTL has passed since its grant or its renewal.
    """
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.command = NODE if name == "n1" else unpack_once("0.5.0", tmp_path_factory).command
            nodes.start(name)
        with raftkv.Client(nodes.client["n1"], timeout=60) as client, raftkv.Client(nodes.endpoints) as admin:
            wait_voters(client, 3)
            admin.cluster.move_leader(leaders[0])
            leases, promised = {}, {}
            for key in ("left alone", "renewed"):
                promised[key] = time.monotonic() + TTL_S
                leases[key] = client.grant_lease(TTL_S, never_renewed=True).id
                client.put(key, "v", lease=leases[key])
            # Each leader lets the leases run down for a while before it hands over.
            until(lambda: client.lease_info(leases["renewed"]).remaining_s < TTL_S - 1)
            admin.cluster.move_leader(leaders[1])
            until(lambda: client.lease_info(leases["renewed"]).remaining_s < TTL_S - 2)
            promised["renewed"] = time.monotonic() + TTL_S
            # This renews the lease once, and then stops renewing it.
            client.keep_alive(leases["renewed"]).grant().let_run_out()
            admin.cluster.move_leader(leaders[2])
            for key in leases:
                until(lambda key=key: client.get(key) is None)
                assert time.monotonic() >= promised[key], key
            assert client.maintenance.alarms() == ()
