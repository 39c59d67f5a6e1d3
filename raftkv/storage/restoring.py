"""Creates a node's data directory DIR from an old cluster's *state* (state machine data).

The files are first assembled in a *staging directory*, DIR.restoring-…:

    1. Copy the state of a backup, or of an old data directory, to DIR.restoring-…/state-1 (`FIRST_STATE_NAME`).
    2. Convert the copied state for the new cluster, with the caller's `convert_state` function.
    3. Create the Raft log DIR.restoring-…/log, which begins after the converted state's applied index.
    4. Sync everything, then rename DIR.restoring-… to DIR.

DIR is therefore either complete and durable, or still absent or empty. A complete DIR looks as if a node had installed
a snapshot and then stopped, so the node needs no special handling to open it.

A DIR that is a mount point, or whose data is to be replaced, cannot be renamed over; see `restoring_in_place`.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol, TypeVar

from raftkv.common.file_sync import sync_descriptor, sync_directory
from raftkv.common.own_files import remove_tree
from raftkv.raft.types import ConfState, HardState, Index, SnapshotMeta, Term
from raftkv.storage import abandoned_staging, restoring_in_place
from raftkv.storage.data_dir import check_first_use, check_reachable
from raftkv.storage.errors import StoreOccupied
from raftkv.storage.log.keys import Identity
from raftkv.storage.log.opening import FIRST_STATE_NAME
from raftkv.storage.log.store import LogStore
from raftkv.storage.state_store import StateStore


class ConvertedState(Protocol):
    """The result of converting the state for a new cluster. The new log begins after this index and term."""

    @property
    def applied_index(self) -> Index: ...

    @property
    def applied_term(self) -> Term: ...


_Converted = TypeVar("_Converted", bound=ConvertedState)


@dataclass(slots=True)
class NewDataDir:
    """A data directory that `new_data_dir` is creating."""

    staging_dir: Path
    replaced: Path | None = None
    """After the `with` block: the directory to which the previous node's data was moved, if there was any."""


def restore_data_dir(
    data_dir: Path,
    backup: Iterable[list[tuple[bytes, bytes]]],
    identity: Identity,
    conf: ConfState,
    convert_state: Callable[[StateStore], _Converted],
    *,
    replace: bool = False,
) -> tuple[_Converted, Path | None]:
    """Create the data directory for one node of a new cluster. On failure, no files are left behind.

    Args:
        data_dir: the directory to create. Without `replace`, it must be empty or not exist.
        backup: the blocks of a backup of any cluster.
        identity: the name, node id and cluster id of the node that will open the directory.
        conf: the members of the new cluster.
        convert_state: converts the state in place for the new cluster. Its exceptions propagate.
        replace: whether to move the data of a stopped node in `data_dir` aside.
    Returns:
        The result of `convert_state`, and where the replaced data is now, if there was any.
    Raises:
        StoreOccupied: the directory is not empty, or cannot be replaced.
        SnapshotFailed: the backup is damaged.
        OSError, NodeFatal: the disk is full or fails.
    """
    with new_data_dir(data_dir, replace=replace) as new:
        with closing(StateStore.open(new.staging_dir / FIRST_STATE_NAME, create=True)) as state:
            # Each item is one block of the backup.
            for key_value_pairs in backup:
                state.write(key_value_pairs, deletes=())
        converted = create_log(new.staging_dir, identity, conf, convert_state)
    return converted, new.replaced


def create_log(
    staging_dir: Path, identity: Identity, conf: ConfState, convert_state: Callable[[StateStore], _Converted]
) -> _Converted:
    """Convert the state in `staging_dir` with `convert_state`, and create a log that begins after the converted state.

    Return the result of `convert_state`. For the arguments, see `restore_data_dir`.
    """
    with closing(StateStore.open(staging_dir / FIRST_STATE_NAME, create=False)) as state:
        converted = convert_state(state)
    index = converted.applied_index
    term = converted.applied_term
    with closing(LogStore.open(staging_dir / "log", identity, create=True)) as log:
        # `vote=0` means that the node has not voted in this term.
        log.install(SnapshotMeta(index, term, conf), HardState(term, vote=0, commit=index), FIRST_STATE_NAME)
    return converted


def copy_owner(staging_dir: Path, original: Path) -> None:
    """Recursively change the owner of `staging_dir` to the owner of `original`. Do nothing unless running as root."""
    if os.geteuid() != 0:
        return
    owner = original.stat()
    _change_owner(staging_dir, owner.st_uid, owner.st_gid)


def _change_owner(directory: Path, user: int, group: int) -> None:
    # The directory itself comes last, so that its new owner cannot swap the files in it while this loop runs.
    for path in (*directory.rglob("*"), directory):
        os.chown(path, user, group)


