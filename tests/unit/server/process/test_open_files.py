"""The limit of open files belongs to a process, so each test starts one."""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """
import resource, sys
from raftkv.server.process import open_files
resource.setrlimit(resource.RLIMIT_NOFILE, (int(sys.argv[1]), int(sys.argv[2])))
open_files.raise_limit()
print(resource.getrlimit(resource.RLIMIT_NOFILE)[0], open_files.connections_max(), file=sys.stderr)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("soft", "hard", "files", "connections", "event"),
    [
        (256, 256, 256, 64, "open_files_low"),
        (256, 1024, 1024, 704, "open_files_low"),
        (64, 4096, 4096, 3776, "open_files "),
        (64, 8192, 8192, 7232, "open_files "),
    ],
)
def test_the_soft_limit_becomes_the_hard_one(soft: int, hard: int, files: int, connections: int, event: str) -> None:
    """A process that starts with the limits `soft` and `hard` may then open `files`, and accept `connections`.

    The node keeps 320 descriptors for itself, and 640 more at a limit of 8192, but clients get at least a quarter. With
    fewer than 1024 connections, the logged `event` is a warning.
    """
    words = [sys.executable, "-c", PROGRAM, str(soft), str(hard)]
    done = subprocess.run(words, capture_output=True, text=True, timeout=60, check=True)
    assert done.stderr.split() == [str(files), str(connections)]
    assert event in done.stdout
