"""Finds the processes that a command has started, and that remain in its process group."""

from __future__ import annotations

import contextlib
import os

import psutil

MARK = "RAFTKV_GUARD"  # it differs for each holder of a lock, and descendants inherit it


class Descendants:
    """The living processes of one command, the command included.

    In a terminal, the command shares its group with raftkv and the rest of a pipeline. A member of that group belongs
    to the command if it descends from it, or if its parent has gone and it still has the command's `MARK`.
    """

    def __init__(self, pid: int, *, has_own_group: bool, mark: str | None) -> None:
        self._group = pid if has_own_group else os.getpgrp()
        self._has_own_group, self._mark = has_own_group, mark
        self._known: set[psutil.Process] = set()  # psutil tells a process from a later one with the same pid
        with contextlib.suppress(psutil.Error):
            self._known.add(psutil.Process(pid))

    def find(self) -> list[psutil.Process]:
        """Return those that are in the group now. Zombies do not count."""
        members = list(filter(self._is_member, psutil.process_iter()))
        if self._has_own_group:
            return members
        self._known.update([each for each in members if each not in self._known and self._belongs(each)])
        return [each for each in members if each in self._known]

    def is_nested(self, process: psutil.Process) -> bool:
        """Return whether `process` runs under another lock of this command, whose raftkv forwards signals to it."""
        return self._mark is not None and _mark_of(process) not in (None, self._mark)

    def _belongs(self, process: psutil.Process) -> bool:
        if self._mark is not None and _mark_of(process) == self._mark:
            return True
        try:
            return not self._known.isdisjoint(process.parents())  # looking for children reads the whole process table
        except psutil.Error:
            return False

    def _is_member(self, process: psutil.Process) -> bool:
        try:
            return os.getpgid(process.pid) == self._group and process.status() != psutil.STATUS_ZOMBIE
        except (OSError, psutil.Error):
            return False


def _mark_of(process: psutil.Process) -> str | None:
    try:
        return process.environ().get(MARK)
    except (OSError, psutil.Error):
        return None
