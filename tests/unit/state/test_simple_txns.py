"""The fast path for simple transactions equals the general path to the byte, and does handle the common ones."""

from __future__ import annotations

from collections import Counter
from typing import Any
from unittest.mock import patch

import pytest

from raftkv._pb.kv_pb2 import Compare, DeleteRangeRequest, Guard, PutRequest, RangeRequest, RequestOp, TxnRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest
from raftkv._pb.maintenance_pb2 import NOSPACE, AlarmRequest
from raftkv._pb.quota_pb2 import QuotaDeleteRequest, QuotaSetRequest
from raftkv._pb.state_pb2 import SessionOpen
from raftkv.state import prefix_quotas, sessions, txn
from raftkv.state.auth import IDENTITY, NODE_IDENTITY
from raftkv.state.commands import CommandFields, CommandKind, Group, encode_as_user, encode_session_call
from raftkv.state.machine import StateMachine
from raftkv.state.results import Refusal, RefusalCode
from raftkv.state.store import MemoryStore
from tests.unit.state.driver import AsUser, Driver, SessionCall, command, op
from tests.unit.state.ops import VALUES, Chooser, Ops
from tests.unit.state.rights import change, grant, log_in

KEYS = (b"d/a", b"d/x/1", b"d/x/2", b"d/y/1", b"k\0")
LEASE, OTHER_LEASE = 5, 6
DIRECTORY = RangeRequest(key=b"d/", range_end=b"d0")


def is_empty(choose: Chooser) -> Compare:
    """Return the compare of a free lock, or one that differs from it in a detail."""
    name = choose.pick((b"d", b"d/x", b"d/y"))
    compare = Compare(key=name + b"/", range_end=name + b"0", target=Compare.CREATE, create_revision=0)
    details = ("result", Compare.LESS), ("create_revision", 3), ("range_end", b"z"), ("target", Compare.LEASE)
    if choose.chance(30):
        setattr(compare, *choose.pick(details))
    return compare


def nearly_simple(choose: Chooser, ops: Ops) -> TxnRequest:
    """Return a simple transaction, or one that differs from it in a detail."""
    key, request = choose.pick(KEYS), TxnRequest()
    for _ in range(choose.number(0, 4) if choose.chance(30) else 1):
        request.compare.append(ops.compare())
        request.compare[-1].key = choose.pick(KEYS) if choose.chance(30) else key
        if choose.chance(30):
            request.compare[-1].CopyFrom(is_empty(choose))
    for branch in (request.success, request.failure):
        for _ in range(choose.number(0, 4) if choose.chance(40) else 1):
            target, prev_kv = choose.pick(KEYS) if choose.chance(40) else key, choose.chance(5)
            put = PutRequest(key=target, prev_kv=prev_kv, ignore_value=choose.chance(5), ignore_lease=choose.chance(5))
            put.value = b"v" * 20_000 if choose.chance(3) else choose.pick(VALUES)
            put.lease = choose.pick((0, 0, 0, LEASE, LEASE, OTHER_LEASE, 404))
            delete = DeleteRangeRequest(key=target, prev_kv=prev_kv, range_end=b"z" if choose.chance(10) else b"")
            branch.append(choose.pick((op(DIRECTORY), RequestOp()) if choose.chance(15) else (op(put), op(delete))))
    if choose.chance(5):
        request.guards.append(Guard(key=key, token=ops.revision))
    return request


def random_command(choose: Chooser, machine: StateMachine) -> CommandFields:
    if choose.chance(2):
        action = AlarmRequest.ACTIVATE if not machine.alarms else AlarmRequest.DEACTIVATE
        quota = (
            QuotaDeleteRequest(prefix=b"d/") if machine.quotas.prefixes else QuotaSetRequest(prefix=b"d/", max_keys=1)
        )
        return command(choose.pick((AlarmRequest(action=action, memberID=1, alarm=NOSPACE), quota)))
    if choose.chance(5):  # as a lock's waiter reads, which fills the caches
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
    monkeypatch.setattr(sessions, "ANSWERS_MAX", 5)
    choose, fast, general = Chooser(seed), StateMachine(MemoryStore(), seed % 2 << 20), StateMachine(MemoryStore())
    fast.spill_changes = general.spill_changes = choose.pick((1, 1000))
    commands = (command(SessionOpen()), command(SessionOpen()), command(LeaseGrantRequest(ID=LEASE, TTL=9)))
    for index in range(1, 40):
        results = fast.apply(index, 1, [Group(1, 1, commands)])
        with patch.object(general, "_apply_simple_txn", return_value=None):
            assert results == general.apply(index, 1, [Group(1, 1, commands)])
        assert observe(fast) == observe(general)
        commands = tuple(random_command(choose, fast) for _ in range(choose.number(1, 6)))


