"""Stops the processes of the user's command: it first sends them a signal, and kills them after a grace period.

There are two deadlines for SIGKILL. When a stopped command exits, `_deadline_for_remaining` is set for its remaining
processes. It does not apply under a nested `raftkv lock` or `raftkv cron`, which stops its own processes. When the lock
is lost or a time limit has passed, `_deadline_for_all` is set for all processes.

Until the lock is lost or a time limit has passed, signals skip a process group that a program has created for its
child, because that program is expected to stop the group (see `owned_groups`). The group's grace period begins when it
gets its SIGTERM. A nested raftkv cannot tell from SIGTERM whether the outer lock was lost. After a loss or a time limit
it therefore gets SIGURG as well, and then sends SIGTERM to the groups that it has skipped.

The methods of a `Stopper` block, so `AsyncStopper` calls them in a thread.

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

from raftkv.cli.processes.descendants import Descendant, Descendants, list_pids
from raftkv.cli.processes.owned_groups import OwnedGroups
from raftkv.cli.processes.stderr_relay import say

# The longest wait for a process to exit after SIGKILL. A process that survives longer belongs to another user, or is
# stuck in the kernel.
KILL_WAIT_S = 1.0
# The time that a nested `raftkv lock` or `raftkv cron` gets to release its lock after its command has been killed.
RELEASE_WAIT_S = 1.0
# A script may react to a signal from the terminal up to this much sooner than raftkv does.
HEAD_START_S = 0.04


class Stopper:
    """Signals the processes of one command. `own_group` is the process group that raftkv has created for it, if any."""

    def __init__(self, command: asyncio.subprocess.Process, descendants: Descendants, own_group: int | None) -> None:
        self._command = command
        self._descendants = descendants
        self._own_group = own_group
        # The processes that have been sent SIGTERM.
        self._asked: set[Descendant] = set()
        self._killed: set[Descendant] = set()
        self._nested: set[Descendant] = set()
        """The processes that, at the last check, were a nested `raftkv lock` or `raftkv cron` or ran under one."""
        self._owned_groups = OwnedGroups(own_group)
        self._deadline_for_remaining = self._deadline_for_all = math.inf

    def forward(self, signal_number: int) -> None:
        """Send a signal to the command's processes, except those that another process is expected to stop.

        A nested raftkv forwards the signal to its own command, and the owner of a process group stops that group.
        """
        processes = self._descendants.find()
        self._include_interrupted_scripts(processes)
        known_pids = {each.pid for each in processes}
        processes = self._recipients(processes)
        groups = _groups_of_timeouts(processes, signal_number)
        # The search above takes a while, and a script may start a subcommand meanwhile. List the pids again, so that
        # such a subcommand is signalled too. A process that starts after the signal is assumed to be cleaning up, and
        # is not signalled.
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
            # A terminal that closes sends SIGHUP only to the session's leader. Here the leader is raftkv itself, as
            # under `ssh -t`, so raftkv must signal its own process group too.
            _signal([each for each in processes if each.runner is None or each.group == our_group], signal_number)
            return
        # Signal only the process groups that are older than the terminal's signal. A newer group is assumed to be a
        # script's cleanup, as in `trap 'timeout 30 ./clean-up' EXIT`.
        sent_at = received_at - HEAD_START_S
        groups = {each.group for each in processes if time.monotonic() - each.age_s() < sent_at} - {our_group}
        _signal([each for each in self._recipients(processes) if each.group in groups], signal_number)

    def begin_to_stop_remaining(self, grace_s: float) -> None:
        """Set the time at which `check_processes` kills the processes that have outlived the command."""
        self._deadline_for_remaining = time.monotonic() + grace_s

    def begin_to_stop_all(self, deadline: float) -> None:
        """Send SIGTERM to the command's processes, and set the deadline at which all of them are killed.

        Even the process groups that are normally left to their owners get SIGTERM. If a previous call has set an
        earlier deadline, that deadline remains in force.
        """
        self._deadline_for_all = min(self._deadline_for_all, deadline)
        if self._command.returncode is None:
            self._owned_groups.release_all()
            self.forward(signal.SIGTERM)
        # `release_groups` must come after the SIGTERM above. A supervisor that has only received SIGHUP would restart
        # its children when they are stopped.
        self.release_groups()

    def release_groups(self) -> None:
        """Send SIGTERM to the process groups that earlier signals have skipped, and skip no group from now on.

        Each nested raftkv gets SIGURG, which makes it do the same.
        """
        left_out = self._owned_groups.release_all()
        processes = self._recipients(self._descendants.find())
        self._ask_groups(processes, self._with_steps(processes, left_out))
        _tell_runners_to_release_groups(processes)

    def check_owners(self) -> bool:
        """Send SIGTERM to each process group that signals have skipped, if its owner has exited or was killed.

        The owner is the program that created the group. Return whether any group is still waiting for its owner.
        """
        if groups := self._owned_groups.release(self._killed):
            processes = self._descendants.find()
            self._ask_groups([each for each in processes if each.runner is None], self._with_steps(processes, groups))
        return self._owned_groups.is_any_left_out()

    def check_processes(self, grace_s: float) -> bool:
        """Send SIGTERM and SIGKILL to the processes for which they are due. Return whether to keep waiting.

        The result is False if no process remains, or if each is `KILL_WAIT_S` past its deadline for SIGKILL.
        """
        self.check_owners()
        processes = self._descendants.find()
        if not processes:
            return False
        now = time.monotonic()
        if any(each in self._nested and not each.has_nested_lock for each in processes):
            # A nested `raftkv lock` or `raftkv cron` has exited and left a daemon behind. Restart the grace period, so
            # that the daemon has time to exit after its SIGTERM.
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
        """Return those of `processes` that this raftkv must signal itself.

        The result omits the processes under a nested raftkv. It also omits each process group whose creator is expected
        to stop it, and records that the group was skipped.
        """
        return self._owned_groups.leave_out([each for each in processes if each.runner is None])

    def _with_steps(self, processes: Sequence[Descendant], released: set[int]) -> set[int]:
        """Return the `released` process groups, plus the groups without an owner that their processes have started.

        A group is *released* when signals stop skipping it, and its *owner* is a program that is expected to stop it.
        An example of an additional group is that of a subcommand under `timeout`. The additional groups are recorded as
        released too.
        """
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
        """Send SIGTERM to the processes that have not received it yet, with two exceptions.

        If a process has received SIGTERM, its new subprocesses are assumed to be its cleanup, such as the `rm` in a
        trap, and are not interrupted. Some process groups are skipped, because the program that created them is
        expected to stop them. Their subprocesses are not interrupted either, because the group's script would just go
        on with its next subcommand.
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
        """Send SIGTERM to those of `processes` that are in `groups` and have not received SIGTERM yet."""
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
    """Send SIGURG to each directly nested raftkv, so that it sends SIGTERM to the process groups that it has skipped.

    If this process signalled those groups itself, the signal would reach them before the programs that created them,
    and a program such as supervisord would restart its children.
    """
    for each in processes:
        if each.is_runner and each.runner is None:
            _send(each.pid, signal.SIGURG)


