"""Calls that manage users, roles and permissions, and switch authentication on and off."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from raftkv._pb import auth_pb2
from raftkv.client import methods
from raftkv.client.calls.context import ClientContext
from raftkv.client.connections.credentials import check_text
from raftkv.client.connections.routing import Purpose
from raftkv.client.errors import ConfigError
from raftkv.client.keys import Text
from raftkv.client.options import DEFAULT, TimeoutArg

Access: TypeAlias = Literal["read", "write", "readwrite"]

PERMISSION_TYPES: Final[dict[Access, auth_pb2.Permission.Type.ValueType]] = {
    "read": auth_pb2.Permission.READ,
    "write": auth_pb2.Permission.WRITE,
    "readwrite": auth_pb2.Permission.READWRITE,
}
_ACCESS: Final = {number: access for access, number in PERMISSION_TYPES.items()}


@dataclass(frozen=True, slots=True)
class AuthStatus:
    """Whether a cluster checks who calls it."""

    enabled: bool
    revision: int
    """Grows with each change of users, roles or permissions."""


@dataclass(frozen=True, slots=True)
class User:
    """A user and the names of its roles."""

    name: str
    roles: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Permission:
    """What a role may do with the keys in `[key, end)`. Both are whole keys: no namespace is removed."""

    access: Access
    key: bytes
    end: bytes | None = None
    """None: only `key` itself. b"\\0": all keys from `key` on."""


@dataclass(frozen=True, slots=True)
class Role:
    """A role and its permissions."""

    name: str
    permissions: tuple[Permission, ...]


class Auth:
    """`client.auth`: the calls of etcd v3 `Auth`.

    While authentication is on, they need the role root. Other users may only read themselves and their own roles.

    All methods raise:
        ConfigError: a name or password is empty, or is not text.
        PermissionDenied: the client's user may not do this.
        InvalidRequest: the cluster has refused it. `code` is USER_EXISTS, USER_NOT_FOUND, ROLE_EXISTS, ROLE_NOT_FOUND,
            or what the method names.
        OutcomeUnknown: a change was sent and no answer arrived.
    """

    __slots__ = ("_context",)

    def __init__(self, context: ClientContext) -> None:
        self._context = context

    async def enable(self, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Switch authentication on. It needs a user root (ROOT_USER_MISSING) with the role root (ROOT_ROLE_MISSING)."""
        request = auth_pb2.AuthEnableRequest()
        await self._context.call(methods.AUTH_ENABLE, request, Purpose.WRITE, timeout)

    async def disable(self, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Switch authentication off. Users and roles stay."""
        request = auth_pb2.AuthDisableRequest()
        await self._context.call(methods.AUTH_DISABLE, request, Purpose.WRITE, timeout)

    async def status(self, *, timeout: TimeoutArg = DEFAULT) -> AuthStatus:
        """Whether authentication is on. etcd has this call since 3.5."""
        request = auth_pb2.AuthStatusRequest()
        response = await self._context.call(methods.AUTH_STATUS, request, Purpose.READ, timeout)
        return AuthStatus(response.enabled, response.authRevision)

    async def add_user(self, name: str, password: str | None, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Add a user without roles. With None as its password, only a client certificate can identify it."""
        check_text("name", name)
        if password is not None:
            check_text("password", password)
        options = auth_pb2.UserAddOptions(no_password=password is None)
        request = auth_pb2.AuthUserAddRequest(name=name, password=password or "", options=options)
        await self._context.call(methods.USER_ADD, request, Purpose.WRITE, timeout)

    async def user(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> User:
        """A user with its roles."""
        check_text("name", name)
        request = auth_pb2.AuthUserGetRequest(name=name)
        response = await self._context.call(methods.USER_GET, request, Purpose.READ, timeout)
        return User(name, tuple(response.roles))

    async def users(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[str, ...]:
        """The names of all users."""
        request = auth_pb2.AuthUserListRequest()
        response = await self._context.call(methods.USER_LIST, request, Purpose.READ, timeout)
        return tuple(response.users)

    async def delete_user(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Delete a user. While authentication is on, root cannot be deleted (INVALID_AUTH_MANAGEMENT)."""
        check_text("name", name)
        request = auth_pb2.AuthUserDeleteRequest(name=name)
        await self._context.call(methods.USER_DELETE, request, Purpose.WRITE, timeout)

    async def change_password(self, name: str, password: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Give a user a new password. Clients with the old one, perhaps this one too, then raise Unauthenticated."""
        check_text("name", name)
        check_text("password", password)
        request = auth_pb2.AuthUserChangePasswordRequest(name=name, password=password)
        await self._context.call(methods.USER_CHANGE_PASSWORD, request, Purpose.WRITE, timeout)

    async def grant_role(self, user: str, role: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Give a user a role. The role root allows everything, and need not be added first."""
        check_text("user", user)
        check_text("role", role)
        request = auth_pb2.AuthUserGrantRoleRequest(user=user, role=role)
        await self._context.call(methods.USER_GRANT_ROLE, request, Purpose.WRITE, timeout)

    async def revoke_role(self, user: str, role: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Take a role from a user, who must have it (ROLE_NOT_GRANTED)."""
        check_text("user", user)
        check_text("role", role)
        request = auth_pb2.AuthUserRevokeRoleRequest(name=user, role=role)
        await self._context.call(methods.USER_REVOKE_ROLE, request, Purpose.WRITE, timeout)

    async def add_role(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Add a role without permissions."""
        check_text("name", name)
        request = auth_pb2.AuthRoleAddRequest(name=name)
        await self._context.call(methods.ROLE_ADD, request, Purpose.WRITE, timeout)

    async def role(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> Role:
        """A role with its permissions."""
        check_text("name", name)
        request = auth_pb2.AuthRoleGetRequest(role=name)
        response = await self._context.call(methods.ROLE_GET, request, Purpose.READ, timeout)
        permissions = (Permission(_ACCESS[each.permType], each.key, each.range_end or None) for each in response.perm)
        return Role(name, tuple(permissions))

    async def roles(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[str, ...]:
        """The names of all roles."""
        request = auth_pb2.AuthRoleListRequest()
        response = await self._context.call(methods.ROLE_LIST, request, Purpose.READ, timeout)
        return tuple(response.roles)

    async def delete_role(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Delete a role, and take it from all users."""
        check_text("name", name)
        request = auth_pb2.AuthRoleDeleteRequest(role=name)
        await self._context.call(methods.ROLE_DELETE, request, Purpose.WRITE, timeout)

    async def grant_permission(
        self,
        role: str,
        access: Access,
        key: Text,
        end: Text | None = None,
        *,
        prefix: bool = False,
        timeout: TimeoutArg = DEFAULT,
    ) -> None:
        """Let a role read or write one key, `[key, end)`, or a prefix, inside the client's namespace.

        This replaces the role's permission for exactly the same keys, if it has one.
        """
        check_text("role", role)
        if access not in PERMISSION_TYPES:
            raise ConfigError("access", f"{access!r} is not one of {', '.join(PERMISSION_TYPES)}")
        start, range_end = self._context.namespace.span(key, end, prefix)
        permission = auth_pb2.Permission(permType=PERMISSION_TYPES[access], key=start, range_end=range_end)
        request = auth_pb2.AuthRoleGrantPermissionRequest(name=role, perm=permission)
        await self._context.call(methods.ROLE_GRANT_PERMISSION, request, Purpose.WRITE, timeout)

    async def revoke_permission(
        self, role: str, key: Text, end: Text | None = None, *, prefix: bool = False, timeout: TimeoutArg = DEFAULT
    ) -> None:
        """Take from a role the permission that was granted for exactly these keys (PERMISSION_NOT_GRANTED)."""
        check_text("role", role)
        start, range_end = self._context.namespace.span(key, end, prefix)
        request = auth_pb2.AuthRoleRevokePermissionRequest(role=role, key=start, range_end=range_end)
        await self._context.call(methods.ROLE_REVOKE_PERMISSION, request, Purpose.WRITE, timeout)
