"""Clients of one real node in virtual time."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from tests.support.virtual.cluster import Cluster
from tests.unit.recipes.store import CountingClient, Store


@pytest.fixture
def store(virtual: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    store = Store(virtual, monkeypatch)
    yield store
    for client in store.clients:
        virtual.run(client.close())


@pytest.fixture
def make(store: Store) -> Callable[[], CountingClient]:
    return lambda: CountingClient(store)
