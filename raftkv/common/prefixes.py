"""The range of keys that a prefix selects."""

from __future__ import annotations

from typing import Final

FROM_KEY: Final = b"\0"
"""A range end that selects all keys from the start key on, as in etcd."""


def prefix_end(prefix: bytes) -> bytes:
    """Return the end of the range of all keys that begin with `prefix`."""
    trimmed = prefix.rstrip(b"\xff")
    if not trimmed:
        # `prefix` is empty or all 0xff, so the range has no upper bound.
        return FROM_KEY
    return trimmed[:-1] + bytes((trimmed[-1] + 1,))
