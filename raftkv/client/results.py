"""The result types of the client's calls. They are frozen dataclasses and do not depend on protobuf."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Literal, TypeAlias, TypeVar

from raftkv.client.codecs import Decoder
from raftkv.common.pickles import loads_older_pickles

T = TypeVar("T")


class _HasAge:
    """Provides `KeyValue.age`.

    `age` is not a dataclass field. A field would slow down the creation of every item, and most items have no age.
    """

    __slots__ = ("_age_s",)

    @property
    def age(self) -> float | None:
        """An upper bound on the staleness of the read, in seconds. See `RangeResult.age`.

        None unless the read used `max_staleness`, `min_revision` or read-your-writes consistency. Copying or pickling
        an item resets its age to None.
        """
        return getattr(self, "_age_s", None)


def set_age(items: Iterable[KeyValue], age_s: float) -> None:
    """Set the `age` of items that were just read."""
    for item in items:
        object.__setattr__(item, "_age_s", age_s)


@dataclass(frozen=True, slots=True)
class KeyValue(_HasAge):
    """One key with its value and metadata, as of some revision. Reads return it, and each event of a watch holds one.

    ```python
    written = client.put("color", "green")
    item = client.get("color")
    assert (item.value, item.text, item.mod_revision) == (b"green", "green", written.revision)
    ```
    """

    key: bytes
    value: bytes
    create_revision: int
    """The revision in which the key was created. A put after a deletion creates the key again."""
    mod_revision: int
    """The revision of the key's last change; `put(if_revision=...)` is checked against this value."""
    version: int
    """How many times the key was put since it was created; 1 after the first put."""
    lease: int = 0
    """The lease that the key is bound to; 0 for none."""

    @property
    def key_text(self) -> str:
        """The key as text. Raises UnicodeDecodeError if it is not UTF-8."""
        return self.key.decode()

    @property
    def text(self) -> str:
        """The value as text. Raises UnicodeDecodeError if it is not UTF-8."""
        return self.value.decode()

    def json(self) -> Any:
        """Return the value parsed as JSON. Raise json.JSONDecodeError if it is not JSON."""
        return json.loads(self.value)

    def decode(self, codec: Decoder[T]) -> T:
        """Return the value as `codec` reads it, for example `item.decode(Json(Order))`."""
        return codec.loads(self.value)


@loads_older_pickles
@dataclass(frozen=True, slots=True)
class RangeResult:
    """The keys that a range read has found, all from the same revision. Iterating over it yields its items.

    ```python
    client.put("stock/tea", "3")
    for item in client.range("stock/", prefix=True):
        print(item.key_text, item.text)
    ```
    """

    items: tuple[KeyValue, ...]
    count: int
    """The number of keys in the range, regardless of `limit`."""
    more: bool
    """Whether there are more keys than `limit`."""
    revision: int
    """The store's revision when this was read."""
    age: float = field(default=0.0, compare=False, repr=False)
    """An upper bound on staleness, in seconds. With an age of 5, the result reflects all writes made more than 5
    seconds before the call. The age is 0 for a linearizable read. If no bound is known, as with a serializable read,
    the age is infinite."""

    def __iter__(self) -> Iterator[KeyValue]:
        return iter(self.items)

    def __len__(self) -> int:
        return len(self.items)

    def __bool__(self) -> bool:
        return bool(self.items)


@dataclass(frozen=True, slots=True)
class Event:
    """One change of one key."""

    kind: Literal["put", "delete"]
    item: KeyValue
    """The key after the change. After a delete, only `key` and `mod_revision` are meaningful."""
    previous: KeyValue | None = None
    """The key before the change. None unless the watch was started with `prev=True`. Also None if the key was new, or
    if its history is compacted."""
    expired: bool = False
    """Whether the key was deleted because its lease expired. Only raftkv reports this; etcd does not."""

    @property
    def key(self) -> bytes:
        """The key that changed."""
        return self.item.key

    @property
    def value(self) -> bytes:
        """The key's new value; b"" if it was deleted."""
        return self.item.value

    @property
    def key_text(self) -> str:
        """The key as text."""
        return self.item.key_text

    @property
    def text(self) -> str:
        """The new value as text; "" if the key was deleted."""
        return self.item.text

    @property
    def revision(self) -> int:
        """The revision of the change."""
        return self.item.mod_revision


@dataclass(frozen=True, slots=True)
class WatchBatch:
    """Events that arrived together. A revision is never split across batches. An empty batch reports progress."""

    events: tuple[Event, ...]
    revision: int
    """Every event up to this revision has been delivered."""

    def __iter__(self) -> Iterator[Event]:
        return iter(self.events)

    def __len__(self) -> int:
        return len(self.events)


