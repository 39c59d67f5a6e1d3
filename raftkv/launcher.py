"""The entry point of the installed `raftkv` script."""

from __future__ import annotations

import atexit
import gc
import sys

from raftkv.common import process_title


def main() -> None:
    """Hide the command-line arguments, which may contain secrets, from tools such as `ps`. Then run the CLI."""
    # Garbage collections during the imports and at exit find little, and cost `raftkv get` a fifth of its time.
    gc.set_threshold(100_000)
    atexit.register(gc.freeze)
    process_title.hide_arguments()
    if sys.argv[1:2] == ["node"] and sys.platform != "win32":
        from raftkv.server.process import hangup

        hangup.catch()  # or SIGHUP would kill a node during its imports
    from raftkv import cli  # this slow import must not delay hiding the arguments

    cli.main()
