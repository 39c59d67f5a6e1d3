"""Turns the state of a backup, or of the remaining nodes of a lost cluster, into the first state of a new cluster.

All that the old cluster did after the backup is lost. But clients, and the systems they wrote to, have seen revisions,
fencing tokens (create revisions), session ids (which contain log indexes) and terms from that time. None of these may
be used again with another meaning. So revision, index and term jump ahead of the backup by `bump`. This must be more
than any of them has grown in the old cluster since the backup:

    old cluster   ... backup ........ its end            |
    new cluster      keys as of the backup               | backup + bump: first revision, index and term

- All revisions below the new one count as compacted. So a watch that resumes from an old revision learns that it has
  missed changes: those after the backup, which are lost.
- Keys keep their revisions. So a lock that is held in the backup keeps its token, and every later token is greater than
  any that was ever seen.
- Leases stay and get their whole time again, because they may have been renewed after the backup.
- Sessions are deleted, because only their calls up to the backup are known. If a client makes a further call in such a
  session, the call is refused, not executed.
- Users, roles and quotas stay. The auth revision jumps too, and all tokens of the old cluster end.
- The new cluster has its own members. Alarms stay until an operator deactivates them.

The same backup and the same bump give the same state on every node, byte for byte.

If a cluster is lost and some of its nodes remain, the state of one of them takes the place of the backup, after
`replay` has applied the entries of that node's log.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from raftkv.raft.types import Entry, EntryKind
from raftkv.state import hashing
from raftkv.state.commands import groups_in
from raftkv.state.compaction import sweep_start
from raftkv.state.keys import (
    AUTH_HEAD,
    AUTH_HEAD_KEY,
    CONF_KEY,
    CURRENT,
    LEASE,
    LEASE_END,
    LEASE_RECORD,
    MEMBER,
    MEMBER_END,
    SESSIONS,
    SESSIONS_END,
    STATE_KEY,
    SWEEP_KEY,
    Head,
)
from raftkv.state.machine import StateMachine
from raftkv.state.sessions import ENTRY_INDEX_MAX
from raftkv.state.store import KeyValueStore, StateDamaged

BUMP_MIN = 1_000_000_000
"""The smallest jump. A cluster with 385 changes per second takes a month to count this far."""
BUMP_MAX = 1_000_000_000_000
"""The largest jump. Even with this one, a cluster can be restored eight times before its log index is too high."""
_NUMBER_MAX = 1 << 62  # the highest new revision and term; in messages, they have 63 bits


class NoRoom(Exception):
    """Revision, index or term of the backup plus the jump would be too high."""


def head_of(store: KeyValueStore) -> Head:
    """The head of the state in `store`: its applied index and term, its revisions and its rolling hash.

    Raises:
        StateDamaged: the head is missing, or in a format that this code cannot read.
    """
    stored = store.get(STATE_KEY)
    if stored is None:
        raise StateDamaged(f"the state has no record {STATE_KEY!r}")
    return Head.decode(stored)


def replay(machine: StateMachine, entries: Iterable[Entry]) -> None:
    """Apply entries of a log in one write, as if all of them had been committed.

    Changes of the membership are ignored, because the new cluster has its own members.
    """
    normal = EntryKind.NORMAL
    machine.apply_many(
        [(entry.index, entry.term, groups_in(entry.data) if entry.kind is normal else ()) for entry in entries]
    )


def renew(store: KeyValueStore, bump: int) -> Head:
    """Turn the state of a backup into the first state of a new cluster, in one write.

    Args:
        store: the content of the backup.
        bump: how far revision, index and term jump ahead.
    Returns:
        The new head. The log of the new cluster begins after the index of this head.
    Raises:
        StateDamaged: see `head_of`.
        NoRoom: the numbers are too high. Nothing has changed.
    """
    old = head_of(store)
    index, term, revision = old.applied_index + bump, old.applied_term + bump, old.revision + bump
    if index > ENTRY_INDEX_MAX // 2 or max(revision, term) > _NUMBER_MAX:
        raise NoRoom(f"revision {old.revision}, index {old.applied_index} and term {old.applied_term} are too high")
    hash_input = b"restored" + revision.to_bytes(8, "big")
    rolling_hash = hashing.chain(old.rolling_hash, index, term, [hash_input])
    new = Head(index, term, revision, revision, rolling_hash, old.state_format)
    puts = [(STATE_KEY, new.encode()), (SWEEP_KEY, sweep_start(store.get(SWEEP_KEY), old.compact_revision))]
    for key, value in store.iterate(LEASE, LEASE_END):
        puts.append((key, LEASE_RECORD.pack(LEASE_RECORD.unpack(value)[0], 0)))
    if (auth_head := store.get(AUTH_HEAD_KEY)) is not None:
        auth_revision, enabled_at = AUTH_HEAD.unpack(auth_head)
        auth_revision += bump
        puts.append((AUTH_HEAD_KEY, AUTH_HEAD.pack(auth_revision, auth_revision if enabled_at else 0)))
    deletes = [CONF_KEY]  # without it, the membership with which the log begins is in force
    for start, stop in ((SESSIONS, SESSIONS_END), (MEMBER, MEMBER_END)):
        deletes += [key for key, _ in store.iterate(start, stop)]
    store.write(puts, deletes)
    return new


@dataclass(frozen=True, slots=True)
class Summary:
    """An overview of a state."""

    head: Head
    keys: int
    """The number of live keys."""


def summarize(pairs: Iterable[tuple[bytes, bytes]]) -> Summary:
    """Summarize a state in one pass over all keys and values of its store.

    Raises:
        StateDamaged: see `head_of`.
    """
    keys = 0
    head: bytes | None = None
    for key, value in pairs:
        if key.startswith(CURRENT):
            keys += 1
        elif key == STATE_KEY:
            head = value
    if head is None:
        raise StateDamaged(f"the state has no record {STATE_KEY!r}")
    return Summary(Head.decode(head), keys)
