"""`PriorityQueue`: a queue that delivers items by priority, lowest number first, and then by age, oldest first.

    queue = PriorityQueue(client, "jobs")
    await queue.put("urgent", priority=0)
    await queue.put("whenever", priority=900)

Priorities range from 0 to 65,535. The default is 32,768.
"""

from __future__ import annotations

from typing import Any, Final

from raftkv.client import DEFAULT, Branches, ConfigError, Duration, TimeoutArg
from raftkv.recipes.coordination.queue import Queue

# The priority is limited because an item's key holds it as four hex digits.
PRIORITY_MAX: Final = 0xFFFF
# The default priority is the middle of the range.
PRIORITY_DEFAULT: Final = 0x8000


class PriorityQueue(Queue):
    """A `Queue` that hands out the items with the lowest priority number first, and equal ones in order of arrival.

    It has the delivery guarantees and the arguments of `Queue`.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.PriorityQueue`.

    ```python
    queue = PriorityQueue(client, "mails")
    await queue.put("newsletter", priority=9)
    await queue.put("password reset", priority=0)
    items = [await queue.get(), await queue.get()]
    assert [item.text for item in items] == ["password reset", "newsletter"]
    ```

    It shares no items with a plain `Queue` of the same name.
    """

    # The queue's keys start with `<name>/.priority-queue/`.
    _key_kind = "priority-queue"

    async def put(
        self, value: Any, *, priority: int = PRIORITY_DEFAULT, delay: Duration = 0.0, timeout: TimeoutArg = DEFAULT
    ) -> bytes:
        """Add an item. Return its id.

        Args:
            priority: 0 (first) to 65,535 (last).
            delay: as in `Queue.put`.

        Raises:
            ConfigError: the priority is out of range.
            OutcomeUnknown, Unavailable, InvalidRequest: as in `Queue.put`.
        """
        return await self._put(priority_in_id(priority), self._encode(value), delay, timeout)

    async def put_op(self, value: Any, *, priority: int = PRIORITY_DEFAULT, timeout: TimeoutArg = DEFAULT) -> Branches:
        """Return an operation that adds an item with this `priority`, as `Queue.put_op` does."""
        return await self._put_op(priority_in_id(priority), self._encode(value), timeout)


def priority_in_id(priority: int) -> bytes:
    """Return `priority` as an item's id holds it. Raise ConfigError if it is out of range."""
    if type(priority) is not int or not 0 <= priority <= PRIORITY_MAX:
        raise ConfigError("priority", f"{priority!r} is not a whole number from 0 to {PRIORITY_MAX}")
    return b"%04x" % priority
