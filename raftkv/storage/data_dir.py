"""The *data directory*, a node's folder: file permissions, naming of state directories, and cleanup.

A *state directory* holds the state machine's database. The Raft log records which one is in use. At startup, any other
state directory is an unfinished or obsolete *leftover*. Cleanup removes only state directories. In particular, it keeps
a partly received snapshot, so that the snapshot's transfer can resume.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from collections.abc import Sequence
from pathlib import Path

from raftkv.common.file_sync import sync_directory
from raftkv.common.private_files import GROUP_MAY_READ_UMASK, OWNER_ONLY_UMASK, restrict_permissions
from raftkv.storage import log_marker
from raftkv.storage.checksum import crc32c
from raftkv.storage.errors import READ_ONLY_ADVICE, StoreMissing, StoreUnusable
from raftkv.storage.watermark import Watermark

GROWTH_NAME = "growth-samples"
LAST_BACKUP_NAME = "last-backup"
UNFINISHED_RESTORE_NAME = "restore-unfinished"
RECOVERED_FROM_NAME = "recovered-from"
DAMAGE_NOTE_NAME = "damaged"
PEERS_NAME = "peer-addresses"
UNCUT_NAME = "uncut-state"

_STATE_DIR_PATTERN = re.compile(r"state-(\d+)(\.tmp)?")
"""A state directory. A name that ends with .tmp means that the directory is unfinished."""

COPY_NAME = "state-0.tmp"
"""The directory for a temporary copy of the state. It is named like an unfinished state directory, so that even
older versions of raftkv, which do not make such copies, remove it at startup.
"""

BALLAST_NAME = "ballast"
SCRATCH_PATTERNS = ("state-[0-9]*.tmp", "comparing", "snapshots/*.snap", "snapshots/*.tmp")
"""Copies that are of no use after the process that made them has ended."""

_NODE_FILE_PATTERN = re.compile(
    rf"log|log\.watermark|{log_marker.NAME_PATTERN.pattern}|store(\.spare)?|snapshots|incoming|state-\d+(\.tmp)?"
    rf"|{BALLAST_NAME}|{RECOVERED_FROM_NAME}|rejoining-[0-9a-f]+|{DAMAGE_NOTE_NAME}|{UNCUT_NAME}"
)
"""The name of a file or directory that a node writes. The docstring of `raftkv.storage` says what each one is."""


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
    """Raise `StoreMissing` if `data_dir` is a link that leads nowhere, or lies behind one.

    Creating the link's target would put the data on the wrong disk if the right one is not mounted.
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


def make_private(data_dir: Path) -> None:
    """Create the data directory if it is missing, accessible only to its owner.

    An existing directory keeps its permissions, because it may contain unrelated files. The node's own files in it lose
    the permissions that `umask_for` excludes, because older versions left these files accessible to other users.
    """
    check_reachable(data_dir)
    data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not (data_dir / "log").exists():
        _make_path_durable(data_dir.resolve())
    for path in node_files(data_dir):
        with contextlib.suppress(FileNotFoundError):  # a node that still runs here has renamed its marker
            restrict_permissions(path, umask_for(data_dir))


def _make_path_durable(path: Path) -> None:
    """Sync the directories above `path` on its file system. An interrupted start may have created any of them."""
    for directory in (path, *path.parents):
        if directory.is_mount():
            return
        if os.access(directory.parent, os.R_OK | os.W_OK):  # not, for instance, in a container's read-only image
            sync_directory(directory.parent)


def node_files(data_dir: Path) -> list[Path]:
    """Return the files and directories in `data_dir` that belong to a node, recognized by their names."""
    return [path for path in data_dir.iterdir() if _NODE_FILE_PATTERN.fullmatch(path.name)]


def remove_node(data_dir: Path) -> None:
    """Remove all of a node's files, so that another node can use the directory. Unrelated files are kept.

    The log must have no entries. If the removal is interrupted, a node can start on what is left.
    """
    # First remove all that would make a missing log look like damage.
    log_marker.remove_markers(data_dir)
    watermark, trash = data_dir / "log.watermark", data_dir / COPY_NAME
    if owner := Watermark.owner(watermark):
        Watermark.create(watermark, *owner).close()
    for path in node_files(data_dir):
        if path != watermark and not path.is_dir():
            path.unlink()
    sync_directory(data_dir)
    # A database must go as a whole.
    shutil.rmtree(trash, ignore_errors=True)
    directories = [path for path in node_files(data_dir) if path.is_dir()]
    trash.mkdir()
    for path in directories:
        path.rename(trash / path.name)
    sync_directory(data_dir)
    watermark.unlink(missing_ok=True)
    shutil.rmtree(trash)


def write_peers(data_dir: Path, addresses: Sequence[str]) -> None:
    """Note whom the node can ask if its databases are ever damaged. The node runs without this note, too."""
    unfinished, line = data_dir / f"{PEERS_NAME}.tmp", " ".join(addresses).encode()
    with contextlib.suppress(OSError):
        unfinished.write_bytes(b"%b\n%08x" % (line, crc32c(line)))
        unfinished.replace(data_dir / PEERS_NAME)


def read_peers(data_dir: Path) -> list[str]:
    """Return what `write_peers` has noted, or nothing if that is lost or damaged."""
    try:
        line, _, checksum = (data_dir / PEERS_NAME).read_bytes().partition(b"\n")
    except OSError:
        return []
    return line.decode().split() if checksum == b"%08x" % crc32c(line) else []


def note_damage_for_next_start(data_dir: Path, fault: str) -> None:
    """Note that the process ends because of damage. If the note is lost, the next process meets the damage again."""
    with contextlib.suppress(OSError):
        (data_dir / DAMAGE_NOTE_NAME).write_text(fault, "utf-8", "replace")


def take_damage_note(data_dir: Path) -> str:
    """Return the fault that has ended the previous process, or "". Only one start gets it."""
    try:
        fault = (data_dir / DAMAGE_NOTE_NAME).read_text("utf-8", "replace")
        (data_dir / DAMAGE_NOTE_NAME).unlink()
    except OSError:
        return ""
    return fault or "damage has ended the previous process"  # a full disk may leave the note empty


def next_state_name(data_dir: Path) -> str:
    """Return a name for a new state directory, with a higher number than all existing ones."""
    numbers = [int(match.group(1)) for path in data_dir.iterdir() if (match := _STATE_DIR_PATTERN.fullmatch(path.name))]
    return f"state-{max(numbers, default=0) + 1}"


def remove_leftovers(data_dir: Path, state_name: str) -> list[str]:
    """Remove all state directories except `state_name`, and the note of a recovery. Return the directories' names.

    The caller must have the Raft log open, which locks `data_dir`. The directories to remove must not be in use.

    Args:
        data_dir: the node's data directory.
        state_name: the name of the current state directory.
    """
    (data_dir / RECOVERED_FROM_NAME).unlink(missing_ok=True)
    removed = []
    for path in sorted(data_dir.iterdir()):
        if _STATE_DIR_PATTERN.fullmatch(path.name) and path.name != state_name:
            # A snapshot worker process from the node's previous run may briefly keep writing to a .tmp directory, which
            # makes the removal fail. The next startup finishes the cleanup.
            shutil.rmtree(path, ignore_errors=path.suffix == ".tmp")
            removed.append(path.name)
    return removed
