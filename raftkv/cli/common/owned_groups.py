"""Tracks the process groups that a forwarded signal leaves out.

A program such as supervisord or restic puts a child into a process group of its own, so that it alone decides when the
child stops. That program is the group's *owner*. raftkv does not signal the group while the owner runs.

    unknown --a signal finds it with an owner--> LEFT OUT --the owner exits or is killed--> RELEASED

A group gets SIGTERM when it is released, and is never left out again. A shell script is not left out while it runs a
step that gets the signal, such as one under `timeout`.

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

from raftkv.cli.common.descendants import Descendant

_SHELL = re.compile(r"-?((a|ba|c|da|fi|k|lk|mk|o|ok|pdk|rba|tc|y|ya|z)?sh|bsd-csh|elvish|nu|xonsh)(-?[\d.]+|-static)?")
"""A shell makes groups for job control, and does not stop them when it gets a signal."""
_WRAPPER = re.compile(r"g?(make|time|timeout)|tini(-static)?|docker-init|catatonit")
"""These programs only wait for their child, or pass a signal on to it without reaching the rest of its group."""
_TIMEOUT = re.compile("g?timeout")


class OwnedGroups:
    """The groups of one command that are left out or have been released.

    Args:
        own_group: the process group that raftkv has created for the command, if any. It is never left out.
    """

    def __init__(self, own_group: int | None) -> None:
        self._own_group = own_group
        self._left_out: dict[int, Descendant] = {}
        """The owner of each group that is left out."""
        self._released_at: dict[int, float] = {}
        self._has_released_all = False

    def leave_out(self, processes: Sequence[Descendant]) -> list[Descendant]:
        """Leave out the groups that have an owner, and return the other processes."""
        if self._has_released_all:
            return list(processes)
        scripts = _interrupted_scripts(processes)
        for group, owner in _find_owners(processes).items():
            if group != self._own_group and group not in scripts and group not in self._released_at:
                self._left_out.setdefault(group, owner)
        return [each for each in processes if not self.is_left_out(each.group)]

    def include_interrupted_scripts(self, processes: Sequence[Descendant]) -> None:
        """Stop leaving out the scripts that have started a step since the last signal, if the next one will hit it."""
        for group in _interrupted_scripts(processes):
            self._left_out.pop(group, None)

    def release(self, killed: Collection[Descendant]) -> set[int]:
        """Release and return the groups whose owner has exited or is in `killed`. This does not search the table."""
        self._left_out = {group: owner for group, owner in self._left_out.items() if _exists(group)}
        groups = {group for group, owner in self._left_out.items() if owner in killed or not _runs(owner)}
        self.note_release(groups)
        return groups

    def release_all(self) -> set[int]:
        """Release and return all groups that are left out, and leave out none from now on."""
        self._has_released_all = True
        groups = set(self._left_out)
        self.note_release(groups)
        return groups

    def note_release(self, groups: set[int]) -> None:
        """Record that these groups get their SIGTERM now."""
        for group in groups:
            self._left_out.pop(group, None)
            self._released_at[group] = time.monotonic()

    def is_left_out(self, group: int) -> bool:
        """Return whether the group still waits for its owner."""
        return group in self._left_out

    def is_any_left_out(self) -> bool:
        """Return whether any group still waits for its owner."""
        return bool(self._left_out)

    def released_at(self, group: int) -> float:
        """Return the monotonic time at which the group was released, or minus infinity if it was not."""
        return self._released_at.get(group, -math.inf)


def _find_owners(processes: Sequence[Descendant]) -> dict[int, Descendant]:
    """Return the owner of each process group that has one among `processes`."""
    return {leader.group: parent for leader, parent in _leaders(processes) if _is_owner(parent, leader)}


def _leaders(processes: Sequence[Descendant]) -> Iterator[tuple[Descendant, Descendant]]:
    """Yield the leader of each group with its parent, if that is among `processes`. Children come first."""
    by_pid = {each.pid: each for each in processes}
    for each in reversed(processes):
        parent = each.parent
        if parent is None or parent.pid not in by_pid or parent.group == each.group or each.group == os.getpgrp():
            continue
        # If the leader has exited, any other member shows which program has started the group.
        if by_pid.get(each.group, each) == each:
            yield each, parent


def _interrupted_scripts(processes: Sequence[Descendant]) -> set[int]:
    """Return the groups of the shell scripts whose steps get a signal at once.

    Such a script must get the signal too, or it would go on with its next step.
    """
    groups: set[int] = set()
    for leader, parent in _leaders(processes):
        if (leader.group in groups or not _is_owner(parent, leader)) and _is_in_script(parent):
            groups.add(parent.group)
    return groups


def _is_owner(parent: Descendant, leader: Descendant) -> bool:
    """Return whether `parent` is assumed to have made the group of its child `leader` in order to stop it itself."""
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
    """Return whether the name of the process's program matches `pattern`.

    Each source of the name can mislead. The kernel names a process after its script, the executable of BusyBox's shell
    is `busybox`, and a program can overwrite its command line.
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
    except (OSError, psutil.Error):
        return False


def _exists(group: int) -> bool:
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        # The group's processes run as another user.
        pass
    return True
