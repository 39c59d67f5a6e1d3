"""Finds out what a suspended task waits for.

Cancelling a task that waits for a thread leaves the thread running, and asyncio has no API that shows whether a task is
waiting for a thread. Short of patching the application's event loop, the only way to find out is to inspect the task's
coroutines and futures.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import gc
import inspect
from collections.abc import Iterator
from types import FrameType, GeneratorType
from typing import Any, Final

# Objects of these types have no attribute that refers to the generator or coroutine that they wrap, so `_frames` finds
# it through the garbage collector.
_WRAPPERS: Final = {"async_generator_asend", "async_generator_athrow", "anext_awaitable", "coroutine_wrapper"}
_FUTURES: Final = (asyncio.Future, concurrent.futures.Future)
_SAMPLE: Final = 100


def module_of(task: asyncio.Task[Any]) -> str:
    """Return the name of the module whose coroutine `task` runs."""
    return next((frame.f_globals.get("__name__", "") for frame in _frames(task)), "")


def future_of(task: asyncio.Task[Any]) -> asyncio.Future[Any] | None:
    """Return the future that will wake `task`. Raise `AttributeError` if the task's class does not expose it."""
    return task._fut_waiter  # type: ignore[attr-defined, no-any-return]


def is_in_asyncio_wait(task: asyncio.Task[Any]) -> bool:
    """Return whether `task` is in `asyncio.wait`, which does not pass a cancellation on to the awaited tasks."""
    return any(frame.f_code is asyncio.wait.__code__ for frame in _frames(task))


def is_in_thread_call(task: asyncio.Task[Any]) -> bool:
    """Whether `task` is in `asyncio.to_thread` or `anyio.to_thread.run_sync`."""
    return any(frame.f_globals.get("__name__") in ("asyncio.threads", "anyio.to_thread") for frame in _frames(task))


def executor_jobs(task: asyncio.Task[Any]) -> Iterator[concurrent.futures.Future[Any]]:
    """Yield the jobs of `run_in_executor` that `task` waits for, even indirectly, or holds in a local variable."""
    pending: list[object] = [future_of(task)]
    for frame in _frames(task):
        for value in frame.f_locals.values():
            pending += _candidates(value)
    seen: set[object] = set()
    while pending:
        each: Any = pending.pop()
        # Use `type` and `issubclass`, because `isinstance` would evaluate a lazy proxy, such as Django's
        # `request.user`.
        kind = type(each)
        if issubclass(kind, concurrent.futures.Future):
            yield each
        elif issubclass(kind, asyncio.Future) and not issubclass(kind, asyncio.Task) and each not in seen:
            seen.add(each)
            # The future that `asyncio.gather` returns keeps the gathered futures in `_children`.
            pending += getattr(each, "_children", ())
            # The callbacks that `asyncio.shield` and `asyncio.wrap_future` add refer to the inner future through their
            # closures.
            for callback, _ in each._callbacks or ():
                if inspect.isfunction(callback) and callback.__module__ in ("asyncio.tasks", "asyncio.futures"):
                    pending += gc.get_referents(*callback.__closure__ or ())


def _candidates(value: Any) -> list[object]:
    """Return the objects in a local variable that may be futures: the value itself, or the items of a collection."""
    # `asyncio.as_completed` returns an object of this class.
    if type(value).__name__ == "_AsCompletedIterator":
        value = value._todo
    if type(value) not in (list, set, tuple, dict):
        return [value]
    items = [*value, *value.values()] if type(value) is dict else [*value]
    # Check only the first and last items for futures, because searching all of a handler's data would stall the event
    # loop.
    return items if any(issubclass(type(each), _FUTURES) for each in items[:_SAMPLE] + items[-_SAMPLE:]) else []


def _is_as_completed(value: object) -> bool:
    return type(value) is GeneratorType and value.gi_code is asyncio.as_completed.__code__


def _frames(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    pending: list[Any] = [task.get_coro()]
    while pending:
        each = pending.pop()
        if type(each).__name__ in _WRAPPERS:
            pending += gc.get_referents(each)[:1]
        for frame, awaited in (("cr_frame", "cr_await"), ("ag_frame", "ag_await"), ("gi_frame", "gi_yieldfrom")):
            if (found := getattr(each, frame, None)) is not None:
                yield found
                pending.append(getattr(each, awaited, None))
                # Also follow `asyncio.as_completed` generators. A `for` loop holds its generator without a variable, so
                # only the garbage collector can find it.
                pending += filter(_is_as_completed, gc.get_referents(each))
