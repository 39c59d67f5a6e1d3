"""Three ways to compare the states of replicas: the rolling hash, HashKV, and the canonical dump.

The hashes are truncated BLAKE2b. They differ from etcd's hashes, which depend on etcd's file format.

- The *rolling hash* is chained over the changes of each entry, in log order. Replicas with the same applied index have
  the same rolling hash, regardless of how they batched entries into writes. Once two replicas diverge, their rolling
  hashes stay different.
- *HashKV* covers the keys as of a given revision, and the records (stored changes) up to that revision. It excludes
  compacted data, even if the *sweep*, which deletes such data in the background, has not reached it yet. Replicas with
  the same revision and compact revision therefore have the same HashKV. HashKV needs an extra lookup
  for each record older than the compact revision, to find out whether the record is still readable.
- The *dump* is the whole replicated state in a canonical order.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Generator, Iterable, Iterator
from hashlib import blake2b

from raftkv.state.reading.mvcc import Reader
from raftkv.state.results import HashKVResult, RefusalCode, Refused

# The rolling hash before a log entry, and the index and term of that entry.
_CHAIN_HEADER = struct.Struct(">QQQ")
_LENGTH = struct.Struct(">I")


HASH_FORMAT = 1
"""The version of the rolling hash. Nodes only compare hashes of the same version. Increment the version whenever a code
change may alter the hash of the same log entries.
"""
RECENT_HASHES_MAX = 4096
"""The number of recent entries whose rolling hash is kept. Peers ask only about indexes that they have just applied, so
older hashes are not needed.
"""


class RecentHashes:
    """The rolling hashes of one state machine at its latest applied indexes."""

    __slots__ = ("_hashes", "add")

    def __init__(self, index: int, rolling_hash: int) -> None:
        """Start with the state's current applied index and rolling hash."""
        self._hashes: deque[tuple[int, int]] = deque(((index, rolling_hash),), RECENT_HASHES_MAX)
        self.add = self._hashes.append
        """Record (index, hash) after applying an entry. Indexes must increase."""

    def at(self, index: int) -> int | None:
        """Return the rolling hash as of `index`, or None if that hash is not kept or `index` is not applied yet."""
        for entry_index, rolling_hash in reversed(self._hashes):
            if entry_index <= index:
                return rolling_hash if entry_index == index else None
        return None


class EntryHash:
    """Computes the 64-bit rolling hash after a log entry, from the previous hash and the entry's encoded changes."""

    __slots__ = ("_digest",)

    def __init__(self, rolling_hash: int, index: int, term: int) -> None:
        self._digest = blake2b(_CHAIN_HEADER.pack(rolling_hash, index, term), digest_size=8)

    def take(self, hash_input: list[bytes]) -> int:
        """Add the changes in `hash_input`, empty that list, and return the hash so far."""
        self._digest.update(b"".join(hash_input))
        hash_input.clear()
        return int.from_bytes(self._digest.digest(), "big")


def hash_kv_steps(reader: Reader, revision: int, step: int = 1000) -> Generator[None, None, HashKVResult]:
    """Compute HashKV. Yields after each `step` keys or records, so that other work can run in between.

    Args:
        reader: reads the key space. It must use a point-in-time view if the store changes between steps.
        revision: 0 means the latest revision of the reader.
    Raises:
        Refused: FUTURE_REVISION or COMPACTED, before the first yield.
    """
    revision = _resolve_revision(reader, revision)
    reader = reader.without_index()
    digest = blake2b(digest_size=4)
    # `key_meta` packs the id of the key's latest change, its create revision, its version and its lease.
    # A change id is a revision and the position of the change within that revision.
    for number, (key, key_meta) in enumerate(reader.walk(start=b"", stop=None, revision=revision), 1):
        digest.update(_LENGTH.pack(len(key)) + key + key_meta)
        if not number % step:
            yield
    for number, (change_id, record) in enumerate(reader.records(revision), 1):
        digest.update(change_id + record)
        if not number % step:
            yield
    return HashKVResult(int.from_bytes(digest.digest(), "big"), reader.compact_revision, revision)


def hash_kv(reader: Reader, revision: int) -> HashKVResult:
    """Compute HashKV in a single step. Raises the same errors as `hash_kv_steps`."""
    steps = hash_kv_steps(reader, revision, step=1 << 62)
    try:
        next(steps)
    except StopIteration as stop:
        result: HashKVResult = stop.value
        return result
    raise AssertionError("hash_kv_steps yielded instead of finishing in one step")


def dump(reader: Reader, state_header: bytes, members: Iterable[tuple[int, bytes]]) -> Iterator[bytes]:
    """Yield `state_header`, `members` and the key space as canonical bytes.

    The output does not depend on how much compacted data has been deleted so far. `StateMachine.dump` adds the rest of
    the replicated state.

    Args:
        state_header: the encoded applied index and term, revision, compact revision, rolling hash and format.
        members: pairs of a member's id and its encoded `MemberAttributes`, in the order of the ids.
    """
    yield b"state " + state_header
    for member_id, attributes in members:
        yield b"member " + member_id.to_bytes(8, "big") + attributes
    for key, key_meta in reader.without_index().walk(start=b"", stop=None, revision=reader.revision):
        yield b"key " + key + key_meta
    for change_id, record in reader.records(reader.revision):
        yield b"record " + change_id + record


def _resolve_revision(reader: Reader, revision: int) -> int:
    # HashKV must refuse a negative revision as compacted, whereas `check_revision` would take it to mean the latest
    # revision.
    if revision < 0:
        raise Refused(reader.refusal(RefusalCode.COMPACTED))
    return reader.check_revision(revision)
