"""Gives each data directory a random id, and detects when the directory has been copied.

A copy lacks the votes and log entries that the original wrote later. Other nodes must not mistake the copy for the
original, so the two must not share an id.

A copied file gets a new birth (creation) time. The *identity file* records two birth times: its own, and that of the
*watermark*, a file that is created together with the Raft log. If either differs from the recorded time, the directory
or its log is a copy. The directory then gets a new id, and its old id is added to its *origins*, the list of its
earlier ids. The same happens if a marker shows that an older copy was put back in place (see `log_marker`).

The identity file holds a JSON object. A stored file may have only its first three fields:

    "store"     the current id, in hex
    "origins"   the earlier ids, in hex
    "born"      two birth times in nanoseconds: first the identity file's, then the watermark's
    "inodes"    the inode numbers of the same files; zeros on Linux, where no program can set a birth time
    "crc32c"    the checksum of the other fields

The *spare* is a second file with the same content. If the identity file is damaged or gone, the id is read from the
spare. The directory then counts as a copy of the directory with that id, because nothing proves any more that it is the
original.

Nothing here reveals that a whole disk was rolled back to a volume or VM snapshot. Only the other nodes can detect that,
if they remember which log entries this directory has acknowledged.
"""

from __future__ import annotations

import ctypes
import json
import os
import secrets
import struct
import sys
from dataclasses import dataclass
from pathlib import Path

from raftkv.common.file_sync import sync_descriptor, sync_directory
from raftkv.raft.types import DirectoryId, DirectoryIdentity
from raftkv.storage.checksum import crc32c
from raftkv.storage.errors import DAMAGED_STORE_ADVICE, StoreDamaged
from raftkv.storage.leveldb.bad_sectors import is_unreadable
from raftkv.storage.log_marker import marked_batches

FILE_NAME = "store"  # the identity file
SPARE_NAME = "store.spare"
_OLD_FIELDS = {"store", "origins", "born"}

# This value makes statx(2) resolve a relative path from the working directory.
_AT_FDCWD = -100
# The birth time bit in the request and result masks of statx(2).
_STATX_BTIME = 0x800
_STATX_BYTES = 256
_BTIME = struct.Struct("=qI")  # seconds, nanoseconds
_BTIME_OFFSET = 80  # in struct statx


@dataclass(frozen=True, slots=True)
class ClaimedIdentity:
    """The identity that `claim` has read from a data directory or assigned to it."""

    directory_identity: DirectoryIdentity
    """The id of the data directory, and its earlier ids."""
    copied: bool
    """Whether the directory was found to be a copy and was given a new id."""
    repaired: str | None = None
    """A description of the damage that was found and repaired."""


@dataclass(frozen=True, slots=True)
class _Saved:
    """The content of an identity file."""

    directory_identity: DirectoryIdentity
    # The birth times and inode numbers of the identity file and the watermark, as `_traits` returns them.
    traits: list[int]


def claim(data_dir: Path, watermark: Path, *, new: bool, batch: int) -> ClaimedIdentity:
    """Read the identity of `data_dir`. Assign a new id if the directory has none or is a copy.

    The identity is durable on return.

    Args:
        data_dir: the node's data directory. The caller must have the log open, because an open log locks the directory
            against other processes.
        watermark: a file that is created with the log and never replaced.
        new: whether the log has just been created. If so, an existing identity file is outdated and is replaced.
        batch: the number of the last batch that the log had when it was opened.
    Raises:
        StoreDamaged: the directory has had an identity, but the identity file and its spare copy are both missing or
            damaged.
    """
    path = data_dir / FILE_NAME
    spare_path = data_dir / SPARE_NAME
    # A restored data directory has no identity yet, and neither has a directory from the first raftkv version.
    if new or not (path.exists() or spare_path.exists() or marked_batches(data_dir)):
        return ClaimedIdentity(_write(data_dir, watermark, DirectoryIdentity(_new_id())), copied=False)
    saved = _read(path)
    spare = _read(spare_path)
    if saved is None:
        if spare is None:
            raise StoreDamaged(path, "the file is damaged or missing, and has no usable spare", DAMAGED_STORE_ADVICE)
        repaired = f"{path}: damaged or missing; rebuilt from {SPARE_NAME}, so the directory now counts as a copy"
        return ClaimedIdentity(
            assign_new_id(data_dir, watermark, spare.directory_identity), copied=True, repaired=repaired
        )
    if _is_copy(data_dir, watermark, saved, batch):
        return ClaimedIdentity(assign_new_id(data_dir, watermark, saved.directory_identity), copied=True)
    is_spare_damaged = spare is None and spare_path.exists()
    # The identity file and its spare copy differ if an older version of raftkv has written only the identity file, or
    # after a crash between the two writes.
    if saved != spare:
        _write(data_dir, watermark, saved.directory_identity)
    return ClaimedIdentity(
        saved.directory_identity, copied=False, repaired=f"{spare_path}: rebuilt" if is_spare_damaged else None
    )


