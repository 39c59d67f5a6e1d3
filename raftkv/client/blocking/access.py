"""The blocking twins of `client.auth` and `client.quotas`."""

from __future__ import annotations

from raftkv.client.auth import Access, Auth, AuthStatus, Role, User
from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.client.keys import Text
from raftkv.client.options import DEFAULT, TimeoutArg
from raftkv.client.quotas import Quota, Quotas


class BlockingAuth:
    """`client.auth`; see `Auth`."""

    __slots__ = ("_call", "_twin")

    def __init__(self, twin: Auth, call: LoopThread) -> None:
        self._twin = twin
        self._call = call

    def enable(self, *, timeout: TimeoutArg = DEFAULT) -> None:
        """As `Auth.enable`."""
        self._call(self._twin.enable(timeout=timeout))

    def disable(self, *, timeout: TimeoutArg = DEFAULT) -> None:
        """As `Auth.disable`."""
        self._call(self._twin.disable(timeout=timeout))

    def status(self, *, timeout: TimeoutArg = DEFAULT) -> AuthStatus:
        """As `Auth.status`."""
        return self._call(self._twin.status(timeout=timeout))

    def add_user(self, name: str, password: str | None, *, timeout: TimeoutArg = DEFAULT) -> None:
        """As `Auth.add_user`."""
        self._call(self._twin.add_user(name, password, timeout=timeout))

    def user(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> User:
        """As `Auth.user`."""
        return self._call(self._twin.user(name, timeout=timeout))

    def users(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[str, ...]:
        """As `Auth.users`."""
        return self._call(self._twin.users(timeout=timeout))

    def delete_user(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """As `Auth.delete_user`."""
        self._call(self._twin.delete_user(name, timeout=timeout))

    def change_password(self, name: str, password: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """As `Auth.change_password`."""
        self._call(self._twin.change_password(name, password, timeout=timeout))

    def grant_role(self, user: str, role: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """As `Auth.grant_role`."""
        self._call(self._twin.grant_role(user, role, timeout=timeout))

    def revoke_role(self, user: str, role: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """As `Auth.revoke_role`."""
        self._call(self._twin.revoke_role(user, role, timeout=timeout))

    def add_role(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """As `Auth.add_role`."""
        self._call(self._twin.add_role(name, timeout=timeout))

    def role(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> Role:
        """As `Auth.role`."""
        return self._call(self._twin.role(name, timeout=timeout))

    def roles(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[str, ...]:
        """As `Auth.roles`."""
        return self._call(self._twin.roles(timeout=timeout))

    def delete_role(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """As `Auth.delete_role`."""
        self._call(self._twin.delete_role(name, timeout=timeout))

    def grant_permission(
        self,
        role: str,
        access: Access,
        key: Text,
        end: Text | None = None,
        *,
        prefix: bool = False,
        timeout: TimeoutArg = DEFAULT,
    ) -> None:
        """As `Auth.grant_permission`."""
        self._call(self._twin.grant_permission(role, access, key, end, prefix=prefix, timeout=timeout))

    def revoke_permission(
        self, role: str, key: Text, end: Text | None = None, *, prefix: bool = False, timeout: TimeoutArg = DEFAULT
    ) -> None:
        """As `Auth.revoke_permission`."""
        self._call(self._twin.revoke_permission(role, key, end, prefix=prefix, timeout=timeout))


class BlockingQuotas:
    """`client.quotas`; see `Quotas`."""

    __slots__ = ("_call", "_twin")

    def __init__(self, twin: Quotas, call: LoopThread) -> None:
        self._twin = twin
        self._call = call

    def set(
        self, prefix: Text, *, max_keys: int | None = None, max_bytes: int | None = None, timeout: TimeoutArg = DEFAULT
    ) -> Quota:
        """As `Quotas.set`."""
        return self._call(self._twin.set(prefix, max_keys=max_keys, max_bytes=max_bytes, timeout=timeout))

    def delete(self, prefix: Text, *, timeout: TimeoutArg = DEFAULT) -> bool:
        """As `Quotas.delete`."""
        return self._call(self._twin.delete(prefix, timeout=timeout))

    def list(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[Quota, ...]:
        """As `Quotas.list`."""
        return self._call(self._twin.list(timeout=timeout))
