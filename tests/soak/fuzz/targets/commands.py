"""Batches of commands, and their validation and application. Each part is a command, a whole batch, or a read.

A leader does not validate what a follower forwards, so applying never raises, valid or not. The state is the same for a
replica that applies all entries at once and for one that applies them singly and restarts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from random import Random
from typing import Any

from google.protobuf.message import DecodeError

from raftkv._pb.kv_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from raftkv._pb.maintenance_pb2 import AlarmRequest
from raftkv._pb.quota_pb2 import QuotaDeleteRequest, QuotaSetRequest
from raftkv._pb.state_pb2 import LeaseCheckpoints, LeaseExpire, MemberAttributes, SessionExpire, SessionOpen
from raftkv.state import validate
from raftkv.state.commands import CommandKind, Group, MalformedBatch, decode_batch, encode_batch
from raftkv.state.machine import StateMachine
from raftkv.state.results import Refused
from raftkv.state.store import MemoryStore
from raftkv.state.transactions.txn import is_read_only
from tests.unit.state.driver import KINDS, AsUser, Driver, SessionCall, op
from tests.unit.state.random_requests import CHECKS, fill
from tests.unit.state.rights import change, grant, log_in, put_in

INSTRUMENTED = ("raftkv.state",)
_BATCH, _RANGE = 0, 7  # no command has these kinds
_CHECKS: dict[int, tuple[Any, Callable[[Any], None]]] = {
    _RANGE: (RangeRequest, validate.check_range),
    **{KINDS[message]: (message, check) for message, check in CHECKS.items()},
}


def histories() -> Iterator[Driver]:
    """Yield states that, between them, have used every feature."""

    def play(driver: Driver, *requests: Any) -> Driver:
        for request in requests:
            driver.apply(request)
        return driver

    puts = [PutRequest(key=key, value=b"v") for key in (b"a/1", b"a/2", b"b", b"a/1")]
    delete = DeleteRangeRequest(key=b"a/", range_end=b"a0", prev_kv=True)
    read = RangeRequest(key=b"a", range_end=b"c", revision=3, limit=1, sort_order="DESCEND", sort_target="MOD")
    txn = TxnRequest(compare=[{"key": b"b", "version": 1}], success=[op(read), op(TxnRequest(success=[op(delete)]))])
    yield play(Driver(), *puts, txn, CompactionRequest(revision=4), puts[0])
    leased = [LeaseGrantRequest(ID=1, TTL=9), PutRequest(key=b"a/1", lease=1), LeaseGrantRequest(ID=2, ttl_ms=1500)]
    checkpoint = LeaseCheckpoints(proposer_term=1, leases=[{"id": 1, "remaining_ms": 5}])
    guarded = PutRequest(key=b"b", value=b"v", guards=[{"key": b"a/1", "token": 2}])
    yield play(Driver(), *leased, checkpoint, guarded, LeaseRevokeRequest(ID=2))
    yield play(Driver(), *leased, LeaseExpire(proposer_term=1, ids=[1]), MemberAttributes(id=1, name="n"))
    yield play(
        Driver(), puts[0], QuotaSetRequest(prefix=b"a/", max_keys=2), *puts, txn, QuotaDeleteRequest(prefix=b"b")
    )
    lost = AlarmRequest(action="ACTIVATE", memberID=1, alarm="LOST_WRITES", lost_writes={"directory": "d"})
    full = AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE")
    yield play(Driver(), lost, full, puts[0], txn, AlarmRequest(action="DEACTIVATE"))
    driver = play(Driver(), *puts)
    session = driver.call(SessionOpen()).session
    calls = [put_in(session, 1, b"a/1"), SessionCall(session, 2, CommandKind.TXN, txn.SerializeToString(), 1)]
    yield play(driver, *calls, *calls, SessionExpire(sessions=[session + 1]))
    driver = Driver()
    for name in ("root", "a"):
        user = change(user_add={"name": name, "password_hash": b"$2b$10$" + b"." * 53})
        play(driver, user, change(role_add={"name": name}), change(user_grant_role={"user": name, "role": name}))
    play(driver, grant("a", b"a", b"c"), change(enable={}))
    session = driver.call(AsUser(log_in(driver, "a"), SessionOpen())).session
    requests = (*leased[:2], put_in(session, 1, b"a/2"), txn, delete, LeaseRevokeRequest(ID=1))
    yield play(driver, *[AsUser(log_in(driver, "a"), request) for request in requests])


def seeds(chance: Random) -> Iterator[list[bytes]]:
    for driver in histories():
        batches = [groups for _, _, groups in driver.entries]
        yield [bytes([kind]) + payload for (group,) in batches for _, kind, payload in group.commands]
        yield [bytes([_BATCH]) + encode_batch([group for (group,) in batches])]
    yield [bytes([kind]) + MemberAttributes(id=1).SerializeToString() * (kind // 2 == 16) for kind in CommandKind]
    for changed in ("user_delete", "user_change_password", "role_delete"):
        yield [
            bytes([CommandKind.AS_USER])
            + change(**{changed: {"role" if "role" in changed else "name": "a"}}).SerializeToString()
        ]
    messages = {kind: message for message, kind in KINDS.items() if hasattr(message, "DESCRIPTOR")} | {
        _RANGE: RangeRequest
    }
    for _ in range(40):
        kinds = [CommandKind.PUT, *chance.choices([*messages, CommandKind.TXN, _RANGE], k=4)]
        yield [bytes([kind]) + fill(messages[kind](), chance, depth=1).SerializeToString() for kind in kinds]


def _validate_and_read(machine: StateMachine, kind: int, payload: bytes) -> None:
    if kind in _CHECKS:
        message, check = _CHECKS[kind]
        with suppress(DecodeError, validate.InvalidRequest, Refused):
            check(request := message.FromString(payload))
            if message is RangeRequest:
                machine.range(request)
            elif message is TxnRequest and is_read_only(request):
                machine.read_txn(request)


def check(parts: list[bytes]) -> None:
    single, entries = StateMachine(MemoryStore()), list[tuple[int, int, list[Group]]]()
    for number, part in enumerate(parts):
        kind, payload = part[0], part[1:]
        _validate_and_read(single, kind, payload)
        groups = [Group(1, 1, ((1, kind, payload),))]
        if kind == _BATCH and payload:
            with suppress(MalformedBatch):
                groups = decode_batch(payload)
                assert encode_batch(groups) == payload
        entries.append((len(entries) + 1, 1, groups))
        single.apply(*entries[-1])
        single.sweep(2)
        if number == len(parts) // 2:
            single = StateMachine(single.store)
    if entries:
        at_once = StateMachine(MemoryStore())
        at_once.apply_many(entries)
        assert list(StateMachine(single.store).dump()) == list(at_once.dump()), "the replicas differ"
