"""The reference model of the key space, extended by users, prefix quotas and the NOSPACE alarm.

The simulation applies each committed command to this model, and compares the nodes' answers with the model's. The model
consists of plain dictionaries, and runs none of the state machine's code. Its base class `Model` has the keys, leases
and sessions.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from raftkv._pb.auth_pb2 import Permission
from raftkv._pb.kv_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from raftkv._pb.maintenance_pb2 import NOSPACE, AlarmRequest
from raftkv._pb.quota_pb2 import PrefixQuota, QuotaDeleteRequest, QuotaDeleteResponse, QuotaSetRequest
from raftkv._pb.state_pb2 import AuthChange, LeaseCheckpoints, LeaseExpire, SessionExpire, SessionOpen
from raftkv.state.commands import CommandKind
from raftkv.state.records import prefix_quotas
from raftkv.state.results import RefusalCode
from tests.unit.state.driver import SessionCall
from tests.unit.state.model import CALLS, Item, Model, Refuse

COMMANDS = CALLS | {
    CommandKind.ALARM: AlarmRequest,
    CommandKind.LEASE_EXPIRE: LeaseExpire,
    CommandKind.LEASE_CHECKPOINT: LeaseCheckpoints,
    CommandKind.SESSION_OPEN: SessionOpen,
    CommandKind.SESSION_EXPIRE: SessionExpire,
    CommandKind.AUTH_CHANGE: AuthChange,
    CommandKind.QUOTA_SET: QuotaSetRequest,
    CommandKind.QUOTA_DELETE: QuotaDeleteRequest,
}
Login = tuple[int, int] | None
"""A user's id, and the auth revision at the login."""
NODE: Login = (0, 0)
"""The login of a command that a node has proposed by itself, which needs no permission."""


class User(NamedTuple):
    id: int
    password_revision: int
    roles: frozenset[str] = frozenset()


def operations(request: Any) -> Iterator[Any]:
    """Yield the compares, reads and writes in both branches of a request."""
    if isinstance(request, TxnRequest):
        yield from request.compare
        for op in (*request.success, *request.failure):
            yield from operations(getattr(op, op.WhichOneof("request")))
    else:
        yield request


def usage(items: dict[bytes, Item], prefix: bytes, below: bytes = b"\xff") -> tuple[int, int]:
    """Return the number of keys with `prefix` that sort before `below`, and the bytes of these keys and values."""
    sizes = [len(key) + len(item.value) for key, item in items.items() if key.startswith(prefix) and key < below]
    return len(sizes), sum(sizes)


