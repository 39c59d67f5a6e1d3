"""Calls that limit how much may be stored under a prefix. etcd does not have them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raftkv._pb import quota_pb2
from raftkv.client.calls.context import ClientContext
from raftkv.client.connections.routing import Purpose
from raftkv.client.errors import ConfigError
from raftkv.client.keys import Text, to_bytes
from raftkv.client.methods import QUOTA_DELETE, QUOTA_LIST, QUOTA_SET
from raftkv.client.options import DEFAULT, TimeoutArg

LIMIT_MAX: Final = (1 << 63) - 1


@dataclass(frozen=True, slots=True)
class Quota:
    """The limits of a prefix, and how much of them is used. None is no limit.

    Bytes are those of the present keys and their values, without history.
    """

    prefix: bytes
    max_keys: int | None
    max_bytes: int | None
    used_keys: int
    used_bytes: int


class Quotas:
    """`client.quotas`. A write that would exceed a quota raises QuotaExceeded.

    Prefixes are inside the client's namespace. While authentication is on, `set` and `delete` need the role root.
    """

    __slots__ = ("_context",)

    def __init__(self, context: ClientContext) -> None:
        self._context = context

    async def set(
        self, prefix: Text, *, max_keys: int | None = None, max_bytes: int | None = None, timeout: TimeoutArg = DEFAULT
    ) -> Quota:
        """Give a prefix a quota, or replace both limits of its quota. Keys that are there already stay.

        Raises:
            ConfigError: the prefix is empty, no limit is given, or a limit is not a whole number above 0.
            OutcomeUnknown: the request was sent and no answer arrived; repeating it is harmless.
        """
        if max_keys is None and max_bytes is None:
            raise ConfigError("max_keys", "a quota needs max_keys, max_bytes or both")
        for name, limit in (("max_keys", max_keys), ("max_bytes", max_bytes)):
            if limit is not None and (type(limit) is not int or not 1 <= limit <= LIMIT_MAX):
                raise ConfigError(name, f"{limit!r} is not a whole number from 1 to {LIMIT_MAX}")
        request = quota_pb2.QuotaSetRequest(
            prefix=self._whole(prefix), max_keys=max_keys or 0, max_bytes=max_bytes or 0
        )
        return self._quota((await self._context.call(QUOTA_SET, request, Purpose.WRITE, timeout)).quota)

    async def delete(self, prefix: Text, *, timeout: TimeoutArg = DEFAULT) -> bool:
        """Remove the quota of a prefix; its keys stay. Returns whether it had a quota."""
        request = quota_pb2.QuotaDeleteRequest(prefix=self._whole(prefix))
        return (await self._context.call(QUOTA_DELETE, request, Purpose.WRITE, timeout)).deleted

    async def list(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[Quota, ...]:
        """The quotas, sorted by prefix. A user sees the prefixes that it may read or write as a whole."""
        response = await self._context.call(QUOTA_LIST, quota_pb2.QuotaListRequest(), Purpose.READ, timeout)
        namespace = self._context.namespace.prefix
        return tuple(self._quota(each) for each in response.quotas if each.prefix.startswith(namespace))

    def _whole(self, prefix: Text) -> bytes:
        whole = self._context.namespace.prefix + to_bytes(prefix, "prefix")
        if not whole:
            raise ConfigError("prefix", "must not be empty")
        return whole

    def _quota(self, quota: quota_pb2.PrefixQuota) -> Quota:
        prefix = quota.prefix.removeprefix(self._context.namespace.prefix)
        return Quota(prefix, quota.max_keys or None, quota.max_bytes or None, quota.used_keys, quota.used_bytes)
