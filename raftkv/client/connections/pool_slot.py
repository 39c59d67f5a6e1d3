"""`PoolSlot` lets a client replace its closed pool.

A closed `Pool` never opens again. But the blocking clients are closed at the process's exit, and an older `atexit`
function may still use one, or a clone, lock or watch that it has returned. So whatever the program can keep and begin
to use later holds the slot, and whatever belongs to the connections, such as a running stream, holds its pool.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftkv.client.connections.pool import Pool


class PoolSlot:
    """Holds the current pool of a client and its clones."""

    def __init__(self, pool: Pool) -> None:
        self.pool = pool

    def replace_closed_pool(self) -> None:
        """Put an unopened pool with the same settings and addresses in the slot."""
        assert self.pool.closed
        self.pool = self.pool.unopened_copy()