@dataclass(frozen=True, slots=True)
class KeyHistory:
    """The past changes of one key. Iterating over it yields its events."""

    events: tuple[Event, ...]
    """The puts and deletions, the newest first, without gaps. Their `previous` is None."""
    revision: int
    """The revision as of which the history was read."""
    more: bool = False
    """Whether `limit` has cut the list short.

    To get any older changes, call `history` again with `revision=events[-1].revision - 1`.
    """
    compact_revision: int = 0
    """If older changes may be missing because of a compaction, the revision of that compaction. Otherwise 0."""

    def __iter__(self) -> Iterator[Event]:
        return iter(self.events)

    def __len__(self) -> int:
        return len(self.events)


@dataclass(frozen=True, slots=True)
class PutResult:
    """The result of a put."""

    revision: int
    """The revision of this put, which is the key's new `mod_revision`."""
    previous: KeyValue | None = None
    """The key before the put, if requested (`prev=True`) and if it existed."""


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The result of a delete."""

    deleted: int
    """How many keys were deleted."""
    revision: int
    """The store's revision afterwards; a delete that finds nothing does not change it."""
    previous: tuple[KeyValue, ...] = ()
    """The deleted keys, if requested (`prev=True`)."""


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of a transaction."""

    succeeded: bool
    """Whether all comparisons held, so that the `then` branch was executed."""
    revision: int
    """The store's revision after the transaction. Any changes that the transaction made have this revision."""
    results: tuple[OpResult, ...] = ()
    """One result for each operation of the executed branch, in order."""

    def __bool__(self) -> bool:
        return self.succeeded


OpResult: TypeAlias = RangeResult | PutResult | DeleteResult | TxnResult


@dataclass(frozen=True, slots=True)
class CompactResult:
    """The result of a compaction."""

    revision: int
    """The store's current revision, not the revision that was compacted."""


@loads_older_pickles
@dataclass(frozen=True, slots=True)
class Member:
    """One member of the cluster, as its configuration lists it."""

    id: int
    name: str
    """Empty until the member has started for the first time."""
    peer_urls: tuple[str, ...]
    """Where the member listens for other nodes."""
    client_urls: tuple[str, ...]
    """Where the member listens for clients."""
    is_learner: bool = False
    standing: str = ""
    """The reason why the cluster ignores this member's votes and acknowledgements.

    It is empty if the cluster counts them, and always empty with etcd.
    """
    joining: bool = False
    """Whether this member is a learner that is promoted automatically after catching up."""


@loads_older_pickles
@dataclass(frozen=True, slots=True)
class Status:
    """What one node reports about itself, even without a quorum."""

    member_id: int
    cluster_id: int
    version: str
    """The etcd version that the node is compatible with."""
    leader: int
    """The id of the leader, as far as this node knows; 0 for none."""
    raft_term: int
    raft_index: int
    """The index of the last log entry that this node knows to be committed."""
    raft_applied_index: int
    revision: int
    """The latest revision of the node's store."""
    db_size: int
    """The size of the node's store on disk, in bytes."""
    db_size_in_use: int
    """Approximately how large `db_size` would be after a defragmentation."""
    is_learner: bool
    errors: tuple[str, ...] = ()
    """What is wrong with the node or its cluster, for example a missing leader or an active alarm."""
    exposure: str = ""
    """A warning if the node listens on a non-loopback address without TLS or authentication; otherwise empty."""

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader."""
        return self.leader != 0 and self.leader == self.member_id


@dataclass(frozen=True, slots=True)
class EndpointStatus:
    """The status of one endpoint, or the error that prevented reading it."""

    endpoint: str
    status: Status | None
    error: str = ""
    """Why `status` is None."""


@dataclass(frozen=True, slots=True)
class HashKV:
    """The hash of one node's store as of a revision.

    Two nodes have the same hash if they have the same data and the same `compact_revision`.
    """

    endpoint: str
    hash: int
    hash_revision: int
    """The revision at which the store was hashed; 0 if the server does not report it (etcd before 3.6)."""
    compact_revision: int
    """The revision up to which the node has discarded its history; the hash leaves that history out."""


@dataclass(frozen=True, slots=True)
class LostWrites:
    """Writes that a member had committed, but that the cluster no longer has. See docs/operate/recovery.md."""

    directory: str
    """The directory on the member's machine in which the lost writes are preserved."""
    first_revision: int
    last_revision: int
    """The last lost revision.

    It and `first_revision` refer to the data in `directory`. Both are 0 if no revision is known to be lost.
    """
    exact: bool
    """Whether the range of lost revisions is exact.

    False if the cluster may have had some of these revisions, or if `directory` could not be read.
    """


@loads_older_pickles
@dataclass(frozen=True, slots=True)
class Alarm:
    """An active alarm."""

    member_id: int
    name: str
    """The type of the alarm: `NOSPACE`, `CORRUPT` or `LOST_WRITES`."""
    lost_writes: tuple[LostWrites, ...] = ()
    """For a `LOST_WRITES` alarm, one entry for each loss of writes since the alarm was last cleared."""


@dataclass(frozen=True, slots=True)
class SavedSnapshot:
    """A saved snapshot file with a verified checksum."""

    path: str
    size_bytes: int
    sha256: str
