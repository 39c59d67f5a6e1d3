"""A priority queue of deadlines for items that are often postponed and rarely become due.

Postponing an item only updates a dictionary, and the heap keeps the item's old deadline. When the old deadline is
reached, the item is pushed back onto the heap with its current deadline. For example, a lease that is renewed many
times within its time to live (TTL) costs only one heap operation per TTL. No periodic scan is needed.

Invariant: each item has exactly one valid heap entry, whose time is no later than the item's deadline. All other heap
entries are stale and are skipped.
"""

from __future__ import annotations

import heapq


class Deadlines:
    """Deadlines by item id. All times are in seconds on the caller's clock."""

    def __init__(self) -> None:
        self._deadlines: dict[int, float] = {}  # item -> current deadline
        # The time of each item's valid heap entry.
        self._heap_times: dict[int, float] = {}
        self._heap: list[tuple[float, int]] = []  # (time, item)

    def __len__(self) -> int:
        return len(self._deadlines)

    def __contains__(self, item: int) -> bool:
        return item in self._deadlines

    def get(self, item: int) -> float | None:
        """Return the deadline of an item, or None if it has none."""
        return self._deadlines.get(item)

    def set(self, item: int, deadline: float) -> None:
        """Set or replace the deadline of an item."""
        self._deadlines[item] = deadline
        heap_time = self._heap_times.get(item)
        if heap_time is None or deadline < heap_time:
            self._heap_times[item] = deadline
            heapq.heappush(self._heap, (deadline, item))

    def discard(self, item: int) -> None:
        """Remove an item. Its heap entry becomes stale and is removed later."""
        if self._deadlines.pop(item, None) is not None:
            del self._heap_times[item]
            if len(self._heap) > 2 * len(self._deadlines) + 1_000:
                # Most heap entries are stale, so rebuild the heap.
                self._heap = [(heap_time, live_item) for live_item, heap_time in self._heap_times.items()]
                heapq.heapify(self._heap)

    def clear(self) -> None:
        """Remove all items."""
        self._deadlines.clear()
        self._heap_times.clear()
        self._heap.clear()

    def first(self) -> int | None:
        """Return the item with the earliest deadline, or None if there are no items."""
        heap = self._heap
        heap_times = self._heap_times
        while heap:
            heap_time, item = heap[0]
            if heap_times.get(item) != heap_time:
                heapq.heappop(heap)
            elif (deadline := self._deadlines[item]) == heap_time:
                return item
            else:
                heap_times[item] = deadline
                heapq.heapreplace(heap, (deadline, item))
        return None

    def pop_due(self, now: float, steps_max: int) -> list[int]:
        """Remove and return the items whose deadline has passed, in the order of their heap entries.

        Args:
            now: the current time.
            steps_max: the maximum number of heap entries to examine. The rest are left for the next call.
        """
        due_items: list[int] = []
        heap = self._heap
        heap_times = self._heap_times
        deadlines = self._deadlines
        while heap and heap[0][0] <= now and steps_max > 0:
            steps_max -= 1
            heap_time, item = heapq.heappop(heap)
            if heap_times.get(item) != heap_time:
                continue
            deadline = deadlines[item]
            if deadline <= now:
                due_items.append(item)
                del deadlines[item], heap_times[item]
            else:
                heap_times[item] = deadline
                heapq.heappush(heap, (deadline, item))
        return due_items
