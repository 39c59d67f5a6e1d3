"""`LockWaiters` records which calls wait on this node for each lock or semaphore, in the order of their keys.

Any holder of a semaphore may release its permit, so a waiter would have to listen for the deletion of every key. To
keep a release from waking them all, only the first waiter in each line listens. When it leaves, the next one moves up.
"""

from __future__ import annotations

import bisect
import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

_ORDER: Final = attrgetter("create_revision")


@dataclass(slots=True, eq=False)
class LockWaiter:
    """One waiting call."""

    create_revision: int
    line: list[LockWaiter]
    on_first: Callable[[], None] | None = None
    """Called when the waiter becomes the first in its line."""

    @property
    def is_first(self) -> bool:
        """Whether no call in the line has an older key."""
        return self.line[0] is self


class LockWaiters:
    """The waiting calls of one node. Calls share a line if they have the same name and number of permits.

    A lock or an election has 0 as its number of permits.
    """

    def __init__(self) -> None:
        self._lines: Final[dict[tuple[bytes, int], list[LockWaiter]]] = {}

    @contextlib.contextmanager
    def join(self, name: bytes, permits: int, create_revision: int) -> Iterator[LockWaiter]:
        """Stand in the line during the block."""
        line = self._lines.setdefault((name, permits), [])
        waiter = LockWaiter(create_revision, line)
        bisect.insort(line, waiter, key=_ORDER)
        try:
            yield waiter
        finally:
            was_first = waiter.is_first
            line.remove(waiter)
            if not line:
                del self._lines[name, permits]
            elif was_first and line[0].on_first is not None:
                line[0].on_first()

    def is_awaited(self, name: bytes) -> bool:
        """Return whether a call waits for the lock or election `name`."""
        return (name, 0) in self._lines

    def has(self, name: bytes, permits: int, create_revision: int) -> bool:
        """Return whether a call waits in the line with a key that was created at `create_revision`."""
        line = self._lines.get((name, permits), [])
        index = bisect.bisect_left(line, create_revision, key=_ORDER)
        return index < len(line) and line[index].create_revision == create_revision
