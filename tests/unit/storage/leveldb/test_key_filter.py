"""The key filter, and that LevelDB is not asked about keys that certainly do not exist."""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

import pytest

from raftkv.storage import state_store
from raftkv.storage.errors import CorruptRecord
from raftkv.storage.leveldb import key_filter
from raftkv.storage.leveldb.key_filter import KeyFilter
from raftkv.storage.state_store import StateStore
from tests.unit.storage.stores import flip


def filled(keys: list[bytes]) -> KeyFilter:
    filter_ = KeyFilter(iter(keys))
    assert not filter_.step(len(keys) + 1)
    return filter_


def errors(filter_: KeyFilter) -> float:
    """The share of missing keys for which the filter is wrong."""
    tries = 50_000
    return sum(filter_.may_have(b"absent %d" % number) for number in range(tries)) / tries


def test_no_existing_key_is_missed_however_often_the_array_doubles(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_filter, "WORDS_MIN", 1 << 4)
    keys = [b"key %d" % number for number in range(5000)]
    filter_ = filled([])
    for count, key in enumerate(keys):
        filter_.add_all([key])
        if count % 100 == 0:
            assert all(map(filter_.may_have, keys[: count + 1]))
    assert all(map(filter_.may_have, keys))
    assert errors(filter_) < 0.1  # after seven doublings


def test_few_missing_keys_may_exist() -> None:
    assert errors(filled([])) == 0
    assert errors(filled([b"%d" % number for number in range(130_000)])) < 0.01


def test_a_full_filter_stops_growing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_filter, "WORDS_MIN", 1)
    monkeypatch.setattr(key_filter, "WORDS_MAX", 1 << 2)
    keys = [b"key %d" % number for number in range(1000)]
    filter_ = filled(keys)
    assert all(map(filter_.may_have, keys))
    assert len(filter_._words) == 4


def test_every_key_may_exist_until_the_filter_is_complete() -> None:
    filter_ = KeyFilter(iter([b"1", b"2", b"3"]))
    assert filter_.may_have(b"absent")
    assert filter_.step(2)
    assert filter_.may_have(b"absent")
    filter_.add_all([b"4"])
    assert filter_.step(1)  # the next call shows whether there are more
    assert not filter_.complete
    assert not filter_.step(1)
    assert filter_.complete
    assert not filter_.may_have(b"absent")
    assert all(map(filter_.may_have, [b"1", b"2", b"3", b"4"]))


def test_a_store_adds_existing_keys_to_its_filter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(StateStore.open(tmp_path / "state", create=True, filter_prefix=b"c")) as store:
        assert not store.filter_incomplete
        store.write([(b"c%04d" % number, b"%d" % number) for number in range(1000)], ())
        store.write([(b"b", b""), (b"d", b"")], [b"c0500"])
    monkeypatch.setattr(state_store, "FILTER_KEYS_AT_OPEN", 300)
    with closing(StateStore.open(tmp_path / "state", create=False, filter_prefix=b"c")) as store:
        assert store.filter_incomplete
        store.write([(b"c2000", b"2000")], [b"c0600"])
        for _ in range(4):
            assert all(store.get(b"c%04d" % number) == b"%d" % number for number in (0, 299, 300, 999, 2000))
            assert store.get(b"c0500") is store.get(b"c0600") is store.get(b"c5000") is None
            assert store.get(b"b") == store.get(b"d") == b""
            store.fill_filter(300)
        assert not store.filter_incomplete
        assert not store.fill_filter(300)
        store.write([(b"c5000", b"new")], [])
        assert store.get(b"c5000") == b"new"


def test_a_store_without_a_filter(tmp_path: Path) -> None:
    for _ in range(2):
        with closing(StateStore.open(tmp_path / "state", create=True)) as store:
            assert not store.filter_incomplete
            assert not store.fill_filter(10)
            store.write([(b"", b"empty"), (b"c", b"c")], ())
            assert (store.get(b""), store.get(b"c"), store.get(b"d")) == (b"empty", b"c", None)


def test_an_unreadable_key_is_not_taken_for_a_missing_one(tmp_path: Path) -> None:
    path = tmp_path / "state"
    with closing(StateStore.open(path, create=True, filter_prefix=b"c")) as store:
        store.write([(b"c%06d" % number, bytes(100)) for number in range(20_000)], ())
        store.compact()
    flip(max(path.glob("*.ldb"), key=lambda file: file.stat().st_size), 5000)
    with pytest.raises(CorruptRecord, match="block checksum mismatch"):
        StateStore.open(path, create=False, filter_prefix=b"c")
    with closing(StateStore.open(path, create=False)) as store:  # the first one was closed
        assert store.get(b"c019999") == bytes(100)


@pytest.mark.parametrize(("filter_prefix", "merges"), [(b"", True), (b"c", False)])
def test_new_keys_make_leveldb_merge_nothing_before_its_levels_are_full(
    tmp_path: Path, filter_prefix: bytes, merges: bool
) -> None:
    """Without the filter, LevelDB merges after a few hundred lookups of missing keys. If that ends, the filter can
    go."""
    with closing(StateStore.open(tmp_path / "state", create=True, filter_prefix=filter_prefix)) as store:
        for number in range(0, 90_000, 100):  # three memtables
            keys = [b"c%08d" % (number * 7919 % 1_000_003 + place) for place in range(100)]
            assert [store.get(key) for key in keys] == [None] * 100
            store.write([pair for key in keys for pair in ((key, bytes(36)), (b"r" + key, bytes(200)))], ())
    messages = (tmp_path / "state" / "LOG").read_text()
    assert len(re.findall(r"Level-0 table #\d+: \d+ bytes OK", messages)) >= 3
    assert ("Compacting" in messages) is merges


def test_an_unused_top_directory_is_not_searched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(StateStore.open(tmp_path / "state", create=True, filter_prefix=b"c")) as store:
        store.write([(b"cold/deep/key", b""), (b"c/", b""), (b"cplain", b""), (b"hother/key", b"")], ())
    with closing(StateStore.open(tmp_path / "state", create=False, filter_prefix=b"c")) as store:
        store.write([(b"cnew/key", b"")], ())
        for start in (b"cold/", b"cold/deep/", b"c/", b"cnew/", b"hother/"):
            assert len(list(store.iterate(start, start[:-1] + b"0"))) == 1
        assert len(list(store.iterate(b"cfree/", b"cz"))) == 3
        monkeypatch.setattr(state_store, "verified_records", None)
        assert not list(store.iterate(b"cfree/", b"cfree0"))
