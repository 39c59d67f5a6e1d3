"""Validates arguments and stdin, so that an unset shell variable cannot accidentally overwrite or delete data."""

from __future__ import annotations

import sys
from io import BufferedReader
from typing import cast

import click


def stdin_bytes() -> BufferedReader | None:
    """Return stdin as a binary stream, or None if stdin is closed."""
    return None if sys.stdin is None else cast(BufferedReader, sys.stdin.buffer)


def not_empty(ctx: click.Context, param: click.Parameter, value: str) -> str:
    """Reject an empty argument. This is a click callback."""
    if not value.strip():
        raise click.BadParameter("must not be empty", ctx, param)
    return value
