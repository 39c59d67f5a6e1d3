"""The tests of once, sagas, event logs and ids run on three nodes of raftkv, and again on three of etcd."""

from __future__ import annotations

import pytest

from raftkv.local import LocalCluster
from tests.support.kinds import KINDS


@pytest.fixture(params=KINDS)
def cluster(request: pytest.FixtureRequest) -> LocalCluster:
    return request.getfixturevalue("etcd" if request.param == "etcd" else "raftkv_cluster")


@pytest.fixture
def endpoints(cluster: LocalCluster) -> tuple[str, ...]:
    return cluster.endpoints
