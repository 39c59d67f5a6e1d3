"""Drives a `Stopper` from the event loop.

Searching the process table and signalling hundreds of processes can take seconds on a busy machine. The event loop must
renew the lease meanwhile, so every call of a `Stopper` runs in one worker thread, which also keeps the calls in order.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar, TypeVarTuple

from raftkv.cli.common.stderr_relay import write_in_background
from raftkv.cli.common.stopping import Stopper

POLL_S = 0.05
"""Only a parent can wait for a process, so the other processes are polled."""

_WORKER = ThreadPoolExecutor(1, "raftkv-processes")
_Result = TypeVar("_Result")
_Arguments = TypeVarTuple("_Arguments")


def in_worker(function: Callable[[*_Arguments], _Result], *arguments: *_Arguments) -> asyncio.Future[_Result]:
    """Call `function` in the worker thread, after all earlier such calls."""
    return asyncio.get_running_loop().run_in_executor(_WORKER, function, *arguments)


def start_threads() -> None:
    """Start the threads that a stop needs. Later, a runaway command may have used up the limit on processes."""
    _WORKER.submit(lambda: None)
    write_in_background(b"")


class AsyncStopper:
    """Stops the processes of one command without blocking the event loop."""

    def __init__(self, stopper: Stopper) -> None:
        self._stopper = stopper
        self._owner_watch: asyncio.Task[None] | None = None
        """After a forwarded signal, this task waits for the owners of process groups until a stop takes over."""

    def forward(self, signal_number: int) -> None:
        """Begin to forward a signal that only raftkv has received."""
        in_worker(self._stopper.forward, signal_number)
        self._start_owner_watch()

    def forward_from_terminal(self, signal_number: int) -> None:
        """Begin to forward a signal that the terminal has sent."""
        in_worker(self._stopper.forward_from_terminal, signal_number, time.monotonic())
        self._start_owner_watch()

    def release_groups(self) -> None:
        """Begin to send SIGTERM to the groups that are left out, without waiting for their owners."""
        in_worker(self._stopper.release_groups)

    async def stop_left_out(self, grace_s: float) -> None:
        """Send SIGTERM to the groups that a signal has left out, if their owners exit within `grace_s`."""
        self._cancel_owner_watch()
        deadline = time.monotonic() + grace_s
        await self._poll(lambda: self._stopper.check_owners() and time.monotonic() < deadline)

    async def stop_remaining(self, grace_s: float) -> None:
        """Stop the processes that have outlived the command. Wait without a limit for those under a nested lock."""
        self._cancel_owner_watch()
        await in_worker(self._stopper.begin_to_stop_remaining, grace_s)
        await self._poll(lambda: self._stopper.check_processes(grace_s))

    async def stop_all(self, grace_s: float) -> None:
        """Stop all processes within `grace_s`. An earlier deadline remains in force."""
        self._cancel_owner_watch()
        await in_worker(self._stopper.begin_to_stop_all, time.monotonic() + grace_s)
        await self._poll(lambda: self._stopper.check_processes(grace_s))

    def kill_all(self) -> None:
        """Send SIGKILL to all processes. This blocks, because the caller is failing and releases the lock next."""
        self._cancel_owner_watch()
        _WORKER.submit(self._stopper.kill_all).result()

    def _start_owner_watch(self) -> None:
        # An earlier watch may already have found that nothing is left out, and be about to end.
        self._cancel_owner_watch()
        self._owner_watch = asyncio.create_task(self._poll(self._stopper.check_owners))

    def _cancel_owner_watch(self) -> None:
        if self._owner_watch is not None:
            self._owner_watch.cancel()

    async def _poll(self, check: Callable[[], bool]) -> None:
        """Call `check` in the worker thread until it returns False."""
        while await in_worker(check):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
