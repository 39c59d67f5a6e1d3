"""Generates random transactions near the boundary of the fast path, and a state with users that restrict them.

A *simple* transaction compares and writes a few single keys. The state machine has a fast path for those.
"""

from __future__ import annotations

from raftkv._pb.kv_pb2 import Compare, DeleteRangeRequest, Guard, PutRequest, RangeRequest, RequestOp, TxnRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest
from raftkv._pb.quota_pb2 import QuotaDeleteRequest, QuotaSetRequest
from raftkv._pb.state_pb2 import SessionOpen
from raftkv.state.commands import CommandFields, CommandKind, encode_as_user, encode_session_call
from raftkv.state.records.auth import IDENTITY, NODE_IDENTITY
from tests.unit.state.driver import AsUser, Driver, command, op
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


def restricted() -> Driver:
    """Return a driver with authentication on, two leases, one session without an owner and three with owners.

    Each user has the role of the same name. `all` may use every key from `a` on. `d` may use `d/` and read `k`. `x` may
    use `d/x/`, write `d/y/1` and read `d/a`.
    """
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
