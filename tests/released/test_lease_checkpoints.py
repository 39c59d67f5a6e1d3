"""A lease that is granted as never renewed, in a cluster that also has members of 0.5.0, which predates such leases."""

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
    """n1 runs today's version. One lease is renewed after all, under the second leader."""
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
            until(lambda: client.lease_info(leases["renewed"]).remaining_s < TTL_S - 1)
            admin.cluster.move_leader(leaders[1])
            until(lambda: client.lease_info(leases["renewed"]).remaining_s < TTL_S - 2)
            promised["renewed"] = time.monotonic() + TTL_S
            client.keep_alive(leases["renewed"]).grant().let_run_out()
            admin.cluster.move_leader(leaders[2])
            for key in leases:
                until(lambda key=key: client.get(key) is None)
                assert time.monotonic() >= promised[key], key
            assert client.maintenance.alarms() == ()
