"""Clients of one real node in virtual time."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import UTC, datetime

import pytest

from raftkv.recipes.coordination import scheduled_task
from tests.support.virtual.cluster import Cluster
from tests.unit.recipes.store import CountingClient, Store


@pytest.fixture
def store(virtual: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    """Start one real node in virtual time, and close its clients after the test."""
    store = Store(virtual, monkeypatch)
    yield store
    for client in store.clients:
        virtual.run(client.close())


@pytest.fixture
def make(store: Store) -> Callable[[], CountingClient]:
    """Return a function that creates a new client of the node in `store`."""
    return lambda: CountingClient(store)


@pytest.fixture
def virtual_time_of_day(virtual, monkeypatch):
    """Make `ScheduledTask` read the virtual clock, so that its scheduled times come due."""
    monkeypatch.setattr(scheduled_task, "now", lambda: datetime.fromtimestamp(virtual.wall_clock(), UTC))
