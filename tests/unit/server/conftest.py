"""A node without consensus or disk, served by a real gRPC server."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.unit.server.fake_node import FakeNode, Served, serve


@pytest.fixture
async def served(tmp_path: Path) -> AsyncIterator[Served]:
    """A served fake node with the default configuration."""
    async with serve(FakeNode(tmp_path)) as running:
        yield running
