"""When the clusters behind `raftkv_cluster` stop: see tests/support/shared_clusters.py."""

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
        used, idle = pid_of(clusters.get(False, 1)), pid_of(clusters.get(True, 1))
        clusters.end_test()
        assert pid_of(clusters.get(False, 1)) == used
        clusters.end_test()
        assert (psutil.pid_exists(used), psutil.pid_exists(idle)) == (True, is_kept)
        later = pid_of(clusters.get(True, 1))
        assert (later == idle) == is_kept
    assert not psutil.pid_exists(used)
    assert not psutil.pid_exists(later)
