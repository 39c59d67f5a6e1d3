"""Defines the simulated session, lease and lock requests, and encodes them as log commands.

The fields `lease` and `session` hold ids. A lock's `token` is its fencing token, the create revision of its key.
"""

from __future__ import annotations

from dataclasses import dataclass

from raftkv._pb.kv_pb2 import (
    Compare,
    DeleteRangeRequest,
    Guard,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from raftkv._pb.state_pb2 import SessionExpire, SessionOpen
from raftkv.state.commands import CommandKind, encode_session_call


@dataclass(frozen=True, slots=True)
class SimPut:
    """Write a key.

    `guard` is an optional (lock key, fencing token) pair. If given, the write succeeds only if the lock key exists and
    its create revision equals the token.
    """

    key: bytes
    value: bytes
    guard: tuple[bytes, int] | None = None


@dataclass(frozen=True, slots=True)
class CreateLockKey:
    """Join the queue for a lock, by creating a key that is attached to a lease."""

    key: bytes
    value: bytes
    lease: int


@dataclass(frozen=True, slots=True)
class DeleteLockKey:
    """Release a lock: delete `key` if it was created at revision `token`."""

    key: bytes
    token: int


@dataclass(frozen=True, slots=True)
class GrantLease:
    """Create a lease."""

    lease: int
    ttl_ms: int
    never_renewed: bool = False


@dataclass(frozen=True, slots=True)
class RevokeLease:
    """Revoke a lease."""

    lease: int


Mutation = SimPut | CreateLockKey | DeleteLockKey | GrantLease | RevokeLease


@dataclass(frozen=True, slots=True)
class SessionCall:
    """One attempt of a *call*, which is a mutation that a client sends within its session.

    A *session* lets the cluster recognize retries. All attempts of a call have the same sequence number, `seq`. The
    cluster executes one attempt, and caches its answer for the other attempts.

    The client has received the answers to all calls numbered below `first_incomplete`, so the cluster can drop those
    answers from its cache.
    """

    session: int
    seq: int
    first_incomplete: int
    mutation: Mutation


@dataclass(frozen=True, slots=True)
class OpenSession:
    """Open a session."""

    ttl_ms: int


@dataclass(frozen=True, slots=True)
class CloseSession:
    """Close a session."""

    session: int


@dataclass(frozen=True, slots=True)
class KeepAlive:
    """Renew a lease. This is a request to the leader, not a command in the log."""

    lease: int


Request = SessionCall | OpenSession | CloseSession | KeepAlive


def encode(request: Request) -> tuple[CommandKind, bytes]:
    """Return the kind and the payload of the command for a request, which must not be a `KeepAlive`."""
    if isinstance(request, SessionCall):
        kind, payload = _encode_mutation(request.mutation)
        call = encode_session_call(request.session, request.seq, request.first_incomplete, kind, payload)
        return CommandKind.SESSION_CALL, call
    if isinstance(request, OpenSession):
        return CommandKind.SESSION_OPEN, SessionOpen(ttl_ms=request.ttl_ms).SerializeToString()
    assert isinstance(request, CloseSession), f"{request} is not a log command"
    return CommandKind.SESSION_EXPIRE, SessionExpire(sessions=[request.session]).SerializeToString()


def _encode_mutation(mutation: Mutation) -> tuple[CommandKind, bytes]:
    if isinstance(mutation, GrantLease):
        grant = LeaseGrantRequest(ID=mutation.lease, ttl_ms=mutation.ttl_ms, never_renewed=mutation.never_renewed)
        return CommandKind.LEASE_GRANT, grant.SerializeToString()
    if isinstance(mutation, RevokeLease):
        return CommandKind.LEASE_REVOKE, LeaseRevokeRequest(ID=mutation.lease).SerializeToString()
    if isinstance(mutation, SimPut):
        guards = []
        if mutation.guard:
            lock_key, token = mutation.guard
            guards.append(Guard(key=lock_key, token=token))
        return CommandKind.PUT, PutRequest(key=mutation.key, value=mutation.value, guards=guards).SerializeToString()
    if isinstance(mutation, CreateLockKey):
        create_revision = 0  # the key must not exist yet
        change = RequestOp(request_put=PutRequest(key=mutation.key, value=mutation.value, lease=mutation.lease))
    else:
        create_revision = mutation.token
        change = RequestOp(request_delete_range=DeleteRangeRequest(key=mutation.key))
    request = TxnRequest(
        compare=[
            Compare(key=mutation.key, target=Compare.CREATE, result=Compare.EQUAL, create_revision=create_revision)
        ],
        success=[change],
        failure=[RequestOp(request_range=RangeRequest(key=mutation.key))],
    )
    return CommandKind.TXN, request.SerializeToString()
