"""The entry point of the installed `raftkv` script."""

from __future__ import annotations

import atexit
import gc
import sys

from raftkv.common import process_title


def main() -> None:
    """Hide the command-line arguments, which may contain secrets, from tools such as `ps`. Then run the CLI."""
    # Avoid garbage collections during the imports and at exit. They find little garbage, and would cost `raftkv get` a
    # fifth of its run time.
    gc.set_threshold(100_000)
    atexit.register(gc.freeze)
    process_title.hide_arguments()
    if sys.argv[1:2] == ["node"] and sys.platform != "win32":
        from raftkv.server.process import hangup

        # Catch SIGHUP now, because the signal would otherwise kill a node during its imports.
        hangup.catch()
    # This import is slow, and must not delay hiding the arguments.
    from raftkv import cli

    cli.main()
