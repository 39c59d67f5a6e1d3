"""Turning a backup into a new cluster: no number that the old cluster used after the backup is ever used again.

`convert_for_new_cluster` adds a *bump* of at least `BUMP_MIN` (a billion) to the log index and the term, and compacts
all history. The *sweep* later deletes that history from the store. The first leader then raises the revision. Its clock
is stuck in 1970 here, so it adds `BUMP_MIN`.

A `Driver` applies each request as one log entry to a real state machine in memory, and returns the response or a
`Refusal`. Its `values()` reads all keys into a dict. Labels such as L1 name invariants in docs/internals/invariants.md.
"""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv._pb.kv_pb2 import Compare, Guard, PutRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from raftkv._pb.maintenance_pb2 import NOSPACE, AlarmRequest
from raftkv._pb.state_pb2 import (
    ClusterStart,
    LeaseCheckpoints,
    LeaseRemaining,
    MemberAttributes,
    SessionOpen,
    SessionOpened,
)
from raftkv.state.backups.restoring import (
    BUMP_MAX,
    BUMP_MIN,
    BumpOverflow,
    convert_for_new_cluster,
    read_state_header,
    summarize,
)
from raftkv.state.commands import CommandKind, Group
from raftkv.state.layout.keys import (
    CONF_KEY,
    MEMBER_END,
    MEMBER_PREFIX,
    RECORD_PREFIX,
    SESSION_DATA_END,
    SESSION_DATA_PREFIX,
    STATE_KEY,
    StateHeader,
)
from raftkv.state.machine import StateMachine
from raftkv.state.records.leases import LeaseRecord
from raftkv.state.results import Refusal, RefusalCode, Refused
from raftkv.state.store import MemoryStore, StateDamaged
from tests.unit.state.driver import KINDS, Driver, SessionCall, attachments, op, stored_leases
from tests.unit.state.ops import Chooser, Ops


def restored(kv: Driver, bump: int = BUMP_MIN) -> Driver:
    """Back up the current state of `kv`, and return a new cluster that starts from it. The old one can continue."""
    assert isinstance(kv.store, MemoryStore)
    store = kv.store.copy()
    convert_for_new_cluster(store, bump)
    new = Driver(store)
    new.term = new.machine.applied_term + 1
    start = ClusterStart(id=1 << 63 | new.term, bump=BUMP_MIN).SerializeToString()
    new.machine.apply(new.machine.applied_index + 1, new.term, [Group(0, 0, ((0, CommandKind.CLUSTER_START, start),))])
    return new


def opened(kv: Driver) -> int:
    answer = kv.call(SessionOpen())
    assert isinstance(answer, SessionOpened)
    return answer.session


def call_of(session: int, seq: int, request: Any) -> SessionCall:
    return SessionCall(session=session, seq=seq, kind=KINDS[type(request)], payload=request.SerializeToString())


def refusal(result: Any) -> RefusalCode | None:
    return result.code if isinstance(result, Refusal) else None


def acquire(kv: Driver, lock: bytes = b"lock", **fields: Any) -> int:
    """Create the key of a lock, and return the fencing token, which is the key's create revision."""
    token: int = kv.put(lock, **fields).header.revision
    return token


def test_keys_are_as_they_were_and_the_numbers_jump() -> None:
    old = Driver()
    old.put(b"a", b"1")
    old.put(b"a", b"2")
    old.put(b"gone")
    old.delete(b"gone")
    new = restored(old)
    assert list(new.range(b"\0", b"\0").kvs) == list(old.range(b"\0", b"\0").kvs)
    before = read_state_header(old.store)
    after = read_state_header(new.store)
    for field in ("revision", "applied_index", "applied_term"):
        assert getattr(after, field) == getattr(before, field) + BUMP_MIN + 1, field
    put = new.put(b"a", b"3", prev_kv=True)
    assert put.header.revision == before.revision + BUMP_MIN + 2
    assert put.prev_kv.value == b"2"
    assert put.prev_kv.version == 2


def test_everything_before_counts_as_compacted() -> None:
    """S5, W3: a client that resumes from an old revision is told, whether the revision was in the backup or is lost."""
    old = Driver()
    first = acquire(old, b"a")
    new = restored(old)
    lost = acquire(old, b"b")
    begin = new.machine.revision
    for revision in (1, first, lost, begin - 1):
        with pytest.raises(Refused) as caught:
            new.machine.changes(revision, 10)
        # The refusal names the current revision and the compact revision.
        assert caught.value.refusal == Refusal(RefusalCode.COMPACTED, begin, begin)
        assert refusal(new.range(b"a", revision=revision)) is RefusalCode.COMPACTED
    assert [kv.key for kv in new.range(b"\0", b"\0", revision=begin).kvs] == [b"a"]
    assert list(new.machine.changes(begin, 10)) == []
    new.put(b"c")
    assert [revision for revision, _ in new.machine.changes(begin, 10)] == [begin + 1]


