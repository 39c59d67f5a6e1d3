"""The check of a state against itself: no sound state fails it, and damage that a read could see does not pass.

The check also returns a digest of all readable entries, by which replicas are compared. `mend` repairs a state that
fails the check. The damage in these tests is what a faulty storage engine does: it loses an entry, or brings back a
deleted one. The entries of the store have these prefixes:

    c      the metadata of a live key, which begins with the id of its last change
    h, r   the history of a key, and the record of a change; the *sweep* deletes them after a compaction
    l/i    a lease
    l/k    the attachment of a key to a lease
    e/     a session (e/i) and its stored answers (e/a, e/r)
    m/     bookkeeping, such as the position of the sweep (m/sweep), users and quotas

A `Driver` applies requests to a real state machine in memory, and keeps its log in `entries`. `Driver(store)` is a
restart on that store. `Ops` generates random requests of every kind.
"""

from __future__ import annotations

from collections import Counter

import pytest

from raftkv._pb.auth_pb2 import AuthRoleAddRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest
from raftkv._pb.quota_pb2 import QuotaSetRequest
from raftkv._pb.state_pb2 import AuthChange, SessionOpen, StoredUser
from raftkv.state.backups.restoring import BUMP_MIN, convert_for_new_cluster
from raftkv.state.integrity.consistency import StateInconsistent, _ChangeIds, digest_steps
from raftkv.state.integrity.mending import mend
from raftkv.state.layout import keys
from raftkv.state.machine import StateMachine
from raftkv.state.store import StateDamaged
from tests.unit.state.driver import KINDS, Driver, attachments
from tests.unit.state.ops import Chooser, Ops

SEEDS = range(25)


def digest(store):
    """Return the digest of a state, or None if the state fails its check."""
    try:
        return _run(digest_steps(store.view(), 7))
    except StateInconsistent:
        return None


def _run(steps):
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        return stop.value


def history(seed, length=120):
    """Yield a driver after each step of a random history with partial sweeps."""
    choose, driver = Chooser(seed), Driver()
    for _ in range(length):
        ops = Ops(choose)
        ops.revision, ops.compact_revision = driver.machine.revision, driver.machine.compact_revision
        request = ops.any_request(1, list(driver.machine.sessions))
        driver.apply(request if type(request) in KINDS else ops.delete())
        if choose.chance(20):
            driver.machine.sweep(choose.number(1, 12))
        yield driver


def with_deleted_entries(seed):
    """Return a driver after a random history, and every (key, value) that its store once had under a deleted key."""
    seen = set()
    for driver in history(seed):
        seen.update(driver.store.iterate(b"", None))
    return driver, sorted(entry for entry in seen if driver.store.get(entry[0]) is None)


def changed(store, puts=(), deletes=()):
    """Return a copy of the store with these raw writes."""
    copy = store.copy()
    copy.write(puts, deletes)
    return copy


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_sound_replicas_agree_however_far_they_have_swept_and_however_they_batch(seed):
    """One replica sweeps in part, one restarts and sweeps fully at each entry, and one applies all entries at once."""
    restarted = Driver()
    digests = set()
    for driver in history(seed):
        restarted = Driver(restarted.store)
        restarted.machine.apply(*driver.entries[-1])
        restarted.sweep()
        digests.add(digest(driver.store))
        assert digest(restarted.store) == digest(driver.store)
    assert None not in digests
    batched = Driver()
    batched.machine.apply_many(driver.entries)
    assert digest(batched.store) == digest(driver.store)
    # The digest does change with the state.
    assert len(digests) > 30


@pytest.mark.slow
def test_an_entry_that_comes_back_is_found_unless_it_is_compacted():
    """Each deleted entry is put back alone. The outcome depends only on the kind of the entry.

    A live key or an attachment fails the check. A lease or a session's data changes the digest, so that a comparison of
    replicas finds it. What the sweep has deleted changes nothing, because no read sees it.
    """
    outcomes = Counter()
    for seed in SEEDS:
        driver, deleted = with_deleted_entries(seed)
        sound = digest(driver.store)
        for entry in deleted:
            found = digest(changed(driver.store, [entry]))
            if found == sound:
                assert StateMachine(changed(driver.store, [entry])).hash_kv(0) == driver.machine.hash_kv(0)
            kind = entry[0][:3] if entry[0][:1] in b"elm" else entry[0][:1]
            outcomes[kind, "fails" if found is None else "same" if found == sound else "differs"] += 1
    assert set(outcomes) == {
        *((kind, "fails") for kind in (b"c", b"l/k")),
        *((kind, "same") for kind in (b"h", b"r", b"m/s")),  # what the sweep has deleted
        *((kind, "differs") for kind in (b"l/i", b"e/i", b"e/a", b"e/r")),
    }


@pytest.mark.parametrize("seed", SEEDS)
def test_a_replica_finds_by_itself_that_it_lacks_a_readable_entry_of_a_key(seed):
    """Each entry is removed alone. A missing live key, history entry or record fails the check."""
    *_, driver = history(seed)
    driver.sweep()
    sound = digest(driver.store)
    first_event = keys.CHANGE_ID.pack(max(0, driver.machine.compact_revision), 0)
    for key, _ in driver.store.iterate(b"", None):
        found = digest(changed(driver.store, deletes=[key]))
        # The loss of a session, a lease or a record of the compact revision may only change the digest.
        if key[:1] in b"el" or key.startswith(b"r" + first_event[:8]):
            assert found != sound, key
        elif key[:1] != b"m":
            assert found is None, key


