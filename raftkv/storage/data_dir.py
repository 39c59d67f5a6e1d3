"""The *data directory*, a node's folder: file permissions, naming of state directories, and cleanup.

A *state directory* holds the state machine's database. The Raft log records which one is in use. At startup, any other
state directory that the node has claimed is an unfinished or obsolete *leftover*. Cleanup removes those and temporary
copies. It keeps a partly received snapshot, so that the snapshot's transfer can resume.

The directory may hold the user's files too. `raftkv.common.node_files` lists the names of the node's own files.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
from collections.abc import Sequence
from pathlib import Path

from raftkv.common.file_sync import sync_directory
from raftkv.common.node_files import (
    DATABASE,
    SCRATCH,
    STATE_CLAIMS,
    STATE_NAME,
    STORE,
    TRANSFERS,
    file_in_the_way,
    is_database,
)
from raftkv.common.own_files import (
    CLAIM_PREFIX,
    Names,
    claim_folder,
    entries,
    is_claimed,
    is_plain_file,
    removable_entries,
    remove_claimed_folder,
    remove_folder,
    remove_own_file,
    remove_own_files,
    restrict_folder,
    write_own_file,
)
from raftkv.common.private_files import GROUP_MAY_READ_UMASK, OWNER_ONLY_UMASK, restrict_permissions
from raftkv.storage import log_marker
from raftkv.storage.checksum import crc32c
from raftkv.storage.errors import READ_ONLY_ADVICE, StoreMissing, StoreOccupied, StoreUnusable
from raftkv.storage.leveldb.folders import database_files, remove_database
from raftkv.storage.watermark import Watermark

GROWTH_NAME = "growth-samples"
LAST_BACKUP_NAME = "last-backup"
UNFINISHED_RESTORE_NAME = "restore-unfinished"
RECOVERED_FROM_NAME = "recovered-from"
DAMAGE_NOTE_NAME = "damaged"
PEERS_NAME = "peer-addresses"
UNCUT_NAME = "uncut-state"

_STATES = Names(folders={rf"{STATE_NAME}(\.tmp)?": DATABASE})
"""The state directories. A name that ends with .tmp means that the directory is unfinished."""

COPY_NAME = "state-0.tmp"
"""The directory for a temporary copy of the state. It is named like an unfinished state directory, so that a node
removes it at startup.
"""

BALLAST_NAME = "ballast"


def umask_for(data_dir: Path) -> int:
    """Return the umask for a node's files. By default only their owner has access, as with etcd.

    If the group may read and enter `data_dir` but other users have no access, as with mode 0750, the operator probably
    intends to give the group access. The group may then read the files too.
    """
    try:
        mode = data_dir.stat().st_mode
    except FileNotFoundError:
        return OWNER_ONLY_UMASK
    return GROUP_MAY_READ_UMASK if mode & 0o050 == 0o050 and not mode & 0o007 else OWNER_ONLY_UMASK


def check_reachable(data_dir: Path) -> None:
    """Raise `StoreMissing` if `data_dir` or one of its parents is a dangling symbolic link.

    Creating the link's target would put the data on the wrong disk if the right disk is not mounted.
    """
    for path in (data_dir, *data_dir.parents):
        if os.path.islink(path) and not os.path.exists(path):  # noqa: PTH110, PTH114 - these never raise
            advice = "mount its disk; if that is mounted, create the directory"
            raise StoreMissing(path, f"is a link to {os.path.realpath(path)}, which cannot be found", advice)


def check_usable(data_dir: Path) -> None:
    """Raise `StoreUnusable` if a restore into `data_dir` was interrupted, or a sandbox or a mount forbids writes."""
    if os.path.lexists(data_dir / UNFINISHED_RESTORE_NAME):
        advice = "run it again with --replace; the earlier data is in this directory and its replaced-… directories"
        raise StoreUnusable(data_dir, "a restore or recovery was interrupted", advice)
    path = Path(os.path.realpath(data_dir))
    nearest = next(each for each in (path, *path.parents) if os.path.lexists(each))
    if os.access(nearest, os.W_OK):
        return
    if "INVOCATION_ID" in os.environ and nearest.name in ("home", "root") and not nearest.stat().st_mode & 0o777:
        advice = "choose a directory outside /home and /root, and name it in the unit's ReadWritePaths="
        raise StoreUnusable(data_dir, "systemd's ProtectHome= hides this directory", advice)
    if os.statvfs(nearest).f_flag & os.ST_RDONLY:
        raise StoreUnusable(data_dir, "Read-only file system", READ_ONLY_ADVICE)


def check_first_use(data_dir: Path) -> None:
    """Raise `StoreOccupied` if no node has used `data_dir`, and a node would overwrite a user's file in it."""
    try:
        path = file_in_the_way(data_dir)
    except PermissionError as error:
        advice = "give the node's user read and write access to the data directory and all of the node's files"
        raise StoreUnusable(Path(error.filename), "Permission denied", advice) from error
    if path:
        fault = "was not created by raftkv, and a node needs this name; nothing was changed"
        raise StoreOccupied(path, fault, "move it, or choose another --data-dir")


