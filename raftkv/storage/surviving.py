"""Read-only access to a stopped node's data directory, for recovering a lost cluster.

Opening or repairing a LevelDB database modifies its directory. However, the node's files may be the last remaining data
of the cluster, and the disk may be failing or mounted read-only. This module therefore opens copies of the files.

A data directory holds the Raft log, in `log`, and the state machine's database (the *state*), in `state-N`.

Errors in a copy are reported with the path of the original.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from raftkv.common.node_files import DATABASE
from raftkv.storage.data_dir import UNFINISHED_RESTORE_NAME, check_reachable, state_directories
from raftkv.storage.errors import (
    CorruptRecord,
    StoreDamaged,
    StoreForeign,
    StoreFormatUnknown,
    StoreLocked,
    StoreUnusable,
)
from raftkv.storage.leveldb.binding import leveldb
from raftkv.storage.leveldb.engine import Engine, error_text
from raftkv.storage.leveldb.files import find_torn_write, log_files, repair_manifest
from raftkv.storage.leveldb.folders import DIAGNOSTIC_FILES, database_files
from raftkv.storage.log import keys
from raftkv.storage.log.keys import BadRecord, Identity
from raftkv.storage.log.opening import watermark_path
from raftkv.storage.log.store import LOG_OPTIONS, LogStore
from raftkv.storage.watermark import Watermark

# The advice for the operator in error messages.
RECOVERY_ADVICE = "nothing was changed; try another surviving directory, or a backup with `raftkv snapshot restore`"


class Survivor:
    """The data directory of a stopped node. No node can start on it while `lock_survivor` holds the lock."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._log_dir = path / "log"

    def written_s(self) -> float:
        """Return the Unix time of the log's last write. This is an mtime, so it may be wrong in a copied directory."""
        # The *watermark* is a file beside the log that records the last synced write.
        files = [*log_files(self._log_dir), watermark_path(self._log_dir)]
        return max(file.stat().st_mtime for file in (self._log_dir, *files) if file.exists())

    def log_bytes(self) -> int:
        """Return how many bytes `open_log` copies."""
        return _directory_bytes(self._log_dir)

    def state_bytes(self) -> int:
        """Return how many bytes `copy_state` copies at most."""
        return max((_directory_bytes(self.path / name) for name in self._state_names()), default=0)

    def newest_state(self) -> str | None:
        """Return the name of the newest state directory, or None.

        The log normally records which directory is current. This method is a fallback for an unreadable log.

        Any state directory is safe to use, because it is complete and reflects only committed entries.
        """
        return next(iter(self._state_names()), None)

    def open_log(self, scratch: Path, *, require_complete: bool) -> LogStore:
        """Copy the Raft log to `scratch`, and open and verify the copy.

        Args:
            scratch: a directory for the copy; must not exist.
            require_complete: whether to reject a log that has lost its newest writes.
        Raises:
            StoreUnusable: the log cannot be read. The error message names the file.
        """
        copy = scratch / "log"
        scratch.mkdir()
        with errors_naming_original(copy, self._log_dir):
            _copy_database(self._log_dir, copy)
            watermark = watermark_path(self._log_dir)
            if require_complete and watermark.exists():
                shutil.copyfile(watermark, watermark_path(copy))
            # Discard a *torn write*: a last record that a power loss left half-written. This is safe even with
            # `require_complete`: if the watermark shows that the write was synced, `LogStore.open` rejects the log.
            repair_manifest(copy)
            try:
                if (torn_write := find_torn_write(copy)) and torn_write.fault:
                    torn_write.cut()
            except StoreDamaged:
                # Let LevelDB open the damaged copy. It either rejects the copy, or keeps only the records before the
                # damage.
                _read_identity(copy)
                if require_complete:
                    raise
            identity = _read_identity(copy)
            if not require_complete:
                # A new watermark records no writes, so any log passes the check against it.
                Watermark.create(watermark_path(copy), identity.cluster_id, identity.node_id).close()
            return LogStore.open(copy, identity, create=False)

    def copy_state(self, name: str, target: Path) -> None:
        """Copy a state directory to `target`, which must not exist.

        Raises:
            StoreDamaged: the state is missing, or the disk cannot read it.
        """
        source = self.path / name
        if not source.is_dir():
            raise StoreDamaged(source, "the directory is missing", RECOVERY_ADVICE)
        _copy_database(source, target)

    def _state_names(self) -> list[str]:
        """Return the names of the state directories, newest first."""
        return [path.name for path in reversed(state_directories(self.path))]


