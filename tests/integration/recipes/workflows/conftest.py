"""Fixtures that run each test of `once`, sagas, event logs and IDs on three real nodes of raftkv and of etcd."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftkv.local import LocalCluster
from tests.support.etcd_user import url
from tests.support.kinds import RECIPE_KINDS


@pytest.fixture(params=RECIPE_KINDS)
def raftkv_or_etcd(request: pytest.FixtureRequest, cluster_of_kind: Callable[[str], LocalCluster]) -> LocalCluster:
    """Return three nodes of raftkv, of etcd, or of etcd 3.5 with authentication."""
    return cluster_of_kind(request.param)


@pytest.fixture
def endpoints(raftkv_or_etcd: LocalCluster) -> str:
    return url(raftkv_or_etcd)
