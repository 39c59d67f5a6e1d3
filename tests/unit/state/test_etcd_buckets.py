"""Converts the state to the buckets of etcd's database and back. tests/compat/test_migration.py uses a real etcd.

Here the buckets are a dict from a bucket's name to its sorted (key, value) pairs. Both conversions return a report with
counts, and with `notes` for the operator. A `Driver` applies requests to a real state machine in memory, `attachments`
lists the stored (lease, key) pairs, and `Ops` generates random requests. The *sweep* deletes compacted data from the
store.
"""

from __future__ import annotations

import struct

import pytest

from raftkv._pb.auth_pb2 import Role, User
from raftkv._pb.common_pb2 import KeyValue
from raftkv._pb.lease_pb2 import LeaseGrantRequest
from raftkv._pb.maintenance_pb2 import CORRUPT, NOSPACE, AlarmMember, AlarmRequest
from raftkv._pb.quota_pb2 import QuotaSetRequest
from raftkv._pb.state_pb2 import AuthChange, SessionOpen, StoredUser
from raftkv.state.backups.etcd_buckets import export_etcd, import_etcd, summarize_etcd
from raftkv.state.layout.size import count_steps
from raftkv.state.records.auth import IDENTITY
from raftkv.state.steps import finish
from raftkv.state.store import MemoryStore, StateDamaged
from tests.unit.state.driver import Driver, attachments
from tests.unit.state.ops import Chooser, Ops

HASH = b"$2a$10$" + b"a" * 21 + b"." + b"b" * 31  # a well-formed bcrypt hash


def exported(driver):
    """Return the buckets and the report of an export. Check that each bucket is sorted and has no duplicate keys."""
    buckets = {}
    found = export_etcd(driver.store.iterate(b"", None), lambda name, entries: buckets.update({name: list(entries)}))
    assert all(entries == sorted(dict(entries).items()) for entries in buckets.values())
    return buckets, found


def imported(buckets):
    """Return a driver on the imported state, and the report. Check that a mere summary gives the same counts."""
    store = MemoryStore()
    found = import_etcd(lambda name: iter(buckets.get(name, ())), store, b"d" * 32)
    summary = summarize_etcd(lambda name: iter(buckets.get(name, ())))
    assert summary.revision == found.revision
    assert summary.keys == found.keys
    return Driver(store), found


def at(revision, position=0, mark=b""):
    """Encode a revision as etcd does. The mark `t` denotes a deletion."""
    return struct.pack(">QcQ", revision, b"_", position) + mark


def put(revision, key, *, created=0, version=1, lease=0):
    """Return the entry of etcd's bucket `key` for a put."""
    kv = KeyValue(key=key, create_revision=created or revision, mod_revision=revision, version=version, lease=lease)
    return at(revision), kv.SerializeToString()


def deletion(revision, key):
    """Return the entry of etcd's bucket `key` for a deletion."""
    return at(revision, mark=b"t"), KeyValue(key=key).SerializeToString()


def observable(driver):
    """Return what clients can see: all events, all keys at each revision, and the keys of the leases."""
    machine = driver.machine
    first = max(1, machine.compact_revision)
    events = [
        (event.type, event.kv, event.prev_kv)
        for _, events in machine.reader().changes(first, 1 << 30, prev_kv=True)
        for event in events
    ]
    reads = [driver.range(b"\0", b"\0", revision=revision) for revision in range(first - 1, machine.revision + 2)]
    return events, reads, attachments(driver.store)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_a_random_state_comes_back_and_goes_on_as_the_original(seed):
    original = Driver()
    ops = Ops(Chooser(seed))

    def step(*drivers):
        ops.revision, ops.compact_revision = original.machine.revision, original.machine.compact_revision
        request = ops.any_request(original.term, sessions=())
        for driver in drivers:
            driver.call(request)
            # A sweep of at most two changes lets the export meet a half-finished sweep.
            driver.machine.sweep(ops.choose.pick((0, 0, 1, 2)))

    for _ in range(250):
        step(original)
    buckets, before = exported(original)
    copy, after = imported(buckets)
    assert after.revision == before.revision
    assert after.keys == before.keys
    assert after.leases == before.leases
    assert observable(copy) == observable(original)
    assert after.size_bytes == finish(count_steps(copy.store.view()))
    for _ in range(100):
        step(original, copy)
    assert observable(copy) == observable(original)
    # Once all history is swept, both states count the same number of bytes.
    sizes = set()
    for driver in (original, copy):
        driver.put(b"last")
        driver.compact(driver.machine.revision)
        driver.sweep()
        sizes.add(finish(count_steps(driver.store.view())))
    assert len(sizes) == 1, "the sweep has left something behind"


