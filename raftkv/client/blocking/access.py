"""Blocking wrappers for the asyncio classes `Auth` and `Quotas`.

In each constructor, `twin` is the asyncio object to wrap. `call` is the `LoopThread`: the background thread that runs
the event loop. Its `run` method executes a coroutine in that thread and waits for the result.
"""

from __future__ import annotations

from raftkv.client.auth import Access, Auth, AuthStatus, Role, User  # `Access` is "read", "write" or "readwrite"
from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.client.blocking.twins import Wrapper
from raftkv.client.keys import Text  # str or bytes
from raftkv.client.options import DEFAULT, TimeoutArg  # `DEFAULT` selects the client's timeout
from raftkv.client.quotas import Quota, Quotas


class BlockingAuth(Wrapper, twin=Auth):
    """Manages authentication, users and roles. Available as `auth` on the blocking client."""

    __slots__ = ("_loop_thread", "_wrapped")

    def __init__(self, twin: Auth, call: LoopThread) -> None:
        self._wrapped = twin
        self._loop_thread = call

    def enable(self, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Blocking version of `Auth.enable`."""
        self._loop_thread.run(self._wrapped.enable(timeout=timeout))

    def disable(self, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Blocking version of `Auth.disable`."""
        self._loop_thread.run(self._wrapped.disable(timeout=timeout))

    def status(self, *, timeout: TimeoutArg = DEFAULT) -> AuthStatus:
        """Blocking version of `Auth.status`."""
        return self._loop_thread.run(self._wrapped.status(timeout=timeout))

    def add_user(self, name: str, password: str | None, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Blocking version of `Auth.add_user`."""
        self._loop_thread.run(self._wrapped.add_user(name, password, timeout=timeout))

    def user(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> User:
        """Blocking version of `Auth.user`."""
        return self._loop_thread.run(self._wrapped.user(name, timeout=timeout))

    def users(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[str, ...]:
        """Blocking version of `Auth.users`."""
        return self._loop_thread.run(self._wrapped.users(timeout=timeout))

    def delete_user(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Blocking version of `Auth.delete_user`."""
        self._loop_thread.run(self._wrapped.delete_user(name, timeout=timeout))

    def change_password(self, name: str, password: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Blocking version of `Auth.change_password`."""
        self._loop_thread.run(self._wrapped.change_password(name, password, timeout=timeout))

    def grant_role(self, user: str, role: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Blocking version of `Auth.grant_role`."""
        self._loop_thread.run(self._wrapped.grant_role(user, role, timeout=timeout))

    def revoke_role(self, user: str, role: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Blocking version of `Auth.revoke_role`."""
        self._loop_thread.run(self._wrapped.revoke_role(user, role, timeout=timeout))

    def add_role(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Blocking version of `Auth.add_role`."""
        self._loop_thread.run(self._wrapped.add_role(name, timeout=timeout))

    def role(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> Role:
        """Blocking version of `Auth.role`."""
        return self._loop_thread.run(self._wrapped.role(name, timeout=timeout))

    def roles(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[str, ...]:
        """Blocking version of `Auth.roles`."""
        return self._loop_thread.run(self._wrapped.roles(timeout=timeout))

    def delete_role(self, name: str, *, timeout: TimeoutArg = DEFAULT) -> None:
        """Blocking version of `Auth.delete_role`."""
        self._loop_thread.run(self._wrapped.delete_role(name, timeout=timeout))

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
        """Blocking version of `Auth.grant_permission`. `end` is the exclusive end of a range that starts at `key`."""
        self._loop_thread.run(self._wrapped.grant_permission(role, access, key, end, prefix=prefix, timeout=timeout))

    def revoke_permission(
        self, role: str, key: Text, end: Text | None = None, *, prefix: bool = False, timeout: TimeoutArg = DEFAULT
    ) -> None:
        """Blocking version of `Auth.revoke_permission`."""
        self._loop_thread.run(self._wrapped.revoke_permission(role, key, end, prefix=prefix, timeout=timeout))


class BlockingQuotas(Wrapper, twin=Quotas):
    """Manages the quotas of key prefixes. Available as `quotas` on the blocking client."""

    __slots__ = ("_loop_thread", "_wrapped")

    def __init__(self, twin: Quotas, call: LoopThread) -> None:
        self._wrapped = twin
        self._loop_thread = call

    def set(
        self, prefix: Text, *, max_keys: int | None = None, max_bytes: int | None = None, timeout: TimeoutArg = DEFAULT
    ) -> Quota:
        """Blocking version of `Quotas.set`."""
        return self._loop_thread.run(self._wrapped.set(prefix, max_keys=max_keys, max_bytes=max_bytes, timeout=timeout))

    def delete(self, prefix: Text, *, timeout: TimeoutArg = DEFAULT) -> bool:
        """Blocking version of `Quotas.delete`."""
        return self._loop_thread.run(self._wrapped.delete(prefix, timeout=timeout))

    def list(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[Quota, ...]:
        """Blocking version of `Quotas.list`."""
        return self._loop_thread.run(self._wrapped.list(timeout=timeout))
