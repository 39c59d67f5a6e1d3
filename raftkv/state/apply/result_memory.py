"""Limits the memory that the results of one batch of log entries take."""

from __future__ import annotations

from raftkv.state.records.sessions import ANSWERS_BYTES_MAX
from raftkv.state.responses import ResponseBuilder
from raftkv.state.results import LazyResponse, ReadResponse, Result
from raftkv.state.steps import BYTES_PER_COST

FILLED_BYTES_MAX = 64 << 10
"""The most bytes of keys and values that one result may hold. A larger result becomes a `LazyResponse`, whose keys and
values are read later, so that they take no memory while the result waits for a slow client.
"""
RESULT_BYTES_MAX = 16 << 20
"""The approximate limit on the bytes of keys and values in all results of one batch of log entries. Beyond this limit,
a result becomes a `LazyResponse`, whose keys and values are read later.
"""


class ResultMemory:
    """Decides which results of one batch may hold their keys and values. Replicas need not agree on that."""

    __slots__ = ("_bytes_left", "_is_answered", "lazy_responses")

    def __init__(self) -> None:
        # The bytes of keys and values that the remaining results may still hold.
        self._bytes_left = RESULT_BYTES_MAX
        self._is_answered = True
        self.lazy_responses: list[LazyResponse] = []
        """The lazy responses that this node will send to its own clients."""

    def begin_group(self, is_answered: bool) -> None:
        """Record whether this node responds to the clients of the commands that follow."""
        self._is_answered = is_answered

    def new_builder(self, is_in_session: bool) -> ResponseBuilder:
        """Return a builder for the response of one command."""
        if is_in_session:
            # Every replica stores the result of a session call, so every replica must build it, up to the size that a
            # session can store.
            return ResponseBuilder(ANSWERS_BYTES_MAX)
        return ResponseBuilder(FILLED_BYTES_MAX if self._has_room() else 0)

    def fit(self, result: Result, builder: ResponseBuilder, is_in_session: bool) -> Result:
        """Count the keys and values of `result` towards `RESULT_BYTES_MAX`, and return the result.

        The result of a session call was built without regard to that limit or to `FILLED_BYTES_MAX`. If it is too
        large, return a `LazyResponse` instead.
        """
        size = builder.output.bytes
        if not is_in_session:
            self._bytes_left -= size
        elif size > BYTES_PER_COST and builder.is_complete and (size > FILLED_BYTES_MAX or not self.take(size)):
            return to_lazy(builder, result)
        return result

    def take(self, size: int) -> bool:
        """Count `size` bytes towards the limit. Return False instead if the limit is reached or nobody needs them."""
        if not self._has_room():
            return False
        self._bytes_left -= size
        return True

    def add_lazy_response(self, response: LazyResponse) -> None:
        """Add `response` to `lazy_responses` if this node will send it."""
        if self._is_answered:
            self.lazy_responses.append(response)

    def _has_room(self) -> bool:
        return self._is_answered and self._bytes_left > 0


def to_lazy(builder: ResponseBuilder, result: Result) -> LazyResponse:
    """Return `result` without the keys and values that `builder` has added, so that they are read later."""
    assert isinstance(result, ReadResponse), "only a command that was executed has read keys"
    return builder.to_lazy(result)
