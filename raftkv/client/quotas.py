"""Calls that limit how much may be stored under a key prefix. etcd has no such calls."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raftkv._pb import quota_pb2
from raftkv.client.calls.context import ClientContext
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.errors import ConfigError
from raftkv.client.keys import Text, to_bytes
from raftkv.client.methods import QUOTA_DELETE, QUOTA_LIST, QUOTA_SET
from raftkv.client.options import DEFAULT, TimeoutArg

# The largest valid value of `max_keys` and `max_bytes`.
LIMIT_MAX: Final = (1 << 63) - 1


@dataclass(frozen=True, slots=True)
class Quota:
    """The limits and current usage of a prefix. A limit of None means unlimited.

    Byte counts cover each existing key and its latest value. Older revisions are not counted.
    """

    prefix: bytes
    max_keys: int | None
    max_bytes: int | None
    used_keys: int
    used_bytes: int


class Quotas:
    """Limits the number of keys and bytes under a prefix. It is available as `client.quotas`.

    A write that would exceed a quota changes nothing, and raises `QuotaExceeded`. etcd has no such quotas.

    This class is for asyncio. Its blocking twin is `raftkv.BlockingQuotas`.

    ```python
    await client.quotas.set("uploads/", max_keys=1000, max_bytes=10_000_000)
    for quota in await client.quotas.list():
        print(quota.prefix, quota.used_keys, quota.max_keys)
    ```

    If the client has a namespace (a prefix for all its keys), that namespace is prepended to each quota's prefix too.
    While authentication is on, `set` and `delete` need the root role.
    """

    __slots__ = ("_context",)

    def __init__(self, context: ClientContext) -> None:
        self._context = context

    async def set(
        self, prefix: Text, *, max_keys: int | None = None, max_bytes: int | None = None, timeout: TimeoutArg = DEFAULT
    ) -> Quota:
        """Set the quota of a prefix, replacing both of its previous limits.

        No keys are deleted, even if the prefix already exceeds the new limits.

        Raises:
            ConfigError: the prefix and the client's namespace are both empty, no limit is given, or a limit is not a
                whole number above 0.
            OutcomeUnknown: the request was sent and no response arrived; it is safe to retry.
        """
        if max_keys is None and max_bytes is None:
            raise ConfigError("max_keys", "a quota needs max_keys, max_bytes or both")
        for name, limit in (("max_keys", max_keys), ("max_bytes", max_bytes)):
            if limit is not None and (type(limit) is not int or not 1 <= limit <= LIMIT_MAX):
                raise ConfigError(name, f"{limit!r} is not a whole number from 1 to {LIMIT_MAX}")
        request = quota_pb2.QuotaSetRequest(
            prefix=self._with_namespace(prefix), max_keys=max_keys or 0, max_bytes=max_bytes or 0
        )
        return self._quota_from_pb((await self._context.call(QUOTA_SET, request, RoutingPurpose.WRITE, timeout)).quota)

    async def delete(self, prefix: Text, *, timeout: TimeoutArg = DEFAULT) -> bool:
        """Remove the quota of a prefix; its keys stay. Returns whether it had a quota."""
        request = quota_pb2.QuotaDeleteRequest(prefix=self._with_namespace(prefix))
        return (await self._context.call(QUOTA_DELETE, request, RoutingPurpose.WRITE, timeout)).deleted

    async def list(self, *, timeout: TimeoutArg = DEFAULT) -> tuple[Quota, ...]:
        """Return the quotas within the client's namespace, sorted by prefix.

        A quota is only listed if the user may read or write all keys under its prefix.
        """
        response = await self._context.call(QUOTA_LIST, quota_pb2.QuotaListRequest(), RoutingPurpose.READ, timeout)
        namespace = self._context.namespace.prefix
        return tuple(self._quota_from_pb(quota) for quota in response.quotas if quota.prefix.startswith(namespace))

    async def _limits(self, key: Text, *, unless_roomy: bool = False) -> bool:
        """Return whether a quota applies to `key`.

        Args:
            unless_roomy: ignore the quotas that are less than half full.
        """
        request = quota_pb2.QuotaListRequest(key=self._with_namespace(key))
        response = await self._context.call(QUOTA_LIST, request, RoutingPurpose.READ, DEFAULT)
        if unless_roomy and response.key_has_room:
            return False
        return response.limits_key

    def _with_namespace(self, prefix: Text) -> bytes:
        full_prefix = self._context.namespace.prefix + to_bytes(prefix, "prefix")
        if not full_prefix:
            raise ConfigError("prefix", "must not be empty")
        return full_prefix

    def _quota_from_pb(self, quota: quota_pb2.PrefixQuota) -> Quota:
        prefix = quota.prefix.removeprefix(self._context.namespace.prefix)
        return Quota(prefix, quota.max_keys or None, quota.max_bytes or None, quota.used_keys, quota.used_bytes)