@dataclass
class NodeModel(Model):
    """The state that every node must have after the same log entries."""

    auth_revision: int = 1
    enabled_at: int = 0
    """The auth revision at which authentication was enabled, or 0 while it is off."""
    users: dict[str, User] = field(default_factory=dict)
    roles: set[str] = field(default_factory=set)
    permissions: dict[tuple[str, bytes, bytes], int] = field(default_factory=dict)
    """The type of each permission, by role, key and range end."""
    limits: dict[bytes, tuple[int, int]] = field(default_factory=dict)
    """The most keys and bytes of each prefix with a quota. 0 means no limit."""
    uncounted: dict[bytes, bytes] = field(default_factory=dict)
    """For each new quota, the first key that is not counted yet."""
    alarms: set[int] = field(default_factory=set)
    """The members that have raised NOSPACE."""
    owners: dict[int, int] = field(default_factory=dict)
    """The id of the user who owns each session."""

    def frozen(self) -> NodeModel:
        """Return a copy that later commands do not change. It shares the history of the keys, which only grows."""
        clone = copy.copy(self)
        for name in ("items", "leases", "users", "permissions", "limits", "uncounted", "alarms"):
            setattr(clone, name, getattr(self, name).copy())
        return clone

    def execute(self, login: Login, request: Any) -> Any:
        """Apply a command. Return its response, if it has one of interest, or the code of its refusal."""
        if isinstance(request, SessionCall | SessionOpen | SessionExpire):
            return self._use_session(login, request)
        is_by_node = isinstance(request, CompactionRequest | AlarmRequest | LeaseExpire | LeaseCheckpoints)
        if code := self.denial(login or (NODE if is_by_node else None), request):
            return code
        if self.alarms and any(isinstance(op, PutRequest | LeaseGrantRequest) for op in operations(request)):
            return RefusalCode.NO_SPACE
        match request:
            case AuthChange():
                return self._change_auth(request)
            case AlarmRequest(action=AlarmRequest.ACTIVATE):
                assert request.alarm == NOSPACE, f"S1: the alarm {request}"
                return self.alarms.add(request.memberID)
            case AlarmRequest():
                return self.alarms.clear()
            case QuotaSetRequest(prefix=prefix):
                if prefix not in self.limits:
                    self.uncounted[prefix] = prefix
                return self.limits.update({prefix: (request.max_keys, request.max_bytes)})
            case QuotaDeleteRequest(prefix=prefix):
                self.uncounted.pop(prefix, None)
                return QuotaDeleteResponse(deleted=self.limits.pop(prefix, None) is not None)
        # Apply the request, and undo it if it has raised a prefix's usage beyond a limit.
        quotas = self.quotas()
        before = dict(self.items)
        revision = self.revision
        event_count = len(self.events)
        response = self.call(request)
        for quota in quotas:
            old_keys, old_bytes = usage(before, quota.prefix)
            keys, size = usage(self.items, quota.prefix)
            if (keys > old_keys and 0 < quota.max_keys < quota.used_keys + keys - old_keys) or (
                size > old_bytes and 0 < quota.max_bytes < quota.used_bytes + size - old_bytes
            ):
                self.items = before
                self.revision = revision
                del self.events[event_count:]
                # Clients get the same error for both limits.
                return RefusalCode.KEYS_QUOTA
        return response

    def _use_session(self, login: Login, request: SessionCall | SessionOpen | SessionExpire) -> Any:
        """Open, expire or use a session. While authentication is on, a session belongs to its first user."""
        if not getattr(request, "proposer_term", 0) and (code := self.denial(login, LeaseGrantRequest())):
            # Like the grant of a lease, a session needs only a valid login.
            return code

        def claim(session: int) -> bool:
            return not (self.enabled_at and login) or self.owners.setdefault(session, login[0]) == login[0]

        if isinstance(request, SessionOpen):
            claim((opened := self.session_open()).session)
            return opened
        if isinstance(request, SessionExpire):
            own = filter(claim, request.sessions)
            return self.session_expire(SessionExpire(proposer_term=request.proposer_term, sessions=own))
        if not claim(request.session):
            return RefusalCode.SESSION_EXPIRED
        return self.session_call(request, lambda command: self.execute(login, command))

    def read(self, login: Login, request: RangeRequest | TxnRequest) -> Any:
        """Return the response to a read, or the code of its refusal."""
        return self.denial(login, request) or self.call(request)

    def end_entry(self) -> None:
        """Count some more keys of one new quota, as the state machine does after each log entry."""
        if self.uncounted:
            prefix = min(self.uncounted)
            first = self.uncounted.pop(prefix)
            keys = sorted(key for key in self.items if key.startswith(prefix) and key >= first)
            if len(keys) > prefix_quotas.STEP_KEYS:
                self.uncounted[prefix] = keys[prefix_quotas.STEP_KEYS]

    def quotas(self) -> list[PrefixQuota]:
        """Return each quota with the usage that has been counted so far."""
        quotas = []
        for prefix, (max_keys, max_bytes) in sorted(self.limits.items()):
            keys, size = usage(self.items, prefix, self.uncounted.get(prefix, b"\xff"))
            quotas.append(
                PrefixQuota(prefix=prefix, max_keys=max_keys, max_bytes=max_bytes, used_keys=keys, used_bytes=size)
            )
        return quotas

    def oldest(self, name: bytes, revision: int) -> Any:
        """Return the key and value at the head of a lock's queue, or None."""
        items = self.past[revision]
        queue = [(item.create_revision, key) for key, item in items.items() if key.startswith(name + b"/")]
        return items[min(queue)[1]].message(min(queue)[1]) if queue else None

    def denial(self, login: Login, request: Any) -> RefusalCode | None:
        """Return the code with which authentication refuses a request, or None if the request is allowed."""
        if not self.enabled_at or login == NODE:
            return None
        if login is None:
            return RefusalCode.USER_NAME_EMPTY
        user = next((user for user in self.users.values() if user.id == login[0]), None)
        if user is None or login[1] < max(user.password_revision, self.enabled_at):
            return RefusalCode.INVALID_AUTH_TOKEN
        guards = [RangeRequest(key=guard.key) for guard in getattr(request, "guards", ())]
        if "root" in user.roles or all(self._allows(user, op) for op in (*guards, *operations(request))):
            return None
        return RefusalCode.PERMISSION_DENIED

    def _allows(self, user: User, op: Any) -> bool:
        """Return whether the user's roles allow one comparison, read, write or lease request."""

        def covers(kind: int, key: bytes, end: bytes = b"") -> bool:
            """Return whether the user's permissions of this kind together cover the range without a gap."""
            stop = b"\xff" if end == b"\0" else end or key + b"\0"
            for (role, first, last), granted in sorted(self.permissions.items(), key=lambda pair: pair[0][1]):
                if role in user.roles and granted in (kind, Permission.READWRITE) and first <= key:
                    key = max(key, last or first + b"\0")
            return key >= stop

        def owns(lease: int) -> bool:
            """Return whether the user may write every key of the lease."""
            return all(covers(Permission.WRITE, key) for key, item in self.items.items() if item.lease == lease)

        match op:
            case PutRequest() | DeleteRangeRequest():
                span = (op.key, getattr(op, "range_end", b""))
                may_attach = not getattr(op, "lease", 0) or owns(op.lease)
                return (
                    covers(Permission.WRITE, *span)
                    and may_attach
                    and (not op.prev_kv or covers(Permission.READ, *span))
                )
            case LeaseRevokeRequest():
                return owns(op.ID)
            case LeaseGrantRequest():
                return True
        return hasattr(op, "range_end") and covers(Permission.READ, op.key, op.range_end)

    def _change_auth(self, change: AuthChange) -> RefusalCode | None:
        """Change users or roles, and advance the auth revision if that succeeds. Otherwise return the refusal."""
        kind = change.WhichOneof("change")
        revision = self.auth_revision + 1
        if kind == ("enable" if self.enabled_at else "disable"):
            return None
        try:
            self._make_change(kind, getattr(change, kind), revision)
        except Refuse as refuse:
            return refuse.code
        self.auth_revision = revision
        return None

    def _make_change(self, kind: str, request: Any, revision: int) -> None:
        def require(condition: bool, code: RefusalCode) -> None:
            if not condition:
                raise Refuse(code)

        if kind.startswith("user"):
            name = request.user if kind == "user_grant_role" else request.name
            user = self.users.get(name)
            require(
                (user is None) == (kind == "user_add"), RefusalCode.USER_EXISTS if user else RefusalCode.USER_NOT_FOUND
            )
        match kind:
            case "enable" | "disable":
                self.enabled_at = revision if kind == "enable" else 0
            case "user_add":
                self.users[name] = User(revision, revision)
            case "user_delete":
                del self.users[name]
            case "user_change_password":
                self.users[name] = user._replace(password_revision=revision)
            case "user_grant_role":
                self.users[name] = user._replace(roles=user.roles | {request.role})
            case "user_revoke_role":
                require(request.role in user.roles, RefusalCode.ROLE_NOT_GRANTED)
                self.users[name] = user._replace(roles=user.roles - {request.role})
            case "role_add":
                require(request.name not in self.roles, RefusalCode.ROLE_EXISTS)
                self.roles.add(request.name)
            case "role_grant_permission":
                self.permissions[request.name, request.perm.key, request.perm.range_end] = request.perm.permType
            case "role_revoke_permission":
                granted = self.permissions.pop((request.role, request.key, request.range_end), None)
                require(granted is not None, RefusalCode.PERMISSION_NOT_GRANTED)
