"""Validates arguments and stdin, so that an unset shell variable cannot accidentally overwrite or delete data."""

from __future__ import annotations

import sys
from io import BufferedReader
from typing import cast

import click

VALUE_BYTES_MAX = 64 << 20
"""The highest --max-request-bytes that a node allows. No API call reports the limit of a particular cluster."""
RECORD_BYTES_MAX = VALUE_BYTES_MAX * 3 // 2
"""The limit for the text of one transaction, or of one entry of an import, after its escapes are decoded.

It has room for the largest value in base64.
"""


def stdin_bytes() -> BufferedReader | None:
    """Return stdin as a binary stream, or None if stdin is closed."""
    return None if sys.stdin is None else cast(BufferedReader, sys.stdin.buffer)


def read_stdin_value(name: str) -> bytes:
    """Read a value from stdin. `name` is the argument or option that the value stands for, for error messages."""
    source = stdin_bytes()
    if source is None:
        raise click.UsageError(f"{name} is missing, and stdin is closed")
    content = source.read(VALUE_BYTES_MAX + 1)
    if len(content) > VALUE_BYTES_MAX:
        raise click.ClickException(
            f"{name} is too large: stdin has more than {VALUE_BYTES_MAX >> 20} MiB, the highest limit that a node "
            "allows for a request; nothing was written"
        )
    return content


def not_empty(ctx: click.Context, param: click.Parameter, value: str) -> str:
    """Reject an empty argument. This is a click callback."""
    if not value.strip():
        raise click.BadParameter("must not be empty", ctx, param)
    return value
