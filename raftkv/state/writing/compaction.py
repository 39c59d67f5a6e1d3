"""Physical compaction: the incremental *sweep* that deletes compacted data from the database.

A compaction to revision C sets the replicated compact revision, which immediately forbids reads below C. The sweep that
follows is not replicated, because it does not affect the result of any read. Each replica sweeps while it is idle.

The database holds each change (a put or a delete) as a *record*. A *change id* consists of a revision and the change's
position within that revision. The sweep saves the id of its next change in the database, so that it can resume after a
restart.

The sweep visits the changes from the previous compact revision to C, inclusive. For each change, it deletes:

- the key's previous record, if that record's revision is below C (a watch may still start at C);
- the change's *history entry*, which holds the key's previous metadata. Only reads at earlier revisions need it;
- the change's own record, if the change is a delete (a *tombstone*) and its revision is below C.

So all records of revision C remain, even obsolete ones. The next sweep starts at C and deletes the obsolete ones.
"""

from __future__ import annotations

from typing import NamedTuple

from raftkv.state.layout.keys import (
    CHANGE_ID,
    KEY_META_BYTES,
    NO_CHANGE_ID,
    RECORD_HEAD,
    RECORD_HEAD_BYTES,
    RECORD_PREFIX,
    TOMBSTONE,
    history_prefix,
)
from raftkv.state.store import KeyValueStore, KeyValueView

_STEP_BYTES_MAX = 1 << 20
"""`sweep_step` stops early after reading this many bytes of records, so that large values cannot make it slow."""


def sweep_start(unfinished_at: bytes | None, compact_revision: int) -> bytes:
    """Return the change id at which the sweep (the deletion of compacted data) starts after a new compaction.

    Args:
        unfinished_at: the change id at which an unfinished sweep would continue, or None.
        compact_revision: the revision of the previous compaction; -1 if there was none.
    """
    change_id = CHANGE_ID.pack(max(compact_revision, 0), 0)
    return change_id if unfinished_at is None else min(unfinished_at, change_id)


class SweepStep(NamedTuple):
    """The result of one sweep step. The caller performs the deletes."""

    next_change: bytes | None
    """The change id at which to continue; None if the sweep is done."""
    deletes: list[bytes]
    """The database keys to delete."""
    bytes: int
    """The number of bytes that the deletes free, counting both keys and values."""


def sweep_step(view: KeyValueView | KeyValueStore, start: bytes, compact_revision: int, changes_max: int) -> SweepStep:
    """Find the database entries that are obsolete after a compaction, for one step of the sweep.

    The step examines up to `changes_max` changes, starting at the change id `start`.
    """
    first_uncompacted_id = CHANGE_ID.pack(compact_revision, 0)
    deletes: list[bytes] = []
    # The sizes of the records that this step has read, by change id.
    record_sizes: dict[bytes, int] = {}
    changes_left = changes_max
    read_bytes = freed_bytes = 0
    next_change: bytes | None = None
    for record_key, record in view.iterate(
        RECORD_PREFIX + start, RECORD_PREFIX + CHANGE_ID.pack(compact_revision + 1, 0)
    ):
        if changes_left <= 0 or read_bytes > _STEP_BYTES_MAX:
            next_change = record_key[1:]
            break
        changes_left -= 1
        read_bytes += len(record)
        change_id = record_key[1:]
        record_sizes[change_id] = size = len(record_key) + len(record)
        # `replaced_id` is the id of the key's previous change.
        flags, replaced_id, _, _, _, key_length, _ = RECORD_HEAD.unpack_from(record)
        # A `replaced_id` of NO_CHANGE_ID means that this change created the key.
        if replaced_id != NO_CHANGE_ID:
            key = record[RECORD_HEAD_BYTES : RECORD_HEAD_BYTES + key_length]
            history_key = history_prefix(key) + change_id
            deletes.append(history_key)
            history_exists = True
            if replaced_id < first_uncompacted_id:
                replaced_key = RECORD_PREFIX + replaced_id
                deletes.append(replaced_key)
                replaced_size = record_sizes.get(replaced_id)
                if replaced_size is None:
                    replaced_record = view.get(replaced_key)
                    # The replaced record may already be gone, because consecutive sweeps overlap by one revision. In
                    # that case, the previous sweep has deleted the history entry too.
                    history_exists = replaced_record is not None
                    replaced_size = 0 if replaced_record is None else len(replaced_key) + len(replaced_record)
                    read_bytes += replaced_size
                freed_bytes += replaced_size
            # If this change and the replaced change are in the same revision (the first 8 bytes of their ids), the
            # previous sweep may have kept the replaced record but deleted the history entry. In that case, count the
            # entry's bytes only if the entry still exists.
            is_same_revision = replaced_id[:8] == change_id[:8]
            if history_exists and (not is_same_revision or view.get(history_key) is not None):
                freed_bytes += len(history_key) + KEY_META_BYTES
        if flags & TOMBSTONE and change_id < first_uncompacted_id:
            deletes.append(record_key)
            freed_bytes += size
    return SweepStep(next_change, deletes, freed_bytes)
