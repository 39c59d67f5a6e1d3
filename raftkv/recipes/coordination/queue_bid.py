"""`Bid`: one transaction that takes the first of several items that is still free. This module does no I/O.

Consumers that have looked at the same time have seen the same first item. If each asked for only that item, all but one
would fail. A bid therefore nests one transaction for each of its items:

    if a is free: take a
    else: if b is free: take b
          else: ...

The cluster thus hands out the items in their order, and at most one to each bid.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from itertools import takewhile

from raftkv.client import Branches, Comparison, Key, KeyValue, Op, TxnResult
from raftkv.recipes.coordination.queue_keys import Part


class Outcome(enum.Enum):
    """What has become of a bid."""

    OPEN = enum.auto()
    """The bid was not sent, or has no answer."""
    WON = enum.auto()
    LOST = enum.auto()
    """None of its items was free any more."""
    EARLY = enum.auto()
    """The item ahead of its items was still free, so it has taken none."""


class Bid:
    """A request for the first of `items` that is still free. The items were read without their values.

    Attributes:
        ahead: the free item before `items`, for which another consumer of this client is bidding. The bid takes nothing
            while that item is free.
        gone: the items that the answer has shown to be taken, including the one that this bid has won.
    """

    def __init__(
        self, part: Part, items: Sequence[KeyValue], ahead: KeyValue | None, following: Sequence[KeyValue]
    ) -> None:
        self._part = part
        self.items = items
        self.ahead = ahead
        self.outcome = Outcome.OPEN
        self.gone: Sequence[KeyValue] = ()
        self._successors = {item.key: next.key for item, next in zip(items, (*items[1:], *following), strict=False)}

    @property
    def is_plain(self) -> bool:
        """Whether the bid depends on only one item. Once it has an answer, no copy of such a bid can take anything."""
        return len(self.items) == 1 and self.ahead is None

    def end_before(self, needs_own_bid: Callable[[KeyValue], bool]) -> None:
        """Drop the first item that needs a bid of its own, and all later ones. The very first item always stays."""
        self.items = tuple(takewhile(lambda item: not needs_own_bid(item), self.items)) or self.items[:1]

    def key_after(self, item: KeyValue) -> bytes:
        """Return the key of the free item that follows one of `items`, or b"" if none is known."""
        return self._successors.get(item.key, b"")

    def is_free(self, item: KeyValue) -> tuple[Comparison, ...]:
        """Return the conditions that nobody has taken `item` since it was read."""
        # Every claim rewrites the item. Comparing its mod revision therefore keeps a delayed duplicate of our request
        # from succeeding after another consumer's claim has ended.
        return Key(item.key).mod_revision == item.mod_revision, Key(self._part.claim_of(item)).create_revision == 0

    def branches(
        self, take: Callable[[KeyValue], tuple[Op, ...]], *when: Comparison, otherwise: tuple[Op, ...] = ()
    ) -> Branches:
        """Return the transaction, which executes `take(item)` for the first free item, or else `otherwise`.

        Args:
            when: further conditions, which keep a repeated bid from taking a second item. A plain bid needs none.
        """
        chain = Branches(self.is_free(self.items[-1]), take(self.items[-1]), otherwise)
        if self.is_plain:
            return chain
        for item in reversed(self.items[:-1]):
            chain = Branches(self.is_free(item), take(item), (chain,))
        if self.ahead is not None:
            when = (*when, Key(self.ahead.key).mod_revision != self.ahead.mod_revision)
        return Branches(when, (chain,), otherwise)

    def settle(self, result: TxnResult) -> tuple[KeyValue | None, TxnResult]:
        """Note the answer. Return the item that was taken, if any, and the results of `take` or of `otherwise`."""
        if not (self.is_plain or result.succeeded):
            self.outcome = Outcome.EARLY
            return None, result
        for index, item in enumerate(self.items):
            if not self.is_plain:
                (nested,) = result.results
                assert isinstance(nested, TxnResult), "a transaction must return a TxnResult"
                result = nested
            if result.succeeded:
                self.outcome, self.gone = Outcome.WON, self.items[: index + 1]
                return item, result
        self.outcome, self.gone = Outcome.LOST, self.items
        return None, result