def test_a_lock_in_the_backup_is_held_by_its_token_and_every_later_token_is_greater() -> None:
    """L1, L7 across a restore: writes of a holder that got its lock after the backup are refused, in any order."""
    old = Driver()
    old.call(LeaseGrantRequest(ID=1, TTL=5))
    held = acquire(old, lease=1)
    new = restored(old)
    for _ in range(100):
        old.delete(b"lock")
        lost = acquire(old)

    def write(kv: Driver, token: int) -> RefusalCode | None:
        return refusal(kv.put(b"x", guards=[Guard(key=b"lock", token=token)]))

    assert write(new, held) is None
    assert write(new, lost) is RefusalCode.GUARD_FAILED
    new.call(LeaseRevokeRequest(ID=1))
    later = acquire(new)
    assert held < lost < later
    assert [write(new, token) for token in (held, lost)] == [RefusalCode.GUARD_FAILED] * 2
    assert write(new, later) is None
    # The compare that etcd's own recipes use.
    mine = Compare(key=b"lock", target=Compare.CREATE, result=Compare.EQUAL, create_revision=lost)
    assert not new.txn([mine], [PutRequest(key=b"x")]).succeeded


def test_sessions_are_gone_and_their_ids_never_come_again() -> None:
    """X3: neither sessions from the backup nor later ones are known, and none is mistaken for a new one."""
    old = Driver()
    in_backup = opened(old)
    assert not isinstance(old.call(call_of(in_backup, 1, PutRequest(key=b"a", value=b"1"))), Refusal)
    new, other = restored(old), restored(old)
    lost = [opened(old) for _ in range(50)]
    assert opened(other) > max(lost)
    assert new.machine.sessions == {}
    assert list(new.store.iterate(SESSION_DATA_PREFIX, SESSION_DATA_END)) == []
    for session in (in_backup, *lost):
        for seq in (1, 2):
            again = new.call(call_of(session, seq, PutRequest(key=b"a", value=b"2")))
            assert refusal(again) is RefusalCode.SESSION_EXPIRED
    assert new.values() == {b"a": b"1"}


def test_leases_have_their_whole_time_again_and_their_keys() -> None:
    """L2: leases get their whole time, because they may have been renewed after the last checkpoint in the backup."""
    old = Driver()
    old.call(LeaseGrantRequest(ID=1, TTL=60))
    old.call(LeaseGrantRequest(ID=2, TTL=30))
    old.put(b"a", lease=1)
    left = [LeaseRemaining(id=1, remaining_ms=3000)]
    old.call(LeaseCheckpoints(proposer_term=old.term, leases=left))
    assert old.machine.leases[1].remaining_ms == 3000
    new = restored(old)
    # A record holds the TTL and the remaining time in ms, where 0 means the whole TTL.
    expected = {1: LeaseRecord(60_000, 0), 2: LeaseRecord(30_000, 0)}
    assert new.machine.leases == stored_leases(new.store) == expected
    assert attachments(new.store) == {(1, b"a")}
    new.call(LeaseRevokeRequest(ID=1))
    assert new.values() == {}


def test_members_are_the_new_clusters_and_alarms_stay() -> None:
    old = Driver()
    old.call(MemberAttributes(id=7, name="n7", peer_urls=["http://old:2380"]))
    # The last argument is the Raft membership, which the state stores as opaque bytes.
    old.machine.apply_many([(old.machine.applied_index + 1, 1, [])], b"who voted")
    old.call(AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=7, alarm=NOSPACE))
    new = restored(old)
    assert new.machine.members == {}
    assert list(new.store.iterate(MEMBER_PREFIX, MEMBER_END)) == []
    assert new.machine.conf == b""
    assert new.store.get(CONF_KEY) is None
    assert new.machine.alarms.active == {(7, NOSPACE)}
    new.call(AlarmRequest(action=AlarmRequest.DEACTIVATE))
    assert new.machine.alarms.active == frozenset()


def test_the_history_is_taken_out_by_the_sweep() -> None:
    """The sweep leaves only the record of the live key b, although the old cluster had not finished its own sweep."""
    old = Driver()
    for number in range(50):
        old.put(b"a", b"%d" % number)
    old.delete(b"a")
    old.put(b"b")
    old.compact(20)
    is_unfinished = old.machine.sweep(budget=5)
    assert is_unfinished
    new = restored(old)
    assert new.machine.sweeping
    before = new.machine.hash_kv(0)
    new.sweep()
    assert new.machine.hash_kv(0) == before
    # The records of revisions lie under the prefix b"r", whose range ends at b"s".
    assert [key for key, _ in new.store.iterate(RECORD_PREFIX, b"s")] != []
    stored = [key[1:] for key, _ in new.store.iterate(RECORD_PREFIX, b"s")]
    assert stored == [place for place, _ in new.machine.reader().records(new.machine.revision)]
    assert len(stored) == 1, "the one of b"


