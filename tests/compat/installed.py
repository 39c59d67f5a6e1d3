"""Where `.ci/install --full` puts the clients and tools that are too heavy for the extra `dev`."""

from __future__ import annotations

from pathlib import Path

from tests.support import ROOT


def installed(name: str) -> Path:
    """The folder `.venv-NAME`. The head of `.ci/install` says what each holds."""
    folder = ROOT / f".venv-{name}"
    assert folder.is_dir(), f"{folder} is missing: run .ci/install --full"
    return folder
