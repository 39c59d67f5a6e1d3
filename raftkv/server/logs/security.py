"""Logs who has changed users, roles or members, who has taken a backup, and whose login or call was rejected.

A call gets a log line of its own only if the caller has passed the check for root permissions. Anybody can cause a
rejection, so rejections are logged at a bounded rate.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from functools import partial
from typing import Final

import structlog
from google.protobuf.message import DecodeError, Message

from raftkv._pb import auth_pb2, cluster_pb2, kv_pb2, maintenance_pb2
from raftkv.rpc.methods import Context
from raftkv.rpc.probes import HEALTH_KEY, PROBE_HEADER, PROBED_METHODS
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
"""The methods whose calls are audited. Each maps to its request type and to {request field: name in the log}. No other
field of a request may be logged.
"""
DENIALS: Final = frozenset(("PERMISSION_DENIED", "INVALID_AUTH_TOKEN", "USER_NAME_EMPTY"))
COMBINATIONS_MAX: Final = 1024
"""The maximum number of (user, method, reason) combinations that are tracked and logged at the same time for each kind
of rejection, such as `login_failed`. A single user cannot produce this many.
"""
_HEALTH_READ: Final = kv_pb2.RangeRequest(key=HEALTH_KEY).SerializeToString()


def log_audit(method: str, request: bytes, *, user: str, address: str, result: str) -> None:
    """Write the audit log line for a call of a method that is listed in `AUDITED`."""
    fields = dict(_fields_of(method, request))
    structlog.get_logger().info("audit", method=method, user=printable(user), address=address, **fields, result=result)


class Refusals:
    """Counts and logs the failed logins and denied calls of one node."""

    def __init__(self) -> None:
        # A missing or invalid token (`login_needed`) is logged only at info level, because the tokens of correct
        # clients expire too.
        levels = {"login_failed": logging.WARNING, "call_denied": logging.WARNING, "login_needed": logging.INFO}
        self.counts = dict.fromkeys(levels, 0)
        self._logs = {event: _RefusalLog(event, level) for event, level in levels.items()}

    def add(self, method: str, reason: str, *, user: str, address: str) -> None:
        """Count and log a failed login, or a call that has failed with one of the errors in `DENIALS`."""
        if method == "Authenticate":
            event = "login_failed"
        else:
            event = "call_denied" if reason == "PERMISSION_DENIED" else "login_needed"
        self.counts[event] += 1
        self._logs[event].add(method=method, user=printable(user), address=address, reason=reason)


class _RefusalLog:
    """Logs one kind of rejection, such as `login_failed`.

    Each combination of user, method and reason is rate-limited separately, so that a noisy client cannot hide the
    rejections of another client.

    Beyond `COMBINATIONS_MAX` combinations, the node logs `refusals_left_out`, whose `count` says how many calls got no
    line. The metric `raftkv_auth_failures_total` includes those calls too.
    """

    def __init__(self, event: str, level: int) -> None:
        self._event = event
        self._create_log = partial(RateLimitedLog, structlog.get_logger(), distinct_by=(), level=level)
        self._logs: dict[tuple[str, str, str], RateLimitedLog] = {}
        self._left_out = self._create_log("refusals_left_out")

    def add(self, *, method: str, user: str, address: str, reason: str) -> None:
        combination = user, method, reason
        if combination not in self._logs:
            if len(self._logs) >= COMBINATIONS_MAX:
                self._left_out.add(kind=self._event)
                return
            self._logs[combination] = self._create_log(self._event, on_quiet=partial(self._logs.pop, combination))
        self._logs[combination].add(method=method, user=user, address=address, reason=reason)


def is_denied_probe(method: str, reason: str, request: bytes | None, context: Context) -> bool:
    """Return whether a denied call is a normal part of a health check or of `raftkv doctor`, and need not be logged.

    See `raftkv.rpc.probes`.
    """
    # An invalid token is always logged. Otherwise an attacker could use probes to try tokens unnoticed.
    if reason == "INVALID_AUTH_TOKEN":
        return False
    if method == "Range":
        return request == _HEALTH_READ
    return method in PROBED_METHODS and bool(context.header(PROBE_HEADER))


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
            # Leave out the part of each URL before "@", which may hold a password.
            yield name, printable(",".join(url.rpartition("@")[2] for url in value))
        else:
            yield name, f"{value:x}" if field == "ID" else printable(value)
