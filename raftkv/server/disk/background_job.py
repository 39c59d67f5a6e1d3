"""Runs the maintenance work for a node's disk in background tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import ParamSpec

from raftkv.server.tasks import Spawn

P = ParamSpec("P")


class BackgroundJob:
    """Starts and tracks the background tasks for one kind of work. Use it only on the event loop.

    The work must catch the errors that it expects, because any other exception stops the node.
    """

    def __init__(self, name: str, spawn: Spawn, *, exit_fatal: Callable[[BaseException], None] | None = None) -> None:
        """
        Args:
            name: the name of the job's tasks.
            spawn: starts those tasks.
            exit_fatal: ends the process at once if the work fails. Work that reads or writes the state needs this,
                because a node must not answer after its storage has failed. Otherwise, the exception goes to the
                node's task group, which stops the node.
        """
        self._name = name
        self._spawn = spawn
        self._exit_fatal = exit_fatal
        self._unfinished_runs = 0

    @property
    def is_running(self) -> bool:
        """Whether a run has been started and has not finished. Check this before `start` if runs must not overlap."""
        return self._unfinished_runs > 0

    def start(self, work: Callable[P, Awaitable[None]], *args: P.args, **kwargs: P.kwargs) -> asyncio.Task[None]:
        """Start a task that runs `work` with the given arguments. Stopping the node cancels the task."""

        async def run() -> None:
            try:
                await work(*args, **kwargs)
            except Exception as error:
                if self._exit_fatal is None:
                    raise
                self._exit_fatal(error)
            finally:
                self._unfinished_runs -= 1

        self._unfinished_runs += 1
        return self._spawn(run(), self._name)