def original_id(data_dir: Path, watermark: Path, batch: int) -> DirectoryId:
    """Return the data directory's id if `claim` would keep it, or 0 if it would assign a new one. Change nothing."""
    saved = _read(data_dir / FILE_NAME)
    return 0 if saved is None or _is_copy(data_dir, watermark, saved, batch) else saved.directory_identity.id


def _is_copy(data_dir: Path, watermark: Path, saved: _Saved, batch: int) -> bool:
    traits = zip(saved.traits, _traits(data_dir / FILE_NAME, watermark), strict=True)
    is_set_back = max(marked_batches(data_dir).values(), default=0) > batch
    return is_set_back or any(then and now and then != now for then, now in traits)


def assign_new_id(data_dir: Path, watermark: Path, directory_identity: DirectoryIdentity) -> DirectoryIdentity:
    """Durably give a directory a new id. Use this if the directory is a copy or has lost acknowledged writes."""
    # `renewed` adds the old id to `origins`, the list of the data directory's earlier ids.
    return _write(data_dir, watermark, directory_identity.renewed(_new_id()))


def _new_id() -> DirectoryId:
    return secrets.randbits(63) | 1  # never 0


def _traits(path: Path, watermark: Path) -> list[int]:
    """Return the birth times and then the inode numbers of the two files. A value of 0 means unknown.

    These values change when the files are copied.
    """
    files = (path, watermark)
    # Inode numbers are needed on macOS, where copy tools preserve birth times. They are not used on Linux, where some
    # file systems renumber their inodes at every mount.
    inodes = (file.stat().st_ino if sys.platform != "linux" and file.exists() else 0 for file in files)
    return [*map(birth_time_ns, files), *inodes]


def _checksum(fields: dict[str, object]) -> int:
    return crc32c(json.dumps(fields, sort_keys=True).encode())


def _read(path: Path) -> _Saved | None:
    """Return the content of the identity file or of its spare copy, or None if the file is missing or damaged."""
    try:
        fields = dict(json.loads(path.read_bytes()))
        if fields.keys() != _OLD_FIELDS and fields.pop("crc32c") != _checksum(fields):
            return None
        directory_identity = DirectoryIdentity(
            int(fields["store"], 16), tuple([int(origin, 16) for origin in fields["origins"]])
        )
        if not all(
            0 <= directory_id < 1 << 64 for directory_id in (directory_identity.id, *directory_identity.origins)
        ):
            return None
        born, watermark_born = fields["born"]
        inode, watermark_inode = fields.get("inodes", (0, 0))
        return _Saved(directory_identity, [*map(int, (born, watermark_born, inode, watermark_inode))])
    except FileNotFoundError, ValueError, KeyError, TypeError, OverflowError, RecursionError:
        return None
    except OSError:
        if is_unreadable(path):
            return None
        raise


def _write(data_dir: Path, watermark: Path, directory_identity: DirectoryIdentity) -> DirectoryIdentity:
    path = data_dir / FILE_NAME
    temp_path = path.with_suffix(".tmp")
    fields: dict[str, object] = {
        "store": f"{directory_identity.id:x}",
        "origins": [f"{origin:x}" for origin in directory_identity.origins],
    }
    for target in (path, data_dir / SPARE_NAME):
        temp_path.unlink(missing_ok=True)
        with temp_path.open("x") as file:
            if target == path:
                traits = _traits(temp_path, watermark)
                fields |= {"born": traits[:2], "inodes": traits[2:]}
            json.dump(fields | {"crc32c": _checksum(fields)}, file)
            file.flush()
            sync_descriptor(file.fileno())
        # Renaming preserves the birth time and the inode.
        temp_path.rename(target)
        sync_directory(data_dir)
    return directory_identity


def birth_time_ns(path: Path) -> int:
    """Return a file's birth time in nanoseconds, or 0 if it is unavailable."""
    if sys.platform == "linux":
        return _statx_birth_time_ns(path)
    else:
        try:
            return int(getattr(path.stat(), "st_birthtime", 0) * 1_000_000_000)
        except OSError:
            return 0


def _statx_birth_time_ns(path: Path) -> int:
    statx = getattr(ctypes.CDLL(None, use_errno=True), "statx", None)
    if statx is None:
        return 0
    statx_buffer = ctypes.create_string_buffer(_STATX_BYTES)
    if statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, statx_buffer) != 0:
        return 0
    (mask,) = struct.unpack_from("=I", statx_buffer)
    if not mask & _STATX_BTIME:
        return 0
    seconds, nanoseconds = _BTIME.unpack_from(statx_buffer, _BTIME_OFFSET)
    return int(seconds) * 1_000_000_000 + int(nanoseconds)
