"""LevelDB and its in-memory fakes obey the same contracts, so the simulator can rely on the fakes.

Each check takes a function that makes an empty store. `check_log_store` asserts what a Raft log does on appending,
replacing a suffix, limited reads, storing the hard state, compacting and installing a snapshot, and that it rejects
calls that Raft never makes. `check_key_value_store` asserts reads after writes, ordered iteration in both directions,
and that a view ignores later writes.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from raftkv.sim.disk import SimLog
from raftkv.state.store import MemoryStore
from raftkv.storage.log.keys import Identity
from raftkv.storage.log.store import LogStore
from raftkv.storage.state_store import StateStore
from tests.unit.storage.contracts import CONF, check_key_value_store, check_log_store


@pytest.fixture
def resources() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def test_log_on_leveldb(tmp_path: Path, resources: ExitStack) -> None:
    numbers = itertools.count()

    def make() -> LogStore:
        log = LogStore.open(tmp_path / f"log-{next(numbers)}", Identity(1, 2, "n1"), create=True)
        resources.enter_context(closing(log))
        log.bootstrap(CONF)
        return log

    check_log_store(make)


def test_log_of_the_simulator() -> None:
    check_log_store(lambda: SimLog(CONF))


def test_state_on_leveldb(tmp_path: Path, resources: ExitStack) -> None:
    numbers = itertools.count()

    def make() -> StateStore:
        path = tmp_path / f"state-{next(numbers)}"
        return resources.enter_context(closing(StateStore.open(path, create=True)))

    check_key_value_store(make)


def test_state_in_memory() -> None:
    check_key_value_store(MemoryStore)
