"""The layout of the state in the store: the keys, and the bytes of their values.

There is no index of users' keys in memory, so a node with a million keys starts at once.

    c <key>                            a live key: its current metadata
    e/i<id>                            a session for exactly-once calls: its time to live in ms
    e/a<id>                            what the session has acknowledged, and its small stored answers; see `sessions`
    e/o<id>                            the id of the user that owns the session
    e/r<id><seq>                       one large stored answer of a session
    h <escaped key> 00 01 <change id>  history: the key metadata that this change replaced, for reads of the past
    l/i<id>                            a lease: its time to live, and the time left at its last checkpoint, in ms
    l/k<id><key>                       this key is attached to this lease; no value
    m/state                            applied index and term, revision, compact revision, rolling hash
    m/sweep                            compacted changes before this change id are removed; absent after the sweep
    m/size                             applied index, and the bytes that `c`, `h` and `r` take; see `size`
    m/conf                             the membership as of the applied index; see `StateMachine.conf`
    m/member/<id>                      what a member has published about itself
    m/alarm/<id><type>                 this alarm of this member is active; value 01 if its replica was found to differ
    m/auth/head                        the auth revision, and the one that turned authentication on, or 0
    m/auth/u<name>, m/auth/r<name>     a user, a role
    m/quota/<prefix>                   limits and usage of a prefix
    r <change id>                      a record: one change, with the whole key and value

A *change id* is a revision and the number of the change in that revision: 12 bytes, big-endian, so change ids sort in
the order of the changes. *Key metadata* is 36 bytes: the id of the change that set the key, create revision, version,
and lease. The value is in the record of that change.

To find key K as of revision R:

1. Take the metadata in the first entry of `h` for K whose change is later than R. If there is none, take the metadata
   in `c`.
2. If this metadata was set at R or before, it is the result. Otherwise K did not exist at R.

Each change writes one record. It also writes one entry of `h`, unless it creates a key.

Nearly all bytes of the store are records. New records sort after all other keys of the store, so LevelDB moves tables
of records to the next level without merging them. For that, no other kind of key may sort after the records.

In `h`, a change id follows the user's key. So that keys keep their order there, they are escaped: 00 becomes 00 ff.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from raftkv.state.store import StateDamaged

# Keys of the table above, and prefixes of keys. `X_END` is the first position after all keys that begin with `X`.
CURRENT = b"c"
CURRENT_END = b"d"
HISTORY = b"h"
HISTORY_END = b"i"
RECORD = b"r"
STATE_KEY = b"m/state"
SWEEP_KEY = b"m/sweep"
SIZE_KEY = b"m/size"
CONF_KEY = b"m/conf"
MEMBER = b"m/member/"
MEMBER_END = b"m/member0"
ALARM = b"m/alarm/"
ALARM_END = b"m/alarm0"
AUTH = b"m/auth/"
AUTH_END = b"m/auth0"
AUTH_HEAD_KEY = b"m/auth/head"
ROLE = b"m/auth/r"
ROLE_END = b"m/auth/s"
USER = b"m/auth/u"
USER_END = b"m/auth/v"
QUOTA = b"m/quota/"
QUOTA_END = b"m/quota0"
LEASE = b"l/i"
LEASE_END = b"l/j"
LEASE_KEY = b"l/k"
LEASES = b"l/"
LEASES_END = b"l0"
SESSION = b"e/i"
SESSION_END = b"e/j"
SESSION_OWNER = b"e/o"
SESSION_OWNER_END = b"e/p"
LARGE_ANSWER = b"e/r"
SESSION_ANSWERS = b"e/a"
SESSIONS = b"e/"
SESSIONS_END = b"e0"

CHANGE_ID = struct.Struct(">QI")  # revision, number of the change in it
KEY_META = struct.Struct(">QIQQq")  # change id (its two fields), create revision, version, lease
KEY_META_TAIL = struct.Struct(">QQq")  # the same without the change id
RECORD_HEAD = struct.Struct(">B12sQQqII")
"""Flags, id of the replaced change, create revision, version, lease, key length, value length."""
RECORD_KEY_BYTES = struct.Struct(">I")
"""Only the key length of RECORD_HEAD, which stands at offset RECORD_KEY_BYTES_AT."""
RECORD_KEY_BYTES_AT = 37
STATE = struct.Struct(">BQQQqQ")  # format, applied index, applied term, revision, compact revision, rolling hash
SIZE = struct.Struct(">QQ")  # applied index, bytes
AUTH_HEAD = struct.Struct(">QQ")
USER_ID = struct.Struct(">Q")
MEMBER_ID = struct.Struct(">Q")
ALARM_ID = struct.Struct(">QB")  # member, type
LEASE_ID = struct.Struct(">q")  # negative ids sort behind the others
LEASE_RECORD = struct.Struct(">qq")  # time to live, and time left (0: all of it), in milliseconds
SESSION_ID = struct.Struct(">Q")
SESSION_TTL = struct.Struct(">q")  # milliseconds
LARGE_ANSWER_ID = struct.Struct(">QQ")  # session, and the call's number in it

STATE_FORMAT = 2  # the first byte of `m/state`; a node refuses a store with an unknown one
RESTRICTED_FORMAT = 3
"""The same layout, from the first user, role or quota on. A version of raftkv that would ignore them refuses it."""
CHANGE_ID_BYTES = 12
KEY_META_BYTES = 36
RECORD_HEAD_BYTES = RECORD_HEAD.size
TOMBSTONE = 1
"""Flag of a record: the key was deleted. Create revision, version and lease are then 0 and the value is empty."""
EXPIRED = 2
"""Flag of a record beside TOMBSTONE: the key was deleted because its lease expired."""
NO_LEASE = bytes(8)
"""The last bytes of the metadata of a key without lease."""
NO_CHANGE = bytes(CHANGE_ID_BYTES)
"""The id of the replaced change in a record that replaced nothing."""

assert RECORD_HEAD_BYTES == 1 + CHANGE_ID_BYTES + 24 + 8
assert RECORD_KEY_BYTES_AT == RECORD_HEAD_BYTES - 8
assert KEY_META.size == KEY_META_BYTES

_END_OF_KEY = b"\0\1"  # ends a user's key in `h`; an escaped key cannot contain it
_AFTER_KEY = b"\0\2"  # sorts after _END_OF_KEY, and before the escaped 00 of a longer key


class Head(NamedTuple):
    """The content of `m/state`, which identifies a state."""

    applied_index: int
    applied_term: int
    revision: int
    compact_revision: int
    rolling_hash: int
    state_format: int = STATE_FORMAT

    def encode(self) -> bytes:
        """The value for `m/state`."""
        return STATE.pack(self.state_format, *self[:-1])

    @classmethod
    def decode(cls, stored: bytes) -> Head:
        """Decode the value of `m/state`.

        Raises:
            StateDamaged: `stored` is not a value that this code can read.
        """
        if len(stored) != STATE.size or stored[0] not in (STATE_FORMAT, RESTRICTED_FORMAT):
            known = f"{STATE_FORMAT} or {RESTRICTED_FORMAT}"
            raise StateDamaged(f"the state's record {STATE_KEY!r} is not of format {known}: {stored[:16].hex()}")
        return cls._make((*STATE.unpack(stored)[1:], stored[0]))


def history_prefix(key: bytes) -> bytes:
    """The beginning of all entries of `h` for `key`; a change id follows."""
    if b"\0" in key:
        key = key.replace(b"\0", b"\0\xff")
    return b"h" + key + _END_OF_KEY


def history_bound(key: bytes | None) -> bytes:
    """Where the entries of `h` for `key` and all later keys begin; for None the end of `h`."""
    if key is None:
        return HISTORY_END
    return b"h" + key.replace(b"\0", b"\0\xff")


def after_prefix(prefix: bytes) -> bytes:
    """The position after all entries of `h` that begin with `prefix`, a result of `history_prefix`."""
    return prefix[:-2] + _AFTER_KEY


def user_key_in(prefix: bytes) -> bytes:
    """The user's key in `prefix`, a result of `history_prefix`."""
    return prefix[1:-2].replace(b"\0\xff", b"\0")


def current_bound(key: bytes | None) -> bytes:
    """The position in `c` of `key`; for None the end of `c`."""
    return CURRENT_END if key is None else b"c" + key


def span(key: bytes, range_end: bytes) -> tuple[bytes, bytes | None]:
    """The keys that a request means by `key` and `range_end`, as (first key, key after the last one).

    As in etcd, an empty range_end means only `key`, and "\\0" means all keys from `key` on. The second result is then
    None.
    """
    if not range_end:
        return key, key + b"\0"
    if range_end == b"\0":
        return key, None
    return key, range_end


def prefix_end(prefix: bytes) -> bytes:
    """The range_end that, with `prefix` as the key, means all keys that begin with it."""
    trimmed = prefix.rstrip(b"\xff")
    return trimmed[:-1] + bytes((trimmed[-1] + 1,)) if trimmed else b"\0"