def make_private(data_dir: Path) -> None:
    """Create the data directory if it is missing, accessible only to its owner.

    An existing directory keeps its permissions, because it may contain unrelated files. The node's own files in it lose
    the permissions that `umask_for` excludes, because they may be accessible to other users.
    """
    check_reachable(data_dir)
    data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not (data_dir / "log").exists():
        _make_path_durable(data_dir.resolve())
    found = entries(data_dir, STORE | TRANSFERS)
    mask = umask_for(data_dir)
    for file in found.files:
        # If a node is still running in this directory, it may have renamed its log marker since the listing.
        with contextlib.suppress(FileNotFoundError):
            restrict_permissions(file, mask)
    for folder, names in found.folders.items():
        restrict_folder(folder, names, mask)


def _make_path_durable(path: Path) -> None:
    """Sync the directories above `path` on its file system, because an interrupted start may have created them."""
    for directory in (path, *path.parents):
        if directory.is_mount():
            return
        # Skip a parent that this user cannot read and write, such as one in a container's read-only image.
        if os.access(directory.parent, os.R_OK | os.W_OK):
            sync_directory(directory.parent)


def remove_node(data_dir: Path) -> None:
    """Remove all of a node's files, so that another node can use the directory. Unrelated files are kept.

    The log must have no entries. If the removal is interrupted, a node can start on what is left.
    """
    # Before the log is removed, remove the files that would make the next start mistake a missing log for damage.
    log_marker.remove_markers(data_dir)
    remove_own_files(data_dir, SCRATCH | TRANSFERS)
    watermark = data_dir / "log.watermark"
    found = removable_entries(data_dir, STORE)
    claims = [file for file in found.files if STATE_CLAIMS.has_file(file.name)]
    for file in found.files:
        if file not in (watermark, *claims):
            file.unlink()
    if owner := Watermark.owner(watermark):
        Watermark.create(watermark, *owner).close()
    sync_directory(data_dir)
    for database in found.folders:
        remove_database(database)
    for claim in claims:
        claim.unlink()
    watermark.unlink(missing_ok=True)


def write_peers(data_dir: Path, addresses: Sequence[str]) -> None:
    """Save the addresses of the peers that the node can contact if its databases are ever damaged.

    Write errors are ignored, because the node can run without this file.
    """
    unfinished = data_dir / f"{PEERS_NAME}.tmp"
    line = " ".join(addresses).encode()
    with contextlib.suppress(OSError):
        write_own_file(unfinished, b"%b\n%08x" % (line, crc32c(line)))
        unfinished.replace(data_dir / PEERS_NAME)


def read_peers(data_dir: Path) -> list[str]:
    """Return the addresses that `write_peers` has saved, or an empty list if the file is lost or damaged."""
    try:
        line, _, checksum = (data_dir / PEERS_NAME).read_bytes().partition(b"\n")
    except OSError:
        return []
    return line.decode().split() if checksum == b"%08x" % crc32c(line) else []


def note_damage_for_next_start(data_dir: Path, fault: str) -> None:
    """Write `fault` to a file that tells the next start that this process has exited because of damaged data.

    Write errors are ignored. Without the file, the next process runs into the same damage again.
    """
    with contextlib.suppress(OSError):
        write_own_file(data_dir / DAMAGE_NOTE_NAME, fault.encode(errors="replace"))


