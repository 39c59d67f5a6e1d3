"""Work that can be interrupted, because a request may touch any number of keys.

Such work is a generator. After each short step it yields the step's *cost*, in units of about one small key. Whoever
runs it decides what a step means: the event loop lets heartbeats through, and a thread checks for a cancellation. The
result never depends on where the work was interrupted.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from typing import TypeVar

T = TypeVar("T")
Steps = Generator[int, None, T]

STEP_COST = 128
"""A step ends once it has cost this much."""
BYTES_PER_COST = 1024
"""Reading or writing this many bytes costs as much as one more key."""
SEEK_COST = 16
"""The cost of beginning to read a range."""


class TooMuchWork(Exception):
    """The work costs more than the caller allows. The caller should do it in a thread."""


def finish(steps: Steps[T], cost_max: float = float("inf")) -> T:
    """Run all steps, and return their result.

    Raises:
        TooMuchWork: they cost more than `cost_max`.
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
    """Group the keys that a read of the store finds into steps, each with its cost. Leave out those with None."""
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
