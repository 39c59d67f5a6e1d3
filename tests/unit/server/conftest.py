"""Real nodes with their storage in memory. Parametrize a fixture indirectly to give it settings."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.support.virtual.cluster import Cluster
from tests.unit.server.served import Served, serve, serve_three


@pytest.fixture
async def served(request: pytest.FixtureRequest) -> AsyncIterator[Served]:
    """A single node on the real loop."""
    async with serve(**getattr(request, "param", {})) as running:
        yield running


@pytest.fixture
def three(virtual: Cluster, request: pytest.FixtureRequest) -> list[Served]:
    """A leader and its two followers. The test runs in virtual time."""
    return virtual.run(serve_three(virtual, **getattr(request, "param", {})))
