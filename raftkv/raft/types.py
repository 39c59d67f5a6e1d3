"""Raft's data types: entries, hard state, conf state, data directory ids, and the interface to the durable log.

The *conf state* is the cluster's membership, as in etcd. A new cluster is *being formed* until its first conf change.
Its *founders* are a fixed majority of the initial members. Until it is formed, every election and every commit needs
all of them. "Ongaro 3.5" means section 3.5 of Ongaro's Raft dissertation.

Indexes and terms start at 1; 0 means "none". All values are immutable and shared, never copied.
"""

from __future__ import annotations

import enum
import struct
import zlib
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from raftkv.common.safe_messages import SafeToLog
from raftkv.raft.values import value_class

NodeId = int
"""1 .. 2^64-1; 0 means "none"."""

Index = int
Term = int
DirectoryId = int
"""The id of a data directory: 1 .. 2^64-1, drawn at random; 0 means "unknown". See `DirectoryIdentity`."""

NODE_ID_MAX = (1 << 64) - 1

TERM_MAX = (1 << 62) - 1
"""No real term gets this high. Nodes ignore a message whose term exceeds this, so that a term cannot overflow."""

INDEX_MAX = (1 << 62) - 1
"""No log grows this long. A received snapshot with a greater index is ignored."""


class EntryKind(enum.IntEnum):
    """The type of an entry's payload."""

    NORMAL = 0
    """Commands for the state machine. If the data is empty, the entry is the no-op of a new leader."""
    CONF_CHANGE = 1
    """An encoded `ConfChange`. It takes effect when it is applied."""


@value_class
class Entry:
    """One entry of the log. Two entries with the same index and term are equal (log matching, Ongaro 3.5)."""

    index: Index
    term: Term
    kind: EntryKind
    data: bytes


class EntryMark(NamedTuple):
    """Identifies a log entry by its index, its term and a checksum of its data.

    The index and the term alone are not enough, because a rolled-back disk can break Raft's log matching property.
    """

    log_index: Index = 0
    term: Term = 0
    checksum: int = 0
    """The checksum of the entry's data, or 0 if it is unknown."""

    @classmethod
    def of(cls, entry: Entry) -> EntryMark:
        return cls(entry.index, entry.term, zlib.crc32(entry.data) | 1)


class TermStart(NamedTuple):
    """The index, term and checksum of a term's first entry, and the term of the entry before it."""

    log_index: Index
    term: Term
    checksum: int
    previous_term: Term

    @property
    def marks(self) -> tuple[EntryMark, EntryMark]:
        """The `EntryMark` of the previous term's last entry, and that of this term's first entry."""
        return EntryMark(self.log_index - 1, self.previous_term), EntryMark(self.log_index, self.term, self.checksum)


@value_class
class HardState:
    """Term, vote and commit index, as written to disk.

    A node writes its term and vote before it sends a message that depends on them. The term never decreases, and within
    a term the vote changes at most once, from 0. `commit` only speeds up a restart: it may be lower than the commit
    index that the node had reached.
    """

    term: Term
    vote: NodeId
    commit: Index


TERM_STARTS_MAX = 256
"""A node remembers the first entries of this many of the latest terms, even after it has compacted them. It can
then tell whether another node's committed entry was ever part of its log."""

ORIGINS_MAX = 16
"""The maximum number of earlier ids kept for a data directory (see `DirectoryIdentity`). The oldest ids are dropped."""


class DirectoryIdentity(NamedTuple):
    """The identity of one data directory.

    A data directory holds a node's votes and acknowledged entries. A copy of the directory, such as a restored
    backup, may lack the latest votes and entries, so the copy gets a new id. A directory that has lost entries also
    gets a new id. In both cases, the old id is kept in `origins`.
    """

    id: DirectoryId = 0
    origins: tuple[DirectoryId, ...] = ()
    """Earlier ids, the latest first; at most `ORIGINS_MAX`."""

    def renewed(self, directory_id: DirectoryId) -> DirectoryIdentity:
        """Return a copy with the id `directory_id`, and with the current id prepended to `origins`."""
        return DirectoryIdentity(directory_id, (self.id, *self.origins)[:ORIGINS_MAX])


UNKNOWN_DIRECTORY = DirectoryIdentity()
"""The placeholder for a data directory whose identity is not known, such as that of a peer that has not replied yet."""


