"""`History`: the identity of everything that follows from one bootstrap, restore or recovery.

A *history* is a cluster's line of descent from such a beginning. The manual calls it a lineage.

Two histories may have the same cluster id, member ids, terms and indexes, so Raft cannot tell their entries apart.

The first leader of a history draws its id. Every other node is *bound* to a history by the first message that it takes
from a leader, and stores the id before any entry. Forming a cluster needs the vote of every founder, so the founders
agree on one id.

Until then a node is *unbound*. With an empty log it may be bound to any history. With a restored state it may be bound
only to a history that began with the same state.
"""

from __future__ import annotations

import struct
from dataclasses import astuple, dataclass

from raftkv.raft.types import Index, LogReader
from raftkv.state.store import StateDamaged

LEGACY_ID = 1
"""The id of every history that a version without ids began. Such histories cannot be told from each other."""

_LAYOUT = struct.Struct(">QQQQ??")


@dataclass(frozen=True, slots=True)
class History:
    """A history, and what one node has learned about its own place in it."""

    id: int = 0
    """0 while the node is unbound."""
    began_s: int = 0
    """The Unix time at which the id was drawn."""
    origin: int = 0
    """The hash of the state with which the history began; 0 for a bootstrap."""
    base: Index = 0
    """The log index of that state."""
    is_latecomer: bool = False
    """Whether the cluster was formed without this node's store. Such a node must not form it again."""
    is_superseded: bool = False
    """Whether this history has met the running cluster beside which it was begun. It never serves again."""

    def encode(self) -> bytes:
        return _LAYOUT.pack(*astuple(self))

    @classmethod
    def decode(cls, data: bytes) -> History:
        if len(data) < _LAYOUT.size:
            raise StateDamaged(f"the log's record of its history has {len(data)} bytes, expected {_LAYOUT.size}")
        return cls(*_LAYOUT.unpack_from(data))

    def excludes(self, other: History) -> bool:
        """Return whether a node of this history and a node of `other` can never share a log."""
        if self.id and other.id:
            return self.id != other.id
        is_either_empty = not (self.id or self.origin) or not (other.id or other.origin)
        return not is_either_empty and self.origin != other.origin


LEGACY = History(LEGACY_ID)


def history_at_start(saved: bytes, log: LogReader, state_hash: int) -> History:
    """Return the history of a starting node.

    Args:
        saved: the encoded history in its log; empty if there is none.
        log: its log.
        state_hash: the rolling hash of its state.
    """
    last = log.last_index()
    snapshot = log.snapshot()
    history = History.decode(saved) if saved else None
    if last == 0:
        return History()
    if history is not None and last > history.base:
        return history
    if last == snapshot.index and snapshot.conf.founders:  # restored, and nothing has been appended since
        return History(origin=state_hash | 1, base=last)
    return LEGACY
