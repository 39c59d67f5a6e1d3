"""The cached keys of leases always agree with the store, whatever was changed or refused.

The state machine caches the keys of recently granted leases, unless a lease has more than `KEYS_MAX` keys or a key is
longer than `KEY_BYTES_MAX`. It also remembers whether all keys of a lease lie within a user's ranges. The functions
`keys_of` and `is_within` answer the same questions from the store alone. `group` encodes requests for one log entry,
and `apply` takes the entry's index and term first.
"""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv._pb.kv_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from raftkv.state.machine import StateMachine
from raftkv.state.records.leases import is_within, keys_of
from raftkv.state.rights import KeyRanges
from raftkv.state.store import MemoryStore
from raftkv.state.writing import lease_key_cache
from raftkv.state.writing.lease_key_cache import LeaseKeyCache
from tests.unit.state.driver import filled, group

LONG = b"l" * lease_key_cache.KEY_BYTES_MAX
KEYS = (
    b"d/",
    b"d/a",
    b"d/b",
    b"d/b/c",
    b"d/b/d",
    b"d/b/d/e",
    b"d0",
    b"d",
    b"e/x",
    b"/",
    b"//",
    b"d/b/" + LONG,
    LONG + b"/",
)
RANGES = (
    *((b"d/", b"d0"), (b"d/b/", b"d/b0"), (b"e/", b"e0"), (b"/", b"0"), (b"//", b"/0"), (b"d/b/d/", b"d/b/d0")),
    (LONG + b"/", LONG + b"0"),
)
LEASES = (1, -2)


def some_request(random: random.Random) -> PutRequest | DeleteRangeRequest | TxnRequest | LeaseRevokeRequest:
    key = random.choice(KEYS)
    kind = random.randrange(6)
    if kind == 0:
        start, stop = random.choice(RANGES)
        return DeleteRangeRequest(key=start, range_end=stop)
    if kind == 1:
        return DeleteRangeRequest(key=key)
    if kind == 2:
        return LeaseRevokeRequest(ID=random.choice(LEASES))
    if kind == 3:
        start, stop = random.choice(RANGES)
        put = RequestOp(request_put=PutRequest(key=key, value=b"in"))
        get = RequestOp(request_range=RangeRequest(key=start, range_end=stop))
        # The put wants to keep a value that the transaction has deleted, so everything is rolled back.
        delete = RequestOp(request_delete_range=DeleteRangeRequest(key=b"d/a"))
        keep = RequestOp(request_put=PutRequest(key=b"d/a", ignore_value=True))
        return TxnRequest(success=random.choice(([put, get], [get, put], [put, get, delete, keep])))
    return PutRequest(key=key, value=b"v", lease=random.choice((0, 0, *LEASES)))


@given(st.integers(0, 2**32 - 1))
@settings(deadline=None)
def test_cached_keys_equal_the_store(seed: int) -> None:
    chance = random.Random(seed)
    machine = StateMachine(MemoryStore())
    ranges = KeyRanges([(b"d/", b"d0")])
    for index in range(1, 13):
        requests = [some_request(chance) for _ in range(chance.randrange(1, 5))]
        # Each entry first grants both leases again, in case they were revoked.
        grants = [LeaseGrantRequest(ID=lease, TTL=9) for lease in LEASES]
        machine.apply(index, 1, [group(*grants, *requests)])
        for lease in LEASES:
            assert machine.lease_keys(lease) == list(keys_of(machine.store, lease))
            assert machine.lease_is_within(lease, ranges) == is_within(machine.store, lease, ranges)
        if chance.random() < 0.2:
            machine = StateMachine(machine.store)


def test_the_keys_of_a_recent_lease_are_found_without_the_store() -> None:
    machine = StateMachine(MemoryStore())
    grants = [LeaseGrantRequest(ID=lease, TTL=9) for lease in (1, 2)]
    # Lease 1 gets the even keys and lease 2 the odd ones. Then a/0 moves to lease 2.
    puts = [PutRequest(key=b"a/%d" % number, value=b"v", lease=1 + number % 2) for number in range(6)]
    machine.apply(1, 1, [group(*grants, *puts, PutRequest(key=b"a/0", value=b"v", lease=2))])

    def fail(*args: object) -> None:
        raise AssertionError("it was read again")

    machine.store.iterate = fail  # type: ignore[assignment, method-assign]
    assert machine.lease_keys(1) == [b"a/2", b"a/4"]
    machine.apply(2, 1, [group(LeaseRevokeRequest(ID=1))])
    assert machine.lease_keys(2) == [b"a/0", b"a/1", b"a/3", b"a/5"]


def test_leases_with_many_keys_and_many_leases_are_read_from_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    """The cache returns None for a lease that it does not hold, so that the caller reads the store."""
    monkeypatch.setattr(lease_key_cache, "LEASES_MAX", 2)
    monkeypatch.setattr(lease_key_cache, "KEYS_MAX", 2)
    known = LeaseKeyCache()
    for lease in (1, 2, 3):
        known.add_lease(lease)
    # The third lease has displaced the oldest.
    assert [known.keys_of(lease) for lease in (1, 2, 3)] == [None, [], []]
    for key in (b"c", b"a", b"b"):
        known.attach(2, key)
        known.attach(1, key)
    # Lease 2 was dropped at its third key.
    assert [known.keys_of(lease) for lease in (1, 2, 3)] == [None, None, []]
    known.remove_lease(3)
    assert known.keys_of(3) is None


def test_the_rights_to_a_lease_with_many_keys_are_read_from_the_store_once() -> None:
    """Lease 7 has too many keys under `k/` to be cached, but the result of a check stays valid for new keys there."""
    kv = filled(lease_key_cache.KEYS_MAX + 1, lease=7)
    ranges = KeyRanges([(b"k/", b"k0")])
    assert kv.machine.lease_is_within(7, ranges)
    kv.put(b"k/new", lease=7)
    kv.store.reads = 0
    assert kv.machine.lease_is_within(7, ranges) is True
    assert kv.store.reads == 0
    # The remembered result applies neither to narrower ranges nor after a key outside the ranges is attached.
    assert not kv.machine.lease_is_within(7, KeyRanges([(b"k/", b"k/n")]))
    kv.put(b"other", lease=7)
    assert not kv.machine.lease_is_within(7, ranges)
