"""Stops a command's processes: it asks them with a signal first, and kills them after a grace period.

There are two deadlines. The exit of a stopped command sets one for its remaining processes, except those under a nested
lock, whose own raftkv stops them. The loss of the lock or a time limit sets one for all processes.

Until such a loss or time limit, a process group that a program has made for its child is left to that program, as
`owned_groups` explains. The group's grace period begins when it gets its SIGTERM. A nested raftkv cannot tell a
loss from a forwarded SIGTERM, so it gets SIGURG as well, and then releases the groups that it has left out.

The calls of a `Stopper` block, so `AsyncStopper` makes them in a thread.

Every signal is sent with `os.kill`. On some versions of Python, asyncio's `send_signal` reaps the command, and its exit
code is then lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import math
import os
import signal
import time
from collections.abc import Collection, Sequence

from raftkv.cli.common.descendants import Descendant, Descendants, list_pids
from raftkv.cli.common.owned_groups import OwnedGroups
from raftkv.cli.common.stderr_relay import say

KILL_WAIT_S = 1.0  # a process that outlasts SIGKILL belongs to another user, or is stuck in the kernel
RELEASE_WAIT_S = 1.0  # for a nested raftkv to release its lock once its command has been killed
HEAD_START_S = 0.04  # how much sooner than raftkv a script may react to a signal from the terminal


class Stopper:
    """Signals the processes of one command. `own_group` is the process group that raftkv has created for it, if any."""

    def __init__(self, command: asyncio.subprocess.Process, descendants: Descendants, own_group: int | None) -> None:
        self._command = command
        self._descendants = descendants
        self._own_group = own_group
        self._asked: set[Descendant] = set()  # these have had SIGTERM
        self._killed: set[Descendant] = set()
        self._nested: set[Descendant] = set()
        """The processes that held a nested lock or ran under one at the last check."""
        self._owned_groups = OwnedGroups(own_group)
        self._deadline_for_remaining = self._deadline_for_all = math.inf

    def forward(self, signal_number: int) -> None:
        """Send a signal to each process that is left neither to a nested raftkv nor to the owner of its group."""
        processes = self._descendants.find()
        self._include_interrupted_scripts(processes)
        known_pids = {each.pid for each in processes}
        processes = self._recipients(processes)
        groups = _groups_of_timeouts(processes, signal_number)
        # Finding takes a while, and a script may start a step meanwhile. What it starts after the signal is cleanup.
        other_pids = set(list_pids() or ()) - known_pids
        targets = list(map(_with_current_group, processes))
        if self._own_group is not None and self._own_group not in groups:
            _send_and_continue([-self._own_group], signal_number)
            targets = [each for each in targets if each.group != self._own_group]
        _send_and_continue(_pids_without_members(targets, groups), signal_number)

        late = [each for each in self._recipients(self._descendants.find()) if each.pid in other_pids]
        _signal([each for each in late if each.group not in (*groups, self._own_group)], signal_number)
        if signal_number == signal.SIGTERM:
            self._asked.update(processes, late)

    def forward_from_terminal(self, signal_number: int, received_at: float) -> None:
        """Send a signal from the terminal to the processes that the terminal does not reach.

        Args:
            received_at: the monotonic time at which raftkv has received the signal.
        """
        our_group = os.getpgrp()
        processes = self._descendants.find()
        self._include_interrupted_scripts(processes)
        if signal_number == signal.SIGHUP and os.getsid(0) == os.getpid():
            # A terminal that closes signals only the session's leader, which is raftkv itself under `ssh -t`.
            _signal([each for each in processes if each.runner is None or each.group == our_group], signal_number)
            return
        # A newer group is the script's cleanup, as in `trap 'timeout 30 ./clean-up' EXIT`.
        sent_at = received_at - HEAD_START_S
        groups = {each.group for each in processes if time.monotonic() - each.age_s() < sent_at} - {our_group}
        _signal([each for each in self._recipients(processes) if each.group in groups], signal_number)

    def begin_to_stop_remaining(self, grace_s: float) -> None:
        """Set the deadline for the processes that have outlived the command. `check_processes` then stops them."""
        self._deadline_for_remaining = time.monotonic() + grace_s

    def begin_to_stop_all(self, deadline: float) -> None:
        """Send SIGTERM even to owned groups, and set the deadline for all processes unless there is an earlier one."""
        self._deadline_for_all = min(self._deadline_for_all, deadline)
        if self._command.returncode is None:
            self._owned_groups.release_all()
            self.forward(signal.SIGTERM)
        # This comes after the SIGTERM, because an owner that has only had SIGHUP would restart its children.
        self.release_groups()

    def release_groups(self) -> None:
        """Send SIGTERM to the groups that are left out, leave out no more, and make each nested raftkv do the same."""
        left_out = self._owned_groups.release_all()
        processes = self._recipients(self._descendants.find())
        self._ask_groups(processes, self._with_steps(processes, left_out))
        _tell_runners_to_release_groups(processes)

    def check_owners(self) -> bool:
        """Send SIGTERM to the groups whose owner has ended. Return whether any group is still left out."""
        if groups := self._owned_groups.release(self._killed):
            processes = self._descendants.find()
            self._ask_groups([each for each in processes if each.runner is None], self._with_steps(processes, groups))
        return self._owned_groups.is_any_left_out()

    def check_processes(self, grace_s: float) -> bool:
        """Send the signals that are due. Return whether any process is still worth waiting for."""
        self.check_owners()
        processes = self._descendants.find()
        if not processes:
            return False
        now = time.monotonic()
        if any(each in self._nested and not each.has_nested_lock for each in processes):
            # A nested lock has left a daemon, which needs its time.
            self._deadline_for_remaining = now + grace_s
        self._nested = {each for each in processes if each.has_nested_lock}
        if self._command.returncode is not None:
            self._ask(processes)
        overdue = [each for each in processes if now >= self._deadline(each, grace_s)]
        self._kill(overdue, with_group=overdue == processes)
        return any(now < self._deadline(each, grace_s) + KILL_WAIT_S for each in processes)

    def kill_all(self) -> None:
        """Send SIGKILL to all processes at once."""
        self._kill(self._descendants.find(), with_group=True)

    def _include_interrupted_scripts(self, processes: Sequence[Descendant]) -> None:
        self._owned_groups.include_interrupted_scripts([each for each in processes if each.runner is None])

    def _recipients(self, processes: Sequence[Descendant]) -> list[Descendant]:
        """Return those of `processes` that get their signals from this raftkv, and leave out the owned groups."""
        return self._owned_groups.leave_out([each for each in processes if each.runner is None])

    def _with_steps(self, processes: Sequence[Descendant], released: set[int]) -> set[int]:
        """Return the `released` groups and the ownerless groups that they have started, such as those of `timeout`."""
        groups = set(released)
        for each in self._recipients(processes):
            if each.parent is not None and each.parent.group in groups:
                groups.add(each.group)
        self._owned_groups.note_release(groups - released)
        return groups

    def _deadline(self, process: Descendant, grace_s: float) -> float:
        if process.is_lock_holder:
            return self._deadline_for_all + RELEASE_WAIT_S
        if process.has_nested_lock or self._owned_groups.is_left_out(process.group):
            return self._deadline_for_all
        deadline = max(self._deadline_for_remaining, self._owned_groups.released_at(process.group) + grace_s)
        return min(deadline, self._deadline_for_all)

    def _ask(self, processes: Sequence[Descendant]) -> None:
        """Send SIGTERM to the processes that have not had it.

        What a process starts after its SIGTERM is its cleanup, such as the `rm` in a trap, and is not interrupted.
        Neither is a step of a group that is left out, because the group's script would go on with its next step.
        """
        recipients = self._recipients(processes)
        spared = set()
        for each in processes:
            if each in self._asked or each.parent in spared or self._owned_groups.is_left_out(each.group):
                spared.add(each)
        unasked = [each for each in recipients if each not in spared]
        self._asked.update(unasked)
        _signal(unasked, signal.SIGTERM)

    def _ask_groups(self, processes: Sequence[Descendant], groups: Collection[int]) -> None:
        """Send SIGTERM to those of `processes` that are in `groups` and have not had it."""
        unasked = [each for each in processes if each.group in groups and each not in self._asked]
        self._asked.update(unasked)
        _signal(unasked, signal.SIGTERM)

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


def _tell_runners_to_release_groups(processes: Sequence[Descendant]) -> None:
    """Send SIGURG to each directly nested raftkv. Older versions ignore that signal.

    Signalling the groups from here would reach them before their owners, and supervisord would restart its programs.
    """
    for each in processes:
        if each.is_runner and each.runner is None:
            _send(each.pid, signal.SIGURG)


def _signal(processes: Sequence[Descendant], signal_number: int) -> None:
    groups = _groups_of_timeouts(processes, signal_number)
    _send_and_continue(_pids_without_members(processes, groups), signal_number)


def _groups_of_timeouts(processes: Sequence[Descendant], signal_number: int) -> set[int]:
    """Return the groups that get the signal from their leader. A second copy would abort a step's cleanup."""
    return {each.group for each in processes if each.forwards_to_group(signal_number)}


def _pids_without_members(processes: Sequence[Descendant], groups: set[int]) -> list[int]:
    """Return the pids of `processes`, but for each of `groups` only that of its leader."""
    return [each.pid for each in processes if each.group not in groups or each.pid == each.group]


def _with_current_group(process: Descendant) -> Descendant:
    """Update the group, because a `timeout` that was only starting during the search may have changed it since."""
    try:
        return dataclasses.replace(process, group=os.getpgid(process.pid))
    except OSError:
        return process


def _send_and_continue(pids: Sequence[int], signal_number: int) -> None:
    for number in (signal_number, signal.SIGCONT):  # a suspended process handles a signal only when it continues
        for pid in pids:
            _send(pid, number)


def _send(pid: int, signal_number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, signal_number)
