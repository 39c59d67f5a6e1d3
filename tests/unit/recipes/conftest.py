"""Clients of one store in memory."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.unit.recipes.store import FakeClient, Store


@pytest.fixture
async def store() -> Store:
    return Store()


@pytest.fixture
def make(store: Store) -> Callable[[], FakeClient]:
    return lambda: FakeClient(store)