class DirectoryRecord(NamedTuple):
    """The data directory that a voter uses, as recorded in the conf state."""

    node: NodeId
    directory: DirectoryId
    last: Index
    """A log index that the data directory had reached when the record was made. If its log is shorter now, the
    directory has lost entries.
    """


class Promise(NamedTuple):
    """The term and the log index that another node has seen a data directory reach.

    The directory must never fall behind them.
    """

    directory: DirectoryId = 0
    term: Term = 0
    last: Index = 0
    """The index of the last committed entry that the data directory has acknowledged."""

    def is_broken_by(self, directory: DirectoryIdentity, term: Term, last: Index) -> bool:
        """Return whether `directory` is the data directory described here, and its `term` or `last` index has fallen
        behind.
        """
        return self.directory == directory.id and (term < self.term or last < self.last)


@dataclass(frozen=True, slots=True)
class ConfState:
    """The members: voters with their data directories, and learners.

    Invariants:

    - All tuples are sorted and free of duplicates.
    - A learner is in neither `voters` nor `outgoing`.
    - `learners_next` is a subset of `outgoing`.
    - Each node in `joining` is also in `learners` or `learners_next`.
    - `directories` is either empty or has a record for every node in `voters` and `outgoing`.
    """

    voters: tuple[NodeId, ...]
    """The voters. During a joint change, these are the new voters."""
    outgoing: tuple[NodeId, ...] = ()
    """During a joint change: the old voters. Otherwise empty."""
    learners: tuple[NodeId, ...] = ()
    learners_next: tuple[NodeId, ...] = ()
    """Old voters that become learners when the joint change ends."""
    auto_leave: bool = False
    """Whether the leader leaves the joint conf state automatically."""
    joining: tuple[NodeId, ...] = ()
    """Learners that are promoted to voters automatically once they have caught up."""
    directories: tuple[DirectoryRecord, ...] = ()
    """The registered data directory of each voter. If a voter uses a different directory, its votes and
    acknowledgements are ignored. The tuple is empty while the cluster is being formed, and in data of log
    format 2. If the tuple is empty, every data directory is accepted.
    """
    founders: tuple[NodeId, ...] = ()
    """A fixed majority of the initial members. While the cluster is being formed, every election and every commit needs
    all of them. Afterwards the tuple is empty. See `raftkv.raft.automatic_changes`."""
    copies_needed: int = 0
    """The number of nodes, counting learners, that must have an entry before it commits. Usually this is 0, for no such
    requirement.

    It is set if a cluster is formed with only two of its three members present. The cluster then has a single voter
    until the other members are promoted. See `raftkv.raft.automatic_changes`.
    """

    @property
    def joint(self) -> bool:
        """Whether a joint change is in progress, so that two sets of voters must agree."""
        return bool(self.outgoing)

    def is_voter(self, node: NodeId) -> bool:
        """Return whether `node` is in either set of voters."""
        return node in self.voters or node in self.outgoing

    def members(self) -> tuple[NodeId, ...]:
        """Return the sorted ids of all voters and learners."""
        return tuple(sorted({*self.voters, *self.outgoing, *self.learners, *self.learners_next}))


@dataclass(frozen=True, slots=True)
class SnapshotMeta:
    """The last entry that a snapshot includes, and the conf state after it."""

    index: Index
    term: Term
    conf: ConfState


