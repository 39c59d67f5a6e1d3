"""Support for work that can be interrupted, which is needed because a request may touch any number of keys.

Such work is a generator. After each short step it yields the step's *cost*, in units of about one small key. The caller
decides what happens between steps: the event loop handles heartbeats, and a thread checks for a cancellation. The
result never depends on where the work was interrupted.

The nodes can therefore elect a leader while they apply a large command, unless a membership change is committed behind
that command. A node does not campaign until it has applied such a change.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from typing import TypeVar

T = TypeVar("T")
Steps = Generator[int, None, T]

STEP_COST = 128
"""The cost after which a step of interruptible work ends. One unit of cost is about the work for one small key."""
BYTES_PER_COST = 1024
"""The number of bytes whose reading or writing counts as one unit of cost, which is the work for one small key."""
SEEK_COST = 16
"""The cost of the database seek that begins a range read. One unit of cost is about the work for one small key."""


class TooMuchWork(Exception):
    """An operation costs more than the caller's `cost_max` allows. The caller should run it in a thread instead."""


def finish(steps: Steps[T], cost_max: float = float("inf")) -> T:
    """Run the generator `steps` to its end without pausing, and return its result.

    Raises:
        TooMuchWork: the steps together cost more than `cost_max`.
    """
    try:
        while (cost_max := cost_max - next(steps)) >= 0:
            pass
    except StopIteration as stop:
        result: T = stop.value
        return result
    steps.close()
    raise TooMuchWork


def in_steps(found: Iterable[tuple[bytes, bytes | None]]) -> Iterator[tuple[list[tuple[bytes, bytes]], int]]:
    """Group the (key, metadata) pairs in `found` into steps, and yield each step's pairs together with its cost.

    A pair whose metadata is None adds to the cost, but is left out.
    """
    pairs: list[tuple[bytes, bytes]] = []
    cost = SEEK_COST
    for key, key_meta in found:
        if key_meta is not None:
            pairs.append((key, key_meta))
        cost += 1 + len(key) // BYTES_PER_COST
        if cost >= STEP_COST:
            yield pairs, cost
            pairs = []
            cost = 0
    yield pairs, cost
