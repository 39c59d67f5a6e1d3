"""Handles a Ctrl-C that arrives while asyncio is still setting up a program's main task."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

R = TypeVar("R")


def run_interruptibly(
    run: Callable[[Coroutine[Any, Any, R]], R],
    main: Coroutine[Any, Any, R],
    on_start: Callable[[], None] = lambda: None,
) -> R:
    """Run `main` with `asyncio.run` or `Runner.run`. Raise KeyboardInterrupt even if Ctrl-C comes before it starts.

    asyncio resets its count of interrupts after installing its handler, so it reports a Ctrl-C between those two steps
    as CancelledError. Nothing else can cancel the task that early. `on_start` runs in the task, before `main`.
    """

    async def start() -> R:
        if inspect.getcoroutinestate(main) == inspect.CORO_CLOSED:  # an interrupted run has left this task behind
            raise asyncio.CancelledError
        on_start()
        return await main

    try:
        return run(start())
    except (asyncio.CancelledError, KeyboardInterrupt):
        if inspect.getcoroutinestate(main) != inspect.CORO_CREATED:
            raise
        main.close()
        raise KeyboardInterrupt from None
