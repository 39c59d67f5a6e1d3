"""Tests users, rights and prefix quotas in the state machine.

A `Driver` applies requests to a real state machine in memory, which starts at revision 1. Its `apply` makes one log
entry of all its requests, `call` makes one of a single request, and `values()` reads all keys into a dict.

`log_in` returns a user's identity as of now, and `AsUser` attaches an identity to a request. `change` alters users or
roles with all rights, `grant` gives a role a range, and `put_in(session, seq, key)` is a put as a call of a session.
"""

from __future__ import annotations

import random
from typing import Any
from unittest.mock import patch

import pytest

from raftkv._pb.kv_pb2 import DeleteRangeRequest, Guard, PutRequest, TxnRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from raftkv._pb.quota_pb2 import QuotaDeleteRequest, QuotaSetRequest
from raftkv._pb.state_pb2 import AuthChange, LeaseExpire, SessionExpire, SessionOpen
from raftkv.state.apply import executor
from raftkv.state.backups.restoring import BUMP_MIN, convert_for_new_cluster, read_state_header
from raftkv.state.layout.keys import RESTRICTED_FORMAT, STATE_FORMAT
from raftkv.state.machine import StateMachine
from raftkv.state.records import prefix_quotas
from raftkv.state.records.auth import NODE_IDENTITY
from raftkv.state.results import Refusal, RefusalCode
from raftkv.state.rights import KeyRanges
from raftkv.state.store import MemoryStore
from tests.unit.state.driver import AsUser, Driver, op
from tests.unit.state.rights import change, grant, log_in, put_in

KEYS = [b"a", b"a/", b"a/1", b"a/2", b"a/b/1", b"a/b/2", b"a0", b"b", b"b/1", b"\xff", b"\xff\xff"]


def code(result: Any) -> RefusalCode | None:
    """Return the code of a refusal, or None if the request succeeded."""
    return result.code if isinstance(result, Refusal) else None


@pytest.fixture
def kv() -> Driver:
    """Return a state with authentication on, in which the users a and b may use the prefixes a/ and b/."""
    kv = Driver()
    for name in ("root", "b", "a"):
        kv.apply(
            change(user_add={"name": name, "password_hash": b"hash"}),
            change(role_add={"name": name}),
            change(user_grant_role={"user": name, "role": name}),
            grant(name, name.encode() + b"/", name.encode() + b"0"),
        )
    kv.apply(change(enable={}))
    return kv


def test_ranges_cover_what_their_keys_cover() -> None:
    """`KeyRanges` covers a span exactly if each key of the span lies in one of the granted ranges."""
    chance = random.Random(1)
    spans = [(start, stop) for start in KEYS for stop in (*KEYS, None) if stop is None or start < stop]

    def keys_in(*given: tuple[bytes, bytes | None]) -> set[bytes]:
        return {key for key in KEYS for start, stop in given if start <= key and (stop is None or key < stop)}

    for _ in range(200):
        granted = chance.sample(spans, chance.randrange(5))
        ranges = KeyRanges(granted)
        keys = keys_in(*granted)
        assert all(ranges.covers_span(*asked) == (keys_in(asked) <= keys) for asked in spans), granted


def test_a_right_ends_with_the_next_command_of_the_same_entry(kv: Driver) -> None:
    put = AsUser(log_in(kv, "a"), PutRequest(key=b"a/1", value=b"v"))
    results = kv.apply(put, put.request, change(role_delete={"role": "a"}), put, change(user_delete={"name": "a"}), put)
    assert [code(result) for result in results] == [
        None,
        RefusalCode.USER_NAME_EMPTY,  # without an identity
        None,
        RefusalCode.PERMISSION_DENIED,  # the role is gone
        None,
        RefusalCode.INVALID_AUTH_TOKEN,  # the user is gone
    ]
    assert kv.machine.revision == 2


