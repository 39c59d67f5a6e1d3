"""The layout of the state in its database: its keys and the encoding of their values.

<key> is a *user's key*: a key that a client has written. Comments refer to the database's own keys by their prefixes,
such as `c` and `h`.

A *change* is a put or a deletion of one key. A *change id* is a revision and the change's position in that revision:
12 bytes, big-endian, so change ids sort in the order of the changes. *Key metadata* is 36 bytes: the id of the change
that set the key, create revision, version, and lease. The value is in the *record* of that change (see `r`).

A *session* is a Raft client session. It stores the results of its calls, the *answers*, so that a retried call is
executed only once.

    c <key>                            a live key: its current metadata
    e/i<id>                            a session: its time to live in ms
    e/a<id>                            a session's small answers, and the sequence number of the first answer that its
                                       client has not acknowledged
    e/o<id>                            the id of the user that owns the session
    e/r<id><seq>                       one large stored answer of a session
    h <escaped key> 00 01 <change id>  history: the key metadata that this change replaced, for historical reads
    l/i<id>                            a lease: its time to live, and its remaining time at the last checkpoint, in ms
    l/k<id><key>                       this key is attached to this lease; no value
    m/state                            applied index and term, revision, compact revision, rolling hash
    m/spilled/<database key>           this `e/r` entry belongs to an unfinished batch; see unfinished.py
    m/sweep                            the change id at which deletion of compacted data resumes; absent when finished
    m/size                             applied index, and the total size of `c`, `h` and `r`; see size.py
    m/keys                             a revision, and the number of live keys at that revision; see key_count.py
    m/disputed                         present while the replicas differ and nothing shows which is right; local
    m/conf                             the membership as of the applied index; see `conf` in machine.py
    m/member/<id>                      a member's name and URLs, as published by that member
    m/alarm/<id><type>                 an active alarm of a member; the value is 01 if that member's state has diverged
    m/lost/<id><directory name>        writes that a member has reported as lost; no value once the alarm was cleared
    m/session-offset                   what is added to a log index to make a session id; absent if 0
    m/start-id                         the *start id*: the random number of the last CLUSTER_START; absent if 0
    m/auth/head                        the *auth revision* (the number of changes to the authentication state), and
                                       the auth revision that enabled authentication (or 0)
    m/auth/u<name>, m/auth/r<name>     a user, a role
    m/quota/<prefix>                   limits and usage of a prefix
    r <change id>                      a record: one change, with the whole key and value

To find key K as of revision R:

1. Look in `h` for the first change of K after R, and take the metadata that this change replaced. If `h` has no such
   change, take the current metadata from `c`.
2. If this metadata was set at R or before, it is the result. If it was set after R, or if there is no metadata, K did
   not exist at R.

Each change writes one record. It also writes one entry of `h`, unless it creates a key.

Records make up nearly all of the data. A new record sorts after every existing key, so LevelDB can move SSTables of
records to the next level without merging them. This only works as long as no other prefix sorts after `r`.

In `h`, a change id follows the user's key. The bytes 00 01 separate the two. Each 00 byte within the key is escaped as
00 ff, so that the entries still sort by the user's key first.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from raftkv.state.store import ReadableStore, StateFormatUnknown

# The database keys and key prefixes that the module docstring describes. Each `..._END` is the exclusive end of the
# keys with the matching prefix.
LIVE_KEY_PREFIX = b"c"
LIVE_KEY_END = b"d"
HISTORY_PREFIX = b"h"
HISTORY_END = b"i"
RECORD_PREFIX = b"r"
STATE_KEY = b"m/state"
SPILLED_PREFIX = b"m/spilled/"
SWEEP_KEY = b"m/sweep"
SIZE_KEY = b"m/size"
KEY_COUNT_KEY = b"m/keys"
DISPUTED_KEY = b"m/disputed"
CONF_KEY = b"m/conf"
MEMBER_PREFIX = b"m/member/"
MEMBER_END = b"m/member0"
ALARM_PREFIX = b"m/alarm/"
ALARM_END = b"m/alarm0"
LOST_WRITES_PREFIX = b"m/lost/"
SESSION_OFFSET_KEY = b"m/session-offset"
START_ID_KEY = b"m/start-id"
AUTH_PREFIX = b"m/auth/"
AUTH_END = b"m/auth0"
AUTH_REVISIONS_KEY = b"m/auth/head"
ROLE_PREFIX = b"m/auth/r"
ROLE_END = b"m/auth/s"
USER_PREFIX = b"m/auth/u"
USER_END = b"m/auth/v"
QUOTA_PREFIX = b"m/quota/"
QUOTA_END = b"m/quota0"
LEASE_PREFIX = b"l/i"
LEASE_END = b"l/j"
KEYS_BY_LEASE_PREFIX = b"l/k"
LEASE_DATA_PREFIX = b"l/"
LEASE_DATA_END = b"l0"
SESSION_PREFIX = b"e/i"
SESSION_END = b"e/j"
SESSION_OWNER_PREFIX = b"e/o"
SESSION_OWNER_END = b"e/p"
LARGE_ANSWER_PREFIX = b"e/r"
SESSION_ANSWERS_PREFIX = b"e/a"
SESSION_DATA_PREFIX = b"e/"
SESSION_DATA_END = b"e0"

CHANGE_ID = struct.Struct(">QI")
"""A change id: the revision, and the position of the change within that revision."""
KEY_META = struct.Struct(">QIQQq")
"""A key's metadata: the change id (as its two fields), create revision, version and lease."""
KEY_META_WITHOUT_ID = struct.Struct(">QQq")
"""A key's metadata without the change id: create revision, version and lease."""
CREATE_REVISION = struct.Struct(">12xQ16x")
"""Unpacks only the create revision from a key's metadata (`KEY_META`)."""
RECORD_HEAD = struct.Struct(">B12sQQqII")
"""Flags, id of the replaced change, create revision, version, lease, key length, value length."""
RECORD_KEY_LENGTH = struct.Struct(">I")
"""The key length field of RECORD_HEAD, at offset RECORD_KEY_LENGTH_OFFSET."""
RECORD_KEY_LENGTH_OFFSET = 37
STATE = struct.Struct(">BQQQqQ")
"""The state's header: format, applied index, applied term, revision, compact revision and rolling hash."""
INDEX_AND_SIZE = struct.Struct(">QQ")  # applied index, bytes
REVISION_AND_COUNT = struct.Struct(">QQ")  # revision, live key count
AUTH_REVISIONS = struct.Struct(">QQ")
"""The current auth revision, and the auth revision that enabled authentication."""
USER_ID = struct.Struct(">Q")
MEMBER_ID = struct.Struct(">Q")
ALARM_ID = struct.Struct(">QB")  # member, type
LEASE_ID = struct.Struct(">q")
"""A lease id. Negative ids sort after positive ids."""
LEASE_RECORD = struct.Struct(">qq")
"""A lease's TTL and its remaining time, in milliseconds. A remaining time of 0 means the full TTL."""
SESSION_ID = struct.Struct(">Q")
SESSION_TTL = struct.Struct(">q")  # milliseconds
LARGE_ANSWER_ID = struct.Struct(">QQ")  # session id, sequence number

