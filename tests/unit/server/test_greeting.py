"""What nodes say of themselves when they dial each other."""

from __future__ import annotations

import pytest

import raftkv
from raftkv.raft.types import UNKNOWN_STORE, Store
from raftkv.replica.levels import FEATURE_LEVEL
from raftkv.server.peers.greeting import Greeting


@pytest.mark.parametrize(
    "greeting",
    [
        Greeting(Store(7), 3, 12, address="10.0.0.1:2380"),
        Greeting(Store(7, (5, 1 << 63)), 3, 12, recorded_store_id=9, recorded_last_index=4, address="[::1]:2380"),
        Greeting(Store(7), blank=True, address="n1:2380"),
    ],
)
def test_a_greeting_arrives_as_it_was_meant(greeting: Greeting) -> None:
    arrived = Greeting.from_headers(dict(greeting.headers()))
    assert arrived.version == raftkv.__version__
    assert arrived == Greeting(
        greeting.store,
        greeting.term,
        greeting.last,
        greeting.blank,
        greeting.recorded_store_id,
        greeting.recorded_last_index,
        raftkv.__version__,
        greeting.address,
        FEATURE_LEVEL,
    )


def test_a_node_without_a_level_understands_the_record_of_stores() -> None:
    assert Greeting.from_headers({"raftkv-store": "1"}).level == 1


def test_an_older_node_says_nothing() -> None:
    greeting = Greeting.from_headers({"raftkv-cluster": "1", "raftkv-from": "2"})
    assert (greeting.store, greeting.version, greeting.level) == (UNKNOWN_STORE, "", 0)


@pytest.mark.parametrize("header", ["raftkv-store", "raftkv-log", "raftkv-yours"])
@pytest.mark.parametrize("nonsense", ["", "x", "1.2.3.y"])
def test_nonsense_is_an_error_and_not_a_crash(header: str, nonsense: str) -> None:
    headers = {"raftkv-store": "1", "raftkv-log": "1.1", "raftkv-yours": "1.1", header: nonsense}
    with pytest.raises(ValueError):
        Greeting.from_headers(headers)
