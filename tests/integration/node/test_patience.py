"""The test suite's own timings for nodes, which tests/support/patience.py sets.

Unless a test has the mark `failover`, its nodes have the folder `patient` on their PYTHONPATH. They then wait 3 s for a
silent leader, whereas the product may replace one after 150 ms.
"""

import time

import psutil
import pytest

pytestmark = pytest.mark.integration


def test_a_leader_stays_through_a_stall_of_its_own_and_one_of_its_followers(raftkv_cluster, raftkv_client):
    """Neither stall of one second causes an election, so the term stays the same."""
    cluster = raftkv_cluster
    terms = {row.term for row in cluster.status()}
    for target in ("leader", "followers"):
        cluster.pause(target)
        time.sleep(1)
        cluster.resume("all")
        raftkv_client.put("k", "v", timeout=30)
    cluster.wait_healthy()
    assert {row.term for row in cluster.status()} == terms


@pytest.mark.failover
def test_a_test_of_failover_has_the_timings_of_the_product(raftkv_cluster):
    for row in raftkv_cluster.status():
        assert "patient" not in psutil.Process(row.pid).environ().get("PYTHONPATH", "")
