"""Converts the state machine's data from a backup into the initial state of a new cluster.

Everything that the old cluster did after the backup is lost. However, clients and external systems have seen numbers
from that period: revisions, fencing tokens (create revisions), session ids and terms. The conversion must give the same
result on every node, so it can use neither a clock nor a random number. It advances the index and the term by
`BUMP_MIN`, and the revision by a *bump* if the operator has chosen one. The new cluster's first leader raises the
revision and draws a new start id for sessions and logins, with the command CLUSTER_START.

The new cluster starts with the keys of the backup. In detail:

- All revisions below the new revision count as compacted. A watch that resumes from an old revision therefore fails,
  instead of silently missing the lost changes.
- Each key keeps its create revision and mod revision. A lock that is held in the backup therefore keeps its fencing
  token. Every new token is greater than all tokens of the old cluster.
- Leases are kept and reset to their full TTL, because they may have been renewed after the backup.
- Sessions, which deduplicate retried calls, are deleted. A restored session would not know the calls made after the
  backup, so it would execute a retry of such a call again. Any further call in an old session is refused.
- Users, roles and quotas are kept. The auth revision, which counts changes to users and roles, is bumped too. This
  invalidates all old auth tokens.
- The new cluster has its own members.
- Alarms, such as NOSPACE, stay until an operator deactivates them.

The same backup and the same bump give the same state on every node, byte for byte.

A surviving node's state can also serve as the backup. In that case, `replay` first applies the entries in that node's
log.

In the store, the key `STATE_KEY` holds the state's header (a `StateHeader`): the applied index and term, the current
and compacted revisions, and a rolling hash of all changes.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from raftkv.raft.types import ConfChange, Entry, EntryKind
from raftkv.state.commands import BUMP_MIN as BUMP_MIN
from raftkv.state.commands import Group, decode_batch_or_empty, groups_in_context, is_start_context
from raftkv.state.integrity import hashing
from raftkv.state.layout.keys import (
    AUTH_REVISIONS,
    AUTH_REVISIONS_KEY,
    CONF_KEY,
    DISPUTED_KEY,
    LEASE_END,
    LEASE_PREFIX,
    LEASE_RECORD,
    LIVE_KEY_PREFIX,
    MEMBER_END,
    MEMBER_PREFIX,
    SESSION_DATA_END,
    SESSION_DATA_PREFIX,
    STARTED_FORMAT,
    STATE_KEY,
    SWEEP_KEY,
    StateHeader,
)
from raftkv.state.machine import StateMachine
from raftkv.state.records.sessions import ENTRY_INDEX_MAX
from raftkv.state.store import KeyValueStore, StateDamaged
from raftkv.state.writing.compaction import sweep_start

BUMP_MAX = 4_000_000_000_000_000
"""The largest amount that a restore may add to the revision. It is enough to pass a revision that has come from a wrong
clock, and the sum of it and today's time in microseconds is still exact in JSON.
"""
# The highest revision or term after a restore. Their protobuf fields hold 63 bits.
_NUMBER_MAX = 1 << 62


class BumpOverflow(Exception):
    """Adding the bump would make the revision, index or term of the backup too high."""


def read_state_header(store: KeyValueStore) -> StateHeader:
    """Return the header of the state in `store`.

    Raises:
        StateDamaged: the header is missing, or in a format that this code cannot read.
    """
    stored = store.get(STATE_KEY)
    if stored is None:
        raise StateDamaged(f"the state has no record {STATE_KEY!r}")
    return StateHeader.decode(stored)


def replay(machine: StateMachine, entries: Iterable[Entry]) -> None:
    """Apply entries of a log in one write, as if all of them had been committed.

    Changes of the membership are ignored, because the new cluster has its own members. But a CLUSTER_START or
    REVISION_JUMP that comes with such a change is applied, because later entries use its revisions and session ids.
    """
    machine.apply_many([(entry.index, entry.term, _groups_to_replay(entry)) for entry in entries])


def _groups_to_replay(entry: Entry) -> Sequence[Group]:
    if entry.kind is EntryKind.NORMAL:
        return decode_batch_or_empty(entry.data)
    with suppress(ValueError):
        if is_start_context(context := ConfChange.decode(entry.data).context):
            return groups_in_context(context)
    return ()


def restored_revision(revision: int, bump: int) -> int:
    """Return the revision of restored data before the first leader raises it. Only a bump above the default counts."""
    # The default bump could carry the revision past the clock, so `raised_revision` decides whether it is added. The
    # restore counts as one revision, which makes the backup's own revision a compacted one.
    return revision + (bump if bump > BUMP_MIN else 1)


def convert_for_new_cluster(store: KeyValueStore, bump: int = BUMP_MIN) -> StateHeader:
    """Turn the state of a backup into the first state of a new cluster, in one write.

    Args:
        store: the content of the backup.
        bump: see `restored_revision`.
    Returns:
        The new header. The new cluster's log begins after this header's applied index.
    Raises:
        StateDamaged: the header (see `read_state_header`) or an entry is damaged.
        BumpOverflow: the numbers are too high. Nothing has changed.
    """
    old = read_state_header(store)
    index = old.applied_index + BUMP_MIN
    term = old.applied_term + BUMP_MIN
    revision = restored_revision(old.revision, bump)
    # ENTRY_INDEX_MAX is the highest index that fits into a session id. Leave half of that range for new entries.
    if index > ENTRY_INDEX_MAX // 2 or max(revision, term) > _NUMBER_MAX:
        raise BumpOverflow(
            f"revision {old.revision}, index {old.applied_index} and term {old.applied_term} are too high"
        )
    hash_input = b"restored" + bytes((STARTED_FORMAT,)) + revision.to_bytes(8, "big")
    # Replicas compare the rolling hash to detect differing states. The restore counts as one more change.
    rolling_hash = hashing.EntryHash(old.rolling_hash, index, term).take([hash_input])
    # The format keeps a version that would not raise the revision from running this state.
    new = StateHeader(
        index, term, revision, compact_revision=revision, rolling_hash=rolling_hash, state_format=STARTED_FORMAT
    )
    # The *sweep* deletes compacted revisions in the background. SWEEP_KEY holds the position at which it continues.
    sweep_position = sweep_start(store.get(SWEEP_KEY), old.compact_revision)
    puts = [(STATE_KEY, new.encode()), (SWEEP_KEY, sweep_position)]
    try:
        for key, value in store.iterate(LEASE_PREFIX, LEASE_END):
            ttl_ms, _ = LEASE_RECORD.unpack(value)
            # A remaining time of 0 means the full TTL.
            puts.append((key, LEASE_RECORD.pack(ttl_ms, 0)))
        if (encoded_auth_revisions := store.get(AUTH_REVISIONS_KEY)) is not None:
            # `enabled_at` is the auth revision at which authentication was enabled, or 0 if it is off. Auth tokens
            # from before that revision are refused, so advancing `enabled_at` invalidates the old tokens.
            auth_revision, enabled_at = AUTH_REVISIONS.unpack(encoded_auth_revisions)
            auth_revision += BUMP_MIN
            puts.append((AUTH_REVISIONS_KEY, AUTH_REVISIONS.pack(auth_revision, auth_revision if enabled_at else 0)))
    except struct.error as error:
        raise StateDamaged(f"is damaged: a lease or the auth revision cannot be decoded ({error})") from error
    # Delete the stored membership, because the new cluster reads its membership from its log.
    deletes = [CONF_KEY, DISPUTED_KEY]
    # Also delete the sessions, and the information that each old member has published about itself.
    for start, stop in ((SESSION_DATA_PREFIX, SESSION_DATA_END), (MEMBER_PREFIX, MEMBER_END)):
        deletes += [key for key, _ in store.iterate(start, stop)]
    store.write(puts, deletes)
    return new


@dataclass(frozen=True, slots=True)
class StateSummary:
    """An overview of a state."""

    head: StateHeader
    """The header of the state."""
    keys: int
    """The number of live keys."""


def summarize(pairs: Iterable[tuple[bytes, bytes]]) -> StateSummary:
    """Summarize a state in one pass over all keys and values of its store.

    Raises:
        StateDamaged: see `read_state_header`.
    """
    key_count = 0
    encoded_header: bytes | None = None
    for key, value in pairs:
        # Each live key has one database entry with this prefix.
        if key.startswith(LIVE_KEY_PREFIX):
            key_count += 1
        elif key == STATE_KEY:
            encoded_header = value
    if encoded_header is None:
        raise StateDamaged(f"the state has no record {STATE_KEY!r}")
    return StateSummary(StateHeader.decode(encoded_header), key_count)
