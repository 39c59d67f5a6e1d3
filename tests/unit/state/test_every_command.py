"""Every kind of command gives its recorded result, hash and stored bytes, under every alarm and for every caller.

Replicas of different versions apply the same log, so a recorded line must never change. The file `every_command.txt`
holds the results of version 0.10.0. For each sample command, it has one line for each group of alarms under which the
command fares alike, and that line names the result for each of `CALLERS`, in order. A digest covers the rest: the whole
results, the rolling hashes and the contents of the store. Each command is applied twice, as when a client retries it.

A new kind of command needs samples here. Record them with `python -m tests.unit.state.test_every_command`, and check
that the diff only adds lines. The state machine is real, and its store is in memory.
"""

import functools
import hashlib
from pathlib import Path

import pytest

from raftkv._pb.kv_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from raftkv._pb.maintenance_pb2 import CORRUPT, LOST_WRITES, NOSPACE, AlarmRequest
from raftkv._pb.quota_pb2 import QuotaDeleteRequest, QuotaSetRequest
from raftkv._pb.state_pb2 import (
    AuthChange,
    ClusterStart,
    LeaseCheckpoints,
    LeaseExpire,
    MemberAttributes,
    SessionExpire,
    SessionOpen,
)
from raftkv.state.apply.table import ROWS
from raftkv.state.commands import CommandKind, Group, encode_as_user, encode_session_call
from raftkv.state.machine import StateMachine
from raftkv.state.records.alarms import REPLICA_DIFFERS
from raftkv.state.records.auth import IDENTITY, NODE_IDENTITY
from raftkv.state.results import Refusal
from tests.unit.state.driver import KINDS, AsUser, Driver, op
from tests.unit.state.rights import change, grant, log_in

RECORDING = Path(__file__).with_name("every_command.txt")
TERM = 1
LEASE = 7
"""This lease exists, and has the key `app/leased`."""
# A session's id holds the index of the log entry that has opened it, and the first entry opens this one.
SESSION = 1 << 20
GARBAGE = b"\xff"
"""These bytes are neither a protobuf message nor the header of a wrapper."""


def activate(alarm, **fields):
    return AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=2, alarm=alarm, **fields)


DIVERGED = AlarmRequest(action=REPLICA_DIFFERS, memberID=2, alarm=CORRUPT)
LOST = activate(LOST_WRITES, lost_writes={"directory": "data/set-aside-1"})
ALARMS = {
    "none": [],
    "LOST_WRITES": [LOST],
    "diverged": [DIVERGED],
    "NOSPACE": [activate(NOSPACE)],
    "CORRUPT": [activate(CORRUPT)],
    "all": [LOST, DIVERGED, activate(NOSPACE), activate(CORRUPT)],
}

CALLERS = ("auth-off", "anonymous", "node", "root", "writer", "reader", "deleted")
"""Authentication is on for all but the first. `writer` may read and write `app/`, and `reader` may only read it."""


def encoded(request):
    return KINDS[type(request)], request.SerializeToString()


def txn(*requests):
    return TxnRequest(success=map(op, requests))


PUT = PutRequest(key=b"app/new", value=b"v")
DELETE = DeleteRangeRequest(key=b"app/old")
ORDINARY = {
    CommandKind.PUT: PUT.SerializeToString(),
    CommandKind.DELETE_RANGE: DELETE.SerializeToString(),
    CommandKind.TXN: txn(PUT).SerializeToString(),
    CommandKind.COMPACT: CompactionRequest(revision=2).SerializeToString(),
    CommandKind.ALARM: AlarmRequest(action=AlarmRequest.DEACTIVATE, all_types=True).SerializeToString(),
    CommandKind.REVISION_JUMP: b"",
    CommandKind.CLUSTER_START: ClusterStart(id=1 << 63 | 5, clock_us=18 * 10**14, bump=10**9).SerializeToString(),
    CommandKind.LEASE_GRANT: LeaseGrantRequest(ID=8, TTL=60).SerializeToString(),
    CommandKind.LEASE_REVOKE: LeaseRevokeRequest(ID=LEASE).SerializeToString(),
    CommandKind.LEASE_EXPIRE: LeaseExpire(proposer_term=TERM, ids=[LEASE]).SerializeToString(),
    CommandKind.LEASE_CHECKPOINT: LeaseCheckpoints(
        proposer_term=TERM, leases=[{"id": LEASE, "remaining_ms": 5000}]
    ).SerializeToString(),
    CommandKind.SESSION_OPEN: SessionOpen(ttl_ms=20_000).SerializeToString(),
    CommandKind.SESSION_EXPIRE: SessionExpire(proposer_term=TERM, sessions=[SESSION]).SerializeToString(),
    CommandKind.SESSION_CALL: encode_session_call(SESSION, 9, 0, *encoded(PUT)),
    CommandKind.AS_USER: encode_as_user(NODE_IDENTITY, *encoded(PUT)),
    CommandKind.AUTH_CHANGE: AuthChange(role_add={"name": "new"}).SerializeToString(),
    CommandKind.MEMBER_ATTR: MemberAttributes(id=3, name="n3").SerializeToString(),
    CommandKind.MEMBER_GONE: MemberAttributes(id=2).SerializeToString(),
    CommandKind.QUOTA_SET: QuotaSetRequest(prefix=b"other/", max_keys=5).SerializeToString(),
    CommandKind.QUOTA_DELETE: QuotaDeleteRequest(prefix=b"app/").SerializeToString(),
    CommandKind.QUOTA_COUNT: b"",
}
"""A valid payload for each kind of command."""

