"""Storage for the snapshots of an `EventLog`, an append-only sequence of numbered events.

A snapshot holds the state after some event. That event's number is the snapshot's *version*. The user chooses a
*name* for each series of snapshots. A snapshot is split into parts, because it may exceed the size limit for a value.

A writer picks a random token and writes the parts under `parts/<name>/<version>/<token>/`. It then publishes the
snapshot by storing the token in `snapshots/<name>/<version>`. A writer that crashes therefore never leaves a partial
snapshot visible. It leaves only orphaned parts, which `delete` removes.
"""

from __future__ import annotations

import json
import secrets
import warnings
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Generic, TypeVar
from urllib.parse import quote

from raftkv.client import AsyncClient, Branches, Compacted, ConfigError, Delete, Json, Key, Put
from raftkv.recipes.support.codec import Codec, dumps_readably
from raftkv.recipes.support.names import id_as_text
from raftkv.recipes.support.transactions import commit_with_retries, overwrite

StateT = TypeVar("StateT")
PART_BYTES: Final = 512 << 10


@dataclass(frozen=True)
class LogState(Generic[StateT]):
    """The state built from the events of a log up to and including `version`."""

    version: int
    state: StateT


class SnapshotStore:
    """The snapshots of the log whose keys begin with `prefix`."""

    def __init__(self, client: AsyncClient, prefix: bytes, codec: Codec) -> None:
        self._client = client
        self._prefix = prefix
        self._codec = codec

    def _key(self, kind: bytes, name: str, version: int) -> bytes:
        """Return the key `<prefix><kind>/<name>/<version>`, where `kind` is b"snapshots" or b"parts"."""
        return b"%s%s/%s/%019d" % (
            self._prefix,
            kind,
            quote(id_as_text(name, parameter="name"), safe="").encode(),
            version,
        )

    def _parts_prefix(self, name: str, version: int, token: bytes) -> bytes:
        return b"%s/%s/" % (self._key(b"parts", name, version), token)

    def encode(self, state: object) -> bytes:
        """Serialize `state` for `save`. Raise ConfigError if plain JSON would change it.

        With a `Json` codec, a tuple only causes a warning, because the list that replaces it has all its items.
        """
        data = dumps_readably(self._codec, state, "state")
        is_untyped = self._codec is json or (isinstance(self._codec, Json) and self._codec._type is Any)
        if is_untyped and (read := json.loads(data)) != state:
            if self._codec is json or read != _with_lists_for_tuples(state):
                raise ConfigError(
                    "state",
                    "JSON would change the value (tuples, non-string keys or other classes); "
                    "convert it to dicts and lists, or use another codec",
                )
            warnings.warn("raftkv: state: its tuples will be read back as lists", RuntimeWarning, stacklevel=3)
        return data

    def decode(self, data: bytes) -> Any:
        """Return the state that `encode` has serialized."""
        return self._codec.loads(data)

    async def save(self, name: str, version: int, data: bytes) -> None:
        """Store a snapshot, unless there is one with this name and version."""
        token = secrets.token_hex(8).encode()
        key = self._key(b"snapshots", name, version)
        parts_prefix = self._parts_prefix(name, version, token)
        revisions = []
        # Empty data still gets one part.
        for number, start in enumerate(range(0, len(data) or 1, PART_BYTES)):
            put = Put(parts_prefix + b"%06d" % number, data[start : start + PART_BYTES])
            revisions.append((await commit_with_retries(self._client, Branches(then=(put,)))).revision)
        # Publish only if `key` does not exist yet and our first part still exists. (`Key(...).version` is etcd's key
        # version, which is 0 for a missing key.) Checking the first part is enough: a concurrent `delete` removes all
        # parts written so far, and those always include the first part. The check of `create_revision` rejects a first
        # part that a delayed duplicate of our put has recreated after such a `delete`.
        #
        # If the conditions fail, `clean_up` deletes our parts. But if `key` holds our token, `clean_up` keeps them. In
        # that case an earlier attempt of this transaction published them, and only its response was lost.
        first_part = Key(parts_prefix + b"%06d" % 0)
        conditions = Key(key).version == 0, first_part.version > 0, first_part.create_revision <= revisions[0]
        clean_up = Branches(when=(Key(key).value == token,), then=(), otherwise=(Delete(parts_prefix, prefix=True),))
        await commit_with_retries(
            self._client, Branches(when=conditions, then=(Put(key, token),), otherwise=(clean_up,))
        )

    async def load(self, name: str, until: int) -> LogState[bytes] | None:
        """Return the latest encoded snapshot up to and including version `until`; None if there is none."""
        start_key = self._key(b"snapshots", name, version=0)
        end_key = self._key(b"snapshots", name, until + 1)
        while True:
            latest_snapshot = await self._client.range(start_key, end_key, sort="-key", limit=1, serializable=False)
            if not latest_snapshot.items:
                return None
            _, _, version_digits = latest_snapshot.items[0].key.rpartition(b"/")
            version = int(version_digits)
            prefix = self._parts_prefix(name, version, token=latest_snapshot.items[0].value)
            parts = self._client.scan(prefix, page_size=4, revision=latest_snapshot.revision, serializable=False)
            try:
                return LogState(version, b"".join([part.value async for part in parts]))
            except Compacted:
                # The revision of the scan has been compacted, so start over.
                continue

    async def delete(self, name: str, before: int) -> None:
        """Delete the snapshots with a version below `before`."""
        kinds = b"snapshots", b"parts"
        deletes = tuple(
            Delete(self._key(kind, name, version=0), end=self._key(kind, name, version=before)) for kind in kinds
        )
        published = Key(deletes[0].key, deletes[0].end)
        await overwrite(self._client, [published], deletes, partial(commit_with_retries, self._client))


def _with_lists_for_tuples(value: Any) -> Any:
    """Return `value` with a list in place of each tuple. A named tuple stays, because a list would lack its names."""
    if isinstance(value, dict):
        return {key: _with_lists_for_tuples(item) for key, item in value.items()}
    if isinstance(value, list) or type(value) is tuple:
        return [_with_lists_for_tuples(item) for item in value]
    return value
