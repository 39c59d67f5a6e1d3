"""The fast path for simple transactions equals the general path to the byte, and does handle the common ones."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import pytest

from raftkv._pb.kv_pb2 import Compare, DeleteRangeRequest, Guard, PutRequest, RangeRequest, RequestOp, TxnRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest
from raftkv._pb.maintenance_pb2 import NOSPACE, AlarmRequest
from raftkv._pb.quota_pb2 import QuotaDeleteRequest, QuotaSetRequest
from raftkv._pb.state_pb2 import SessionOpen
from raftkv.state import listing_cache, ranges, sessions, txn
from raftkv.state.commands import CommandFields, CommandKind, Group, encode_session_call
from raftkv.state.machine import StateMachine
from raftkv.state.store import MemoryStore
from tests.unit.state.driver import Driver, SessionCall, command, op
from tests.unit.state.ops import VALUES, Chooser, Ops

KEYS = (b"d/a", b"d/x/1", b"d/x/2", b"d/y/1", b"k\0")
LEASE = 5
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
            put.lease = choose.pick((0, 0, 0, LEASE, LEASE, 404))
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
        machine.applied_index % 10 or machine.range(DIRECTORY),  # from the cache of listings, which this also fills
    ]


@pytest.mark.parametrize("seed", range(25))
def test_the_same_as_the_general_path(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "ANSWERS_MAX", 5)
    choose, fast, general = Chooser(seed), StateMachine(MemoryStore()), StateMachine(MemoryStore())
    fast.spill_changes = general.spill_changes = choose.pick((1, 1000))
    monkeypatch.setattr(listing_cache, "DIRECTORIES_MAX", choose.pick((1, 256)))
    monkeypatch.setattr(ranges, "LISTING_KEYS_MAX", choose.pick((1, 128)))  # beyond it, a lock is crowded
    commands = (command(SessionOpen()), command(SessionOpen()), command(LeaseGrantRequest(ID=LEASE, TTL=9)))
    for index in range(1, 40):
        results = fast.apply(index, 1, [Group(1, 1, commands)])
        with patch.object(general, "_apply_simple_txn", return_value=None):
            assert results == general.apply(index, 1, [Group(1, 1, commands)])
        assert observe(fast) == observe(general)
        commands = tuple(random_command(choose, fast) for _ in range(choose.number(1, 6)))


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
