"""A state as small as what a restore makes of it: compacted at its revision, and without sessions.

This is an ordinary state, which older versions restore too.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftkv.server.snapshots.checked import CheckedRecords
from raftkv.state.consistency import Entry, StateCheck, stored_header
from raftkv.state.keys import SESSION_DATA_PREFIX, SIZE_KEY, STATE_KEY, SWEEP_KEY
from raftkv.storage.snapshots.format import Records


class CompactedRecords:
    """Like `CheckedRecords`. The history is checked before it is dropped, because it can reveal a lost key."""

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
                continue  # a restored node counts its size anyway, and nothing is left to sweep
            elif check.add(key, value):
                yield key, value
        check.finish()
