"""Prevents an inconsistent state from being written into a snapshot or a backup.

The periodic scrub may need an hour to find such damage, and the receiver of a snapshot could not tell where the damage
came from. So all code that copies the whole state checks its consistency while reading it.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftkv.state.integrity.consistency import Entry, StateCheck, stored_header
from raftkv.storage.snapshots.format import Records


class CheckedRecords:
    """Wraps a state, and checks its consistency while it is read from start to end, once or several times.

    An iteration raises `StateInconsistent` at its end if the check has failed.
    """

    def __init__(self, state: Records, *, drops_compacted: bool = False) -> None:
        """Wrap `state`. With `drops_compacted`, omit the entries that are compacted but not yet removed from the
        database.
        """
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
