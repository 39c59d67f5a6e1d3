"""A cache of the cluster's own keys. The watch brings the new values, whichever client writes them."""

from __future__ import annotations

from typing import Unpack

from raftkv.client import AsyncClient, ConfigError, Event
from raftkv.client.keys import Text, to_bytes
from raftkv.recipes.base_cache import BaseCache, CacheOptions, key_bytes, key_text


class KeyCache(BaseCache[bytes]):
    """The values of the keys that begin with `prefix`, each loaded when it is first read.

    Args:
        client: of raftkv or etcd.
        prefix: "" is all keys. Calls name whole keys, with the prefix.
        options: see `BaseCache`.
    """

    def __init__(self, client: AsyncClient, prefix: Text, **options: Unpack[CacheOptions]) -> None:
        super().__init__(client, to_bytes(prefix, "prefix"), **options)

    async def put(self, key: Text, value: Text) -> None:
        """As `BaseCache.put`; text is encoded as UTF-8."""
        await super().put(key, to_bytes(value, "value"))

    def _check(self, key: Text) -> str:
        if not to_bytes(key, "key").startswith(self._prefix):
            raise ConfigError("key", f"{key!r} does not begin with the cache's prefix {self._prefix!r}")
        return super()._check(key)

    async def _read(self, key: str) -> tuple[bytes | None, int]:
        found = await self._client.range(key_bytes(key), serializable=False)
        return found.items[0].value if found else None, found.revision

    async def _write(self, key: str, value: bytes | None) -> None:
        try:
            if value is None:
                await self._client.delete(key_bytes(key))
            else:
                await self._client.put(key_bytes(key), value)
        finally:
            self._drop(key)

    def _on_event(self, event: Event) -> None:
        key = key_text(event.key)
        old = self._drop(key, event.revision)
        if old is not None:  # its time to live stays, because the watch may lag
            self._keep(key, event.value if event.kind == "put" else None, event.revision, old.fresh_until)
