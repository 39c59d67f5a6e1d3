"""The keys of a queue, and the ids of its items. This module does no I/O.

    <name>/.queue/all/item/<item id>        an item
    <name>/.queue/all/claim/<item id>       its claim, bound to a lease; an item without a claim is *free*
    <name>/.queue/all/error/<item id>       the record of its last failure; see `queue_records`
    <name>/.queue/line/<lease id in hex>    a consumer that is waiting in line
    <name>/.queue/spare                     room for a claim under a quota; see `keep_room`
    <name>/.queue/retried                   only on etcd, after a claim has got no answer; see `Repeater`
    <name>/.queue/dlq/...                   the dead letters, with keys like those under `all/`

Each claim also rewrites the item, so the item's version counts its deliveries. An item is delayed by a claim whose
lease nobody renews.

An item id is `<priority>/<revision><random suffix>`. The priority is always 0, except in a `PriorityQueue`. Each `put`
first reads the cluster's revision linearizably. If put A completes before put B starts, A's item therefore sorts first
among equal priorities. A shared counter would give the same order, but all producers would contend for it.
"""

from __future__ import annotations

import re
import secrets
from typing import Final, Literal, NamedTuple, cast

from raftkv.client import Branches, KeyValue
from raftkv.recipes.support.transactions import keep_room

type QueueKind = Literal["queue", "priority-queue"]
type KeyRole = Literal["item", "claim", "error"]

# The two parts have names of the same length, so that a move between them needs no additional quota.
LIVE: Final = b"all/"
DEAD: Final = b"dlq/"
# The size of the value of the spare key, which reserves space in a quota for a claim. This size is enough for a claim
# whose `owner` has 200 bytes.
SPARE_BYTES: Final = 256
_KEY: Final = re.compile(rb"(.+?)/\.(queue|priority-queue)/(all|dlq)/(item|claim|error)/(.+)", re.DOTALL)


class Part:
    """The key prefixes of a queue's live items or of its dead letters. `name` is `LIVE` or `DEAD`."""

    def __init__(self, queue_prefix: bytes, name: bytes) -> None:
        self.queue_prefix = queue_prefix
        self.is_dead = name == DEAD
        self.prefix = queue_prefix + name
        self.items = self.prefix + b"item/"
        self.claims = self.prefix + b"claim/"
        self.errors = self.prefix + b"error/"
        self.line = queue_prefix + (b"dlq-line" if self.is_dead else b"line")
        self.spare = queue_prefix + b"spare"

    @property
    def live(self) -> Part:
        """The live items of the same queue."""
        return Part(self.queue_prefix, LIVE)

    @property
    def dead(self) -> Part:
        """The dead letters of the same queue."""
        return Part(self.queue_prefix, DEAD)

    def id_of(self, item: KeyValue) -> bytes:
        """Return the id of a stored item of this part."""
        return item.key.removeprefix(self.items)

    def claim_of(self, item: KeyValue) -> bytes:
        """Return the key of the claim on a stored item of this part."""
        return self.claims + self.id_of(item)

    def keep_room(self) -> Branches:
        """Return the operation that reserves quota for any claim."""
        return keep_room(self.spare, SPARE_BYTES)


class QueueKey(NamedTuple):
    """The meaning of a key that belongs to one item of a queue."""

    name: bytes
    kind: QueueKind
    is_dead: bool
    role: KeyRole
    id: bytes


def parse_queue_key(key: bytes) -> QueueKey | None:
    """Return the meaning of `key`, or None if it belongs to no item of a queue."""
    if (match := _KEY.fullmatch(key)) is None or b"/." in match[1]:
        return None
    name, kind, part, role, id = match.groups()
    return QueueKey(name, cast("QueueKind", kind.decode()), part == b"dlq", cast("KeyRole", role.decode()), id)


def is_delay(claim: KeyValue, item: KeyValue) -> bool:
    """Return whether the key `claim` only delays `item`, and has no consumer.

    A delay either replaces a failed claim, or is created together with its item. An empty value proves nothing, because
    a consumer's claim may have no owner.
    """
    return claim.version > 1 or claim.create_revision == item.create_revision


def new_id(priority: bytes, revision: int, suffix: int | None = None) -> bytes:
    """Return the id of an item whose producer has just read `revision`. By default, the suffix is random."""
    return b"%s/%016x%016x" % (priority, revision, secrets.randbits(64) if suffix is None else suffix)


class RisingSuffixes:
    """The suffixes with which one client keeps the order of several items that it adds at the same revision."""

    def __init__(self, _pool: object) -> None:
        self._last = secrets.randbits(63)

    def next(self) -> int:
        """Return a suffix that is larger than all earlier ones."""
        self._last += 1
        return self._last
