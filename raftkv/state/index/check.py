"""Compares the in-memory index of live keys with the database, as a part of the periodic check of all data (scrub)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator

from raftkv.state.index.encoded import encode_key
from raftkv.state.index.live_index import LiveIndex, stored_pairs
from raftkv.state.index.pages import Page, fingerprint
from raftkv.state.layout.keys import CHANGE_ID_BYTES, RECORD_HEAD_BYTES, RECORD_PREFIX
from raftkv.state.steps import BYTES_PER_COST
from raftkv.state.store import ReadableStore


def agrees_with_store(index: LiveIndex, source: ReadableStore, step_cost: int) -> Generator[None, None, bool]:
    """Return whether a snapshot of the index matches `source`, a view of the database at the same moment.

    The generator yields after about every `step_cost` keys, so that other work can run.
    """
    cost = 0
    for piece, start, stop in index.parts(b"", None):
        if piece.count is None:
            # Only the index's last key range can lack a count. Its keys have never been loaded, so there is nothing to
            # compare.
            break
        count = 0
        unmatched = Counter("" if isinstance(piece, Page) else piece.fingerprints)
        for count, (key, key_meta) in enumerate(stored_pairs(source, start, stop), 1):
            if not isinstance(piece, Page):
                unmatched[fingerprint(key)] -= piece.fingerprints is not None
            elif count > piece.count or (piece.keys[count - 1], piece.metas[count - 1]) != (key, key_meta):
                return False
            if encoded := index.encoded.by_meta.get(key_meta):
                record = source.get(RECORD_PREFIX + key_meta[:CHANGE_ID_BYTES]) or b""
                if encoded != encode_key(key, key_meta, record[RECORD_HEAD_BYTES + len(key) :]):
                    return False
                cost += 2 + len(encoded) // BYTES_PER_COST
            if (cost := cost + 1 + len(key) // BYTES_PER_COST) >= step_cost:
                cost = 0
                yield
        if count != piece.count or any(unmatched.values()):
            return False
    return True