def test_nodes_begin_alike_and_differ_from_any_other_beginning() -> None:
    """Two restores with the same bump are identical. Their hash differs from the old state's and another bump's."""
    old = Driver()
    old.put(b"a")
    opened(old)
    first = restored(old)
    second = restored(old)
    other = restored(old, BUMP_MIN + 1)
    assert list(first.store.iterate(b"", None)) == list(second.store.iterate(b"", None))
    assert list(first.machine.dump()) == list(second.machine.dump())
    hashes = {kv.machine.rolling_hash for kv in (old, first, other)}
    assert len(hashes) == 3


def test_a_restored_cluster_can_be_backed_up_and_restored() -> None:
    old = Driver()
    token = acquire(old)
    once = restored(old)
    opened(once)
    again = restored(once, BUMP_MAX)
    assert again.machine.revision == token + 1 + BUMP_MIN + BUMP_MAX + BUMP_MIN
    assert again.range(b"lock").kvs[0].create_revision == token


@pytest.mark.parametrize("field", ["revision", "applied_index", "applied_term"])
def test_numbers_that_would_run_out_are_refused(field: str) -> None:
    kv = Driver()
    kv.put(b"a")
    # Revisions and terms may reach 2**62. An index may reach only 2**44, because session ids contain it, and a restore
    # keeps half of that range free.
    high = 1 << 62 if field != "applied_index" else 1 << 43
    kv.store.write([(STATE_KEY, read_state_header(kv.store)._replace(**{field: high}).encode())], ())
    before = list(kv.store.iterate(b"", None))
    with pytest.raises(BumpOverflow, match=str(high)):
        convert_for_new_cluster(kv.store, BUMP_MIN)
    assert list(kv.store.iterate(b"", None)) == before


def test_a_store_without_a_state_is_refused() -> None:
    """The state's header is missing, or begins with the unknown format number 0x63."""
    with pytest.raises(StateDamaged, match="no record"):
        convert_for_new_cluster(MemoryStore(), BUMP_MIN)
    with pytest.raises(StateDamaged, match="no record"):
        # This store has the entry of a live key, but no header.
        summarize([(b"ca", b"")])
    store = MemoryStore()
    header = StateHeader(applied_index=1, applied_term=1, revision=1, compact_revision=-1, rolling_hash=0)
    store.write([(STATE_KEY, b"\x63" + header.encode()[1:])], ())
    with pytest.raises(StateDamaged, match="not in format 2"):
        convert_for_new_cluster(store, BUMP_MIN)


def test_a_summary_counts_living_keys() -> None:
    kv = Driver()
    for key in (b"a", b"a", b"b", b"c"):
        kv.put(key)
    kv.delete(b"b")
    summary = summarize(kv.store.iterate(b"", None))
    assert summary.keys == 2
    assert summary.head == read_state_header(kv.store)
    assert summary.head.revision == kv.machine.revision


def handed_out(kv: Driver, seed: int) -> tuple[set[int], set[int]]:
    """Run random requests, and return the revisions (so also the tokens) and sessions that the cluster has used."""
    revisions = set[int]()
    sessions = set[int]()
    for number in range(30):
        # `Ops` generates requests that are valid or nearly valid, from the random choices of a seeded `Chooser`.
        ops = Ops(Chooser(seed + number))
        ops.revision, ops.compact_revision = kv.machine.revision, kv.machine.compact_revision
        before = kv.machine.revision
        result = kv.call(ops.any_request(kv.term, sorted(kv.machine.sessions)))
        revisions.update(range(before + 1, kv.machine.revision + 1))
        if isinstance(result, SessionOpened):
            sessions.add(result.session)
    return revisions, sessions


@settings(max_examples=60, deadline=None)
@given(st.integers(0, 2**32), st.integers(0, 2**32), st.integers(0, 2**32))
def test_nothing_is_given_out_twice(before: int, lost: int, after: int) -> None:
    """The old and the restored cluster both go on after the backup, and share no revision and no session id.

    The arguments are the seeds of the requests before the backup, on the old cluster after it, and on the new cluster.
    """
    old = Driver()
    handed_out(old, before)
    new = restored(old)
    old_revisions, old_sessions = handed_out(old, lost)
    new_revisions, new_sessions = handed_out(new, after)
    assert old_revisions.isdisjoint(new_revisions)
    assert old_sessions.isdisjoint(new_sessions)
    # A restarting node can load the new cluster's state without an error.
    StateMachine(new.store)
    # The new cluster still takes a write, and a read of all keys succeeds and shows it.
    revision = new.machine.revision
    response = new.txn([], [op(PutRequest(key=b"z"))])
    assert response.header.revision == revision + 1
    assert new.values().keys() >= {b"z"}


@pytest.mark.parametrize("key", [b"l/i" + bytes(8), b"m/auth/head"])
def test_an_entry_that_cannot_be_decoded_is_refused(key: bytes) -> None:
    """The keys are those of a lease and of the auth revision, both of which a restore rewrites."""
    store = MemoryStore()
    store.write([(STATE_KEY, StateHeader(1, 1, 1, -1, 0).encode()), (key, b"\xff")], ())
    with pytest.raises(StateDamaged, match="cannot be decoded"):
        convert_for_new_cluster(store, BUMP_MIN)
