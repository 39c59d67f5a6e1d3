"""When the test suite's shared clusters, which stand behind the fixture `raftkv_cluster`, stop.

`SharedClusters(idle_s)` keeps two clusters. `get(is_for_failover, nodes)` returns one of them, and starts it if
necessary. `end_test` stops a cluster that the ending test has not used and that has been idle for `idle_s` seconds.
"""

import contextlib
import math

import psutil
import pytest

from tests.support.shared_clusters import SharedClusters

pytestmark = pytest.mark.integration


def pid_of(cluster):
    (node,) = cluster.status()
    return node.pid


@pytest.mark.parametrize(("idle_s", "is_kept"), [(0, False), (math.inf, True)])
def test_only_a_cluster_that_has_been_idle_long_enough_stops(idle_s, is_kept):
    with contextlib.closing(SharedClusters(idle_s)) as clusters:
        # The first test uses both clusters, and the second only one.
        used = pid_of(clusters.get(False, 1))
        idle = pid_of(clusters.get(True, 1))
        clusters.end_test()
        assert pid_of(clusters.get(False, 1)) == used
        clusters.end_test()
        assert psutil.pid_exists(used) is True
        assert psutil.pid_exists(idle) == is_kept
        # A later test gets a new cluster if the idle one has stopped.
        later = pid_of(clusters.get(True, 1))
        assert (later == idle) == is_kept
    assert not psutil.pid_exists(used)
    assert not psutil.pid_exists(later)
