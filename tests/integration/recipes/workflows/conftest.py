"""The tests of once, sagas, event logs and ids run on three nodes of raftkv, and again on three of each etcd."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftkv.local import LocalCluster
from tests.support.etcd_user import url
from tests.support.kinds import RECIPE_KINDS


@pytest.fixture(params=RECIPE_KINDS)
def cluster(request: pytest.FixtureRequest, cluster_of_kind: Callable[[str], LocalCluster]) -> LocalCluster:
    return cluster_of_kind(request.param)


@pytest.fixture
def endpoints(cluster: LocalCluster) -> str:
    return url(cluster)
