"""Finds a command's processes: those that it has started, directly or not, and that remain in its session.

The session may also hold the user's shell and the rest of a pipeline, so each process needs evidence that it belongs to
the command. `docs/internals/commands.md` lists the kinds of evidence and their limits.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import re
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from graphlib import TopologicalSorter
from pathlib import Path
from typing import NamedTuple

import psutil

# The variable with a lock's key and fencing token. Its value differs for each holder of a lock.
_GUARD = "RAFTKV_GUARD"
# The *marks* are the environment variables by which raftkv recognizes the processes of one command. They differ between
# commands, and subprocesses inherit them.
_MARKS = (_GUARD, "ETCD_WATCH_REVISION", "ETCD_WATCH_KEY", "ETCD_WATCH_VALUE")
# A *runner* is a raftkv process that runs a command. These are the command lines that `process_title` gives to runners.
_LOCK_HOLDERS = ("raftkv lock", "raftkv cron")
_RUNNERS = (*_LOCK_HOLDERS, "raftkv watch")
# Matches the command line of a timeout(1) that signals its whole process group. With -f or --foreground, timeout(1)
# signals only its child, so those command lines do not match.
_TIMEOUT = re.compile(r"(\S*/)?timeout (?!([-\dA-Z]\S* )*--?f)")


@dataclass(frozen=True, slots=True)
class Descendant:
    """A living process of the user's command. Two `Descendant`s are equal if they describe the same process."""

    pid: int
    """As in kill(2), a negative number stands for a whole process group."""
    process: psutil.Process | None = None
    """The psutil object, which distinguishes this process from a later one with the same pid.

    It is None if the process table is unreadable.
    """
    group: int = field(default=0, compare=False)
    name: str = field(default="", compare=False)
    title: str = field(default="", compare=False)
    parent: Descendant | None = field(default=None, compare=False)
    """The parent process, or None if the parent is not one of the command's processes."""
    runner: Descendant | None = field(default=None, compare=False)
    """The nested `raftkv lock`, `cron` or `watch` under which this process runs, and which forwards signals to it."""

    def __str__(self) -> str:
        if self.pid < 0:
            return f"process group {self.group}"
        return f"process {self.pid} ({self.name!r})" if self.name else f"process {self.pid}"

    @property
    def is_lock_holder(self) -> bool:
        """Whether this process is a `raftkv lock` or `raftkv cron` that the command has started."""
        return self.title in _LOCK_HOLDERS

    @property
    def is_runner(self) -> bool:
        """Whether this process is a `raftkv lock`, `raftkv cron` or `raftkv watch` that the command has started."""
        return self.title in _RUNNERS

    @property
    def has_nested_lock(self) -> bool:
        """Whether this process is a `raftkv lock` or `raftkv cron` that the command has started, or runs under one."""
        return self.is_lock_holder or (self.runner is not None and self.runner.has_nested_lock)

    def forwards_to_group(self, signal_number: int) -> bool:
        """Return whether this process is a timeout(1) that will forward the signal to its process group.

        The check reads /proc, so the result is False on systems other than Linux.
        """
        if self.pid != self.group or not _TIMEOUT.match(self.title):
            return False
        try:
            status = Path(f"/proc/{self.pid}/status").read_bytes()
        except OSError:
            return False
        # SigCgt is the mask of the signals that the process catches. Once timeout(1) has sent a signal, it ignores that
        # signal and would not forward it again.
        caught = re.search(rb"SigCgt:\s*(\w+)", status)
        return caught is not None and bool(int(caught[1], 16) & 1 << (signal_number - 1))

    def age_s(self) -> float:
        """Return the time since the process has started, or infinity if that is unknown."""
        with contextlib.suppress(OSError, psutil.Error):
            now = time.time()
            if sys.platform == "linux":
                # On Linux, psutil computes a process's start time from a boot time that is rounded to seconds. Compute
                # the current time from the same boot time, so that the rounding error cancels out.
                now = psutil.boot_time() + time.clock_gettime(time.CLOCK_BOOTTIME)
            if self.process is not None:
                return now - self.process.create_time()
        return math.inf


class _Row(NamedTuple):
    """An entry of the process table."""

    process: psutil.Process
    parent_pid: int
    group: int
    session: int
    is_zombie: bool


def list_pids() -> list[int] | None:
    """Return the pids of all processes, or None if the process table cannot be read."""
    try:
        if sys.platform == "linux" and Path("/proc/self").readlink().name != str(os.getpid()):
            # This /proc belongs to another PID namespace, so its pids are not valid in this process.
            return None
        return psutil.pids()
    except OSError, psutil.Error:
        return None


def find_bystanders() -> frozenset[psutil.Process]:
    """Return the processes in raftkv's session that already descend from raftkv. Call this before a command starts.

    These *bystanders* do not belong to the command. For example, a shell makes `tee` a child of raftkv in
    `raftkv ... > >(tee log)`, and an earlier command may have left a daemon.
    """
    session = os.getsid(0)
    below = {os.getpid()}
    rows = _read_table(session) or []
    for row in rows:
        if row.parent_pid in below:
            below.add(row.process.pid)
    return frozenset(row.process for row in rows if row.parent_pid in below and row.session == session)


