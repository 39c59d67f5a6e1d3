"""Logs who has changed users, roles or members, who has taken a backup, and who was turned away.

Only a caller who has passed the check for root causes a line for each call. Anybody can cause a refusal, so those are
logged at a bounded rate.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Final

import structlog
from google.protobuf.message import DecodeError, Message

from raftkv._pb import auth_pb2, cluster_pb2, maintenance_pb2
from raftkv.server.logs.repeated import RateLimitedLog

TEXT_LENGTH_MAX: Final = 1024
AUDITED: Final[dict[str, tuple[type[Message], dict[str, str]]]] = {
    "AuthEnable": (auth_pb2.AuthEnableRequest, {}),
    "AuthDisable": (auth_pb2.AuthDisableRequest, {}),
    "UserAdd": (auth_pb2.AuthUserAddRequest, {"name": "subject"}),
    "UserDelete": (auth_pb2.AuthUserDeleteRequest, {"name": "subject"}),
    "UserChangePassword": (auth_pb2.AuthUserChangePasswordRequest, {"name": "subject"}),
    "UserGrantRole": (auth_pb2.AuthUserGrantRoleRequest, {"user": "subject", "role": "role"}),
    "UserRevokeRole": (auth_pb2.AuthUserRevokeRoleRequest, {"name": "subject", "role": "role"}),
    "RoleAdd": (auth_pb2.AuthRoleAddRequest, {"name": "role"}),
    "RoleDelete": (auth_pb2.AuthRoleDeleteRequest, {"role": "role"}),
    "RoleGrantPermission": (auth_pb2.AuthRoleGrantPermissionRequest, {"name": "role", "perm": "permission"}),
    "RoleRevokePermission": (
        auth_pb2.AuthRoleRevokePermissionRequest,
        {"role": "role", "key": "key", "range_end": "range_end"},
    ),
    "MemberAdd": (cluster_pb2.MemberAddRequest, {"name": "subject", "peerURLs": "peer_urls"}),
    "MemberUpdate": (cluster_pb2.MemberUpdateRequest, {"ID": "target", "peerURLs": "peer_urls"}),
    "MemberRemove": (cluster_pb2.MemberRemoveRequest, {"ID": "target"}),
    "MemberPromote": (cluster_pb2.MemberPromoteRequest, {"ID": "target"}),
    "MemberReplace": (cluster_pb2.MemberReplaceRequest, {"ID": "target"}),
    "Snapshot": (maintenance_pb2.SnapshotRequest, {}),
}
"""By method: the type of its request, and the only fields that may be logged, with their names in the log."""
DENIALS: Final = frozenset(("PERMISSION_DENIED", "INVALID_AUTH_TOKEN", "USER_NAME_EMPTY"))


def log_audit(method: str, request: bytes, *, user: str, address: str, result: str) -> None:
    """Log a call of one of `AUDITED`."""
    fields = dict(_fields_of(method, request))
    structlog.get_logger().info("audit", method=method, user=printable(user), address=address, **fields, result=result)


class Refusals:
    """Counts and logs the failed logins and denied calls of one node."""

    def __init__(self) -> None:
        # A correct client's token expires too, so a missing or invalid one is no warning.
        levels = {"login_failed": logging.WARNING, "call_denied": logging.WARNING, "login_needed": logging.INFO}
        self.counts = dict.fromkeys(levels, 0)
        self._logs = {
            event: RateLimitedLog(structlog.get_logger(), event, distinct_by=("user", "method", "reason"), level=level)
            for event, level in levels.items()
        }

    def add(self, method: str, reason: str, *, user: str, address: str) -> None:
        """Record a failed login, or a call that has ended with one of `DENIALS`."""
        if method == "Authenticate":
            event = "login_failed"
        else:
            event = "call_denied" if reason == "PERMISSION_DENIED" else "login_needed"
        self.counts[event] += 1
        self._logs[event].add(method=method, user=printable(user), address=address, reason=reason)


def printable(text: str | bytes) -> str:
    """Shorten a client's text, and escape whatever could end a line or control a terminal."""
    cut = text[:TEXT_LENGTH_MAX]
    decoded = cut if isinstance(cut, str) else cut.decode(errors="backslashreplace")
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in decoded)


def _fields_of(method: str, raw: bytes) -> Iterator[tuple[str, str]]:
    request_type, names = AUDITED[method]
    try:
        request = request_type.FromString(raw)
    except DecodeError:
        return
    for field, name in names.items():
        value = getattr(request, field)
        if field == "perm":
            kinds = {number: kind for kind, number in auth_pb2.Permission.Type.items()}
            yield name, kinds.get(value.permType, "invalid")
            yield "key", printable(value.key)
            yield "range_end", printable(value.range_end)
        elif field == "peerURLs":
            yield name, printable(",".join(url.rpartition("@")[2] for url in value))  # without a password
        else:
            yield name, f"{value:x}" if field == "ID" else printable(value)
