"""The stored data of every release, and nodes of the last one; see docs/operate/compatibility.md."""

from __future__ import annotations

import pytest

from tests.support.released import RELEASED, Release, as_params, unpack_once


@pytest.fixture(scope="session", params=as_params(RELEASED))
def version(request: pytest.FixtureRequest) -> str:
    """Each released version in turn."""
    return str(request.param)


@pytest.fixture(scope="session")
def release(version: str, tmp_path_factory: pytest.TempPathFactory) -> Release:
    """Its code. This needs git's history, which an sdist lacks, so mark the test `integration` or `slow`."""
    return unpack_once(version, tmp_path_factory)
