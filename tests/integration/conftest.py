"""Fixtures of several integration tests."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.operated import Site
from tests.support.released import FIRST, LAST, Release, unpack
from tests.support.terminal import Terminal


@pytest.fixture(scope="session")
def first_release(tmp_path_factory: pytest.TempPathFactory) -> Release:
    """The oldest version that can be upgraded to this one."""
    return unpack(FIRST, tmp_path_factory.mktemp("release"))


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    """A terminal with a cluster directory of its own, in which nothing runs at the end."""
    made = Terminal(tmp_path / "cluster")
    yield made
    state = made.directory / "cluster.json"
    if state.exists() and (json.loads(state.read_text())["supervisor"] or {}).get("socket"):
        subprocess.run(
            [sys.executable, "-m", "raftkv", "cluster", "down"], env=made.environment, capture_output=True, check=False
        )


@pytest.fixture(scope="session")
def last_release(tmp_path_factory: pytest.TempPathFactory) -> Release:
    """The code of the latest published version."""
    return unpack(LAST, tmp_path_factory.mktemp("last-release"))


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    """Three healthy nodes that hold k=old."""
    with Site(tmp_path) as site:
        site.up(*site.names)
        site.wait_healthy(*site.names)
        site.put("n1", "k", "old")
        yield site