def _take_after(staging_dir: Path, prepared: Path) -> None:
    """Give `staging_dir` the owner, group and mode of `prepared`, the existing target directory of the restore."""
    wanted = prepared.stat()
    if not wanted.st_uid and wanted.st_gid and wanted.st_mode & 0o020:
        # `prepared` belongs to root and is writable by its group, so the node will write as a member of that group.
        # Make the new files writable by the group too.
        for path in staging_dir.rglob("*"):
            path.chmod(0o770 if path.is_dir() else 0o660)
    # If the existing target directory belongs to root:root, its owner does not show who will run the node. The new
    # files then keep their owner, which `copy_owner` may have set.
    if wanted.st_uid or wanted.st_gid:
        # Only root can give files to another user, or to a group of which it is not a member.
        with contextlib.suppress(PermissionError):
            _change_owner(staging_dir, wanted.st_uid if wanted.st_uid and os.geteuid() == 0 else -1, wanted.st_gid)
    # Copy the mode of `prepared` only if `staging_dir` has the same group. Otherwise the mode would give access to the
    # wrong group.
    if staging_dir.stat().st_gid == wanted.st_gid:
        # This also copies the access control list and the security label.
        shutil.copystat(prepared, staging_dir)


@contextlib.contextmanager
def new_data_dir(target: Path, *, replace: bool = False, sources: Iterable[Path] = ()) -> Iterator[NewDataDir]:
    """Create a staging directory for the caller to fill.

    If the `with` block succeeds, sync the files and move them to `target`. Otherwise remove them. The staging
    directories of killed commands are removed first, unless they are among the `sources` that the caller will read.

    Raises:
        StoreLocked: the node whose data is to be replaced is running.
        StoreOccupied: `target` is not empty, or cannot be replaced.
        StoreMissing: `target` is a link that leads nowhere.
    """
    check_reachable(target)
    target = target.resolve()
    _check_vacant(target, may_replace=replace)
    abandoned_staging.remove_abandoned(target, sources)
    if target.exists() and (_is_mount(target) or any(target.iterdir())):
        yield from _in_place(target, replace=replace)
        return
    missing_parents = [parent for parent in target.parents if not parent.exists()]  # the deepest first
    staging_dir = None
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        # Use a random name, not the pid. A killed earlier run with the same pid may have left its directory behind.
        staging_dir = Path(tempfile.mkdtemp(prefix=abandoned_staging.staging_prefix(target), dir=target.parent))
        with abandoned_staging.locking(staging_dir):
            yield NewDataDir(staging_dir)
            if target.exists():
                _take_after(staging_dir, target)
            _sync_all(staging_dir)
            staging_dir.rename(target)
        try:
            for path in (target, *missing_parents):
                sync_directory(path.parent)
        except BaseException:
            # Undo the rename, so that the cleanup below removes the files.
            target.rename(staging_dir)
            raise
    except BaseException:
        if staging_dir is not None:
            remove_tree(staging_dir)
        for parent in missing_parents:
            # `rmdir` fails if this parent directory was never created, or is no longer empty.
            with contextlib.suppress(OSError):
                parent.rmdir()
        raise


def _in_place(target: Path, *, replace: bool) -> Iterator[NewDataDir]:
    with restoring_in_place.staging_inside(target) as staging_dir:
        new = NewDataDir(staging_dir)
        yield new
        _take_after(staging_dir, target)
        _sync_all(staging_dir)
        # Check again, because a node may have run in `target` while the new files were written.
        _check_vacant(target, may_replace=replace)
        new.replaced = restoring_in_place.move_into(target, staging_dir)


def _check_vacant(target: Path, *, may_replace: bool) -> None:
    advice = "specify a directory that is empty or does not exist yet"
    if not target.exists():
        return
    if not target.is_dir():
        raise StoreOccupied(target, "is not a directory", advice)
    if restoring_in_place.has_node_data(target):
        if may_replace:
            check_first_use(target)
            return
        advice += ", or add --replace to move its node's data aside"
    if names := sorted(path.name for path in target.iterdir() if not restoring_in_place.is_ignored(path)):
        preview = ", ".join(names[:3]) + (", …" if len(names) > 3 else "")
        raise StoreOccupied(target, f"is not empty ({preview}); nothing was changed", advice)


def _is_mount(directory: Path) -> bool:
    """Return whether `directory` is a mount point.

    Unlike `Path.is_mount`, this also recognizes a bind mount within one file system, such as a container's volume.
    """
    # Only Linux has /proc/self/mountinfo.
    with contextlib.suppress(OSError):
        escaped = re.sub(rb"[ \t\n\\]", lambda found: b"\\%03o" % found[0][0], bytes(directory))
        if any(line.split(b" ")[4] == escaped for line in Path("/proc/self/mountinfo").read_bytes().splitlines()):
            return True
    return directory.is_mount()


def _sync_all(directory: Path) -> None:
    """Recursively sync a directory, because LevelDB does not sync all of its files. The databases must be closed."""
    for path in directory.iterdir():
        if path.is_dir():
            _sync_all(path)
        else:
            with path.open("rb") as file:
                sync_descriptor(file.fileno())
    sync_directory(directory)
