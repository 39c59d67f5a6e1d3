"""Plays seeds in another Python process, to show that nothing but the seed determines a run."""

from __future__ import annotations

import os
import subprocess
import sys

from tests.support import ROOT


def output_of_another_process(script: str) -> str:
    """Run `script` in a new interpreter with a hash seed of its own, and return what it prints."""
    environment = {**os.environ, "PYTHONHASHSEED": "12345"}
    command = [sys.executable, "-c", script]
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=True).stdout