def test_the_revision_is_the_greatest_that_etcd_knows():
    assert imported({})[0].machine.revision == 1
    # A scheduled compaction counts, even above the last change.
    meta = [(b"finishedCompactRev", at(5)), (b"scheduledCompactRev", at(9))]
    machine = imported({b"key": [put(3, b"a")], b"meta": meta})[0].machine
    assert machine.revision == 9
    assert machine.compact_revision == 9
    # An entry without a key only raises the revision. That revision survives an export and a second import.
    bumped, _ = imported({b"key": [put(3, b"a"), (at(1000), b"")]})
    assert bumped.values() == {b"a": b""}
    assert imported(exported(bumped)[0])[0].put(b"b").header.revision == 1001


def test_a_compacted_history_begins_anywhere():
    """etcd has compacted at revision 6, so the history lacks the creation of all three keys.

    The deletion at the compact revision is kept as an event. The later deletion of a key that never existed is dropped.
    The key `old` keeps its create revision and its version.
    """
    changes = [put(4, b"old", created=2, version=3), deletion(6, b"gone"), deletion(7, b"never")]
    driver, _ = imported({b"key": changes, b"meta": [(b"finishedCompactRev", at(6))]})
    assert [[event.kv.key for event in events] for _, events in driver.machine.reader().changes(6, 9)] == [[b"gone"]]
    driver.sweep()
    driver.put(b"old")
    (kv,) = driver.range(b"\0", b"\0").kvs
    assert kv.create_revision == 2
    assert kv.mod_revision == 8
    assert kv.version == 4


def test_a_key_whose_lease_is_gone_stays_without_one():
    driver, found = imported({b"key": [put(2 + number, b"k%d" % number, lease=7) for number in range(6)]})
    assert {kv.lease for kv in driver.range(b"\0", b"\0").kvs} == {0}
    assert not attachments(driver.store)
    assert found.notes[0].endswith("'k0', 'k1', 'k2', 'k3', 'k4' and 1 more.")
    response = driver.delete(b"\0", b"\0")
    assert response.deleted == 6


def users(*entries):
    return [(user.name, user.SerializeToString()) for user in entries]


def test_users_keep_their_rights_and_new_users_get_new_ids():
    """root stays root, and a user whose only role no longer exists gets no rights."""
    buckets = {
        b"auth": [(b"authEnabled", b"\1")],
        b"authUsers": users(
            User(name=b"broken", password=b"not a hash", roles=["deleted"]),
            User(name=b"root", password=HASH, roles=["root"]),
        ),
        b"alarm": [(AlarmMember(memberID=1, alarm=CORRUPT).SerializeToString(), b"")],
    }
    driver, found = imported(buckets)
    auth = driver.machine.auth
    broken, root = (auth.rights_of(IDENTITY.pack(user.id, auth.revision)) for user in auth.users.values())
    assert auth.enabled is True
    assert root.is_root is True
    assert broken.is_root is False
    assert broken.read.range_containing(b"a") is None
    # Each user gets a key of its own for signing tokens.
    assert len({user.token_key for user in auth.users.values()} - {b""}) == 2
    # The notes name the alarm and the user with the invalid password hash.
    assert "CORRUPT" in found.notes[0]
    assert "'broken'" in found.notes[1]
    assert driver.machine.has_had_users
    # With authentication off, a third user is added, whose id must differ from the two imported ones.
    driver, _ = imported({**buckets, b"auth": []})
    driver.call(AuthChange(user_add=StoredUser(name="new")))
    assert len(driver.machine.auth.users_by_id) == 3


