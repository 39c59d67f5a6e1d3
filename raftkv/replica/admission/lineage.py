"""`Lineage`: the identity of everything that follows from one bootstrap, restore or recovery.

A *lineage* is a cluster's line of descent from such a beginning.

Two lineages may have the same cluster id, member ids, terms and indexes, so Raft cannot tell their entries apart.

The first leader of a lineage draws its id. Every other node is *bound* to a lineage by the first message that it takes
from a leader, and stores the id before any entry. Forming a cluster needs the vote of every founder, so the founders
agree on one id.

Until then a node is *unbound*. With an empty log it may be bound to any lineage. With a restored state it may be bound
only to a lineage that began with the same state.
"""

from __future__ import annotations

import struct
from dataclasses import astuple, dataclass, replace

from raftkv.raft.types import Index, LogReader
from raftkv.replica.levels import CLUSTER_START_LEVEL
from raftkv.state.layout.keys import STARTED_FORMAT
from raftkv.state.store import StateDamaged

LEGACY_ID = 1
"""The id of every lineage that was begun by a version without lineage ids. Such lineages cannot be told apart."""

# The 8 bytes of `Lineage.level` follow, unless a release before 0.12.0 has stored the lineage.
_LAYOUT = struct.Struct(">QQQQ??")


@dataclass(frozen=True, slots=True)
class Lineage:
    """A cluster's lineage from one bootstrap, restore or recovery, and one node's own place in that lineage."""

    id: int = 0
    """The random id of the lineage; 0 until the node has begun or adopted a lineage."""
    began_s: int = 0
    """The Unix time at which the lineage's first leader chose `id`."""
    origin: int = 0
    """The hash of the restored or recovered state with which the lineage began; 0 for a bootstrap."""
    base: Index = 0
    """The log index of the restored or recovered state with which the lineage began."""
    is_latecomer: bool = False
    """Whether the cluster was formed without this node's data directory. If so, the node must not form it again."""
    is_superseded: bool = False
    """Whether this lineage has met an older cluster that is still running. If so, the lineage never serves again."""
    level: int = 0
    """The feature level that a node needs to take part in this lineage, or 0 if any admitted version will do."""

    def encode(self) -> bytes:
        return _LAYOUT.pack(*astuple(self)[:-1]) + self.level.to_bytes(8, "big")

    @classmethod
    def decode(cls, data: bytes) -> Lineage:
        if len(data) < _LAYOUT.size:
            raise StateDamaged(f"the log's record of its history has {len(data)} bytes, expected {_LAYOUT.size}")
        level = int.from_bytes(data[_LAYOUT.size :][:8], "big")
        return replace(cls(*_LAYOUT.unpack_from(data)), level=level)

    def excludes(self, other: Lineage) -> bool:
        """Return whether a node of this lineage and a node of the lineage `other` can never share a log."""
        if self.id and other.id:
            return self.id != other.id
        is_either_empty = not (self.id or self.origin) or not (other.id or other.origin)
        return not is_either_empty and self.origin != other.origin


LEGACY = Lineage(LEGACY_ID)


def lineage_at_start(saved: bytes, log: LogReader, state_hash: int, state_format: int) -> Lineage:
    """Return the lineage of a starting node.

    Args:
        saved: the encoded `Lineage` that is stored with the node's log; empty if there is none.
        log: the node's log.
        state_hash: the rolling hash of the node's state.
        state_format: the format number of the node's state.
    """
    last = log.last_index()
    snapshot = log.snapshot()
    lineage = Lineage.decode(saved) if saved else None
    if last == 0:
        return Lineage()
    if lineage is not None and last > lineage.base:
        return lineage
    if last == snapshot.index and snapshot.conf.founders:
        # The node was restored, and nothing has been appended to its log since.
        level = CLUSTER_START_LEVEL if state_format >= STARTED_FORMAT else 0
        return Lineage(origin=state_hash | 1, base=last, level=level)
    return LEGACY
