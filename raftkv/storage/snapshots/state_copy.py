"""Creates a cheap copy of the *state*, the state machine's open LevelDB database, for another process to read.

A copy is needed because only one process can open a LevelDB directory. Here, a *log* is one of LevelDB's write-ahead
logs, not the Raft log. A *table* is one of LevelDB's sorted data files (SSTables). The steps are:

    event loop         StateCopy(state, DIR)     notes the lengths of the state's logs and of its manifest
    another process    opened_copy(DIR, ...)     adds hard links to the tables, which never change, and reads the copy
    a thread           StateCopy.close()         removes the copy, and lets LevelDB resume deleting old tables

The tables are linked rather than copied, so a copy needs only a few MiB, for the logs. But while the copy exists, its
tables stay on disk even if the live database no longer needs them.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from raftkv.common.node_files import COPY
from raftkv.common.own_files import make_scratch_folder, remove_folder
from raftkv.storage.errors import NodeFatal, StoreDamaged
from raftkv.storage.leveldb.engine import Engine
from raftkv.storage.leveldb.files import Version, cut_manifest, log_files
from raftkv.storage.state_store import STATE_OPTIONS, StateStore

_LINK_SUFFIX = ".whole"
"""The suffix for a hard link to one of LevelDB's log files. The live database keeps appending to the file, so only a
prefix of it belongs to the copy.
"""


@dataclass(frozen=True, slots=True)
class CopyContent:
    """The write-ahead logs and the set of tables that belong to a copy of the state."""

    logs: dict[str, int]
    """LevelDB's logs by file name, with the number of bytes that belong to the copy."""
    version: Version
    """Identifies the tables in the *manifest*, the file in which LevelDB records each change to its list of tables."""


class StateCopy:
    """A copy of the state at the moment of its creation. Close it after reading."""

    def __init__(self, state: StateStore, directory: Path) -> None:
        """
        Args:
            state: the database to copy. The caller must not write to it during this call.
            directory: where to put the copy, on the file system of the state; an earlier copy there is removed.
        Raises:
            OSError: the file system is full or has no hard links.
        """
        self._state = state
        self.source = state.path
        self.directory = directory
        make_scratch_folder(directory, COPY)
        # LevelDB's background thread may convert a log to a table and delete the log at any time. Link the logs before
        # holding the tables. This order loses nothing: if a log is deleted before it is linked, its table already
        # exists and will be held.
        logs = {}
        for path in log_files(self.source):
            with contextlib.suppress(FileNotFoundError):
                link = directory / f"{path.name}{_LINK_SUFFIX}"
                os.link(path, link)
                logs[path.name] = link.stat().st_size
        # This keeps LevelDB from deleting any of the state's current tables before `close`.
        self._held_tables = state.hold_tables()
        self.content = CopyContent(logs, self._held_tables.version)

    def close(self) -> None:
        """Remove the copy, and the old tables of the state that were kept for it. This may block."""
        self._held_tables.close()
        remove_folder(self.directory, COPY)
        # Both errors can be ignored here. A `NodeFatal` is raised again by the state's next write. After an `OSError`,
        # LevelDB's next flush removes the old tables.
        with contextlib.suppress(NodeFatal, OSError):
            self._state.remove_replaced()


@contextlib.contextmanager
def opened_copy(
    directory: Path, source: Path, content: CopyContent, expected_pair: tuple[bytes, bytes]
) -> Iterator[StateStore]:
    """Open a copy for reading.

    Args:
        directory: `StateCopy.directory`.
        source: `StateCopy.source`, the directory of the state.
        content: `StateCopy.content`.
        expected_pair: a key and the value that it had when the copy was made. Choose a key whose value changes with
            every write, so that the pair proves that the copy is from the right point in time.
    Raises:
        OSError: the disk is full.
        ValueError, StoreUnusable: the copy cannot be opened, or it does not contain `expected_pair`.
    """
    for name, size in content.logs.items():
        with (directory / f"{name}{_LINK_SUFFIX}").open("rb") as live_log, (directory / name).open("wb") as log_copy:
            log_copy.write(live_log.read(size))
    version = content.version
    shutil.copyfile(source / version.manifest, directory / version.manifest)
    # The manifest may have grown since the copy was made. Cut off the newer records.
    tables = cut_manifest(directory / version.manifest, version)
    (directory / "CURRENT").write_text(f"{version.manifest}\n")
    # Link only the listed tables. Opening the copy makes LevelDB write new tables, and one of them may get the name of
    # a table that the live database has created since. If that name were a hard link, the write would damage the live
    # database's table.
    for number in tables:
        os.link(source / f"{number:06}.ldb", directory / f"{number:06}.ldb")
    # Bypass `StateStore.open`, which repairs damage from a power loss or an earlier release. The live database has
    # already had these repairs.
    engine = Engine.open(directory, STATE_OPTIONS, create=False)
    try:
        copy = StateStore(engine, engine.handle)
        key, expected_value = expected_pair
        if copy.get(key) != expected_value:
            raise StoreDamaged(directory, "the copy is from a different point in time", "the original is unaffected")
        yield copy
    finally:
        engine.close()
