"""The keys and value encodings of the LevelDB that holds the Raft log.

    key                       value
    "i"                       identity: format version, cluster id, node id, creation time, name
    "b"                       boot count: how many times this log has been opened
    "h"                       the lineage that the entries belong to (`raftkv.replica.admission.lineage`); optional
    "t"                       a `TermStart` for each of the latest terms that begin in the compacted prefix; optional
    "m"                       the compacted prefix: index and term of its last entry, and the conf state after it
    "s"                       name of the directory with the state machine's current database
    "x" <index>               entry: term of the entry before it, its own term, kind, data
    "x" <last index> "t"      tail (see below): batch number, term, vote, commit, last index, last term

An index in a key is an 8-byte big-endian integer. The *conf state* is the cluster's membership.

Every value ends with a CRC32C of the key and the rest of the value, so a value under the wrong key is detected too. If
a record is intact, the CRC32C of its key and its whole value is always `CRC_RESIDUE`. So a reader need not split off
the checksum to verify a record.

An entry contains its index (in the key) and the term of its predecessor. This chains the entries together, so a
missing or duplicate entry, or an entry from another log, is detected.

A *tail* is a record with the hard state and the position of the last entry. Every write batch includes a tail, unless
the batch only deletes compacted entries. The tail's key sorts directly after the last entry's key. Only the tail with
the greatest key is valid, and older tails are deleted along with their entries.

With this layout, a growing log writes its keys in ascending order, so its SSTables never overlap and LevelDB does not
need to merge them. If the tail had a fixed key, every SSTable would contain that key and overlap all others. The
resulting compactions would rewrite each entry twice. The other keys must sort before the entries: a key that sorted
after them would cause compactions too.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass, replace

from raftkv.common.safe_messages import SafeToLog
from raftkv.raft.types import ConfState, DirectoryRecord, Entry, EntryKind, NodeId, SnapshotMeta, TermStart
from raftkv.raft.values import value_class
from raftkv.storage.checksum import crc32c

FORMAT_VERSION = 3
PREVIOUS_FORMAT_VERSION = 2
"""The previous format. It lacks four `ConfState` fields:

    stores           the ids of the voters' data directories
    joining          the learners that wait for promotion
    founders         while the cluster is being formed, the members that must take part in every election and commit
    copies_needed    while a new cluster has a single voter, how many nodes must store an entry before it commits
"""

KEY_IDENTITY = b"i"
KEY_BOOT_COUNT = b"b"
# This key holds the `SnapshotMeta` of the compacted prefix.
KEY_SNAPSHOT_META = b"m"
KEY_STATE_NAME = b"s"
KEY_LINEAGE = b"h"
KEY_TERM_STARTS = b"t"
KEY_ENTRY = b"x"
KEY_ENTRY_END = b"y"  # after every entry's key
_TAIL_SUFFIX = b"t"

CRC_RESIDUE = 0x48674BC7
"""CRC32C of any bytes followed by their own CRC32C in little-endian order."""

CHECKSUM_BYTES = 4
_pack_checksum = struct.Struct("<I").pack
_U64 = struct.Struct(">Q")

_TERM_START = struct.Struct(">QQIQ")  # a `TermStart`
_ENTRY_KEY = struct.Struct(">cQ")
# An entry's key, followed by the previous entry's term, the entry's own term, and its kind.
_ENTRY_PREFIX = struct.Struct(">cQQQB")
_ENTRY_HEADER = struct.Struct(">QQB")  # previous term, term, kind
_ENTRY_KEY_BYTES = _ENTRY_KEY.size
_ENTRY_HEADER_BYTES = _ENTRY_HEADER.size
ENTRY_OVERHEAD_BYTES = _ENTRY_HEADER.size + CHECKSUM_BYTES
"""How many bytes an entry's value has besides its data."""
_unpack_entry_header = _ENTRY_HEADER.unpack_from
_pack_entry_prefix = _ENTRY_PREFIX.pack
_KINDS = {int(kind): kind for kind in EntryKind}

# The format version, the cluster id, the node id, and the time of creation. The node's name follows them.
_IDENTITY = struct.Struct(">IQQQ")
_TAIL = struct.Struct(">QQQQQQ")  # the fields of `Tail`
# The index, the term and `auto_leave`, and then the lengths of `voters`, `outgoing`, `learners` and `learners_next`.
_META = struct.Struct(">QQ?HHHH")
# Only format 3 has this part. It holds the lengths of `joining`, `directories` and `founders`, and then
# `copies_needed`.
_META_EXTENSION = struct.Struct(">HHHH")
# An item of `directories`: the voter, the id of its data directory, and its last log index when the item was recorded.
_DIRECTORY_RECORD = struct.Struct(">QQQ")


class BadRecord(ValueError, SafeToLog):
    """A record is corrupt. The message describes the problem."""