@contextlib.contextmanager
def lock_survivor(path: Path) -> Iterator[Survivor]:
    """Lock the data directory of a stopped node for reading.

    Raises:
        StoreForeign: `path` contains no log, so it is not a data directory.
        StoreLocked: the node is running.
    """
    check_reachable(path)
    log = path / "log"
    if not log.is_dir():
        if (path / UNFINISHED_RESTORE_NAME).exists() and (replaced := sorted(path.glob("replaced-*"))):
            advice = f"in its place, specify its earlier data: {' or '.join(map(str, replaced))}"
            raise StoreForeign(path, "a restore or recovery was interrupted", advice)
        problem = "is not a node's data directory: it contains no log"
        raise StoreForeign(path, problem, "specify the directory that the node used as --data-dir")
    try:
        lock = (log / "LOCK").open("rb")
    except FileNotFoundError:
        # A copy that the user has made may lack the file LOCK. No node is running then, because it would have created
        # the file.
        yield Survivor(path)
        return
    with lock:
        try:
            # A shared lock is enough to stop a node from starting, and needs no write permission.
            fcntl.lockf(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError) as error:
            raise StoreLocked(path, "a node is running on it", "stop that node first; nothing was changed") from error
        yield Survivor(path)


@contextlib.contextmanager
def errors_naming_original(copy: Path, original: Path) -> Iterator[None]:
    """Make errors from the `with` block name the damaged `original` instead of its `copy`."""

    def with_original_path(text: str) -> str:
        return text.replace(str(copy), str(original))

    try:
        yield
    except StoreUnusable as error:
        if isinstance(error.__cause__, leveldb.IOError):
            # Writing the copy has failed, which does not mean that the original is corrupt.
            raise OSError(f"{copy.parent}: cannot be written: {error_text(error.__cause__)}") from error
        advice = error.advice if isinstance(error, StoreFormatUnknown) else RECOVERY_ADVICE
        raise type(error)(Path(with_original_path(str(error.path))), with_original_path(error.fault), advice) from error
    except CorruptRecord as error:
        location = "a record cannot be read" if error.index is None else f"log entry {error.index}"
        raise StoreDamaged(original, f"{location}: {with_original_path(error.fault)}", RECOVERY_ADVICE) from error


def _read_identity(log: Path) -> Identity:
    """Return the identity (cluster id, node id and name) that is stored in a copied log."""
    with closing(Engine.open(log, LOG_OPTIONS, create=False)) as engine:
        value = engine.get(keys.KEY_IDENTITY)
    if value is None:
        raise StoreForeign(log, "a LevelDB, but not a raftkv log", RECOVERY_ADVICE)
    try:
        return keys.decode_identity(value)
    except BadRecord:
        # The record is damaged or has another format. Return a placeholder, and let `LogStore.open` report the problem.
        return Identity(cluster_id=0, node_id=0, name="")


def _copy_database(source: Path, target: Path) -> None:
    target.mkdir()
    for file in sorted(source.iterdir()):
        if file.name in DIAGNOSTIC_FILES or not DATABASE.has_file(file.name) or not file.is_file():
            continue
        try:
            shutil.copyfile(file, target / file.name)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            raise StoreDamaged(file, "cannot be read from the disk", RECOVERY_ADVICE) from error


def _directory_bytes(directory: Path) -> int:
    return sum(file.stat().st_size for file in database_files(directory))