def test_no_permission_gains_or_loses_its_effect():
    """In etcd, a permission with an empty key or an unknown type grants nothing, so the import drops both.

    In raftkv, a range from the empty key does grant access, so the export lets it begin at the lowest key instead.
    """
    kept = {"key": b"a"}
    from_the_start = {"key": b"", "range_end": b"\0"}
    role = Role(name=b"r", keyPermission=[from_the_start, kept, {"key": b"b", "permType": 3}])
    driver, found = imported({b"authRoles": [(b"r", role.SerializeToString())]})
    assert driver.machine.auth.roles["r"] == Role(name=b"r", keyPermission=[kept])
    assert "'r'" in found.notes[0]
    driver.call(AuthChange(role_grant_permission={"name": "r", "perm": from_the_start}))
    ((_, stored),) = exported(driver)[0][b"authRoles"]
    assert Role.FromString(stored) == Role(name=b"r", keyPermission=[{"key": b"\0", "range_end": b"\0"}, kept])


@pytest.mark.parametrize(
    ("buckets", "text"),
    [
        ({b"meta": [(b"storageVersion", b"3.8.0")]}, "storage version '3.8.0'; this raftkv reads etcd's up to 3.7"),
        ({b"meta": [(b"storageVersion", b"3.10.0")]}, "storage version"),
        ({b"meta": [(b"storageVersion", b"\xff")]}, "storage version"),
        ({b"meta": [(b"finishedCompactRev", b"1")]}, "cannot be decoded"),
        ({b"meta": [(b"finishedCompactRev", at(1 << 63))]}, "compact revision"),
        ({b"key": [(at(2), b"\xff")]}, "cannot be decoded"),
        ({b"key": [(at(2, mark=b"x"), put(2, b"a")[1])]}, "change 0 of revision 2 is invalid"),
        ({b"key": [(at(3), put(2, b"a")[1])]}, "change 0 of revision 3 is invalid"),
        ({b"key": [put(2, b"a"), deletion(2, b"b")]}, "change 0 of revision 2 is invalid"),
        ({b"lease": [(bytes(8), b"")]}, "the id 0"),
        ({b"authRoles": [(b"\xff", Role(name=b"\xff").SerializeToString())]}, "not UTF-8"),
        ({b"auth": [(b"authEnabled", b"\1")]}, "no user root"),
    ],
)
def test_a_damaged_or_newer_database_is_refused(buckets, text):
    with pytest.raises(StateDamaged, match=text):
        import_etcd(lambda name: iter(buckets.get(name, ())), MemoryStore(), b"d" * 32)
    with pytest.raises(StateDamaged, match=text):
        summarize_etcd(lambda name: iter(buckets.get(name, ())))


def test_the_export_names_what_etcd_cannot_hold():
    driver = Driver()
    driver.call(LeaseGrantRequest(ID=1, TTL=5))
    assert exported(driver)[1].notes == []
    driver.apply(
        LeaseGrantRequest(ID=-2, ttl_ms=2500),
        QuotaSetRequest(prefix=b"team/", max_keys=3),
        SessionOpen(ttl_ms=5000),
        AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=NOSPACE),
    )
    buckets, found = exported(driver)
    for note, text in zip(found.notes, ("rounded up", "'team/'", "sessions", "alarms"), strict=True):
        assert text in note
    # etcd's TTLs are whole seconds, so 2,500 ms were rounded up.
    assert imported(buckets)[0].machine.leases[-2].ttl_ms == 3000


@pytest.mark.parametrize("key", [b"l/i" + bytes(8), b"m/auth/head", b"m/auth/ra", b"m/auth/ua", b"r" + bytes(12)])
def test_an_entry_that_cannot_be_decoded_is_not_exported(key):
    """The keys are those of a lease, the auth revision, a role, a user and the record of a change."""
    driver = Driver()
    driver.put(b"k")
    driver.store.write([(key, b"\xff")], ())
    with pytest.raises(StateDamaged, match="cannot be decoded"):
        exported(driver)
