"""The rows of the benchmark `peers` in which all callers share one recipe: their workloads, rates and checks.

A *step* is one operation of one caller. It returns a *trace*, which the row's check compares with all other traces.
"""

from __future__ import annotations

import contextlib
import itertools
import time
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

from bench.kit.driver import VALUE_BYTES

PERMITS = 4
BACKLOG = 200  # items in the queue
Step = Callable[[], Any]
Hold = Callable[[], contextlib.AbstractContextManager[object]]


class QueueCalls(NamedTuple):
    put: Callable[[bytes], object]
    take_and_finish: Callable[[], bytes]


class Recipes(NamedTuple):
    """The recipes that a client has. Each function gets a name, and returns what one thread calls."""

    counter: Callable[[str], Callable[[], int]] | None = None
    """The result adds 1, and returns the new value."""
    queue: Callable[[str], QueueCalls] | None = None
    semaphore: Callable[[str], Hold] | None = None
    mutex: Callable[[str], Hold] | None = None


class Turns(NamedTuple):
    """One caller's part of a round. The times are those of `time.monotonic`, which all processes share."""

    began: float
    ends: list[float]
    traces: list[Any]


def new_item() -> bytes:
    return uuid.uuid4().hex.encode().ljust(VALUE_BYTES)


def cycle(queue: QueueCalls) -> str:
    """Take and finish an item, and put a new one. The trace is the id of the finished item."""
    item = queue.take_and_finish()
    queue.put(new_item())
    return item.decode().rstrip()


def visit(hold: Hold, hold_s: float) -> tuple[float, float]:
    """Acquire and release. The trace is the time span inside the block."""
    with hold():
        began = time.monotonic()
        if hold_s:
            time.sleep(hold_s)
        return began, time.monotonic()


def make_step(recipes: Recipes, recipe: str, name: str, hold_s: float) -> Step:
    calls = getattr(recipes, recipe)(name)
    return {"counter": calls, "queue": partial(cycle, calls)}.get(recipe) or partial(visit, calls, hold_s)


def contend(steps: Sequence[Step], seconds: float) -> list[Turns]:
    """Repeat each step in a thread of its own, at least once."""
    began = time.monotonic()

    def repeat(step: Step) -> Turns:
        turns = Turns(began, [], [])
        while not turns.ends or turns.ends[-1] < began + seconds:
            turns.traces.append(step())
            turns.ends.append(time.monotonic())
        return turns

    with ThreadPoolExecutor(len(steps)) as threads:
        return list(threads.map(repeat, steps))


def per_second(callers: Sequence[Turns]) -> float:
    """Return the rate of all callers until the first one stops.

    Some clients back off or poll, and would lose by a wait for the last caller, which may sleep long after the round.
    """
    stopped = min(turns.ends[-1] for turns in callers)
    steps = sum(end <= stopped for turns in callers for end in turns.ends)
    return steps / (stopped - min(turns.began for turns in callers))


def missing_values(values: Sequence[int]) -> int:
    """Count the values from 1 to the number of additions that no addition has returned."""
    return len(set(range(1, len(values) + 1)).difference(values))


def repeated_items(ids: Sequence[str]) -> int:
    return len(ids) - len(set(ids))


def excess_holders(spans: Sequence[Sequence[float]], holders_max: int) -> int:
    """Count the holders that began while `holders_max` others were inside their blocks."""
    # At equal times, an end sorts before a beginning.
    changes = [change for _, change in sorted(each for span in spans for each in zip(span, (1, -1), strict=True))]
    holders = itertools.accumulate(changes)
    return sum(change > 0 and count > holders_max for change, count in zip(changes, holders, strict=True))


class Workload(NamedTuple):
    title: str
    count_wrong: Callable[[Sequence[Any]], int]
    """Gets the traces of all steps that were ever made on one name."""


WORKLOADS = {
    "counter": Workload("one counter", missing_values),
    "queue": Workload("one queue: take, finish and put", repeated_items),
    "semaphore": Workload(f"a semaphore with {PERMITS} permits", partial(excess_holders, holders_max=PERMITS)),
    "mutex": Workload("one lock, released at once", partial(excess_holders, holders_max=1)),
}
