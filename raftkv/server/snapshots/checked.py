"""Keeps a state that contradicts itself out of snapshots and backups.

The scrub may need an hour to find such damage, and the receiver could not tell where it came from. So whatever copies
the whole state checks it on the way.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftkv.state.consistency import Entry, StateCheck, stored_header
from raftkv.storage.snapshots.format import Records


class CheckedRecords:
    """A state to be read from start to end, once or several times. The end may raise `StateInconsistent`."""

    def __init__(self, state: Records, *, drops_compacted: bool = False) -> None:
        """With `drops_compacted`, entries that wait for the sweep are left out."""
        self._state = state
        self._drops_compacted = drops_compacted
        self._needs_check = True

    def iterate(self, start: bytes, stop: bytes | None) -> Iterator[Entry]:
        assert (start, stop) == (b"", None), "only the whole state can be checked"
        return self._check() if self._needs_check else self._state.iterate(b"", None)

    def _check(self) -> Iterator[Entry]:
        check = StateCheck(stored_header(self._state.iterate))
        has_dropped = False
        for entry in self._state.iterate(b"", None):
            if check.add(*entry) or not self._drops_compacted:
                yield entry
            else:
                has_dropped = True
        check.finish()
        self._needs_check = has_dropped
