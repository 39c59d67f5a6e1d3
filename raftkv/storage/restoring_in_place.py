"""Puts restored files into a data directory that must stay in place, because it is a mount point or holds old data.

    DIR/raftkv-restoring-…/       the new files, until they are complete and durable
    DIR/restore-unfinished        exists while files are moved; a node refuses to start beside it
    DIR/restore-unfinished.old/   the old files that have been moved so far; the next run puts them back
    DIR/replaced-<time>-…/        all the old data, as a data directory of its own; never deleted
    DIR/recovered-from            which replaced-… directory the new files were recovered from, until a node runs

The old data is not touched until the new files are complete. After an interruption, the same command can be run again.

A user's file is moved only if it lies in the folder of an old database, or has the name of a new file.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import tempfile
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from raftkv.common.file_sync import sync_directory
from raftkv.common.node_files import (
    EVIDENCE_NAME,
    SCRATCH,
    SET_ASIDE,
    STAGING,
    STAGING_NAME,
    STORE,
    TRANSFERS,
)
from raftkv.common.own_files import (
    Names,
    entries,
    foreign_paths,
    make_scratch_folder,
    own_files,
    remove_folder,
    remove_if_empty,
    remove_tree,
    write_own_file,
)
from raftkv.storage import ballast, identity_file
from raftkv.storage.data_dir import (
    GROWTH_NAME,
    LAST_BACKUP_NAME,
    RECOVERED_FROM_NAME,
    UNFINISHED_RESTORE_NAME,
    linked_states,
)
from raftkv.storage.errors import StoreLocked
from raftkv.storage.leveldb.engine import is_locked
from raftkv.storage.log_marker import marked_batches

_STAGING_PREFIX = "raftkv-restoring-"
_STAGING = Names(folders={STAGING_NAME: STAGING})
_MOVED_NAME = f"{UNFINISHED_RESTORE_NAME}.old"
_OLD_DATA = (
    STORE
    | SCRATCH
    | TRANSFERS
    | Names(
        rf"differs|rejoining|{GROWTH_NAME}(\.tmp)?|{LAST_BACKUP_NAME}",
        # Any name that begins with "preserved-" matches, because `recover` finds a directory of preserved data even if
        # an operator has changed the rest of its name.
        {EVIDENCE_NAME: SET_ASIDE, "preserved-.*": SET_ASIDE},
    )
)
_SIGNS_OF_USE = (
    *("log.watermark", "log/CURRENT", "state-[0-9]*", "replaced-*", "evidence-*", "preserved-*", f"{GROWTH_NAME}*"),
    *(UNFINISHED_RESTORE_NAME, LAST_BACKUP_NAME, "differs", "rejoining", "comparing"),
)


def is_ignored(path: Path) -> bool:
    """Return whether the entry `path` is ignored in the check that a directory is empty."""
    return path.name == "lost+found" or _STAGING.inside(path.name) is not None


def has_node_data(target: Path) -> bool:
    """Return whether a node or an earlier restore has used the directory.

    A common name such as `log` does not count, because a user may have chosen it.
    """
    return any(any(target.glob(pattern)) for pattern in _SIGNS_OF_USE)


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
            # NFS cannot lock a directory.
            pass
        else:
            # Remove the staging directories that killed runs have left.
            for path in entries(target, _STAGING).folders:
                remove_folder(path, STAGING)
        # Put back the old files that an interrupted run has moved, because `recover` needs its source to be complete.
        if (moved := target / _MOVED_NAME).is_dir() and not moved.is_symlink():
            _move([path for path in moved.iterdir() if _is_old_data_name(path.name)], moved, target)
            remove_if_empty(moved)
        staging_dir = Path(tempfile.mkdtemp(prefix=_STAGING_PREFIX, dir=target))
        cleanup.callback(remove_tree, staging_dir)
        yield staging_dir


def move_into(target: Path, staging_dir: Path) -> Path | None:
    """Durably replace the node's files in `target` with those of `staging_dir`.

    Return the replaced-… directory that now holds the old files, or None if there were none.
    """
    _check_stopped(target)
    marker = target / UNFINISHED_RESTORE_NAME
    replaced = None
    write_own_file(marker, b"")
    sync_directory(target)
    ballast.remove(target)
    if old_data := _old_data(target, staging_dir):
        make_scratch_folder(moved := target / _MOVED_NAME, Names())
        owner = target.stat()
        # The old data keeps the owner of `target`, because a later `recover` gives its result the owner of its source.
        with contextlib.suppress(PermissionError):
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
    """Write the file `recovered-from` if a recovery reads its own `target`, or a replaced-… directory in `target`.

    The file identifies the replaced-… directory that will hold the source data after the recovery, so that
    `original_source` can find it.
    """
    target = target.resolve()
    for source in map(Path.resolve, sources):
        if source == target or (source.parent == target and source.name.startswith("replaced-")):
            (staging_dir / RECOVERED_FROM_NAME).write_text(_id_of(staging_dir if source == target else source))


def original_source(directory: Path) -> Path:
    """Return the directory that a recovery should read when the operator names `directory`.

    If `directory` was recovered in place from its own earlier data and no node has run in it since, this is the
    replaced-… directory with that earlier data, if it still exists. Otherwise it is `directory` itself. Recovering the
    recovered data would raise the revision again, and so begin another lineage.
    """
    if (replaced_id := _replaced_id(directory)) is None:
        return directory
    return next((path for path in directory.glob("replaced-*") if _id_of(path) == replaced_id), directory)


def is_unused_recovery(directory: Path) -> bool:
    """Return whether `directory` was recovered in place from its own earlier data, and no node has run there since."""
    return _replaced_id(directory) is not None


def _has_node_run(directory: Path) -> bool:
    """Return whether `directory` has files that a node writes when it starts, and that a restore does not write."""
    identity_files = (directory / identity_file.FILE_NAME, directory / identity_file.SPARE_NAME)
    return any(map(Path.exists, identity_files)) or bool(marked_batches(directory))


def _replaced_id(directory: Path) -> str | None:
    with contextlib.suppress(OSError, ValueError):
        replaced_id = (directory / RECOVERED_FROM_NAME).read_text()
        # `recovered-from` can remain although a node has run here, so look for other signs of a start.
        if not _has_node_run(directory):
            return replaced_id
    return None


def _id_of(directory: Path) -> str:
    """Return the random suffix of a directory's name.

    A replaced-… directory has the same suffix as the staging directory of the run that created it.
    """
    return directory.name.rpartition("-")[2]


def _move(paths: Iterable[Path], source: Path, destination: Path) -> None:
    # Reverse alphabetical order moves the log after the state and the watermark. A half-moved directory then
    # looks damaged rather than usable, even without the file `restore-unfinished`.
    for path in sorted(paths, reverse=True):
        path.rename(destination / path.name)
    # Sync both directories, because POSIX does not say which of the two syncs makes a rename durable.
    sync_directory(destination)
    sync_directory(source)


def _old_data(target: Path, staging_dir: Path) -> list[Path]:
    """Return the files and folders in `target` that must be moved aside before the new files are moved in."""
    found = entries(target, _OLD_DATA)
    paths = {*found.files, *linked_states(target)}
    paths |= {path for new in staging_dir.iterdir() if os.path.lexists(path := target / new.name)}
    for folder, names in found.folders.items():
        is_ours_alone = not (folder.is_symlink() or any(foreign_paths(folder, names)))
        if is_ours_alone or (folder.name not in TRANSFERS.fixed and any(own_files(folder, names))):
            paths.add(folder)
    return sorted(paths)


def _is_old_data_name(name: str) -> bool:
    return _OLD_DATA.has_file(name) or _OLD_DATA.inside(name) is not None


def _check_stopped(target: Path) -> None:
    if is_locked(target / "log"):
        raise StoreLocked(target, "is in use; nothing was changed", "stop its node first")
