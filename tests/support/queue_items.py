"""Puts items of a queue into each state, as producers and workers do."""

from __future__ import annotations

import contextlib

from raftkv.recipes import ItemRefused
from raftkv.recipes.blocking import Queue


def fail_next(queue: Queue, error: Exception, worker: str | bytes = "worker-1") -> None:
    """Take the queue's next item as `worker`, and fail with `error`."""
    with contextlib.suppress(type(error)), queue.take(owner=worker, timeout=60):
        raise error


def add_dead_letter(queue: Queue, value: str | bytes, message: str = "bad", worker: str | bytes = "worker-1") -> bytes:
    """Add an item to a queue without waiting items, let `worker` refuse it with `message`, and return its id."""
    id = queue.put(value)
    fail_next(queue, ItemRefused(message), worker)
    return id
