"""The values and exceptions that the users of a `Queue` see."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from typing import Any, Literal

from raftkv.client import LockTimeout
from raftkv.client.for_recipes import Decoder

type ItemState = Literal["waiting", "claimed", "delayed", "dead"]


class QueueEmpty(LockTimeout):
    """`take` got no item within its timeout. The queue is empty, or its items are delayed or have gone to others."""


class ItemRefused(Exception):
    """Raise this while you process an item that can never succeed. The item becomes a dead letter at once."""


def is_refusal(error: BaseException | None) -> bool:
    """Return whether `error` is `ItemRefused`, or is a group that contains one, as a `TaskGroup` raises it."""
    return isinstance(error, ItemRefused) or (
        isinstance(error, BaseExceptionGroup) and any(map(is_refusal, error.exceptions))
    )


@dataclass(frozen=True, slots=True)
class Item:
    """An item of a queue."""

    id: bytes
    """Items with smaller ids are handed out first."""
    value: Any
    """The stored bytes or, if the queue has a `codec`, the decoded value. It is decoded when you first read it."""

    @property
    def data(self) -> bytes:
        """The stored bytes."""
        data: bytes = self.value
        return data

    @property
    def text(self) -> str:
        """The stored bytes as text. Raises UnicodeDecodeError if they are not UTF-8."""
        return self.data.decode()

    def decode[T](self, codec: Decoder[T]) -> T:
        """Decode the stored bytes with `codec` and return the result, as in `item.decode(Json(Order))`."""
        return codec.loads(self.data)


class EncodedItem(Item):
    """An item of a queue that has a codec.

    It is decoded on demand, so that the codec runs in the consumer's thread, and a broken item fails inside its claim.
    """

    _data: bytes
    _loads: Callable[[bytes], Any]

    def __init__(self, id: bytes, data: bytes, loads: Callable[[bytes], Any]) -> None:
        object.__setattr__(self, "id", id)
        vars(self).update(_data=data, _loads=loads)

    @cached_property
    def value(self) -> Any:
        return self._loads(self._data)

    @property
    def data(self) -> bytes:
        return self._data

    def __eq__(self, other: object) -> bool:
        return isinstance(other, EncodedItem) and (self.id, self.data) == (other.id, other.data)

    def __hash__(self) -> int:
        return hash((self.id, self.data))

    def __repr__(self) -> str:
        return f"Item(id={self.id!r}, data={self.data!r})"

    def __reduce__(self) -> tuple[Any, ...]:
        return EncodedItem, (self.id, self._data, self._loads)


@dataclass(frozen=True, slots=True)
class Failure:
    """The last failure of an item."""

    error: str
    """The exception as `Type: message`, shortened to 600 bytes, or why no exception is known."""
    time: datetime | None
    """When the failure was recorded, by the recording process's clock. None if it was not recorded."""
    worker: str
    """The owner of the claim that has failed. Empty if that is unknown."""
    deliveries: int | None
    """The number of deliveries up to this failure. None if that is unknown."""


@dataclass(frozen=True, slots=True)
class ItemInfo:
    """An item of a queue and its state, as `Queue.items` reports them."""

    item: Item
    state: ItemState
    deliveries: int | None
    """How often the item has been taken. None for a dead letter whose failure was not recorded."""
    owner: str
    """The owner of the claim on the item. Empty if the item has no claim, or the claim has no owner."""
    delay_s: float | None
    """The seconds that are left of the item's delay. None if it is not delayed."""
    failure: Failure | None
    """None if no delivery has failed."""

    @property
    def id(self) -> bytes:
        """The item's id."""
        return self.item.id


@dataclass(frozen=True, slots=True)
class QueueCounts:
    """The numbers of a queue's items by state."""

    waiting: int
    claimed: int
    delayed: int
    dead: int
    revision: int
    """The revision at which the items were counted."""
