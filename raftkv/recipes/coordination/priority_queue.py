"""`PriorityQueue`: a queue that delivers items by priority, lowest number first, and then by age, oldest first.

    queue = PriorityQueue(client, "jobs")
    await queue.put("urgent", priority=0)
    await queue.put("whenever", priority=900)

Priorities range from 0 to 65,535. The default is 32,768.
"""

from __future__ import annotations

from typing import Final

from raftkv.client import DEFAULT, ConfigError, Duration, Text, TimeoutArg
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
        self, value: Text, *, priority: int = PRIORITY_DEFAULT, delay: Duration = 0.0, timeout: TimeoutArg = DEFAULT
    ) -> bytes:
        """Add an item. Return its id.

        Args:
            priority: 0 (first) to 65,535 (last).
            delay: as in `Queue.put`.

        Raises:
            ConfigError: the priority is out of range.
            OutcomeUnknown, Unavailable, InvalidRequest: as in `Queue.put`.
        """
        if type(priority) is not int or not 0 <= priority <= PRIORITY_MAX:
            raise ConfigError("priority", f"{priority!r} is not a whole number from 0 to {PRIORITY_MAX}")
        return await self._put(b"%04x" % priority, value, delay, timeout)
