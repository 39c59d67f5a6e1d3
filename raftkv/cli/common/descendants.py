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
        self._known.update(filter(self._has_mark, members))
        for each in tuple(self._known):
            with contextlib.suppress(psutil.Error):
                self._known.update(each.children(recursive=True))
        return [each for each in members if each in self._known]

    def _is_member(self, process: psutil.Process) -> bool:
        try:
            return os.getpgid(process.pid) == self._group and process.status() != psutil.STATUS_ZOMBIE
        except (OSError, psutil.Error):
            return False

    def _has_mark(self, process: psutil.Process) -> bool:
        try:
            return self._mark is not None and process.environ().get(MARK) == self._mark
        except (OSError, psutil.Error):
            return False
