"""What a node says of itself when it opens a stream to another.

The greeting is sent as gRPC metadata. Nodes of older versions send only the first four headers, and ignore headers that
they do not know.

    raftkv-cluster, raftkv-from, raftkv-to    ids of the cluster, of the caller, and of the called node
    raftkv-incarnation                        a number that changes with each start of the caller

    raftkv-store      id of the caller's store (its data directory), then the ids that it had before, joined by dots
    raftkv-log        the caller's term and the last index of its durable log; "blank" if it has no membership yet
    raftkv-yours      the store that the membership records for the called node, and the last index that its log must
                      have at least; absent if the caller does not know them
    raftkv-version    version of the caller's program
    raftkv-level      which log entries the caller understands; see LEVEL
    raftkv-address    where the caller listens for peers
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import raftkv
from raftkv.raft.types import UNKNOWN_STORE, Index, Store, StoreId, Term

BLANK = "blank"
"""In place of term and index, in `raftkv-log`."""
LEVEL = 3
"""The feature level of this version, which says which log entries it understands. A kind of entry that older versions
would apply differently gets a new level, and is proposed only once all members have reached that level
(`StoreCheck.feature_level`).

    1    the record of stores: the conf state says which store each voter uses
    2    leases with negative ids
    3    restrictions: users, roles, and quotas for prefixes
"""
RESTRICTIONS_LEVEL = 3


@dataclass(frozen=True, slots=True)
class Greeting:
    """One greeting, without the first four headers."""

    store: Store = UNKNOWN_STORE
    term: Term = 0
    last: Index = 0  # the last index of the caller's durable log
    blank: bool = False  # the caller has no membership yet
    recorded: StoreId = 0
    """The store on record for the called node; 0 if that is not known."""
    recorded_last: Index = 0
    """The log of the recorded store must reach at least to this index."""
    version: str = ""
    """Empty if the caller is older than the record of stores."""
    address: str = ""
    """Where the caller listens for peers."""
    level: int = 0
    """See LEVEL. 0 if the caller is older than the record of stores; 1 if it is older than this header."""

    def headers(self) -> tuple[tuple[str, str], ...]:
        """The greeting as gRPC metadata."""
        headers = [
            ("raftkv-store", ".".join([f"{each:x}" for each in (self.store.id, *self.store.origins)])),
            ("raftkv-log", BLANK if self.blank else f"{self.term:x}.{self.last:x}"),
            ("raftkv-version", raftkv.__version__),
            ("raftkv-level", f"{LEVEL:x}"),
            ("raftkv-address", self.address),
        ]
        if self.recorded:
            headers.append(("raftkv-yours", f"{self.recorded:x}.{self.recorded_last:x}"))
        return tuple(headers)

    @classmethod
    def from_headers(cls, headers: Mapping[str, str]) -> Greeting:
        """The greeting in the metadata of a call.

        Raises:
            ValueError: a header is malformed.
        """
        if "raftkv-store" not in headers:
            return cls()
        store, *origins = _numbers(headers["raftkv-store"])
        log = headers.get("raftkv-log", BLANK)
        term, last = (0, 0) if log == BLANK else _numbers(log)
        recorded, recorded_last = _numbers(headers.get("raftkv-yours", "0.0"))
        return cls(
            store=Store(store, tuple(origins)),
            term=term,
            last=last,
            blank=log == BLANK,
            recorded=recorded,
            recorded_last=recorded_last,
            version=headers.get("raftkv-version", ""),
            address=headers.get("raftkv-address", ""),
            level=int(headers.get("raftkv-level", "1"), 16),
        )


def _numbers(text: str) -> list[int]:
    """Hexadecimal numbers that are joined by dots."""
    return [int(part, 16) for part in text.split(".")]
