"""The fast path for simple transactions equals the general path to the byte, and does handle the common ones.

A *simple* transaction compares and writes a few single keys. `simple_txns.apply` is the fast path, and returns None to
leave a transaction to the general path, `txn.apply_txn`. `nearly_simple` generates a transaction that is simple or
differs from one in a detail.

A `Driver` applies requests to a real state machine in memory. `restricted()` returns one with authentication on and
with the lease `LEASE`, in which the user `d` may use the prefix `d/`. `restricted_command` generates changes of its
rights and quotas, and transactions by its users.
"""

from __future__ import annotations

from collections import Counter
from typing import Any
from unittest.mock import patch

import pytest

from raftkv._pb.kv_pb2 import Compare, DeleteRangeRequest, Guard, PutRequest, RangeRequest, TxnRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest
from raftkv._pb.maintenance_pb2 import NOSPACE, AlarmRequest
from raftkv._pb.quota_pb2 import QuotaDeleteRequest, QuotaSetRequest
from raftkv._pb.state_pb2 import SessionOpen
from raftkv.state.commands import CommandFields, CommandKind, Group, encode_session_call
from raftkv.state.machine import StateMachine
from raftkv.state.records import prefix_quotas, sessions
from raftkv.state.records.auth import NODE_IDENTITY
from raftkv.state.results import Refusal, RefusalCode
from raftkv.state.store import MemoryStore
from raftkv.state.transactions import simple_txns, txn
from tests.unit.state.driver import AsUser, Driver, SessionCall, command, op
from tests.unit.state.ops import Chooser, Ops
from tests.unit.state.random_txns import DIRECTORY, LEASE, nearly_simple, restricted, restricted_command
from tests.unit.state.rights import log_in


def random_command(choose: Chooser, machine: StateMachine) -> CommandFields:
    """Return mostly a nearly simple transaction, which may be a call of a session or be cut off."""
    if choose.chance(2):
        action = AlarmRequest.ACTIVATE if not machine.alarms.active else AlarmRequest.DEACTIVATE
        quota = (
            QuotaDeleteRequest(prefix=b"d/") if machine.quotas.prefixes else QuotaSetRequest(prefix=b"d/", max_keys=1)
        )
        return command(choose.pick((AlarmRequest(action=action, memberID=1, alarm=NOSPACE), quota)))
    # This transaction reads the oldest key of a prefix, as a lock's waiter does, which fills the caches.
    if choose.chance(5):
        oldest = RangeRequest(key=b"d/x/", range_end=b"d/x0", limit=1, sort_target=RangeRequest.CREATE)
        return command(TxnRequest(success=[op(PutRequest(key=b"d/x/3")), op(oldest)]))
    if choose.chance(10):
        return command(DeleteRangeRequest(key=b"d/", range_end=b"d0"))
    ops = Ops(choose)
    ops.revision = machine.revision
    payload = nearly_simple(choose, ops).SerializeToString()
    kind = CommandKind.TXN
    if choose.chance(70):
        seq = max(0, machine.applied_index + choose.number(-3, 6))
        session = choose.pick((*machine.sessions, *machine.sessions, 404))
        payload = encode_session_call(session, seq, max(0, seq - choose.number(-1, 12)), kind, payload)
        kind = CommandKind.SESSION_CALL
    return 1, kind, payload[: choose.number(0, len(payload))] if choose.chance(5) else payload


def observe(machine: StateMachine) -> list[Any]:
    """Return everything that a transaction can affect. The keys under `d/` are listed only at every tenth entry."""
    return [
        list(machine.store.iterate(b"", None)),
        machine.operations,
        machine.take_session_events(),
        machine.lease_keys(LEASE),
        machine.applied_index % 10 or machine.range(DIRECTORY),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(25))
