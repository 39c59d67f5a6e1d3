"""Puts restored files into a data directory that must itself stay, because it is a mount point or holds old data.

    DIR/raftkv-restoring-…/       the new files, until they are complete and durable
    DIR/restore-unfinished        exists while files are moved; a node refuses to start beside it
    DIR/restore-unfinished.old/   the old files that have been moved so far; the next run puts them back
    DIR/replaced-<time>-…/        all the old data, as a data directory of its own; never deleted
    DIR/recovered-from            which replaced-… directory the new files were recovered from, until a node runs

The old data is not touched until the new files are complete. After an interruption, the same command runs again.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import shutil
import tempfile
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from raftkv.common.file_sync import sync_directory
from raftkv.storage import store_identity
from raftkv.storage.data_dir import (
    BALLAST_NAME,
    GROWTH_NAME,
    LAST_BACKUP_NAME,
    RECOVERED_FROM_NAME,
    UNFINISHED_RESTORE_NAME,
    node_files,
)
from raftkv.storage.errors import StoreLocked
from raftkv.storage.leveldb.engine import is_locked
from raftkv.storage.log_marker import marked_batches

_STAGING_PREFIX = "raftkv-restoring-"  # such directories are deleted, so the name must not be one that a person picks
_STAGING_PATTERN = re.compile(rf"{_STAGING_PREFIX}\w{{8}}")
_MOVED_NAME = f"{UNFINISHED_RESTORE_NAME}.old"
_ABOUT_OLD_DATA = (
    "differs",
    "rejoining",
    "comparing",
    "evidence-*",
    "preserved-*",
    f"{GROWTH_NAME}*",
    LAST_BACKUP_NAME,
)


def is_ignored(path: Path) -> bool:
    """Return whether a directory counts as empty in spite of this entry."""
    return path.name == "lost+found" or bool(_STAGING_PATTERN.fullmatch(path.name))


def has_node_data(target: Path) -> bool:
    """Return whether a node or an earlier restore has used the directory. A name such as `log` proves nothing."""
    signs = ("log.watermark", "log/CURRENT", "state-[0-9]*", "replaced-*", UNFINISHED_RESTORE_NAME, *_ABOUT_OLD_DATA)
    return any(any(target.glob(pattern)) for pattern in signs)


@contextlib.contextmanager
def staging_inside(target: Path) -> Iterator[Path]:
    """Yield an empty directory in `target` for the new files, and remove it afterwards.

    Raises:
        StoreLocked: a node or another restore is using `target`.
    """
    _check_stopped(target)
    with contextlib.ExitStack() as cleanup:
        descriptor = os.open(target, os.O_RDONLY | os.O_DIRECTORY)
        cleanup.callback(os.close, descriptor)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise StoreLocked(target, "is being restored by another process", "wait for it to end") from None
        except OSError:
            pass  # NFS cannot lock a directory
        else:
            for path in target.iterdir():
                if _STAGING_PATTERN.fullmatch(path.name):  # from a run that was killed
                    shutil.rmtree(path)
        if (moved := target / _MOVED_NAME).is_dir() and not moved.is_symlink():  # `recover` needs its source whole
            _move(moved.iterdir(), moved, target)
            moved.rmdir()
        staging_dir = Path(tempfile.mkdtemp(prefix=_STAGING_PREFIX, dir=target))
        cleanup.callback(shutil.rmtree, staging_dir, ignore_errors=True)
        yield staging_dir


def move_into(target: Path, staging_dir: Path) -> Path | None:
    """Durably replace the node's files in `target` with those of `staging_dir`. Return where the old ones are now."""
    _check_stopped(target)
    marker, replaced = target / UNFINISHED_RESTORE_NAME, None
    marker.touch()
    sync_directory(target)
    (target / BALLAST_NAME).unlink(missing_ok=True)
    if old_data := _old_data(target):
        (moved := target / _MOVED_NAME).mkdir(mode=0o700)
        owner = target.stat()
        with contextlib.suppress(PermissionError):  # `recover` gives its result the owner of its source
            os.chown(moved, owner.st_uid, owner.st_gid)
        sync_directory(target)
        _move(old_data, target, moved)
        replaced = target / f"replaced-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{_id_of(staging_dir)}"
        moved.rename(replaced)
        sync_directory(target)
    _move(staging_dir.iterdir(), staging_dir, target)
    marker.unlink()
    sync_directory(target)
    return replaced


def note_sources(target: Path, staging_dir: Path, sources: Iterable[Path]) -> None:
    """If a recovery into `target` reads that directory's own data, record for `original_source` where it will be."""
    target = target.resolve()
    for source in map(Path.resolve, sources):
        if source == target or (source.parent == target and source.name.startswith("replaced-")):
            (staging_dir / RECOVERED_FROM_NAME).write_text(_id_of(staging_dir if source == target else source))


def original_source(directory: Path) -> Path:
    """Return the data that a recovery has replaced in `directory`, if no node has run there since. Or else `directory`.

    A recovery of the recovered data would raise the revision again, and so begin another history.
    """
    if (replaced_id := _replaced_id(directory)) is None:
        return directory
    return next((path for path in directory.glob("replaced-*") if _id_of(path) == replaced_id), directory)


def is_unused_recovery(directory: Path) -> bool:
    """Return whether `directory` was recovered from its own data, and no node has run there since."""
    return _replaced_id(directory) is not None


def _replaced_id(directory: Path) -> str | None:
    with contextlib.suppress(OSError, ValueError):
        replaced_id = (directory / RECOVERED_FROM_NAME).read_text()
        # Older versions leave the file when they start.
        identity_files = (directory / store_identity.FILE_NAME, directory / store_identity.SPARE_NAME)
        if not (any(map(Path.exists, identity_files)) or marked_batches(directory)):
            return replaced_id
    return None


def _id_of(directory: Path) -> str:
    """Return the random end of a name. A replaced-… directory shares it with the staging directory of that run."""
    return directory.name.rpartition("-")[2]


def _move(paths: Iterable[Path], source: Path, destination: Path) -> None:
    for path in sorted(paths, reverse=True):  # the log last: older versions, which ignore the marker, then see damage
        path.rename(destination / path.name)
    sync_directory(destination)  # POSIX does not say which of its two directories makes a rename durable
    sync_directory(source)


def _old_data(target: Path) -> list[Path]:
    return [*node_files(target), *(path for pattern in _ABOUT_OLD_DATA for path in target.glob(pattern))]


def _check_stopped(target: Path) -> None:
    if is_locked(target / "log"):
        raise StoreLocked(target, "is in use; nothing was changed", "stop its node first")