def test_a_guard_needs_the_right_to_read_its_key(kv: Driver) -> None:
    a = log_in(kv, "a")
    b = log_in(kv, "b")
    guard = Guard(key=b"a/lock", token=kv.call(AsUser(a, PutRequest(key=b"a/lock", value=b"v"))).header.revision)
    of_a, of_b = (PutRequest(key=key, value=b"v", guards=[guard]) for key in (b"a/1", b"b/1"))
    results = kv.apply(AsUser(a, of_a), AsUser(b, of_b), AsUser(a, of_a))
    assert [code(result) for result in results] == [None, RefusalCode.PERMISSION_DENIED, None]


def test_a_session_belongs_to_its_user_and_outlives_a_login(kv: Driver) -> None:
    a = log_in(kv, "a")
    b = log_in(kv, "b")
    session = kv.call(AsUser(a, SessionOpen())).session
    first = put_in(session, 1, b"a/1")
    second = put_in(session, 2, b"a/1")
    answer = kv.call(AsUser(a, first))
    # User b can neither repeat a call of this session nor make a new one.
    for foreign in (first, put_in(session, 2, b"b/1")):
        assert code(kv.call(AsUser(b, foreign))) is RefusalCode.SESSION_EXPIRED
    # Neither user b nor a client without an identity can end the session.
    kv.apply(AsUser(b, SessionExpire(sessions=[session])), SessionExpire(sessions=[session]))
    # A new password ends the login of user a, but the session goes on after a new login.
    kv.apply(change(user_change_password={"name": "a", "password_hash": b"new"}))
    assert code(kv.call(AsUser(a, second))) is RefusalCode.INVALID_AUTH_TOKEN
    a = log_in(kv, "a")
    assert kv.call(AsUser(a, second)).header.revision == 3
    # A retry gets its stored answer even after the user has lost the right.
    kv.apply(change(role_delete={"role": "a"}))
    assert kv.call(AsUser(a, first)) == answer, "it was executed, so it must not look refused"
    # The leader can end the session, which removes all its entries (prefix `e/`) from the store.
    kv.apply(SessionExpire(sessions=[session], proposer_term=kv.term))
    assert not list(kv.store.iterate(b"e/", b"e0"))


def test_while_authentication_is_off_each_identity_has_all_rights(kv: Driver) -> None:
    """User b makes a call in a's session, an anonymous client repeats that call, and user a writes under b/."""
    a = log_in(kv, "a")
    b = log_in(kv, "b")
    put = put_in(kv.call(AsUser(a, SessionOpen())).session, 1, b"a/1")
    kv.apply(change(disable={}))
    results = kv.apply(AsUser(b, put), put, AsUser(a, PutRequest(key=b"b/1", value=b"v")))
    assert not any(map(code, results))
    # The repeated call makes no revision.
    assert kv.machine.revision == 3


@pytest.mark.parametrize("is_revoked", [True, False], ids=["revoked", "expired"])
def test_a_lease_with_many_keys_is_checked_in_the_store(kv: Driver, is_revoked: bool) -> None:
    """User a attaches 100 keys under a/ and c/, which is more than the 64 that the cache holds for a lease.

    One foreign key before, between or after those prefixes is enough to keep the user from revoking the lease. Without
    such a key, the user can revoke it, just as the leader can expire it.
    """
    kv.apply(grant("a", b"c/", b"c0"))
    a = log_in(kv, "a")
    root = log_in(kv, "root")
    kv.apply(AsUser(a, LeaseGrantRequest(ID=1, TTL=9)))
    puts = [AsUser(a, PutRequest(key=b"%c/%d" % (head, number), lease=1)) for head in b"ac" for number in range(50)]
    assert not any(map(code, kv.apply(*puts)))
    for foreign in (b"0", b"a0", b"d"):
        results = kv.apply(AsUser(root, PutRequest(key=foreign, lease=1)), AsUser(a, LeaseRevokeRequest(ID=1)))
        assert code(results[1]) is RefusalCode.PERMISSION_DENIED
        kv.apply(AsUser(root, DeleteRangeRequest(key=foreign)))
    kv.apply(AsUser(a, LeaseRevokeRequest(ID=1)) if is_revoked else LeaseExpire(proposer_term=kv.term, ids=[1]))
    assert kv.values() == {}


