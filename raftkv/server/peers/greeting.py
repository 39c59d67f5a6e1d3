"""`Greeting`: the handshake metadata that a node (the caller) sends when it opens a stream to a peer.

A *store* is a node's data directory, identified by an id. The cluster membership records which store each voter uses,
so that a node with a lost or replaced disk can be detected. A store gets a new id if it is copied or loses entries.

The greeting consists of the gRPC headers below. Older versions send only the first group, and ignore unknown headers.

    raftkv-cluster, raftkv-from, raftkv-to    ids of the cluster, of the caller, and of the called node
    raftkv-incarnation                        a number that changes with each start of the caller

    raftkv-store      the id of the caller's store, followed by the store's previous ids, separated by dots
    raftkv-log        the caller's term and the last index of its durable log; "blank" if it knows no members yet
    raftkv-yours      the called node's store id and last log index, as recorded in the caller's membership; optional
    raftkv-version    version of the caller's program
    raftkv-level      which log entries the caller understands; see `raftkv.replica.levels`
    raftkv-address    where the caller listens for peers
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import raftkv
from raftkv.raft.types import UNKNOWN_STORE, Index, Store, StoreId, Term
from raftkv.replica.levels import FEATURE_LEVEL

BLANK = "blank"
"""The value of `raftkv-log` for a node that does not know the cluster's members yet."""


@dataclass(frozen=True, slots=True)
class Greeting:
    """The contents of a greeting, except for the cluster id, the node ids and the incarnation."""

    store: Store = UNKNOWN_STORE
    term: Term = 0
    last: Index = 0  # the last index of the caller's durable log
    blank: bool = False  # whether the caller knows no members yet
    recorded_store_id: StoreId = 0
    """The store id that the membership records for the called node, or 0 if unknown."""
    recorded_last_index: Index = 0
    """The called node's last log index when its store was recorded. If that node's log is shorter, it lost entries."""
    version: str = ""
    """The caller's raftkv version; empty if the caller predates feature level 1."""
    address: str = ""
    """Where the caller listens for peers."""
    level: int = 0
    """The caller's feature level. Older callers send no `raftkv-level` header. They count as level 1 if they send
    `raftkv-store`, and as level 0 otherwise."""

    def headers(self) -> tuple[tuple[str, str], ...]:
        """Return the greeting as gRPC metadata."""
        headers = [
            ("raftkv-store", ".".join([f"{store_id:x}" for store_id in (self.store.id, *self.store.origins)])),
            ("raftkv-log", BLANK if self.blank else f"{self.term:x}.{self.last:x}"),
            ("raftkv-version", raftkv.__version__),
            ("raftkv-level", f"{FEATURE_LEVEL:x}"),
            ("raftkv-address", self.address),
        ]
        if self.recorded_store_id:
            headers.append(("raftkv-yours", f"{self.recorded_store_id:x}.{self.recorded_last_index:x}"))
        return tuple(headers)

    @classmethod
    def from_headers(cls, headers: Mapping[str, str]) -> Greeting:
        """Parse a greeting from the metadata of a call.

        Raises:
            ValueError: a header is malformed.
        """
        if "raftkv-store" not in headers:
            return cls()
        store_id, *previous_ids = _parse_hex_numbers(headers["raftkv-store"])
        log = headers.get("raftkv-log", BLANK)
        term, last = (0, 0) if log == BLANK else _parse_hex_numbers(log)
        recorded_store_id, recorded_last_index = _parse_hex_numbers(headers.get("raftkv-yours", "0.0"))
        return cls(
            store=Store(store_id, origins=tuple(previous_ids)),
            term=term,
            last=last,
            blank=log == BLANK,
            recorded_store_id=recorded_store_id,
            recorded_last_index=recorded_last_index,
            version=headers.get("raftkv-version", ""),
            address=headers.get("raftkv-address", ""),
            level=int(headers.get("raftkv-level", "1"), 16),
        )


def _parse_hex_numbers(text: str) -> list[int]:
    """Parse dot-separated hexadecimal numbers."""
    return [int(part, 16) for part in text.split(".")]
