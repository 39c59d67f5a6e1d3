"""Gives each *store* (a node's data directory) a random id, and detects when the directory has been copied.

A copy lacks the votes and log entries that the original wrote later. Other nodes must not mistake the copy for the
original, so the two must not share an id.

Copies are detected by birth (creation) times. A copied file gets a new birth time, and no program can set that time.
The *identity file* records two birth times: its own, and that of the *watermark*, a file that is created together with
the Raft log. If either file's birth time differs from the recorded time, the directory or its log is a copy. The store
then gets a new id, and its old id is added to its *origins*, the list of its earlier ids.

The identity file holds a JSON object:

    "store"     the current id, in hex
    "origins"   the earlier ids, in hex
    "born"      two birth times in nanoseconds: first the identity file's, then the watermark's

Birth times do not reveal that a whole disk was rolled back to a volume or VM snapshot. The other nodes detect that
case, because they remember which log entries this store has acknowledged. On a file system without birth times, this
module cannot detect copies.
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

from raftkv.file_sync import sync_descriptor, sync_directory
from raftkv.raft.types import Store, StoreId

FILE_NAME = "store"  # the identity file

_AT_FDCWD = -100  # makes statx(2) resolve a relative path from the working directory
_STATX_BTIME = 0x800  # the birth time bit in the request and result masks of statx(2)
_STATX_BYTES = 256
_BTIME = struct.Struct("=qI")  # seconds, nanoseconds
_BTIME_OFFSET = 80  # in struct statx


@dataclass(frozen=True, slots=True)
class ClaimedIdentity:
    """The result of the function `claim`."""

    store: Store  # a `Store` holds only the id and the origins
    copied: bool
    """Whether the store was found to be a copy and was given a new id."""


def claim(data_dir: Path, watermark: Path, *, new: bool) -> ClaimedIdentity:
    """Read the identity of the store in `data_dir`. Assign a new id if the store has none or is a copy.

    The identity is durable on return.

    Args:
        data_dir: the node's data directory. The caller must have the log open, because an open log locks the directory
            against other processes.
        watermark: a file that is created with the log and never replaced.
        new: whether the log has just been created. If so, an existing identity file is outdated and is replaced.
    """
    path = data_dir / FILE_NAME
    saved_identity = None if new else _read(path)
    if saved_identity is None:
        return ClaimedIdentity(_write(data_dir, watermark, Store(_new_id())), copied=False)
    store, birth_times_ns = saved_identity
    for recorded_ns, file in zip(birth_times_ns, (path, watermark), strict=True):
        if recorded_ns and (actual_ns := birth_time_ns(file)) and actual_ns != recorded_ns:
            return ClaimedIdentity(assign_new_id(data_dir, watermark, store), copied=True)
    return ClaimedIdentity(store, copied=False)


def assign_new_id(data_dir: Path, watermark: Path, store: Store) -> Store:
    """Durably give a store a new id. Use this if the store is a copy or has lost acknowledged writes."""
    return _write(data_dir, watermark, store.renewed(_new_id()))  # `renewed` adds the old id to the origins


def _new_id() -> StoreId:
    return secrets.randbits(63) | 1  # never 0


def _read(path: Path) -> tuple[Store, list[int]] | None:
    """Return the saved identity and birth times, or None if the file is missing or damaged."""
    try:
        record = json.loads(path.read_bytes())
        origins = tuple([int(origin, 16) for origin in record["origins"]])
        return Store(int(record["store"], 16), origins), [int(ns) for ns in record["born"]]
    except (FileNotFoundError, ValueError, KeyError, TypeError):
        return None  # a missing file is normal if an older raftkv version created the store


def _write(data_dir: Path, watermark: Path, store: Store) -> Store:
    path = data_dir / FILE_NAME
    temp_path = path.with_suffix(".tmp")
    temp_path.unlink(missing_ok=True)
    with temp_path.open("x") as file:
        birth_times_ns = [birth_time_ns(temp_path), birth_time_ns(watermark)]
        origins = [f"{origin:x}" for origin in store.origins]
        json.dump({"store": f"{store.id:x}", "origins": origins, "born": birth_times_ns}, file)
        file.flush()
        sync_descriptor(file.fileno())
    temp_path.rename(path)  # renaming preserves the birth time
    sync_directory(data_dir)
    return store


def birth_time_ns(path: Path) -> int:
    """Return a file's birth time in nanoseconds, or 0 if it is unavailable."""
    if sys.platform != "linux":
        return int(getattr(path.stat(), "st_birthtime", 0) * 1_000_000_000)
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