def _signal(processes: Sequence[Descendant], signal_number: int) -> None:
    groups = _groups_of_timeouts(processes, signal_number)
    _send_and_continue(_pids_without_members(processes, groups), signal_number)


def _groups_of_timeouts(processes: Sequence[Descendant], signal_number: int) -> set[int]:
    """Return the process groups whose leader is a timeout(1) that will forward the signal to the group.

    raftkv must not signal the other members too, because a second signal would abort their cleanup.
    """
    return {each.group for each in processes if each.forwards_to_group(signal_number)}


def _pids_without_members(processes: Sequence[Descendant], groups: set[int]) -> list[int]:
    """Return the pids of `processes`, omitting all members of `groups` except for their leaders."""
    return [each.pid for each in processes if each.group not in groups or each.pid == each.group]


def _with_current_group(process: Descendant) -> Descendant:
    """Return `process` with its current process group.

    A timeout(1) that was just starting during the search of the process table may have created its own group since.
    """
    try:
        return dataclasses.replace(process, group=os.getpgid(process.pid))
    except OSError:
        return process


def _send_and_continue(pids: Sequence[int], signal_number: int) -> None:
    # Send SIGCONT too, because a suspended process handles a signal only when it continues.
    for number in (signal_number, signal.SIGCONT):
        for pid in pids:
            _send(pid, number)


def _send(pid: int, signal_number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, signal_number)
