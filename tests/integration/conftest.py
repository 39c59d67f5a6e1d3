"""Fixtures of several integration tests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.commands import Terminal
from tests.support.operated import Site
from tests.support.released import FIRST, LAST, Release, unpack


@pytest.fixture(scope="session")
def first_release(tmp_path_factory: pytest.TempPathFactory) -> Release:
    """The oldest version that can be upgraded to this one."""
    return unpack(FIRST, tmp_path_factory.mktemp("release"))


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    """A terminal with a cluster directory of its own, in which nothing runs at the end."""
    with Terminal(tmp_path / "cluster") as terminal:
        yield terminal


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
