"""Helpers for reporting errors from CLI commands."""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Iterator
from importlib.util import find_spec

import click

from raftkv.common import journal
from raftkv.common.extras import install_advice

# The exit code of a command that failed after it may have made some of its writes. 1 means that nothing changed.
EXIT_PARTLY_WRITTEN = 3


def print_error(reason: str) -> None:
    """Print the reason on stderr, as one line."""
    # Join the lines, but do not collapse the spaces within a line, which may be part of a quoted path.
    line = " ".join(filter(None, map(str.strip, reason.splitlines())))
    if sys.stderr.isatty():
        # Escape control characters for the terminal, because the error message may quote a key.
        line = re.sub("[\x00-\x1f\x7f-\x9f]", lambda match: "".join(map("\\x{:02x}".format, match[0].encode())), line)
    click.echo(journal.as_error(f"Error: {line}"), err=True)


def refuse_on_windows(command: str) -> None:
    """On Windows, raise a ClickException that says that `command` needs Linux or macOS."""
    # Only POSIX systems have the module fcntl.
    if find_spec("fcntl") is None:
        raise click.ClickException(f"`raftkv {command}` needs Linux or macOS; on Windows, run it in WSL or Docker")


@contextlib.contextmanager
def explain_missing_package(task: str) -> Iterator[None]:
    """If a third-party package is missing, raise an error that explains how to install raftkv's `server` extra.

    Use this around imports of server code, because client-only installations lack its dependencies. `task` is a phrase
    such as "running a node".
    """
    try:
        yield
    except ModuleNotFoundError as error:
        if error.name and error.name.split(".")[0] == "raftkv":
            raise
        raise click.ClickException(f"{task} needs the package {error.name}. {install_advice('server')}") from error
