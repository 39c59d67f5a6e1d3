"""Converts command-line arguments and flags into keys and key ranges."""

from __future__ import annotations

import sys

import click

all_option = click.option(
    "--all", "allow_all", is_flag=True, help="Allow an empty KEY, which selects all keys from the first one on."
)


def argument_bytes(text: str) -> bytes:
    """Return the bytes that the user typed for this argument, even if they are not UTF-8."""
    return text.encode(sys.getfilesystemencoding(), "surrogateescape")


def argument_text(data: bytes | bytearray) -> str:
    """Decode bytes as a command-line argument, which reverses `argument_bytes`.

    Unlike `os.fsdecode`, this function accepts any bytes on Windows too.
    """
    return data.decode(sys.getfilesystemencoding(), "surrogateescape")


def parse_key_range(key: str, range_end: str | None, *, prefix: bool, from_key: bool) -> tuple[bytes, bytes]:
    """Convert a command's arguments to the request fields `key` and `range_end`.

    As in etcd's API, an empty `range_end` means one key, and a `range_end` of b"\\0" means all keys from `key` onward.

    Raises:
        click.UsageError: mutually exclusive arguments were given.
    """
    if prefix and from_key:
        raise click.UsageError("--prefix and --from-key are mutually exclusive; choose one")
    if range_end is not None and (prefix or from_key):
        flag = "--prefix" if prefix else "--from-key"
        raise click.UsageError(f"{flag} takes one key; leave out the range end {range_end!r}")
    start = argument_bytes(key)
    # The API rejects an empty key, so fall back to b"\0", the lowest possible key.
    if from_key:
        return start or b"\0", b"\0"
    if prefix:
        from raftkv.common.prefixes import prefix_end

        return start or b"\0", prefix_end(start)
    return start, argument_bytes(range_end) if range_end is not None else b""


def check_all_keys_are_meant(key: str, *, is_open_ended: bool, allow_all: bool) -> None:
    """Refuse to select all keys without --all, because an empty KEY may come from an unset shell variable.

    `is_open_ended` says whether an empty KEY would select keys from the very first one, as with --prefix.

    Raises:
        click.UsageError: --all is missing, or does not apply.
    """
    if allow_all and not is_open_ended:
        raise click.UsageError("--all needs --prefix or --from-key; for all keys, write '' --prefix --all")
    if is_open_ended and not key and not allow_all:
        raise click.UsageError(
            "KEY is empty, which would select all keys from the first one on; add --all if you mean that"
        )