def take_damage_note(data_dir: Path) -> str:
    """Return the damage that ended the previous process, or "". Delete the note, so that only one start sees it."""
    if not is_plain_file(data_dir / DAMAGE_NOTE_NAME):
        return ""
    try:
        fault = (data_dir / DAMAGE_NOTE_NAME).read_text("utf-8", "replace")
        (data_dir / DAMAGE_NOTE_NAME).unlink()
    except OSError:
        return ""
    # The note may be empty if the disk was full when it was written.
    return fault or "the previous process exited because of damaged data"


def state_directories(data_dir: Path) -> list[Path]:
    """Return the finished state directories that contain any LevelDB file, the oldest first.

    If the node has claimed any of them, the others are an operator's copies, and are left out.
    """
    folders = entries(data_dir, Names(folders={STATE_NAME: DATABASE}, fixed=STORE.fixed)).folders
    states = {*filter(database_files, folders), *linked_states(data_dir)}
    return sorted(set(filter(is_claimed, states)) or states, key=lambda path: (len(path.name), path.name))


def linked_states(data_dir: Path) -> list[Path]:
    """Return the state directories, other than `state-1`, that an operator has replaced with symbolic links.

    A node reads through these links and may move them, but never deletes the files behind them.
    """
    links = [path for path in entries(data_dir, STORE).foreign if path.is_symlink()]
    return [link for link in links if re.fullmatch(STATE_NAME, link.name) and is_database(link)]


def is_operators_copy(state: Path) -> bool:
    """Return whether a state directory lacks a claim, in a data directory where a node has made claims."""
    return not is_claimed(state) and bool(entries(state.parent, STATE_CLAIMS).files)


def next_state_name(data_dir: Path) -> str:
    """Return an unused name for a new state directory, with a higher number than the node's other states have."""
    # A user's file with a state directory's name counts too, because the new directory must not take that name.
    taken = {data_dir / path.name.removesuffix(".tmp") for path in data_dir.iterdir() if _STATES.inside(path.name)}
    # Counting on from a copy such as state-20270105 would make the node's own state look like the next day's copy.
    numbers = [int(state.name.removeprefix("state-")) for state in taken if not is_operators_copy(state)]
    names = (f"state-{number}" for number in itertools.count(max(numbers, default=0) + 1))
    return next(name for name in names if data_dir / name not in taken)


def remove_leftovers(data_dir: Path, state_name: str) -> list[str]:
    """Remove the unused states, the temporary copies, and the file `recovered-from`. Return the removed folders' names.

    The current state is claimed, because a first start, a restore or an earlier release has left it without a claim.
    The caller must have the Raft log open, which locks `data_dir`. The directories to remove must not be in use.

    Args:
        data_dir: the node's data directory.
        state_name: the name of the current state directory.
    """
    remove_own_file(data_dir / RECOVERED_FROM_NAME)
    claim_folder(data_dir / state_name)
    claims = entries(data_dir, STATE_CLAIMS).files
    claimed = [data_dir / claim.name.removeprefix(CLAIM_PREFIX) for claim in claims]
    # Compare real paths, because a symbolic link may give a database in use a second name.
    in_use = {os.path.realpath(data_dir / name) for name in ("log", state_name)}
    states = [folder for folder in claimed if os.path.realpath(folder) not in in_use]
    scratch = {
        folder: names
        for folder, names in entries(data_dir, SCRATCH).folders.items()
        if os.path.realpath(folder) not in in_use
    }
    leftovers = sorted(filter(Path.exists, [*states, *scratch]))
    for folder in states:
        # The folder `state-1` may be a link to another disk, which `remove_claimed_folder` does not follow.
        if folder.name in STORE.fixed:
            remove_own_files(folder, DATABASE)
        remove_claimed_folder(folder, DATABASE)
    # A snapshot worker process from the node's previous run may briefly keep writing to a .tmp directory, which makes
    # the removal fail. The next startup finishes the cleanup.
    for folder, names in scratch.items():
        remove_folder(folder, names)
    return [folder.name for folder in leftovers if not folder.exists()]