UNUSUAL = {
    "PUT with the previous value": encoded(PutRequest(key=b"app/old", value=b"v", prev_kv=True)),
    "PUT on a lease": encoded(PutRequest(key=b"app/new", lease=LEASE)),
    "PUT on a missing lease": encoded(PutRequest(key=b"app/new", lease=404)),
    "PUT beyond the quota": encoded(PutRequest(key=b"app/new", value=bytes(2000))),
    "DELETE_RANGE with a large result": encoded(DeleteRangeRequest(key=b"large", prev_kv=True)),
    "TXN that only reads": encoded(txn(RangeRequest(key=b"app/", range_end=b"app0"))),
    "TXN that only deletes": encoded(txn(DELETE)),
    "TXN with a nested put on a lease": encoded(txn(txn(PutRequest(key=b"app/new", lease=LEASE)))),
    "COMPACT in the future": encoded(CompactionRequest(revision=1000)),
    "COMPACT in the past": encoded(CompactionRequest(revision=-1)),
    "ALARM that lists": encoded(AlarmRequest(action=AlarmRequest.GET)),
    "ALARM that raises NOSPACE": encoded(activate(NOSPACE, for_disks=True)),
    "ALARM that raises CORRUPT": encoded(activate(CORRUPT)),
    "ALARM for a diverged replica": encoded(DIVERGED),
    "ALARM for lost writes": encoded(LOST),
    "ALARM that clears only etcd's types": encoded(AlarmRequest(action=AlarmRequest.DEACTIVATE)),
    "LEASE_GRANT of an existing lease": encoded(LeaseGrantRequest(ID=LEASE, TTL=60)),
    "LEASE_REVOKE of a missing lease": encoded(LeaseRevokeRequest(ID=404)),
    "LEASE_EXPIRE from another term": encoded(LeaseExpire(proposer_term=TERM + 1, ids=[LEASE])),
    "LEASE_CHECKPOINT from another term": encoded(LeaseCheckpoints(proposer_term=TERM + 1)),
    "SESSION_EXPIRE from a client": encoded(SessionExpire(sessions=[SESSION])),
    "SESSION_EXPIRE from another term": encoded(SessionExpire(proposer_term=TERM + 1, sessions=[SESSION])),
    "SESSION_CALL in a missing session": (CommandKind.SESSION_CALL, encode_session_call(404, 1, 0, *encoded(PUT))),
    "AUTH_CHANGE that is refused": encoded(AuthChange(user_delete={"name": "nobody"})),
    "MEMBER_ATTR without an id": encoded(MemberAttributes(name="n3")),
    "QUOTA_DELETE of a missing quota": encoded(QuotaDeleteRequest(prefix=b"other/")),
    # The number 18 was in use before the first release, and no kind has ever had 0 or 255.
    "kind 0": (0, b""),
    "kind 18": (18, PUT.SerializeToString()),
    "kind 255": (255, GARBAGE),
}


def all_samples():
    """Return the kind and the payload of each sample by name. Each sample occurs alone, and as a call in a session."""
    samples = {}
    for kind, payload in ORDINARY.items():
        samples[kind.name] = (kind, payload)
        samples[f"{kind.name} with garbage"] = (kind, GARBAGE)
    samples |= UNUSUAL
    in_sessions = {
        f"{name}, in a session": (CommandKind.SESSION_CALL, encode_session_call(SESSION, 2, 2, kind, payload))
        for name, (kind, payload) in samples.items()
    }
    return dict(sorted((samples | in_sessions).items()))


SAMPLES = all_samples()