STATE_FORMAT = 2
"""The format number in the first byte of `m/state`. A node refuses to open a database with an unknown format."""
RESTRICTED_FORMAT = 3
"""Replaces STATE_FORMAT once a user, role or quota has been created. Both formats have the same layout.
"""
ROLLBACK_FORMAT = 4
"""Replaces STATE_FORMAT or RESTRICTED_FORMAT once a REVISION_JUMP has been applied or a member has reported lost
writes. The layout is the same.
"""
STARTED_FORMAT = 5
"""Replaces the earlier formats once the state has been restored, or has applied a CLUSTER_START. It adds the key
`m/start-id`.
"""
UNFINISHED = 0x80
"""A flag in the format byte of the state's header. It is set while the database holds changes beyond its applied index;
see `raftkv.state.writing.unfinished`.
"""
CHANGE_ID_BYTES = 12
KEY_META_BYTES = 36
RECORD_HEAD_BYTES = RECORD_HEAD.size
TOMBSTONE = 1
"""Flag of a record: the key was deleted. Create revision, version and lease are then 0 and the value is empty."""
EXPIRED = 2
"""Flag of a record, set together with TOMBSTONE: the key was deleted because its lease expired."""
NO_LEASE = bytes(8)
"""The last bytes of the metadata of a key that has no lease."""
NO_CHANGE_ID = bytes(CHANGE_ID_BYTES)
"""The "replaced change" id of a put that creates a key."""