def test_users_roles_quotas_leases_sessions_and_values_are_compared():
    """Flipping the last bit of any such entry changes the result of the check."""
    driver = Driver()
    driver.apply(AuthChange(user_add=StoredUser(name="u")), AuthChange(role_add=AuthRoleAddRequest(name="r")))
    driver.apply(QuotaSetRequest(prefix=b"q/", max_keys=3), LeaseGrantRequest(ID=5, TTL=9), SessionOpen())
    driver.put(b"k", b"value")
    sound = digest(driver.store)
    tried = []
    for key, value in driver.store.iterate(b"", None):
        if key.startswith((b"m/auth", b"m/quota", b"l/i", b"e/i", b"r")):
            assert digest(changed(driver.store, [(key, value[:-1] + bytes((value[-1] ^ 1,)))])) != sound, key
            tried.append(key)
    # The entries are the auth revision, the user, the role, the quota, the lease, the session and the record.
    assert len(tried) == 7


def test_entries_of_a_later_version_are_ignored():
    driver = Driver()
    driver.put(b"k")
    assert digest(changed(driver.store, [(b"a/index", b"1"), (b"m/new", b"2")])) == digest(driver.store)


def test_a_key_that_came_back_can_be_deleted_again_although_it_is_the_last():
    """The stored number of keys is already 0, and the second deletion must not crash on it. The damage still shows."""
    driver = Driver()
    driver.put(b"k")
    entry = (b"ck", driver.store.get(b"ck"))
    driver.delete(b"k")
    driver = Driver(changed(driver.store, [entry]))
    response = driver.delete(b"k")
    assert response.deleted == 1
    assert digest(driver.store) is None


def test_a_key_that_came_back_under_a_quota_can_be_deleted_again_and_mending_corrects_the_usage():
    """The key is subtracted from the quota's usage twice. Later writes still work, and `mend` causes a new count."""
    driver = Driver()
    driver.apply(QuotaSetRequest(prefix=b"q/", max_keys=9))
    for key in (b"q/gone", b"q/kept"):
        driver.put(key, b"value")
    entry = (b"cq/gone", driver.store.get(b"cq/gone"))
    driver.delete(b"q/gone")
    driver = Driver(changed(driver.store, [entry]))
    driver.delete(b"q/gone")
    mended = driver.store.copy()
    # These writes would take the usage below zero.
    put = driver.put(b"q/kept", b"")
    assert put.header.revision
    delete = driver.delete(b"q/kept")
    assert delete.deleted == 1
    repair = mend(mended)
    assert repair
    restored = Driver(mended)
    # The keys of a quota are counted as entries are applied, so an empty entry is needed.
    restored.apply()
    quota = restored.machine.quotas.by_prefix[b"q/"].quota
    assert quota.used_keys == 1
    assert quota.used_bytes == len(b"q/keptvalue")


@pytest.mark.parametrize("revisions", [((1 << 64) - 1, -1), (5, -2)])
def test_a_header_with_impossible_revisions_is_named(revisions):
    """`revisions` holds the revision and the compact revision. The first is too large, or the second is below -1."""
    store = changed(Driver().store, [(keys.STATE_KEY, keys.StateHeader(1, 1, *revisions, 0).encode())])
    with pytest.raises(StateDamaged, match="is damaged: revision"):
        mend(store)


def test_ids_are_not_found_across_their_boundaries():
    """`_ChangeIds` is a set that stores ids of 12 bytes back to back, in buckets that are chosen by their hash.

    The end of one id and the start of the next must not count as a member.
    """
    ids = _ChangeIds()
    first, second = bytes(range(12)), bytes(range(12, 24))
    across = (first + second)[5:17]
    ids._buckets[hash(across) & 0x3FFF] += first + second
    assert across not in ids
    ids.add(across)
    assert across in ids


@pytest.mark.parametrize("seed", SEEDS)
def test_mending_undoes_any_set_of_entries_that_came_back(seed):
    """Some deleted live keys and attachments come back, and one live key is lost. `mend` reports and undoes both."""
    driver, deleted = with_deleted_entries(seed)
    assert mend(driver.store.copy()) is None
    choose = Chooser(seed)
    back = dict(entry for entry in deleted if entry[0].startswith((b"c", b"l/k")) and choose.chance(70))
    first_uncompacted = keys.CHANGE_ID.pack(driver.machine.compact_revision + 1, 0)
    lost = [key for key, meta in driver.store.iterate(b"c", b"d") if meta >= first_uncompacted][:1]
    store = changed(driver.store, back.items(), lost)
    mended = mend(store)
    assert mended.dropped == sorted(key[1:] for key in back if key[:1] == b"c")
    assert mended.revived == [key[1:] for key in lost]
    # After a restore, the mended state passes the check, also in the middle of its sweep.
    convert_for_new_cluster(store, BUMP_MIN)
    restored = Driver(store)
    assert digest(store) is not None
    restored.sweep(3)
    assert digest(store) is not None
    assert restored.values() == driver.values()
    assert attachments(store) == attachments(driver.store)
    assert StateMachine(store).leases.keys() == driver.machine.leases.keys()
