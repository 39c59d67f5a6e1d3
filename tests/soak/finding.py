"""How a part of the soak reports a failure that its seed alone does not replay."""

from __future__ import annotations

import tempfile
from pathlib import Path


class Finding(AssertionError):
    def __init__(self, message: str, replay: str = "") -> None:
        super().__init__(message)
        self.replay = replay


class Gap(Finding):
    """A gap in the tests, not a fault in raftkv. It is listed, but does not fail the run."""


class Undecided(Finding):
    """The case could not make all of its checks, so it has neither passed nor failed."""


def evidence(name: str) -> Path:
    """Make a folder that outlives the run."""
    return Path(tempfile.mkdtemp(prefix=f"raftkv-soak-{name}-"))
