"""Helpers for reporting errors from CLI commands."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import click


def print_error(reason: str) -> None:
    """Print the reason on stderr, as one line."""
    click.echo(f"Error: {' '.join(reason.split())}", err=True)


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
        raise click.ClickException(f"{task} needs the package {error.name}: pip install 'raftkv[server]'") from error