def test_the_format_changes_with_the_first_restriction() -> None:
    """The new format keeps out older versions, which would ignore quotas. Commands without effect leave the old one."""
    kv = Driver()
    # Authentication is off already, and cannot be enabled without a root user. The quota does not exist.
    kv.apply(AuthChange(disable={}), AuthChange(enable={}), QuotaDeleteRequest(prefix=b"a"))
    assert read_state_header(kv.store).state_format == STATE_FORMAT
    kv.apply(QuotaSetRequest(prefix=b"a", max_keys=1))
    assert read_state_header(kv.store).state_format == RESTRICTED_FORMAT


def test_a_restored_state_has_the_users_but_not_their_logins(kv: Driver) -> None:
    old = log_in(kv, "a")
    # A restore converts the state, and raises its revision by at least `BUMP_MIN`.
    convert_for_new_cluster(kv.store, BUMP_MIN)
    kv = Driver(kv.store)
    assert kv.machine.has_had_users
    assert kv.machine.auth.rights_of(old) is None
    assert code(kv.call(AsUser(log_in(kv, "a"), PutRequest(key=b"a/1")))) is None


def random_write(chance: random.Random) -> Any:
    def put(key: bytes) -> PutRequest:
        return PutRequest(key=key, value=bytes(chance.randrange(12)), lease=chance.choice((0, 0, 0, 1)))

    one, two, three = chance.sample(KEYS, 3)
    delete = DeleteRangeRequest(key=three, range_end=chance.choice((b"", b"", *KEYS[:7])))
    ops = chance.sample([op(put(one)), op(TxnRequest(success=[op(put(two))])), op(delete)], chance.randrange(1, 4))
    leases = [LeaseGrantRequest(ID=1, TTL=9), LeaseRevokeRequest(ID=1)]
    return chance.choice([*[put(one)] * 6, *[TxnRequest(success=ops)] * 3, delete, *leases])


def random_quota(chance: random.Random) -> QuotaSetRequest | QuotaDeleteRequest:
    prefix = chance.choice((b"a", b"a/", b"a/b/", b"\xff"))
    if chance.random() < 0.4:
        return QuotaDeleteRequest(prefix=prefix)
    return QuotaSetRequest(prefix=prefix, max_keys=chance.randrange(5), max_bytes=chance.choice((0, 15, 40)))


