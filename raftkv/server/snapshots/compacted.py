"""Presents a state without the data that a restore would discard anyway: its sessions and earlier versions of keys.

This makes a backup smaller. The result is an ordinary state, which is restored like any other.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftkv.server.snapshots.checked import CheckedRecords
from raftkv.state.integrity.consistency import Entry, StateCheck, stored_header
from raftkv.state.layout.keys import SESSION_DATA_PREFIX, SIZE_KEY, STATE_KEY, SWEEP_KEY
from raftkv.storage.snapshots.format import Records


class CompactedRecords:
    """Wraps and checks a state like `CheckedRecords`, but omits the sessions and the earlier versions of keys.

    The earlier versions are checked before they are dropped, because they can reveal that a key has been lost.
    """

    def __init__(self, state: Records) -> None:
        header = stored_header(state.iterate)
        self._header = header._replace(compact_revision=max(header.revision, header.compact_revision))
        self._state = CheckedRecords(state)

    def iterate(self, start: bytes, stop: bytes | None) -> Iterator[Entry]:
        check = StateCheck(self._header)
        for key, value in self._state.iterate(start, stop):
            if key == STATE_KEY:
                yield key, self._header.encode()
            elif key in (SIZE_KEY, SWEEP_KEY) or key.startswith(SESSION_DATA_PREFIX):
                # The backup has no sessions. It does not need `SIZE_KEY`, because a restored node counts its size
                # anyway, or `SWEEP_KEY`, because no compacted versions are left to remove.
                continue
            elif check.add(key, value):
                yield key, value
        check.finish()