@functools.cache
def prepared(alarm, has_auth, has_quota):
    """Return a driver with keys, a lease, a session and a member, and with what the arguments name."""
    kv = Driver()
    assert kv.call(SessionOpen()).session == SESSION
    kv.apply(LeaseGrantRequest(ID=LEASE, TTL=60), MemberAttributes(id=2, name="n2"))
    kv.put(b"app/old", b"old")
    kv.put(b"app/leased", lease=LEASE)
    # A result with this value is too large to be built at once.
    kv.put(b"large", bytes(70_000))
    if has_quota:
        kv.call(QuotaSetRequest(prefix=b"app/", max_bytes=1000))
    if has_auth:
        for name in ("root", "writer", "reader"):
            kv.apply(change(user_add={"name": name, "password_hash": b"hash"}), change(role_add={"name": name}))
            kv.apply(change(user_grant_role={"user": name, "role": name}))
        kv.apply(grant("writer", b"app/", b"app0"), grant("reader", b"app/", b"app0", "READ"), change(enable={}))
    kv.apply(*(AsUser(NODE_IDENTITY, request) for request in ALARMS[alarm]))
    return kv


def sent_by(caller, kv, kind, payload):
    """Return the kind and the payload of a command, wrapped as a node wraps it for this caller."""
    match caller:
        case "auth-off" | "anonymous":
            return kind, payload
        case "node":
            identity = NODE_IDENTITY
        case "deleted":
            identity = IDENTITY.pack(404, kv.machine.auth.revision)
        case _:
            identity = log_in(kv, caller)
    return CommandKind.AS_USER, encode_as_user(identity, kind, payload)


def describe(result):
    """Return all fields of a result, in a form that does not depend on the version of protobuf."""
    message = getattr(result, "response", result)
    return message.SerializeToString(deterministic=True) if hasattr(message, "DESCRIPTOR") else repr(result).encode()


def apply_twice(name, alarm, caller, digest):
    """Apply a sample twice to a fresh copy of the state, add the effects to `digest`, and name the first result."""
    # Without a quota, the first user, role or quota raises the format of the state. No node wraps a jump, and with a
    # quota, 0.10.0 would visit each revision that such a jump skips.
    is_wrapped_jump = name.startswith("REVISION_JUMP") and caller not in ("auth-off", "anonymous")
    has_quota = not (name.startswith(("AUTH_CHANGE", "QUOTA_SET")) or is_wrapped_jump)
    kv = prepared(alarm, has_auth=caller != "auth-off", has_quota=has_quota)
    machine = StateMachine(kv.store.copy())
    # This call loads the session into memory, which the fast path for puts needs.
    first_call = encode_session_call(SESSION, 1, 1, *encoded(LeaseRevokeRequest(ID=404)))
    command = sent_by(caller, kv, *SAMPLES[name])
    commands = (
        (0, CommandKind.AS_USER, encode_as_user(NODE_IDENTITY, CommandKind.SESSION_CALL, first_call)),
        (1, *command),
        (2, *command),
    )
    [[_, result, repeated]] = machine.apply(machine.applied_index + 1, TERM, [Group(1, 1, commands)])
    digest.update(describe(result) + describe(repeated) + machine.rolling_hash.to_bytes(32, "big"))
    for key, value in machine.store.iterate(b"", None):
        digest.update(key + value)
    return result.code.name if isinstance(result, Refusal) else type(result).__name__


def transcript(name):
    """Return the paragraph of the recording that today's code gives for a sample."""
    digest = hashlib.sha256()
    alarms_by_results = {}
    for alarm in ALARMS:
        results = " ".join(apply_twice(name, alarm, caller, digest) for caller in CALLERS)
        alarms_by_results.setdefault(results, []).append(alarm)
    lines = [f"  {', '.join(alarms)}: {results}" for results, alarms in alarms_by_results.items()]
    return "\n".join([name, *lines, f"  digest {digest.hexdigest()[:16]}"])


def test_every_kind_of_command_has_a_row():
    assert set(ROWS) == set(CommandKind)


def test_every_kind_of_command_has_a_sample():
    assert set(ORDINARY) == set(CommandKind)


@pytest.mark.parametrize("kind", sorted({name.split()[0].rstrip(",") for name in SAMPLES}))
def test_a_command_has_its_recorded_results_and_hashes(kind):
    recorded = {paragraph.partition("\n")[0]: paragraph for paragraph in RECORDING.read_text().strip().split("\n\n")}
    for name in SAMPLES:
        if name.startswith(kind):
            assert transcript(name) == recorded.get(name)


if __name__ == "__main__":
    RECORDING.write_text("\n\n".join(map(transcript, SAMPLES)) + "\n")
