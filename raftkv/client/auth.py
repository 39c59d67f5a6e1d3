"""The client's methods for managing authentication, users, roles and permissions.

A client's *namespace* is a prefix that the client adds to all its keys.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from raftkv._pb import auth_pb2
from raftkv.client import methods
from raftkv.client.calls.context import ClientContext
from raftkv.client.connections.credentials import check_nonempty_text
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.errors import ConfigError
from raftkv.client.keys import Text
from raftkv.client.options import DEFAULT, TimeoutArg

Access: TypeAlias = Literal["read", "write", "readwrite"]

PERMISSION_TYPES: Final[dict[Access, auth_pb2.Permission.Type.ValueType]] = {
    "read": auth_pb2.Permission.READ,
    "write": auth_pb2.Permission.WRITE,
    "readwrite": auth_pb2.Permission.READWRITE,
}
_ACCESS_BY_TYPE: Final = {number: access for access, number in PERMISSION_TYPES.items()}


@dataclass(frozen=True, slots=True)
class AuthStatus:
    """Whether authentication is enabled in a cluster."""

    enabled: bool
    revision: int
    """Increases with each change to users, roles or permissions."""


@dataclass(frozen=True, slots=True)
class User:
    """A user and the names of its roles."""

    name: str
    roles: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Permission:
    """A role's access to the keys in `[key, end)`. Both bounds include the client's namespace prefix, if any."""

    access: Access
    key: bytes
    end: bytes | None = None
    """None selects only `key`. b"\\0" selects all keys from `key` on."""


@dataclass(frozen=True, slots=True)
class Role:
    """A role and its permissions."""

    name: str
    permissions: tuple[Permission, ...]


class Auth:
    """Manages authentication, users, roles and permissions. It is available as `client.auth`.

    The methods are those of etcd's v3 `Auth` service. While authentication is on, any user may look up their own
    account and roles. Everything else needs the root role.

    This class is for asyncio. Its blocking twin is `raftkv.BlockingAuth`.

    ```python
    await client.auth.add_role("reader")
    await client.auth.grant_permission("reader", "read", "reports/", prefix=True)
    assert "reader" in await client.auth.roles()
    await client.auth.delete_role("reader")
    ```

    All methods raise:
        ConfigError: a name or password is empty, or is not text.
        PermissionDenied: the client's user may not do this.
        InvalidRequest: the cluster rejected the request. The error's `code` is USER_EXISTS, USER_NOT_FOUND,
            ROLE_EXISTS, ROLE_NOT_FOUND, or a code that the method documents.
        OutcomeUnknown: a change was sent and no response arrived.
    """

    __slots__ = ("_context",)

    def __init__(self, context: ClientContext) -> None:
        self._context = context

    async def enable(self, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Enable authentication.

        Fails with code ROOT_USER_MISSING if there is no root user, or ROOT_ROLE_MISSING if that user lacks the root
        role.
        """
        request = auth_pb2.AuthEnableRequest()
        await self._context.call(methods.AUTH_ENABLE, request, RoutingPurpose.WRITE, timeout)

    async def disable(self, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Disable authentication. Users and roles are kept."""
        request = auth_pb2.AuthDisableRequest()
        await self._context.call(methods.AUTH_DISABLE, request, RoutingPurpose.WRITE, timeout)

    async def status(self, *, timeout: TimeoutArg = DEFAULT) -> AuthStatus:
        """Return whether authentication is on. With etcd, this requires version 3.5 or later."""
        request = auth_pb2.AuthStatusRequest()
        response = await self._context.call(methods.AUTH_STATUS, request, RoutingPurpose.READ, timeout)
        return AuthStatus(response.enabled, response.authRevision)

    async def add_user(self, name: str, password: str | None, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Add a user without roles. If `password` is None, the user can only authenticate with a client certificate."""
        check_nonempty_text("name", name)
        if password is not None:
            check_nonempty_text("password", password)
        options = auth_pb2.UserAddOptions(no_password=password is None)
        request = auth_pb2.AuthUserAddRequest(name=name, password=password or "", options=options)
        await self._context.call(methods.USER_ADD, request, RoutingPurpose.WRITE, timeout)

    async def user(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> User:
        """Return a user with its roles."""
        check_nonempty_text("name", name)
        request = auth_pb2.AuthUserGetRequest(name=name)
        response = await self._context.call(methods.USER_GET, request, RoutingPurpose.READ, timeout)
        return User(name, tuple(response.roles))

    async def users(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[str, ...]:
        """Return the names of all users."""
        request = auth_pb2.AuthUserListRequest()
        response = await self._context.call(methods.USER_LIST, request, RoutingPurpose.READ, timeout)
        return tuple(response.users)

    async def delete_user(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Delete a user. Deleting root while authentication is on fails with code INVALID_AUTH_MANAGEMENT."""
        check_nonempty_text("name", name)
        request = auth_pb2.AuthUserDeleteRequest(name=name)
        await self._context.call(methods.USER_DELETE, request, RoutingPurpose.WRITE, timeout)

    async def change_password(self, name: str, password: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Change a user's password. Any client that still uses the old password then raises Unauthenticated."""
        check_nonempty_text("name", name)
        check_nonempty_text("password", password)
        request = auth_pb2.AuthUserChangePasswordRequest(name=name, password=password)
        await self._context.call(methods.USER_CHANGE_PASSWORD, request, RoutingPurpose.WRITE, timeout)

    async def grant_role(self, user: str, role: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Give a user a role. The root role allows everything and does not have to be created first."""
        check_nonempty_text("user", user)
        check_nonempty_text("role", role)
        request = auth_pb2.AuthUserGrantRoleRequest(user=user, role=role)
        await self._context.call(methods.USER_GRANT_ROLE, request, RoutingPurpose.WRITE, timeout)

    async def revoke_role(self, user: str, role: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Revoke a role from a user. Fails with code ROLE_NOT_GRANTED if the user does not have the role."""
        check_nonempty_text("user", user)
        check_nonempty_text("role", role)
        request = auth_pb2.AuthUserRevokeRoleRequest(name=user, role=role)
        await self._context.call(methods.USER_REVOKE_ROLE, request, RoutingPurpose.WRITE, timeout)

    async def add_role(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Add a role without permissions."""
        check_nonempty_text("name", name)
        request = auth_pb2.AuthRoleAddRequest(name=name)
        await self._context.call(methods.ROLE_ADD, request, RoutingPurpose.WRITE, timeout)

    async def role(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> Role:
        """Return a role with its permissions."""
        check_nonempty_text("name", name)
        request = auth_pb2.AuthRoleGetRequest(role=name)
        response = await self._context.call(methods.ROLE_GET, request, RoutingPurpose.READ, timeout)
        permissions = (
            Permission(_ACCESS_BY_TYPE[perm.permType], perm.key, perm.range_end or None) for perm in response.perm
        )
        return Role(name, tuple(permissions))

    async def roles(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[str, ...]:
        """Return the names of all roles."""
        request = auth_pb2.AuthRoleListRequest()
        response = await self._context.call(methods.ROLE_LIST, request, RoutingPurpose.READ, timeout)
        return tuple(response.roles)

    async def delete_role(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Delete a role, and revoke it from all users."""
        check_nonempty_text("name", name)
        request = auth_pb2.AuthRoleDeleteRequest(role=name)
        await self._context.call(methods.ROLE_DELETE, request, RoutingPurpose.WRITE, timeout)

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
        """Let a role read or write `key`, the range `[key, end)`, or with `prefix` all keys that begin with `key`.

        The keys are relative to the client's namespace, which the client puts in front of all its keys.

        If the role already has a permission for exactly the same keys, that permission is replaced.
        """
        check_nonempty_text("role", role)
        if access not in PERMISSION_TYPES:
            raise ConfigError("access", f"{access!r} is not one of {', '.join(PERMISSION_TYPES)}")
        start, range_end = self._context.namespace.key_range(key, end, prefix)
        permission = auth_pb2.Permission(permType=PERMISSION_TYPES[access], key=start, range_end=range_end)
        request = auth_pb2.AuthRoleGrantPermissionRequest(name=role, perm=permission)
        await self._context.call(methods.ROLE_GRANT_PERMISSION, request, RoutingPurpose.WRITE, timeout)

    async def revoke_permission(
        self, role: str, key: Text, end: Text | None = None, *, prefix: bool = False, timeout: TimeoutArg = DEFAULT
    ) -> None:
        """Revoke a role's permission for exactly these keys.

        Fails with code PERMISSION_NOT_GRANTED if the role has no such permission.
        """
        check_nonempty_text("role", role)
        start, range_end = self._context.namespace.key_range(key, end, prefix)
        request = auth_pb2.AuthRoleRevokePermissionRequest(role=role, key=start, range_end=range_end)
        await self._context.call(methods.ROLE_REVOKE_PERMISSION, request, RoutingPurpose.WRITE, timeout)