@dataclass(frozen=True, slots=True)
class Identity:
    """The node that a log belongs to. `LogStore.open` refuses the log of another node."""

    cluster_id: int
    node_id: NodeId
    name: str
    created_unix_s: int = 0  # informational only; never compared
    # A log keeps the previous format until it must store a field that only the newer format has.
    format_version: int = PREVIOUS_FORMAT_VERSION


@value_class
class Tail:
    """The hard state and the end of the log, as of one write batch.

    `batch` is a sequence number that increases with every tail written. The number of the last synced batch is also
    saved in a separate watermark file. If the last tail's number is below the saved number, batches have been lost.

    Invariants: the entries end at (last_index, last_term), and commit <= last_index.
    """

    batch: int
    term: int
    vote: NodeId
    commit: int
    last_index: int
    last_term: int


def append_checksum(key: bytes, body: bytes) -> bytes:
    """Return `body` followed by the checksum of key and body."""
    return body + _pack_checksum(crc32c(body, crc32c(key)))


def verify_checksum(key: bytes, value: bytes) -> bytes:
    """Verify the checksum at the end of a value, and return the value without it.

    Raises:
        BadRecord: the checksum does not match.
    """
    if len(value) < CHECKSUM_BYTES or crc32c(value, crc32c(key)) != CRC_RESIDUE:
        raise BadRecord("checksum does not match")
    return value[:-CHECKSUM_BYTES]


def entry_key(index: int) -> bytes:
    """Return the key of an entry. Keys sort in index order."""
    return _ENTRY_KEY.pack(KEY_ENTRY, index)


def entry_index(key: bytes) -> int:
    """Return the index in an entry's key."""
    if len(key) != _ENTRY_KEY_BYTES:
        raise BadRecord(f"the entry's key has {len(key)} bytes, expected {_ENTRY_KEY_BYTES}")
    index: int = _ENTRY_KEY.unpack(key)[1]
    return index


def tail_key(last_index: int) -> bytes:
    """Return the key of the tail for a log that ends at `last_index`. It sorts directly after that entry's key."""
    return _ENTRY_KEY.pack(KEY_ENTRY, last_index) + _TAIL_SUFFIX


def is_tail_key(key: bytes) -> bool:
    """Return whether `key` is a result of `tail_key`."""
    return len(key) == _ENTRY_KEY_BYTES + 1 and key.startswith(KEY_ENTRY) and key.endswith(_TAIL_SUFFIX)


def encode_entry(entry: Entry, prev_term: int) -> tuple[bytes, bytes]:
    """Return the key and value for an entry."""
    data = entry.data
    prefix = _pack_entry_prefix(KEY_ENTRY, entry.index, prev_term, entry.term, entry.kind)
    checksum = crc32c(data, crc32c(prefix))
    return prefix[:_ENTRY_KEY_BYTES], b"".join((prefix[_ENTRY_KEY_BYTES:], data, _pack_checksum(checksum)))


def decode_entry(index: int, key: bytes, value: bytes) -> tuple[int, Entry]:
    """Decode a record into (term of the previous entry, entry).

    Raises:
        BadRecord: the checksum or the kind is wrong.
    """
    if len(value) < _ENTRY_HEADER_BYTES + CHECKSUM_BYTES or crc32c(value, crc32c(key)) != CRC_RESIDUE:
        raise BadRecord("checksum does not match")
    prev_term, term, kind = _unpack_entry_header(value)
    if kind not in _KINDS:
        raise BadRecord(f"unknown kind {kind}")
    return prev_term, Entry(index, term, _KINDS[kind], value[_ENTRY_HEADER_BYTES:-CHECKSUM_BYTES])


def encode_tail(tail: Tail) -> tuple[bytes, bytes]:
    """Return the key and value for a tail."""
    key = tail_key(tail.last_index)
    body = _TAIL.pack(tail.batch, tail.term, tail.vote, tail.commit, tail.last_index, tail.last_term)
    return key, append_checksum(key, body)


def decode_tail(key: bytes, value: bytes) -> Tail:
    """Decode a tail record.

    Raises:
        BadRecord: the record is damaged or is not a tail.
    """
    return Tail(*_unpack(_TAIL, verify_checksum(key, value)))


def format_for(conf: ConfState) -> int:
    """Return the oldest format version that can represent `conf`."""
    uses_new_fields = conf.joining or conf.directories or conf.founders or conf.copies_needed
    return FORMAT_VERSION if uses_new_fields else PREVIOUS_FORMAT_VERSION


def encode_meta(meta: SnapshotMeta) -> bytes:
    return append_checksum(KEY_SNAPSHOT_META, pack_meta(meta))


def decode_meta(value: bytes) -> SnapshotMeta:
    return unpack_meta(verify_checksum(KEY_SNAPSHOT_META, value))