assert RECORD_HEAD_BYTES == 1 + CHANGE_ID_BYTES + 24 + 8
assert RECORD_KEY_LENGTH_OFFSET == RECORD_HEAD_BYTES - 8
assert KEY_META.size == KEY_META_BYTES

# The separator after the user's key in the database key of a history entry. An escaped key cannot contain it.
_END_OF_KEY = b"\0\1"
# Appended to an escaped key, this suffix sorts after all history entries of that key, but before those of any longer
# key.
_AFTER_KEY = b"\0\2"


class StateHeader(NamedTuple):
    """The content of `m/state`. `rolling_hash` covers all applied changes, and lets replicas detect divergence."""

    applied_index: int
    applied_term: int
    revision: int
    compact_revision: int
    rolling_hash: int
    state_format: int = STATE_FORMAT

    def encode(self) -> bytes:
        """Return the value for `m/state`."""
        return STATE.pack(self.state_format, *self[:-1])

    @classmethod
    def decode(cls, stored: bytes) -> StateHeader:
        """Decode the value of `m/state`.

        Raises:
            StateDamaged: `stored` is not a value that this code can read.
        """
        formats = (STATE_FORMAT, RESTRICTED_FORMAT, ROLLBACK_FORMAT, STARTED_FORMAT)
        if len(stored) != STATE.size or stored[0] & ~UNFINISHED not in formats:
            supported = f"{STATE_FORMAT} to {STARTED_FORMAT}"
            raise StateFormatUnknown(
                f"the state record {STATE_KEY!r} is not in format {supported}: {stored[:16].hex()}"
            )
        state_format, *other_fields = STATE.unpack(stored)
        return cls._make((*other_fields, state_format & ~UNFINISHED))


def read_start_id(store: ReadableStore) -> int:
    """Return the start id, or 0 if the state has never applied a CLUSTER_START."""
    return int.from_bytes(store.get(START_ID_KEY) or b"", "big")


def history_prefix(key: bytes) -> bytes:
    """Return the common prefix of all `h` entries for `key`. In each entry, a change id follows the prefix."""
    if b"\0" in key:
        key = key.replace(b"\0", b"\0\xff")
    return b"h" + key + _END_OF_KEY


def history_bound(key: bytes | None) -> bytes:
    """Return the database key at which the history entries of `key` begin, or `HISTORY_END` if `key` is None."""
    if key is None:
        return HISTORY_END
    return b"h" + key.replace(b"\0", b"\0\xff")


def history_prefix_end(prefix: bytes) -> bytes:
    """Return the exclusive end of one key's history entries. `prefix` is the `history_prefix` of that key."""
    return prefix[:-2] + _AFTER_KEY


def key_from_history_prefix(prefix: bytes) -> bytes:
    """Return the user's key in `prefix`, a result of `history_prefix`."""
    return prefix[1:-2].replace(b"\0\xff", b"\0")


def live_key_bound(key: bytes | None) -> bytes:
    """Return the database key that holds the current metadata of `key`, or `LIVE_KEY_END` if `key` is None."""
    return LIVE_KEY_END if key is None else b"c" + key


def key_interval(key: bytes, range_end: bytes) -> tuple[bytes, bytes | None]:
    """Convert the `key` and `range_end` of a request to a half-open interval (start, stop).

    As in etcd, an empty range_end selects only `key`. A range_end of "\\0" selects all keys from `key` on, in which
    case stop is None.
    """
    if not range_end:
        return key, key + b"\0"
    if range_end == b"\0":
        return key, None
    return key, range_end


def prefix_end(prefix: bytes) -> bytes:
    """Return the range_end that selects all keys starting with `prefix`."""
    trimmed = prefix.rstrip(b"\xff")
    return trimmed[:-1] + bytes((trimmed[-1] + 1,)) if trimmed else b"\0"
