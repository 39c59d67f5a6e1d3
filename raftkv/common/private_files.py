"""Helpers that create files and directories accessible only to their owner, regardless of the umask."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator
from pathlib import Path

OWNER_ONLY_UMASK = 0o077
"""A umask that gives no access to group and others."""
GROUP_MAY_READ_UMASK = 0o027
"""A umask that gives the group read access, and others none."""


def restrict_permissions(path: Path, mask: int) -> None:
    """If "others" (mode bits 0o007) have access to `path`, remove the permission bits in `mask` from its mode.

    If only the group has access, as with 0o750, the mode stays unchanged, because the owner probably chose it.
    """
    mode = stat.S_IMODE(path.stat().st_mode)
    if mode & 0o007:
        # `chmod` fails if the path is owned by another user.
        with contextlib.suppress(PermissionError):
            path.chmod(mode & ~mask)


def owner_only_opener(path: str, flags: int) -> int:
    """Open a new or existing file, and make it accessible only to its owner. Pass this as the `opener` of `open`."""
    descriptor = os.open(path, flags, 0o600)
    file_stat = os.fstat(descriptor)
    if stat.S_ISREG(file_stat.st_mode) and file_stat.st_mode & OWNER_ONLY_UMASK:
        # The group or others have access to the file.
        with contextlib.suppress(PermissionError):
            os.fchmod(descriptor, 0o600)
    return descriptor


@contextlib.contextmanager
def temporary_umask(mask: int = OWNER_ONLY_UMASK) -> Iterator[None]:
    """Temporarily set the umask. The umask is process-wide, so other threads must not create files meanwhile."""
    previous_mask = os.umask(mask)
    try:
        yield
    finally:
        os.umask(previous_mask)
