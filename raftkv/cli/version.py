"""The `version` command. Bug reports should include its output."""

from __future__ import annotations

import platform
from importlib import metadata

import click

from raftkv import __version__


@click.command()
def version() -> None:
    """Print the versions of raftkv, Python and the main dependencies."""
    click.echo(f"raftkv {__version__}")
    click.echo(f"python {platform.python_version()} ({platform.platform()})")
    for name in ("grpcio", "protobuf", "plyvel-next"):
        try:
            click.echo(f"{name} {metadata.version(name)}")
        except metadata.PackageNotFoundError:
            # Only the extra `server` installs plyvel-next, and only where it has wheels.
            continue
