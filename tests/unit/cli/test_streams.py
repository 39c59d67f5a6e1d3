"""Commands that are started with standard streams closed, as old init scripts do."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

PROGRAM = """
import os, sys
from raftkv.common import standard_streams
standard_streams.reopen_closed_streams()
lowest = os.open(os.devnull, os.O_RDONLY)
found = [lowest > 2, sys.stdin is None, standard_streams.was_closed(1), *map(os.get_inheritable, range(3))]
os.write(int(sys.argv[1]), str(found).encode())
print("x"), print("y", file=sys.stderr)
os.write(int(sys.argv[1]), b"done")
"""


@pytest.mark.parametrize("closed", ["", "<&-", ">&-", "2>&-", "<&- >&-", "<&- >&- 2>&-"])
def test_no_file_takes_the_place_of_a_stream(closed: str) -> None:
    """A shell closes some streams, and `PROGRAM` reopens them. It reports through a pipe, and can then print."""
    read_end, write_end = os.pipe()
    words = ["sh", "-c", f'exec "$@" {closed}', "sh", sys.executable, "-c", PROGRAM, str(write_end)]
    with os.fdopen(read_end) as told:
        done = subprocess.run(words, pass_fds=(write_end,), capture_output=True, stdin=subprocess.DEVNULL, timeout=60)
        os.close(write_end)
        expected = {
            "a new file gets a descriptor above 2": True,
            "sys.stdin is None": "<&-" in closed.split(),
            "stdout is known to have been closed": ">&-" in closed.split(),
            "children inherit stdin": True,
            "children inherit stdout": True,
            "children inherit stderr": True,
        }
        assert told.read() == f"{list(expected.values())}done", done.stderr


@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_output_that_cannot_be_written_gives_one_error(tmp_path, unbuffered: str) -> None:
    """A limit of 0 on the size of files stands for a full disk."""
    words = ["sh", "-c", 'ulimit -f 0; exec "$@" > out', "sh", sys.executable, "-B", "-m", "raftkv", "version"]
    environment = os.environ | {"PYTHONUNBUFFERED": unbuffered}
    done = subprocess.run(words, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (1, "Error: [Errno 27] File too large\n")
