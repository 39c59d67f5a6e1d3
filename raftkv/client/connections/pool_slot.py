"""`PoolSlot` lets a client replace its closed pool.

A closed `Pool` never opens again. But the blocking clients are closed when the process exits, and an `atexit` function
that was registered earlier runs after that. It may still use such a client, or a clone, lock or watch that came from
the client. So every object that the program can keep and start to use later refers to the slot. An object that is tied
to the connections, such as a running stream, refers directly to its pool.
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
