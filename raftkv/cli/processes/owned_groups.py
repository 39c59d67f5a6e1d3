"""Tracks the process groups that a forwarded signal leaves out.

A program such as supervisord or restic puts a child into a process group of its own, so that it alone decides when the
child stops. That program is the group's *owner*. raftkv does not signal the group while the owner runs.

    unknown --a signal finds it with an owner--> LEFT OUT --the owner exits or is killed--> RELEASED

A group gets SIGTERM when it is released, and is never left out again. A shell script is not left out while it runs a
subcommand (a *step*) that gets the signal, such as a step under `timeout`.

Every list of processes in this module has parents before their children.
"""

from __future__ import annotations

import contextlib
import math
import os
import re
import time
from collections.abc import Collection, Iterator, Sequence
from pathlib import PurePath

import psutil

from raftkv.cli.processes.descendants import Descendant

_SHELL = re.compile(r"-?((a|ba|c|da|fi|k|lk|mk|o|ok|pdk|rba|tc|y|ya|z)?sh|bsd-csh|elvish|nu|xonsh)(-?[\d.]+|-static)?")
"""Matches the names of shells.

A shell creates process groups for job control, but does not stop them when it gets a signal. It is therefore never
treated as a group's owner.
"""
_WRAPPER = re.compile(r"g?(make|time|timeout)|tini(-static)?|docker-init|catatonit")
"""Matches wrapper programs, which cannot be relied on to stop the process group of their child.

They only wait for their child, or pass a signal on to the child without reaching the rest of its group.
"""
_TIMEOUT = re.compile("g?timeout")


class OwnedGroups:
    """Tracks which process groups of one command are skipped by forwarded signals, and which are no longer skipped.

    Args:
        own_group: the process group that raftkv has created for the command, if any. It is never left out.
    """

    def __init__(self, own_group: int | None) -> None:
        self._own_group = own_group
        self._left_out: dict[int, Descendant] = {}
        """The owner (the process that created the group) of each group that signals skip, by process group ID."""
        self._released_at: dict[int, float] = {}
        self._has_released_all = False

    def leave_out(self, processes: Sequence[Descendant]) -> list[Descendant]:
        """Mark the process groups that have an owner as left out, and return the processes outside such groups.

        An owner is a program that has created a group for its child, and is expected to stop that group itself.
        """
        if self._has_released_all:
            return list(processes)
        scripts = _interrupted_scripts(processes)
        for group, owner in _find_owners(processes).items():
            if group != self._own_group and group not in scripts and group not in self._released_at:
                self._left_out.setdefault(group, owner)
        return [each for each in processes if not self.is_left_out(each.group)]

    def include_interrupted_scripts(self, processes: Sequence[Descendant]) -> None:
        """Let signals reach the process group of each shell script whose current subcommand will get the next signal.

        Such a script may have started the subcommand after the previous signal had skipped the script's group.
        """
        for group in _interrupted_scripts(processes):
            self._left_out.pop(group, None)

    def release(self, killed: Collection[Descendant]) -> set[int]:
        """Stop skipping the process groups whose owner has exited or is in `killed`, and return those groups.

        Signals skip a group while its owner, the program that created it, is expected to stop it. The caller must send
        SIGTERM to the returned groups. This method does not search the process table.
        """
        self._left_out = {group: owner for group, owner in self._left_out.items() if _exists(group)}
        groups = {group for group, owner in self._left_out.items() if owner in killed or not _runs(owner)}
        self.note_release(groups)
        return groups

    def release_all(self) -> set[int]:
        """Return the process groups that signals have been skipping. From now on, signals skip no group."""
        self._has_released_all = True
        groups = set(self._left_out)
        self.note_release(groups)
        return groups

    def note_release(self, groups: set[int]) -> None:
        """Mark `groups` as no longer left out of signals, and record the current time as that of their SIGTERM."""
        for group in groups:
            self._left_out.pop(group, None)
            self._released_at[group] = time.monotonic()

    def is_left_out(self, group: int) -> bool:
        """Return whether signals still skip the process group, because its owner is expected to stop it."""
        return group in self._left_out

    def is_any_left_out(self) -> bool:
        """Return whether signals still skip any process group, because its owner is expected to stop it."""
        return bool(self._left_out)

    def released_at(self, group: int) -> float:
        """Return the monotonic time at which a group stopped being left out and got SIGTERM, or minus infinity."""
        return self._released_at.get(group, -math.inf)


def _find_owners(processes: Sequence[Descendant]) -> dict[int, Descendant]:
    """Return the owners among `processes`, by process group. An owner has created the group and stops it itself."""
    return {leader.group: parent for leader, parent in _leaders(processes) if _is_owner(parent, leader)}


def _leaders(processes: Sequence[Descendant]) -> Iterator[tuple[Descendant, Descendant]]:
    """Yield (leader, parent) for each process group whose leader's parent is in `processes` but in another group.

    Children come before their parents.
    """
    by_pid = {each.pid: each for each in processes}
    for each in reversed(processes):
        parent = each.parent
        if parent is None or parent.pid not in by_pid or parent.group == each.group or each.group == os.getpgrp():
            continue
        # If the group's leader has exited, any member whose parent is outside the group takes the leader's place.
        if by_pid.get(each.group, each) == each:
            yield each, parent


def _interrupted_scripts(processes: Sequence[Descendant]) -> set[int]:
    """Return the process groups of the shell scripts that run a subcommand which gets a forwarded signal at once.

    Such a script must get the signal too, or it would go on with its next subcommand.
    """
    groups: set[int] = set()
    for leader, parent in _leaders(processes):
        if (leader.group in groups or not _is_owner(parent, leader)) and _is_in_script(parent):
            groups.add(parent.group)
    return groups


def _is_owner(parent: Descendant, leader: Descendant) -> bool:
    """Return whether `parent` is assumed to own the process group of its child `leader`.

    An owner has created the group so that it alone decides when the group stops.
    """
    if leader.is_runner or _is_named(leader, _TIMEOUT):
        return False
    return not (parent.is_runner or _is_named(parent, _SHELL) or _is_named(parent, _WRAPPER))


def _is_in_script(process: Descendant) -> bool:
    """Return whether the process is a shell, or descends from a shell in its own group."""
    while not _is_named(process, _SHELL):
        if process.parent is None or process.parent.group != process.group:
            return False
        process = process.parent
    return True


def _is_named(process: Descendant, pattern: re.Pattern[str]) -> bool:
    """Return whether any of the names of the process's program matches `pattern`.

    The process name, the command line and the executable are all tried, because each can mislead. The kernel names a
    process after its script, a program can overwrite its command line, and the executable of BusyBox's shell is
    `busybox`.
    """
    paths = [process.name, process.title.partition(" ")[0]]
    if process.process is not None:
        with contextlib.suppress(OSError, psutil.Error):
            paths.append(process.process.exe())
    return any(pattern.fullmatch(PurePath(path).name) for path in paths)


def _runs(owner: Descendant) -> bool:
    try:
        process = owner.process
        return process is not None and process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except OSError, psutil.Error:
        return False


def _exists(group: int) -> bool:
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        # The group exists, but its processes run as another user.
        pass
    return True