def pack_meta(meta: SnapshotMeta) -> bytes:
    """Encode a snapshot's index, term and conf state, without a checksum. Snapshot files use the same encoding."""
    conf = meta.conf
    groups = (conf.voters, conf.outgoing, conf.learners, conf.learners_next)
    header = _META.pack(meta.index, meta.term, conf.auto_leave, *map(len, groups))
    packed = header + b"".join(_U64.pack(node) for group in groups for node in group)
    if format_for(conf) > PREVIOUS_FORMAT_VERSION:
        packed += _META_EXTENSION.pack(len(conf.joining), len(conf.directories), len(conf.founders), conf.copies_needed)
        packed += b"".join(_U64.pack(node) for node in (*conf.joining, *conf.founders))
        packed += b"".join(_DIRECTORY_RECORD.pack(*record) for record in conf.directories)
    return packed


def unpack_meta(body: bytes) -> SnapshotMeta:
    """Decode the output of `pack_meta`.

    Raises:
        BadRecord: `body` is malformed.
    """
    if len(body) < _META.size:
        raise BadRecord("the record is too short for its header")
    index, term, auto_leave, *counts = _META.unpack_from(body)
    end = _META.size + _U64.size * sum(counts)
    if len(body) < end:
        raise BadRecord("the record's length does not match the counts in its header")
    voters, outgoing, learners, learners_next = _unpack_nodes(body[_META.size : end], counts)
    conf = ConfState(voters, outgoing, learners, learners_next, auto_leave)
    if len(body) > end:
        conf = _unpack_extension(conf, body[end:])
    return SnapshotMeta(index, term, conf)


def _unpack_nodes(body: bytes, counts: Sequence[int]) -> list[tuple[NodeId, ...]]:
    nodes = iter([node for (node,) in _U64.iter_unpack(body)])
    return [tuple(next(nodes) for _ in range(count)) for count in counts]


def _unpack_extension(conf: ConfState, body: bytes) -> ConfState:
    """Return `conf` with the fields that were added in format 3, decoded from `body`."""
    if len(body) < _META_EXTENSION.size:
        raise BadRecord("the record's length does not match the counts in its header")
    joining_count, directory_count, founder_count, copies_needed = _META_EXTENSION.unpack_from(body)
    directories_offset = _META_EXTENSION.size + _U64.size * (joining_count + founder_count)
    if len(body) != directories_offset + _DIRECTORY_RECORD.size * directory_count:
        raise BadRecord("the record's length does not match the counts in its header")
    joining, founders = _unpack_nodes(body[_META_EXTENSION.size : directories_offset], (joining_count, founder_count))
    return replace(
        conf,
        joining=joining,
        founders=founders,
        directories=tuple(
            [DirectoryRecord(*record) for record in _DIRECTORY_RECORD.iter_unpack(body[directories_offset:])]
        ),
        copies_needed=copies_needed,
    )


def encode_identity(identity: Identity) -> bytes:
    header = _IDENTITY.pack(identity.format_version, identity.cluster_id, identity.node_id, identity.created_unix_s)
    return append_checksum(KEY_IDENTITY, header + identity.name.encode())


def identity_version(value: bytes) -> int:
    """Return the format version of an identity record.

    The version is the first field in every format, so it can be read even if the format is unknown.
    """
    if len(value) < 4:
        raise BadRecord("the identity record is too short for a format version")
    return int.from_bytes(value[:4], "big")


def decode_identity(value: bytes) -> Identity:
    body = verify_checksum(KEY_IDENTITY, value)
    if len(body) < _IDENTITY.size:
        raise BadRecord("the record is too short for its header")
    version, cluster_id, node_id, created_unix_s = _IDENTITY.unpack_from(body)
    return Identity(cluster_id, node_id, decode_name(body[_IDENTITY.size :]), created_unix_s, version)


def decode_name(name: bytes) -> str:
    try:
        return name.decode()
    except UnicodeDecodeError:
        raise BadRecord(f"the name {name[:80]!r} is not UTF-8") from None


def encode_term_starts(starts: Sequence[TermStart]) -> bytes:
    return append_checksum(KEY_TERM_STARTS, b"".join([_TERM_START.pack(*start) for start in starts]))


def decode_term_starts(value: bytes) -> list[TermStart]:
    body = verify_checksum(KEY_TERM_STARTS, value)
    if len(body) % _TERM_START.size:
        raise BadRecord(f"the record has {len(body)} bytes, expected a multiple of {_TERM_START.size}")
    return [TermStart(*start) for start in _TERM_START.iter_unpack(body)]


def encode_number(key: bytes, number: int) -> bytes:
    return append_checksum(key, _U64.pack(number))


def decode_number(key: bytes, value: bytes) -> int:
    number: int = _unpack(_U64, verify_checksum(key, value))[0]
    return number


def _unpack(layout: struct.Struct, body: bytes) -> tuple[int, ...]:
    if len(body) != layout.size:
        raise BadRecord(f"the record has {len(body)} bytes, expected {layout.size}")
    return layout.unpack(body)