def restricted() -> Driver:
    """Authentication is on. Each user has the role of the same name."""
    kv = Driver()
    for name in ("root", "all", "d", "x"):
        kv.apply(change(user_add={"name": name, "password_hash": b"hash"}), change(role_add={"name": name}))
        kv.apply(change(user_grant_role={"user": name, "role": name}))
    kv.apply(grant("all", b"a", b"\0"), grant("d", b"d/", b"d0"), grant("d", b"k", b"l", "READ"))
    kv.apply(grant("x", b"d/x/", b"d/x0"), grant("x", b"d/y/1", b"", "WRITE"), grant("x", b"d/a", b"", "READ"))
    kv.apply(LeaseGrantRequest(ID=LEASE, TTL=9), LeaseGrantRequest(ID=OTHER_LEASE, TTL=9), SessionOpen())
    kv.apply(change(enable={}))
    kv.apply(*(AsUser(log_in(kv, name), SessionOpen()) for name in ("all", "d", "x")))
    return kv


def restricted_command(choose: Chooser, kv: Driver) -> CommandFields:
    """Return a change of the restrictions, or a transaction by someone who may or may not be allowed to make it."""
    machine = kv.machine
    if choose.chance(8):
        prefix = choose.pick((b"d/", b"d/x/", b"d/y/1", b"k"))
        limits = QuotaSetRequest(prefix=prefix, max_keys=choose.number(0, 3), max_bytes=choose.pick((0, 0, 12, 40)))
        return command(AsUser(NODE_IDENTITY, limits if choose.chance(85) else QuotaDeleteRequest(prefix=prefix)))
    if choose.chance(3):
        toggle = change(disable={}) if machine.auth.enabled and choose.chance(30) else change(enable={})
        password = change(user_change_password={"name": "d", "password_hash": b"new"})
        return command(choose.pick((toggle, toggle, password, grant("x", b"d/a", b"", choose.pick(("READ", "WRITE"))))))
    ops = Ops(choose)
    ops.revision = machine.revision
    user = machine.auth.users[choose.pick(("root", "all", "all", "d", "d", "x", "x"))]
    identity = IDENTITY.pack(user.id if choose.chance(97) else 404, machine.auth.revision if choose.chance(95) else 1)
    kind, payload = CommandKind.TXN, nearly_simple(choose, ops).SerializeToString()
    if choose.chance(60):
        own = [session for session, owner in machine.session_owners.items() if owner == user.id]
        session = choose.pick(own if own and choose.chance(85) else list(machine.sessions))
        seq = max(0, 4 * machine.applied_index + choose.number(-3, 12))
        kind, payload = CommandKind.SESSION_CALL, encode_session_call(session, seq, max(0, seq - 16), kind, payload)
    if choose.chance(95):
        kind, payload = (
            CommandKind.AS_USER,
            encode_as_user(choose.pick((identity,) * 9 + (NODE_IDENTITY,)), kind, payload),
        )
    return 1, kind, payload[: choose.number(0, len(payload))] if choose.chance(2) else payload


@pytest.mark.slow
def test_the_same_as_the_general_path_with_users_and_quotas(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefix_quotas, "STEP_KEYS", 1)  # so that a new quota has uncounted keys for a while
    seen = Counter[Any]()
    for seed in range(40):
        choose, kv, general = Chooser(seed), restricted(), restricted().machine
        fast = kv.machine
        fast.spill_changes = general.spill_changes = choose.pick((1, 1000))
        monkeypatch.setattr(general, "_apply_simple_txn", lambda *_: None)
        for index in range(fast.applied_index + 1, fast.applied_index + 40):
            groups = [Group(1, 1, tuple(restricted_command(choose, kv) for _ in range(choose.number(1, 6))))]
            results = fast.apply(index, 1, groups)
            assert results == general.apply(index, 1, groups), seed
            assert observe(fast) == observe(general), seed
            seen.update(result.code for result in results[0] if isinstance(result, Refusal))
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
    kv = Driver()
    request = TxnRequest(compare=[compare], success=[op(write)], failure=[op(RangeRequest(key=b"k"))])
    call = SessionCall(kv.call(SessionOpen()).session, 1, CommandKind.TXN, request.SerializeToString())
    for form in (request, call):
        kv.put(b"k", b"old")
        with patch.object(txn, "apply_txn", side_effect=AssertionError("the general path was taken")):
            assert kv.call(form).succeeded
