"""Makes files and directories durable. raftkv syncs only through this module, but LevelDB syncs its own files."""

from __future__ import annotations

import errno
import os
import sys
from pathlib import Path

_UNSUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY)


def sync_descriptor(descriptor: int) -> None:
    """Make an open file or directory survive a power cut. Raises OSError if that fails."""
    os.fsync(descriptor)
    # On macOS, fsync leaves the data in the drive's cache, so F_FULLFSYNC is needed too.
    if sys.platform == "darwin":
        import fcntl

        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            # Ignore the error if F_FULLFSYNC is unsupported, as on network file systems, which offer no more than
            # fsync.
            if error.errno not in _UNSUPPORTED:
                raise


def sync_directory(path: Path) -> None:
    """Make the creation, renaming and removal of a directory's files durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync_descriptor(descriptor)
    finally:
        os.close(descriptor)
