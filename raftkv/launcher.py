"""The entry point of the installed `raftkv` script."""

from __future__ import annotations

from raftkv import process_title


def main() -> None:
    """Hide the command-line arguments, which may contain secrets, from tools such as `ps`. Then run the CLI."""
    process_title.hide_arguments()
    from raftkv import cli  # this slow import must not delay hiding the arguments

    cli.main()