def usage(kv: Driver, prefix: bytes) -> tuple[int, int]:
    """Count the keys under a prefix, and the bytes of those keys and their values."""
    sizes = [len(each.key + each.value) for each in kv.range(b"\0", b"\0").kvs if each.key.startswith(prefix)]
    return len(sizes), sum(sizes)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_quotas_refuse_exactly_what_would_exceed_them(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each random write is also applied to a copy without quotas, which shows the usage that the write would cause.

    The write must be refused exactly if it raises a usage to above its limit. A limit of 0 means no limit.
    """
    # A new quota counts only one existing key for each log entry, so it stays `uncounted` for a while.
    monkeypatch.setattr(prefix_quotas, "STEP_KEYS", 1)
    chance = random.Random(seed)
    kv = Driver()
    refusals = 0
    for _ in range(200):
        if chance.random() < 0.1:
            kv.apply(random_quota(chance))
        stored = list(kv.machine.quotas.by_prefix.values())
        counted = [each.quota for each in stored if not each.uncounted]
        assert all((quota.used_keys, quota.used_bytes) == usage(kv, quota.prefix) for quota in counted)
        copy = MemoryStore()
        request = random_write(chance)
        copy.write([pair for pair in kv.store.iterate(b"", None) if not pair[0].startswith(b"m/quota/")], ())
        free = Driver(copy)
        free.apply(request)
        exceeds = any(
            limit and after > max(limit, before)
            for quota in counted
            for limit, before, after in zip(
                (quota.max_keys, quota.max_bytes), usage(kv, quota.prefix), usage(free, quota.prefix), strict=True
            )
        )
        values = kv.values()
        is_refused = code(kv.apply(request)[0]) in (RefusalCode.KEYS_QUOTA, RefusalCode.BYTES_QUOTA)
        # A quota that is still counting its keys may refuse a write too.
        assert is_refused == exceeds or (is_refused and len(counted) < len(stored))
        assert kv.values() == (values if is_refused else free.values())
        refusals += is_refused
    assert refusals


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_replicas_agree_however_they_apply(kv: Driver, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Three replicas apply a log of random writes and changes of rights, and end in the same state.

    The first applies entry by entry, and the second all entries in one write. The third restarts before each entry, and
    does not use the fast path for puts.
    """
    monkeypatch.setattr(prefix_quotas, "STEP_KEYS", 1)
    chance = random.Random(seed)
    for _ in range(80):
        users = [log_in(kv, name) for name in ("a", "b", "root")]
        role = chance.choice("ab")
        changes = [
            *[change(enable={})] * 4,
            change(disable={}),
            change(user_change_password={"name": role, "password_hash": b"new"}),
            change(user_grant_role={"user": chance.choice("ab"), "role": role}),
            change(role_delete={"role": role}),
            *[change(role_add={"name": role})] * 2,
            grant(role, chance.choice(KEYS), chance.choice([b"", b"\0", *KEYS]), chance.choice(("READ", "WRITE"))),
            AsUser(NODE_IDENTITY, random_quota(chance)),
            *[AsUser(user, SessionOpen()) for user in users],
        ]
        session = chance.choice([0, *kv.machine.sessions])
        writes = [put_in(session, chance.randrange(60), chance.choice(KEYS)) for _ in range(8)]
        writes += [random_write(chance) for _ in range(8)]
        requests: list[Any] = [AsUser(chance.choice(users), write) for write in writes]
        requests.insert(chance.randrange(16), chance.choice(changes))
        kv.apply(*requests, random_write(chance))
    at_once = StateMachine(MemoryStore())
    store = MemoryStore()
    results = at_once.apply_many(kv.entries)
    # The fast path returns the first command that it leaves to the general path. This replacement leaves them all.
    with patch.object(executor, "apply_plain_puts", lambda commands, *_: next(commands, None)):
        assert [StateMachine(store).apply(*entry) for entry in kv.entries] == results
    assert list(kv.machine.dump()) == list(at_once.dump()) == list(StateMachine(store).dump())


@pytest.mark.parametrize("holder", ["a", "b"])
def test_a_user_may_use_a_lease_only_if_it_may_write_all_of_its_keys(kv: Driver, holder: str) -> None:
    """The lease has one key of `holder`. User a tries to attach a key in three ways, and to revoke the lease."""
    a = log_in(kv, "a")
    put = PutRequest(key=b"a/2", lease=1)
    held = PutRequest(key=holder.encode() + b"/1", lease=1)
    kv.apply(AsUser(a, LeaseGrantRequest(ID=1, TTL=9)), AsUser(log_in(kv, holder), held))
    requests = [put, TxnRequest(success=[op(put)]), TxnRequest(failure=[op(put)]), LeaseRevokeRequest(ID=1)]
    results = kv.apply(*[AsUser(a, request) for request in requests])
    assert list(map(code, results)) == [None if holder == "a" else RefusalCode.PERMISSION_DENIED] * 4
    assert list(kv.values()) == ([] if holder == "a" else [b"b/1"])


def test_the_sessions_of_each_user_are_counted_until_they_end(kv: Driver) -> None:
    a = log_in(kv, "a")
    user = kv.machine.auth.users["a"].id
    first, _ = kv.apply(AsUser(a, SessionOpen()), AsUser(a, SessionOpen()))
    assert kv.machine.session_counts[user] == 2
    kv.apply(AsUser(a, SessionExpire(sessions=[first.session])))
    assert kv.machine.session_counts[user] == StateMachine(kv.store).session_counts[user] == 1
