"""Stores the snapshots of an event log, in parts, because a state may be larger than a value.

The parts come first, below `parts/<name>/<version>/<token>/`. Then `snapshots/<name>/<version>` gets the token. So a
writer that dies leaves no half snapshot, only parts that `delete` removes.
"""

from __future__ import annotations

import json
import secrets
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar
from urllib.parse import quote

from raftkv.client import AsyncClient, Compacted, ConfigError, Delete, Key, Put
from raftkv.client.keys import to_bytes
from raftkv.client.txn import Branches
from raftkv.recipes.codec import Codec
from raftkv.recipes.names import id_text
from raftkv.recipes.transactions import commit_repeatable

S = TypeVar("S")
PART_BYTES: Final = 512 << 10


@dataclass(frozen=True)
class LogState(Generic[S]):
    """The state that follows from the events of a log up to and including `version`."""

    version: int
    state: S


class SnapshotStore:
    """The snapshots of the log whose keys begin with `prefix`."""

    def __init__(self, client: AsyncClient, prefix: bytes, codec: Codec) -> None:
        self._client = client
        self._prefix = prefix
        self._codec = codec

    def _key(self, kind: bytes, name: str, version: int) -> bytes:
        return b"%s%s/%s/%019d" % (self._prefix, kind, quote(id_text(name, "name"), safe="").encode(), version)

    def _parts(self, name: str, version: int, token: bytes) -> bytes:
        return b"%s/%s/" % (self._key(b"parts", name, version), token)

    def encode(self, state: object) -> bytes:
        """`state` for `save`. Raises ConfigError if JSON would silently give another state back."""
        data = to_bytes(self._codec.dumps(state), "state")
        if self._codec is json and json.loads(data) != state:
            raise ConfigError("state", "JSON would change it (tuples, or keys that are not text): use another codec")
        return data

    async def save(self, name: str, version: int, data: bytes) -> None:
        """Store a snapshot, unless there is one with this name and version."""
        token = secrets.token_hex(8).encode()
        key, parts = self._key(b"snapshots", name, version), self._parts(name, version, token)
        for number, start in enumerate(range(0, len(data) or 1, PART_BYTES)):
            put = Put(parts + b"%06d" % number, data[start : start + PART_BYTES])
            await commit_repeatable(self._client, Branches((), (put,)))
        # If the first part exists, no `delete` came between the parts.
        when = Key(key).version == 0, Key(parts + b"%06d" % 0).version > 0
        clean_up = Branches((Key(key).value == token,), (), (Delete(parts, prefix=True),))
        await commit_repeatable(self._client, Branches(when, (Put(key, token),), (clean_up,)))

    async def load(self, name: str, until: int) -> LogState[Any] | None:
        """The latest snapshot up to and including version `until`; None if there is none."""
        first, end = self._key(b"snapshots", name, 0), self._key(b"snapshots", name, until + 1)
        while True:
            found = await self._client.range(first, end, sort="-key", limit=1, serializable=False)
            if not found.items:
                return None
            version = int(found.items[0].key.rpartition(b"/")[2])
            prefix = self._parts(name, version, found.items[0].value)
            parts = self._client.scan(prefix, page_size=4, revision=found.revision, serializable=False)
            try:
                return LogState(version, self._codec.loads(b"".join([part.value async for part in parts])))
            except Compacted:
                continue

    async def delete(self, name: str, before: int) -> None:
        """Delete the snapshots with a version below `before`."""
        kinds = b"snapshots", b"parts"
        deletes = tuple(Delete(self._key(kind, name, 0), self._key(kind, name, before)) for kind in kinds)
        await commit_repeatable(self._client, Branches((), deletes))