class Descendants:
    """Finds the living processes of one command, including the command's own process.

    Args:
        variables: what raftkv has added to the command's environment.
        session: the session in which the command has started.
        own_group: the process group that raftkv has created for the command, if any.
        adopts_orphans: whether raftkv becomes the parent of the command's orphans.
        bystanders: the result of `find_bystanders`, if raftkv adopts orphans.
    """

    def __init__(
        self,
        command: asyncio.subprocess.Process,
        variables: Mapping[str, str],
        *,
        session: int,
        own_group: int | None,
        adopts_orphans: bool,
        bystanders: frozenset[psutil.Process],
    ) -> None:
        self._command = command
        self._marks = _marks_in(variables)
        self._session = session
        self._own_group = own_group
        self._adopts_orphans = adopts_orphans
        self._bystanders = bystanders
        self._known: dict[psutil.Process | None, Descendant] = {}

    def find(self) -> list[Descendant]:
        """Return the command's processes, with parents before their children. Zombies are omitted."""
        # Search again if nothing is found. Reading the process table is not atomic, so one search can miss the child of
        # a process that forks and exits.
        return self._find_once() or self._find_once()

    def _find_once(self) -> list[Descendant]:
        command_pid = self._command.pid if self._command.returncode is None else None
        rows = _read_table(self._session, command_pid)
        if rows is None:
            return self._find_without_table()
        living = {row.process for row in rows if not row.is_zombie}
        by_pid: dict[int, Descendant] = {}
        found = []
        for row in rows:
            parent = by_pid.get(row.parent_pid)
            is_command = row.process.pid == command_pid
            if is_command or parent is not None or self._is_orphan_of_command(row):
                by_pid[row.process.pid] = each = self._describe(row, parent, living)
                if is_command or (row.session == self._session and not row.is_zombie):
                    found.append(each)
        self._known = {each.process: each for each in by_pid.values()}
        if command_pid is not None and command_pid not in by_pid:
            # The command is running but is missing from the table, because /proc can hide a setuid program.
            return self._find_command() + found
        return found

    def _find_without_table(self) -> list[Descendant]:
        if self._own_group is None:
            return self._find_command()
        try:
            os.killpg(self._own_group, 0)
        except ProcessLookupError:
            return self._find_command()
        except PermissionError:
            # The group exists, but its processes run as another user.
            pass
        return [Descendant(-self._own_group, group=self._own_group)]

    def _find_command(self) -> list[Descendant]:
        with contextlib.suppress(OSError):
            if self._command.returncode is None:
                return [Descendant(self._command.pid, group=os.getpgid(self._command.pid))]
        return []

    def _is_orphan_of_command(self, row: _Row) -> bool:
        if row.process in self._known or row.group == self._own_group:
            return True
        if self._session == self._command.pid:
            # The command has its own session, which no unrelated process can have entered.
            return row.session == self._session
        if not self._adopts_orphans:
            # Only RAFTKV_GUARD identifies a command uniquely. Another `raftkv watch` gives its command the same
            # ETCD_WATCH_* variables.
            return _GUARD in self._marks and self._has_marks(row.process)
        if row.parent_pid != os.getpid() or row.process in self._bystanders:
            return False
        # raftkv also adopts the orphans of bystanders, its descendants that predate the command. If there are any
        # bystanders, an orphan counts only if it has the command's environment variables (`_MARKS`).
        return not self._bystanders or self._has_marks(row.process)

    def _has_marks(self, process: psutil.Process) -> bool:
        return self._marks.items() <= _marks_of(process).items()

    def _describe(self, row: _Row, parent: Descendant | None, living: set[psutil.Process]) -> Descendant:
        process = row.process
        earlier = self._known.get(process, Descendant(process.pid))
        name = earlier.name
        title = earlier.title
        with contextlib.suppress(OSError, psutil.Error):
            name = process.name()
            # Keep the command line from the previous search if it is empty now, as it is while a process exits.
            title = " ".join(process.cmdline()).strip() or title
        if parent is None:
            # Keep the `runner`, the nested raftkv that this process runs under, from the previous search. Not every
            # nested raftkv adopts orphans, so an orphan's parent may not show which raftkv it runs under.
            runner = earlier.runner
        elif parent.is_runner and _marks_of(process) != _marks_of(parent.process):
            # The parent is a nested raftkv, and this process is the command that it runs. raftkv changes some of the
            # environment variables in `_MARKS` for its command, whereas an unrelated child, such as `tee`, has the
            # parent's values.
            runner = parent
        else:
            runner = parent.runner
        if runner is not None and runner.process not in living:
            runner = None
        return Descendant(process.pid, process, row.group, name, title, parent, runner)


def _read_table(session: int, extra_pid: int | None = None) -> list[_Row] | None:
    """Return the rows of the processes in `session`, of `extra_pid`, and of their ancestors, with parents first.

    Return None if the process table cannot be read.
    """
    if (pids := list_pids()) is None:
        return None
    pending = [pid for pid in pids if pid == extra_pid or _session_of(pid) == session]
    rows: dict[int, _Row] = {}
    while pending:
        if (pid := pending.pop()) and pid not in rows:
            with contextlib.suppress(OSError, psutil.Error):
                process = psutil.Process(pid)
                is_zombie = process.status() in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)
                rows[pid] = _Row(process, process.ppid(), os.getpgid(pid), os.getsid(pid), is_zombie)
                # Read the parent even if it is not in the session, because it may have left the session after forking.
                pending.append(rows[pid].parent_pid)
    order = TopologicalSorter({pid: [row.parent_pid] for pid, row in rows.items()}).static_order()
    return [rows[pid] for pid in order if pid in rows]


def _session_of(pid: int) -> int | None:
    try:
        return os.getsid(pid)
    except OSError:
        return None


def _marks_in(variables: Mapping[str, str]) -> dict[str, str]:
    return {name: variables[name] for name in _MARKS if name in variables}


def _marks_of(process: psutil.Process | None) -> dict[str, str]:
    try:
        return {} if process is None else _marks_in(process.environ())
    except OSError, psutil.Error:
        return {}
