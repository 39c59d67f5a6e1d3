"""Raises the process's file descriptor limit, and derives the maximum number of client connections from it.

The node exits if LevelDB cannot open a file, so client connections must never use up all descriptors.
"""

from __future__ import annotations

import contextlib
import resource
from typing import Final

import structlog

OPEN_FILES_MAX: Final = 1 << 20
"""The node does not ask for more than this, even if the system has no limit."""
MACOS_MAX: Final = 10_240
"""The most files that a process can open on macOS, even if its hard limit is higher."""
RESERVED_FILES: Final = 320
"""Descriptors that are not available for client connections.

The state machine's LevelDB database needs 80 descriptors. While a snapshot arrives, three such databases can be open:
the current one, the incoming one, and an old one from which the node copies the snapshot's unchanged data. The Raft log
needs 32 descriptors. The rest of the reserve is for connections to other nodes.
"""
PINNED_FILES: Final = 128
"""Additional descriptors for *pinning*, which keeps LevelDB's files open so that deleting them does not block the
event loop (see `disk.file_pins`)."""
EXTRA_TABLES_MAX: Final = 1000
"""The maximum number of additional descriptors that keep the state's LevelDB table files open. At 2 MiB per table, this
covers the default quota. Opening a table for a read takes about 20 µs, which doubles the cost of that read. Keeping a
table open takes 15 to 60 kB of memory, or more if keys share a long prefix.
"""
EXTRA_TABLES_DIVISOR: Final = 32
"""The additional descriptors for LevelDB's table files are at most the descriptor limit divided by this number."""
AMPLE_LIMIT_MIN: Final = 8192
"""Below this descriptor limit, the node neither pins LevelDB's files nor keeps extra table files open, which leaves
more descriptors for clients.
"""
CONNECTIONS_LOW: Final = 1024
"""The node logs a warning if it can accept fewer client connections than this."""


def raise_limit() -> None:
    """Raise the soft limit on open files as far as the system allows, and log the result."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    ceiling = OPEN_FILES_MAX if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES_MAX)
    # If the system rejects `ceiling`, try `MACOS_MAX`.
    for new_limit in (ceiling, MACOS_MAX):
        if soft != resource.RLIM_INFINITY and soft < new_limit <= ceiling:
            with contextlib.suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (new_limit, hard))
                break
    log = structlog.get_logger()
    if connections_max() < CONNECTIONS_LOW:
        detail = "excess clients will be refused; raise the hard limit with ulimit -Hn or systemd's LimitNOFILE="
        log.warning("open_files_low", limit=_soft_limit(), connections_max=connections_max(), detail=detail)
    else:
        log.info("open_files", limit=_soft_limit(), connections_max=connections_max())


def connections_max() -> int:
    """Return the maximum number of client connections, which is at least a quarter of the descriptor limit."""
    # The descriptors for extra LevelDB table files count twice. After a snapshot has replaced the state, the old
    # database stays open beside the new one until its last readers finish.
    reserved = RESERVED_FILES + pinned_files_max() + 2 * extra_tables_max()
    return max(_soft_limit() - reserved, _soft_limit() // 4)


def pinned_files_max() -> int:
    """Return how many descriptors may hold LevelDB's files open, so that deleting those files does not block."""
    return PINNED_FILES if _soft_limit() >= AMPLE_LIMIT_MIN else 0


def extra_tables_max() -> int:
    """Return how many LevelDB table files the state machine's database may keep open beyond its base limit."""
    return min(EXTRA_TABLES_MAX, _soft_limit() // EXTRA_TABLES_DIVISOR) if _soft_limit() >= AMPLE_LIMIT_MIN else 0


def _soft_limit() -> int:
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return OPEN_FILES_MAX if soft == resource.RLIM_INFINITY else soft