class Role(enum.Enum):
    """The role of a node in its term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    """Asks whether an election would succeed, without raising its term (Ongaro 9.6)."""
    CANDIDATE = "candidate"
    LEADER = "leader"


class ConfChangeKind(enum.IntEnum):
    """What a conf change does with one node."""

    ADD_VOTER = 0
    """Adds a voter, or promotes an existing learner."""
    ADD_LEARNER = 1
    """Adds a learner, or demotes an existing voter."""
    REMOVE = 2
    JOIN = 3
    """Adds a learner, which the leader promotes when the learner has caught up. A voter that has lost its data
    directory also rejoins in this way.
    """


# This format encodes the number of changes, or the number of directory records.
_CHANGE_COUNT = struct.Struct(">H")
_CHANGE = struct.Struct(">BQ")  # kind, node
# This format encodes the fields of a `DirectoryRecord`.
_DIRECTORY_RECORD = struct.Struct(">QQQ")
# This bit of the change count means that a list of `DirectoryRecord` values follows.
_WITH_DIRECTORIES = 1 << 15
CHANGES_MAX = 64
"""How many nodes one `ConfChange` may name; decoding fails if there are more."""


@dataclass(frozen=True, slots=True)
class ConfChange:
    """A change of the conf state.

    The number of `changes` decides what happens:

    - several: the cluster enters a joint conf state, which the leader leaves automatically. As an exception, the very
      first change of a new cluster takes effect directly (see `raftkv.raft.automatic_changes`).
    - one: the change takes effect directly.
    - none: if there are `directories`, they replace the records of the voters' data directories. Otherwise the cluster
      leaves the joint conf state.
    """

    changes: tuple[tuple[ConfChangeKind, NodeId], ...] = ()
    context: bytes = b""
    """Opaque data from the proposer, which Raft does not interpret."""
    directories: tuple[DirectoryRecord, ...] = ()
    """The data directories to register for the voters."""

    def encode(self) -> bytes:
        """Serialize this change as the data of a CONF_CHANGE entry."""
        parts = [_CHANGE_COUNT.pack(len(self.changes) | (_WITH_DIRECTORIES if self.directories else 0))]
        parts.extend(_CHANGE.pack(kind, node) for kind, node in self.changes)
        if self.directories:
            parts.append(_CHANGE_COUNT.pack(len(self.directories)))
            parts.extend(_DIRECTORY_RECORD.pack(*record) for record in self.directories)
        parts.append(self.context)
        return b"".join(parts)

    @classmethod
    def decode(cls, data: bytes) -> ConfChange:
        """Parse the data of a CONF_CHANGE entry.

        Raises:
            ValueError: `data` is not an encoded change.
        """
        try:
            (count,) = _CHANGE_COUNT.unpack_from(data)
            with_directories = count & _WITH_DIRECTORIES
            count = count & ~_WITH_DIRECTORIES
            if count > CHANGES_MAX:
                raise ValueError(f"{count} changes in one entry, but at most {CHANGES_MAX} are allowed")
            changes = []
            offset = _CHANGE_COUNT.size
            for _ in range(count):
                kind, node = _CHANGE.unpack_from(data, offset)
                changes.append((ConfChangeKind(kind), node))
                offset += _CHANGE.size
            directories = []
            if with_directories:
                (count,) = _CHANGE_COUNT.unpack_from(data, offset)
                offset += _CHANGE_COUNT.size
                for _ in range(count):
                    directories.append(DirectoryRecord(*_DIRECTORY_RECORD.unpack_from(data, offset)))
                    offset += _DIRECTORY_RECORD.size
        except struct.error as error:
            raise ValueError(f"not a conf change: {error}") from error
        return cls(tuple(changes), data[offset:], tuple(directories))


class Compacted(LookupError, SafeToLog):
    """The entry has been compacted into a snapshot and is no longer in the log."""


class LogReader(Protocol):
    """Read-only access to the durable log.

    Raft never reads an entry that an in-flight write is adding or replacing. It reads an entry only after the node has
    reported the entry as durable, by calling `Raft.persisted`. So while a write is in flight, an implementation may
    return the log as it was before that write.
    """

    def initial_state(self) -> tuple[HardState, ConfState]:
        """Return the hard state, and the conf state in effect at `snapshot().index`."""

    def first_index(self) -> Index:
        """Return the index after the compacted prefix; 1 if nothing is compacted."""

    def last_index(self) -> Index:
        """Return the index of the last entry, or of the last compacted entry if the log is empty."""

    def term(self, index: Index) -> Term:
        """Return the term of the entry at `index`. This also works for the last compacted entry.

        Raises:
            LookupError: the log does not have the entry (`Compacted`, or not yet written).
        """

    def entries(self, low: Index, high: Index, bytes_max: int) -> list[Entry]:
        """Return as many entries in [low, high) as fit in `bytes_max`, but always at least one.

        Raises:
            LookupError: the log does not have `low`.
        """

    def snapshot(self) -> SnapshotMeta:
        """Return the position and conf state of the last compacted entry.

        If nothing is compacted, return index 0 and the initial conf state.
        """


def ids_text(nodes: list[NodeId] | tuple[NodeId, ...]) -> str:
    """Format node ids like `repr`, but in hexadecimal, as all logs and commands show them."""
    return repr(type(nodes)(f"{node:x}" for node in nodes)).replace("'", "")  # type: ignore[misc]
