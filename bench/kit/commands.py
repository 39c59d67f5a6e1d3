"""A process that runs one `raftkv` command after another, since the start of Python would hide what they cost."""

from __future__ import annotations

import json
import sys
import tempfile
from contextlib import redirect_stderr, redirect_stdout

from bench.kit.driver import Driver
from raftkv import cli


class Commands(Driver):
    """`call` takes the arguments of a command, and returns its exit code and, if it fails, its output."""

    script = __file__


if __name__ == "__main__":
    for line in sys.stdin:
        with tempfile.TemporaryFile("w+") as output, redirect_stdout(output), redirect_stderr(output):
            code = cli.run(json.loads(line))
            output.seek(0)
            text = output.read() if code else ""
        print(json.dumps([code, text]), flush=True)
