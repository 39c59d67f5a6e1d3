"""Stops a command's processes: it asks them with a signal first, and kills them after a grace period.

There are two deadlines. The exit of a stopped command sets one for its remaining processes, except those under a nested
lock, whose own raftkv stops them. The loss of the lock or a time limit sets one for all processes.

Every signal is sent with `os.kill`. On some versions of Python, asyncio's `send_signal` reaps the command, and its exit
code is then lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import signal
import time
from collections.abc import Sequence

from raftkv.cli.common.descendants import Descendant, Descendants
from raftkv.cli.common.stderr_relay import say

POLL_S = 0.05  # only a parent can wait for a process, so the others are polled
KILL_WAIT_S = 1.0  # a process that outlasts SIGKILL belongs to another user, or is stuck in the kernel
RELEASE_WAIT_S = 1.0  # for a nested raftkv to release its lock once its command has been killed


class Stopper:
    """Signals the processes of one command. `own_group` is the process group that raftkv has created for it, if any."""

    def __init__(self, command: asyncio.subprocess.Process, descendants: Descendants, own_group: int | None) -> None:
        self._command, self._descendants, self._own_group = command, descendants, own_group
        self._asked: set[Descendant] = set()  # these have had SIGTERM
        self._killed: set[Descendant] = set()
        self._deadline_for_remaining = self._deadline_for_all = math.inf

    def forward(self, signal_number: int, *, is_from_terminal: bool = False) -> None:
        """Send a signal to each process that gets it neither from the terminal nor from a nested raftkv."""
        processes = [each for each in self._descendants.find() if each.runner is None]
        if is_from_terminal:
            processes = [each for each in processes if each.group != os.getpgrp()]
        if signal_number == signal.SIGTERM:
            self._asked.update(processes)
        _send_and_continue(self._pids(processes), signal_number)

    async def stop_remaining(self, grace_s: float) -> None:
        """Stop the processes that have outlived the command. Wait without a limit for those under a nested lock."""
        self._deadline_for_remaining = time.monotonic() + grace_s
        await self._wait_and_kill(grace_s)

    async def stop_all(self, grace_s: float) -> None:
        """Stop all processes within `grace_s`. An earlier deadline remains in force."""
        self._deadline_for_all = min(self._deadline_for_all, time.monotonic() + grace_s)
        if self._command.returncode is None:
            self.forward(signal.SIGTERM)
        await self._wait_and_kill(grace_s)

    def kill_all(self) -> None:
        """Send SIGKILL to all processes at once."""
        self._kill(self._descendants.find(), with_group=True)

    async def _wait_and_kill(self, grace_s: float) -> None:
        nested: set[Descendant] = set()
        while processes := self._descendants.find():
            now = time.monotonic()
            if any(each in nested and not each.has_nested_lock for each in processes):
                self._deadline_for_remaining = now + grace_s  # a nested lock has left a daemon, which needs its time
            nested = {each for each in processes if each.has_nested_lock}
            if self._command.returncode is not None:
                self._ask(processes)
            overdue = [each for each in processes if now >= self._deadline(each)]
            self._kill(overdue, with_group=overdue == processes)
            if all(now >= self._deadline(each) + KILL_WAIT_S for each in processes):
                return
            await asyncio.sleep(POLL_S)

    def _deadline(self, process: Descendant) -> float:
        if process.is_lock_holder:
            return self._deadline_for_all + RELEASE_WAIT_S
        if process.has_nested_lock:
            return self._deadline_for_all
        return min(self._deadline_for_remaining, self._deadline_for_all)

    def _ask(self, processes: Sequence[Descendant]) -> None:
        """Send SIGTERM to the processes that have not had it.

        What a process starts after its SIGTERM is its cleanup, such as the `rm` in a trap, and is not interrupted.
        """
        cleaning_up = set()
        for each in processes:
            if each in self._asked or each.parent in cleaning_up:
                cleaning_up.add(each)
        unasked = [each for each in processes if each not in cleaning_up and each.runner is None]
        self._asked.update(unasked)
        _send_and_continue([each.pid for each in unasked], signal.SIGTERM)

    def _kill(self, processes: Sequence[Descendant], *, with_group: bool) -> None:
        for each in processes:
            try:
                os.kill(each.pid, signal.SIGKILL)
                outcome = f"killed {each}, which did not exit in time"
            except ProcessLookupError:
                continue
            except PermissionError:
                outcome = f"cannot kill {each}, which runs as another user"
            if each not in self._killed:
                self._killed.add(each)
                say(f"Warning: {outcome}")
        if with_group and self._own_group is not None:
            _send(-self._own_group, signal.SIGKILL)

    def _pids(self, processes: Sequence[Descendant]) -> list[int]:
        """Return the targets for `os.kill`. A signal to a whole group also reaches what has been forked just now."""
        group = [] if self._own_group is None else [-self._own_group]
        return group + [each.pid for each in processes if each.group != self._own_group]


def _send_and_continue(pids: Sequence[int], signal_number: int) -> None:
    for number in (signal_number, signal.SIGCONT):  # a suspended process handles a signal only when it continues
        for pid in pids:
            _send(pid, number)


def _send(pid: int, signal_number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, signal_number)
