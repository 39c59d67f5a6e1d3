"""Runs a `Stopper`, which signals the processes of the user's command, on behalf of the event loop.

Searching the process table and signalling hundreds of processes can take seconds on a busy machine. The event loop must
renew the lock's lease meanwhile, so every call of a `Stopper` runs in one worker thread, which also keeps the calls in
order.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar, TypeVarTuple

from raftkv.cli.processes.stderr_relay import write_in_background
from raftkv.cli.processes.stopping import Stopper

POLL_S = 0.05
"""The interval between checks whether the command's processes have exited.

They must be polled, because only the parent of a process can wait for it.
"""

_WORKER = ThreadPoolExecutor(1, "raftkv-processes")
_Result = TypeVar("_Result")
_Arguments = TypeVarTuple("_Arguments")


def in_worker(function: Callable[[*_Arguments], _Result], *arguments: *_Arguments) -> asyncio.Future[_Result]:
    """Call `function` in the worker thread, after the functions that were submitted earlier have returned."""
    return asyncio.get_running_loop().run_in_executor(_WORKER, function, *arguments)


def start_threads() -> None:
    """Start the threads that are needed to stop a command: the worker thread and the thread that writes to stderr.

    They are started in advance, because a runaway command may later use up the limit on processes and threads.
    """
    _WORKER.submit(lambda: None)
    write_in_background(b"")


class AsyncStopper:
    """Stops the processes of one command without blocking the event loop."""

    def __init__(self, stopper: Stopper) -> None:
        self._stopper = stopper
        self._owner_watch: asyncio.Task[None] | None = None
        """The task that polls the process groups which a forwarded signal has skipped.

        It sends SIGTERM to such a group once the group's owner, the program that created it, has exited. The `stop_*`
        methods cancel this task and take over the polling.
        """

    def forward(self, signal_number: int) -> None:
        """Start forwarding a signal that only raftkv has received to the command's processes.
        Return without waiting.
        """
        in_worker(self._stopper.forward, signal_number)
        self._start_owner_watch()

    def forward_from_terminal(self, signal_number: int) -> None:
        """Start forwarding a terminal's signal to the processes that the terminal does not reach, without waiting."""
        in_worker(self._stopper.forward_from_terminal, signal_number, time.monotonic())
        self._start_owner_watch()

    def release_groups(self) -> None:
        """Send SIGTERM, in the background, to the process groups that earlier signals have skipped.

        Normally such a group gets SIGTERM only after its owner, the program that created it, has exited.
        """
        in_worker(self._stopper.release_groups)

    async def stop_left_out(self, grace_s: float) -> None:
        """Send SIGTERM to each process group that a forwarded signal has skipped, once the group's owner exits.

        The owner is the program that created the group. Wait at most `grace_s` for the owners.
        """
        self._cancel_owner_watch()
        deadline = time.monotonic() + grace_s
        await self._poll(lambda: self._stopper.check_owners() and time.monotonic() < deadline)

    async def stop_remaining(self, grace_s: float) -> None:
        """Stop the processes that have outlived the command.

        Processes under a nested `raftkv lock` or `raftkv cron` are stopped by that raftkv, and the wait for them has no
        time limit.
        """
        self._cancel_owner_watch()
        await in_worker(self._stopper.begin_to_stop_remaining, grace_s)
        await self._poll(lambda: self._stopper.check_processes(grace_s))

    async def stop_all(self, grace_s: float) -> None:
        """Send SIGTERM to the command's processes, and SIGKILL after `grace_s`.

        If a previous call has set an earlier deadline for SIGKILL, that deadline remains in force.
        """
        self._cancel_owner_watch()
        await in_worker(self._stopper.begin_to_stop_all, time.monotonic() + grace_s)
        await self._poll(lambda: self._stopper.check_processes(grace_s))

    def kill_all(self) -> None:
        """Send SIGKILL to all of the command's processes.

        This method blocks the event loop until the signals are sent, because its caller is exiting with an error and
        releases the lock next.
        """
        self._cancel_owner_watch()
        _WORKER.submit(self._stopper.kill_all).result()

    def _start_owner_watch(self) -> None:
        # Replace any earlier polling task. It may already have found that no process group waits for its owner, and be
        # about to end.
        self._cancel_owner_watch()
        self._owner_watch = asyncio.create_task(self._poll(self._stopper.check_owners))

    def _cancel_owner_watch(self) -> None:
        if self._owner_watch is not None:
            self._owner_watch.cancel()

    async def _poll(self, check: Callable[[], bool]) -> None:
        """Call `check` in the worker thread until it returns False."""
        while await in_worker(check):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
