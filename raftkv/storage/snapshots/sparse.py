"""Frees the disk space at the start of a file, and keeps the rest."""

from __future__ import annotations

import ctypes
import functools
from collections.abc import Callable

# These are the flags of fallocate from <linux/falloc.h>.
_KEEP_SIZE = 1
_PUNCH_HOLE = 2


def punch_hole_at_start(descriptor: int, length: int) -> None:
    """Punch a hole over the first `length` bytes of a file.

    Failures are ignored, for example if the OS or file system does not support holes.
    """
    if (fallocate := _fallocate()) is not None:
        fallocate(descriptor, _KEEP_SIZE | _PUNCH_HOLE, 0, length)


@functools.cache
def _fallocate() -> Callable[[int, int, int, int], int] | None:
    """Return the C library's `fallocate` function, or None if there is none."""
    library = ctypes.CDLL(None)
    # Lengths must be 64-bit. If a C library lacks `fallocate64`, its `fallocate` is already 64-bit.
    for name in ("fallocate64", "fallocate"):
        function = getattr(library, name, None)
        if function is not None:
            function.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)
            return function  # type: ignore[no-any-return]
    return None
