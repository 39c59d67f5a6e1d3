"""Builds real commands that grant rights or act as a user. No password is checked and no token is issued."""

from __future__ import annotations

from typing import Any

from raftkv._pb.kv_pb2 import PutRequest
from raftkv._pb.state_pb2 import AuthChange
from raftkv.state.commands import CommandKind
from raftkv.state.records.auth import IDENTITY, NODE_IDENTITY
from tests.unit.state.driver import AsUser, Driver, SessionCall


def change(**fields: Any) -> AsUser:
    """Return a change of users or roles, with the node's own identity, which has all rights."""
    return AsUser(NODE_IDENTITY, AuthChange(**fields))


def grant(role: str, key: bytes, range_end: bytes, kind: str = "READWRITE") -> AsUser:
    """Return a command that gives a role a permission on a range."""
    return change(role_grant_permission={"name": role, "perm": {"key": key, "range_end": range_end, "permType": kind}})


def log_in(kv: Driver, name: str) -> bytes:
    """Return the identity that a login would give the user now: the user's id and the current auth revision."""
    return IDENTITY.pack(kv.machine.auth.users[name].id, kv.machine.auth.revision)


def put_in(session: int, seq: int, key: bytes) -> SessionCall:
    """Return a put of `key` as call number `seq` of a session."""
    return SessionCall(session, seq, CommandKind.PUT, PutRequest(key=key, value=b"v").SerializeToString())
