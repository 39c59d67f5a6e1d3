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
    """Run `main` by calling `run`, and raise KeyboardInterrupt even if a Ctrl-C arrives before `main` starts.

    `run` is `asyncio.run` or `Runner.run`. asyncio resets its count of interrupts after installing its signal handler,
    so it reports a Ctrl-C between those two steps as CancelledError. Nothing else can cancel the task that early.
    `on_start` runs in the task, before `main`.
    """

    async def start() -> R:
        if inspect.getcoroutinestate(main) == inspect.CORO_CLOSED:
            # A Ctrl-C ended `run` before this task started. The task was left on the event loop, but `main` is already
            # closed.
            raise asyncio.CancelledError
        on_start()
        return await main

    try:
        return run(start())
    except asyncio.CancelledError, KeyboardInterrupt:
        if inspect.getcoroutinestate(main) != inspect.CORO_CREATED:
            raise
        main.close()
        raise KeyboardInterrupt from None
