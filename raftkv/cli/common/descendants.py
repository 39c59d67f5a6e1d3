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

_GUARD = "RAFTKV_GUARD"  # it differs for each holder of a lock
# The *marks* are the variables that tell one command from another. Subprocesses inherit them.
_MARKS = (_GUARD, "ETCD_WATCH_REVISION", "ETCD_WATCH_KEY", "ETCD_WATCH_VALUE")
# A *runner* is a raftkv process that runs a command. These are the command lines that `process_title` gives to runners.
_LOCK_HOLDERS = ("raftkv lock", "raftkv cron")
_RUNNERS = (*_LOCK_HOLDERS, "raftkv watch")
# The command line of timeout(1), unless its options include -f or --foreground, with which it signals only its child.
_TIMEOUT = re.compile(r"(\S*/)?timeout (?!([-\dA-Z]\S* )*--?f)")


@dataclass(frozen=True, slots=True)
class Descendant:
    """A living process of a command. Two of these are equal if they describe the same process."""

    pid: int
    """As in kill(2), a negative number stands for a whole process group."""
    process: psutil.Process | None = None
    """psutil tells a process from a later one with the same pid. This is None if the process table is unreadable."""
    group: int = field(default=0, compare=False)
    name: str = field(default="", compare=False)
    title: str = field(default="", compare=False)
    parent: Descendant | None = field(default=None, compare=False)
    """The parent, if it belongs to the command too."""
    runner: Descendant | None = field(default=None, compare=False)
    """The nested runner that forwards signals to this process."""

    def __str__(self) -> str:
        if self.pid < 0:
            return f"process group {self.group}"
        return f"process {self.pid} ({self.name!r})" if self.name else f"process {self.pid}"

    @property
    def is_lock_holder(self) -> bool:
        """Whether this is a nested `raftkv lock` or `raftkv cron`."""
        return self.title in _LOCK_HOLDERS

    @property
    def is_runner(self) -> bool:
        """Whether this is a nested `raftkv lock`, `raftkv cron` or `raftkv watch`."""
        return self.title in _RUNNERS

    @property
    def has_nested_lock(self) -> bool:
        """Whether this process holds a nested lock or runs under one."""
        return self.is_lock_holder or (self.runner is not None and self.runner.has_nested_lock)

    def forwards_to_group(self, signal_number: int) -> bool:
        """Return whether this is a timeout(1) that will forward the signal to its process group. Only Linux tells."""
        if self.pid != self.group or not _TIMEOUT.match(self.title):
            return False
        try:
            status = Path(f"/proc/{self.pid}/status").read_bytes()
        except OSError:
            return False
        caught = re.search(rb"SigCgt:\s*(\w+)", status)  # `timeout` ignores a signal once it has sent it
        return caught is not None and bool(int(caught[1], 16) & 1 << (signal_number - 1))

    def age_s(self) -> float:
        """Return the time since the process has started, or infinity if that is unknown."""
        with contextlib.suppress(OSError, psutil.Error):
            now = time.time()
            if sys.platform == "linux":  # psutil counts from a boot time that is rounded to seconds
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
            return None  # this /proc shows another PID namespace
        return psutil.pids()
    except (OSError, psutil.Error):
        return None


def find_bystanders() -> frozenset[psutil.Process]:
    """Return raftkv's descendants in its own session. Call this before a command starts.

    A shell makes `tee` a child of raftkv in `raftkv ... > >(tee log)`, and an earlier command may have left a daemon.
    """
    session = os.getsid(0)
    below = {os.getpid()}
    rows = _read_table(session) or []
    for row in rows:
        if row.parent_pid in below:
            below.add(row.process.pid)
    return frozenset(row.process for row in rows if row.parent_pid in below and row.session == session)


class Descendants:
    """The living processes of one command, the command included.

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
        """Return the processes, with parents before their children. Zombies do not count."""
        # A reading of the table is not atomic, so it can miss the child of a process that forks and exits.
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
        if command_pid is not None and command_pid not in by_pid:  # /proc can hide a setuid program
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
            pass  # the group's processes run as another user
        return [Descendant(-self._own_group, group=self._own_group)]

    def _find_command(self) -> list[Descendant]:
        with contextlib.suppress(OSError):
            if self._command.returncode is None:
                return [Descendant(self._command.pid, group=os.getpgid(self._command.pid))]
        return []

    def _is_orphan_of_command(self, row: _Row) -> bool:
        if row.process in self._known or row.group == self._own_group:
            return True
        if self._session == self._command.pid:  # nothing else can have entered the command's own session
            return row.session == self._session
        if not self._adopts_orphans:
            # Only a guard is unique. Another `raftkv watch` gives its command the same marks.
            return _GUARD in self._marks and self._has_marks(row.process)
        if row.parent_pid != os.getpid() or row.process in self._bystanders:
            return False
        return not self._bystanders or self._has_marks(row.process)  # raftkv adopts the orphans of bystanders too

    def _has_marks(self, process: psutil.Process) -> bool:
        return self._marks.items() <= _marks_of(process).items()

    def _describe(self, row: _Row, parent: Descendant | None, living: set[psutil.Process]) -> Descendant:
        process = row.process
        earlier = self._known.get(process, Descendant(process.pid))
        name = earlier.name
        title = earlier.title
        with contextlib.suppress(OSError, psutil.Error):
            name = process.name()
            title = " ".join(process.cmdline()).strip() or title  # it is empty while the process exits
        if parent is None:
            runner = earlier.runner  # not every runner adopts its orphans
        elif parent.is_runner and _marks_of(process) != _marks_of(parent.process):
            runner = parent  # a child with the runner's own marks is one of its bystanders
        else:
            runner = parent.runner
        if runner is not None and runner.process not in living:
            runner = None
        return Descendant(process.pid, process, row.group, name, title, parent, runner)


def _read_table(session: int, extra_pid: int | None = None) -> list[_Row] | None:
    """Return the session's processes, `extra_pid`, and their ancestors, parents first. Return None without a table."""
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
                pending.append(rows[pid].parent_pid)  # a parent may have left the session after it has forked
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
    except (OSError, psutil.Error):
        return {}
