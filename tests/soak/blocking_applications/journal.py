"""The file to which all workers of a crew append what happens to them, one line of JSON for each event."""

from __future__ import annotations

import json
import os
import time
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple


class Kind(StrEnum):
    HARNESS = "harness"
    """A fault, or another step of the test."""
    STARTED = "started"
    WORKED = "worked"
    RAN = "ran"
    """A scheduled run has begun. The text identifies the run."""
    RAISED = "raised"
    WARNING = "warning"
    ERROR = "error"
    WRONG = "wrong"
    """A program has seen something that the manual rules out."""
    LEFTOVER = "leftover"


class Event(NamedTuple):
    at: float
    """The time on the monotonic clock, which all processes of a machine share."""
    pid: int
    kind: Kind
    program: str
    """Empty if the event belongs to the whole process, as a log record does."""
    text: str


class Journal:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._events: list[Event] = []
        self._offset = 0
        path.touch()

    def add(self, kind: Kind, program: str = "", text: str = "") -> None:
        line = json.dumps(Event(time.monotonic(), os.getpid(), kind, program, text)) + "\n"
        # A line is appended in one write, so that the lines of different workers do not mix.
        with self._path.open("ab", buffering=0) as file:
            file.write(line.encode())

    def read(self) -> list[Event]:
        """Return all events so far."""
        with self._path.open("rb") as file:
            file.seek(self._offset)
            whole_lines = file.read().split(b"\n")[:-1]
        for line in whole_lines:
            self._offset += len(line) + 1
            at, pid, kind, program, text = json.loads(line)
            self._events.append(Event(at, pid, Kind(kind), program, text))
        return self._events
