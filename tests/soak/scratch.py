"""Temporary folders for the parts to which a real disk would add nothing but waiting."""

from __future__ import annotations

import os
import shutil
import tempfile

MEMORY = "/dev/shm"
FREE_BYTES_MIN = 2 << 30
"""A container has 64 MB there. etcd allocates more than that, and a node keeps a reserve free."""


def scratch_folder(name: str) -> tempfile.TemporaryDirectory[str]:
    """Make a folder in memory if there is room, or else among the other temporary files."""
    has_room = os.access(MEMORY, os.W_OK) and shutil.disk_usage(MEMORY).free > FREE_BYTES_MIN
    return tempfile.TemporaryDirectory(prefix=f"raftkv-{name}-", dir=MEMORY if has_room else None)