def test_the_same_as_the_general_path(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two machines apply the same random entries, one without the fast path. Their results and states stay equal."""
    monkeypatch.setattr(sessions, "ANSWERS_MAX", 5)
    choose = Chooser(seed)
    fast = StateMachine(MemoryStore(), index_bytes_max=1 << 20 if seed % 2 else 0)
    general = StateMachine(MemoryStore())
    fast.spill_changes = general.spill_changes = choose.pick((1, 1000))
    commands = (command(SessionOpen()), command(SessionOpen()), command(LeaseGrantRequest(ID=LEASE, TTL=9)))
    for index in range(1, 40):
        results = fast.apply(index, 1, [Group(1, 1, commands)])
        with patch.object(simple_txns, "apply", return_value=None):
            assert results == general.apply(index, 1, [Group(1, 1, commands)])
        assert observe(fast) == observe(general)
        commands = tuple(random_command(choose, fast) for _ in range(choose.number(1, 6)))


@pytest.mark.slow
def test_the_same_as_the_general_path_with_users_and_quotas(monkeypatch: pytest.MonkeyPatch) -> None:
    # A new quota counts only one existing key for each entry, so that it has uncounted keys for a while.
    monkeypatch.setattr(prefix_quotas, "STEP_KEYS", 1)
    seen = Counter[Any]()
    for seed in range(40):
        choose = Chooser(seed)
        kv = restricted()
        general = restricted().machine
        fast = kv.machine
        fast.spill_changes = general.spill_changes = choose.pick((1, 1000))
        for index in range(fast.applied_index + 1, fast.applied_index + 40):
            groups = [Group(1, 1, tuple(restricted_command(choose, kv) for _ in range(choose.number(1, 6))))]
            results = fast.apply(index, 1, groups)
            with patch.object(simple_txns, "apply", return_value=None):
                assert results == general.apply(index, 1, groups), seed
            assert observe(fast) == observe(general), seed
            seen.update(result.code for result in results[0] if isinstance(result, Refusal))
    # The random commands have met each kind of refusal that users and quotas can cause.
    assert set(seen) >= {
        RefusalCode.PERMISSION_DENIED,
        RefusalCode.INVALID_AUTH_TOKEN,
        RefusalCode.USER_NAME_EMPTY,
        RefusalCode.SESSION_EXPIRED,
        RefusalCode.KEYS_QUOTA,
        RefusalCode.BYTES_QUOTA,
    }


@pytest.mark.parametrize(
    "writes",
    [
        [PutRequest(key=b"d/a", value=b"new", lease=LEASE)],
        [DeleteRangeRequest(key=b"d/a")],
        [DeleteRangeRequest(key=b"d/a"), PutRequest(key=b"d/b", value=b"new")],
    ],
)
def test_swaps_of_a_user_under_a_full_quota_are_taken(writes: list[Any]) -> None:
    """The only key that the quota allows exists. A transaction that adds no key in total takes the fast path."""
    kv = restricted()
    kv.apply(AsUser(NODE_IDENTITY, QuotaSetRequest(prefix=b"d/", max_keys=1)))
    user = log_in(kv, "d")
    kv.apply(AsUser(user, PutRequest(key=b"d/a", value=b"old")))
    request = TxnRequest(compare=[Compare(key=b"d/a", target=Compare.VALUE, value=b"old")], success=map(op, writes))
    call = SessionCall(kv.call(AsUser(user, SessionOpen())).session, 1, CommandKind.TXN, request.SerializeToString())
    with patch.object(txn, "apply_txn", side_effect=AssertionError("the general path was taken")):
        assert kv.call(AsUser(user, call)).succeeded


@pytest.mark.parametrize(
    ("part", "field"),
    [
        *((part, b"\xf8\x07\x01") for part in ("txn", "compare", "op", "put", "delete")),  # number 127
        ("put", PutRequest(guards=[Guard(key=b"k", token=2)]).SerializeToString()),
        ("delete", DeleteRangeRequest(guards=[Guard(key=b"k", token=2)]).SerializeToString()),
    ],
)
def test_a_field_that_the_fast_path_does_not_know_is_left_to_the_general_path(part: str, field: bytes) -> None:
    """The encoded `field`, an undefined field or a nested guard, is added to one `part` of a simple transaction."""
    kv = Driver()
    request = TxnRequest(
        compare=[Compare(key=b"k")], success=[op(PutRequest(key=b"k")), op(DeleteRangeRequest(key=b"l"))]
    )
    put, delete = request.success
    parts = {"txn": request, "compare": request.compare[0], "op": put}
    (parts | {"put": put.request_put, "delete": delete.request_delete_range})[part].MergeFromString(field)
    with patch.object(txn, "apply_txn", wraps=txn.apply_txn) as general_path:
        assert kv.call(request).succeeded
    general_path.assert_called_once()


@pytest.mark.parametrize("write", [PutRequest(key=b"k", value=b"new"), DeleteRangeRequest(key=b"k")])
@pytest.mark.parametrize(
    "compare",
    [
        Compare(key=b"k", target=Compare.VALUE, value=b"old"),
        Compare(key=b"k", target=Compare.MOD, result=Compare.GREATER, mod_revision=0),
    ],
)
def test_common_swaps_are_taken(compare: Compare, write: PutRequest | DeleteRangeRequest) -> None:
    """A compare-and-swap or a compare-and-delete takes the fast path, both alone and as a call of a session."""
    kv = Driver()
    request = TxnRequest(compare=[compare], success=[op(write)], failure=[op(RangeRequest(key=b"k"))])
    call = SessionCall(kv.call(SessionOpen()).session, 1, CommandKind.TXN, request.SerializeToString())
    for form in (request, call):
        kv.put(b"k", b"old")
        with patch.object(txn, "apply_txn", side_effect=AssertionError("the general path was taken")):
            assert kv.call(form).succeeded
