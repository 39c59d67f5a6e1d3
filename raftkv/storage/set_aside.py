"""Moves a node's data out of the way when it is damaged or does not agree with the cluster's, and keeps it.

Such a node calls `mark` and stops. On its next start, it calls `set_aside` before opening any database, and then
starts with no data. The data directory DIR gets these entries:

    DIR/differs                        a marker file that describes the divergence; it is moved with the data
    DIR/rejoining                      exists from the move until the node has a new log
    DIR/rejoining-<store id>           exists from then until the cluster has registered that data directory id
    DIR/evidence-<term>-<index>/       the old log and state; only the newest `EVIDENCE_MAX` such directories are kept
    DIR/preserved-<time>-<random>/     the same for data that may hold writes which the cluster lacks; never deleted
    DIR/preserved-.../lost             which writes those are; see `raftkv.server.recovery.preserved`
    DIR/preserved-.../reported         exists once the cluster has been told of those writes

`set_aside` only renames files, except from a folder on another disk (see `move_database`). If it is interrupted, the
next start completes the move. The user's files stay where they are.

The empty node then needs a snapshot. Most of its old state is usually still correct. So the node opens that state with
`open_evidence`, compares it with the snapshot, and downloads only the parts that differ.
"""

from __future__ import annotations

import contextlib
import json
import re
import secrets
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from raftkv.common.file_sync import sync_descriptor, sync_directory
from raftkv.common.node_files import (
    DATABASE,
    EVIDENCE_NAME,
    PRESERVED_NAME,
    SCRATCH,
    SET_ASIDE,
    STORE,
    TRANSFERS,
    has_facts,
)
from raftkv.common.own_files import (
    Names,
    entries,
    foreign_paths,
    is_plain_file,
    make_scratch_folder,
    own_file_opener,
    own_files,
    remove_folder,
    remove_own_file,
    remove_own_files,
    write_own_file,
)
from raftkv.raft.types import DirectoryId
from raftkv.storage import ballast
from raftkv.storage.data_dir import linked_states, state_directories
from raftkv.storage.errors import StoreUnusable
from raftkv.storage.leveldb.engine import is_locked
from raftkv.storage.leveldb.folders import copy_database, move_database, move_link
from raftkv.storage.state_store import StateStore

# The number of evidence directories that are kept. Each is as large as the node's data.
EVIDENCE_MAX = 2
# This cause for `mark` means that the node had committed entries that its cluster lacks.
LOST_WRITES = "lost-writes"
# This cause for `mark` means that the data stems from another bootstrap, restore or recovery than the cluster's data.
OTHER_LINEAGE = "history"
# This cause for `mark` means that the node could not run on its damaged data, and that a majority has confirmed that
# the cluster can do without this data.
DAMAGE = "damage"
# The file that `mark` writes.
_MARKER_FILE = "differs"
_ANY_PRESERVED = "preserved-.*"
_REPORTED_FILE = "reported"
REJOINING_FILE = "rejoining"
# The directory that `open_evidence` creates.
_SCRATCH_DIR = "comparing"


def _directories(data_dir: Path, pattern: str = f"{EVIDENCE_NAME}|{_ANY_PRESERVED}") -> list[Path]:
    """Return the directories with data that was set aside, sorted by name."""
    return list(filter(_is_ours, entries(data_dir, Names(folders={pattern: SET_ASIDE})).folders))


def _is_ours(directory: Path) -> bool:
    if not re.fullmatch(f"{EVIDENCE_NAME}|{PRESERVED_NAME}", directory.name):
        # An operator may have renamed this directory of set-aside data. Recognize it by the file that `mark` wrote, so
        # that the node can still report any writes in it that the cluster lacks.
        return has_facts(directory)
    return any(own_files(directory, SET_ASIDE)) or not any(foreign_paths(directory, SET_ASIDE))


def _is_copy(evidence: Path) -> bool:
    """Return whether an operator has named this directory, because its facts belong to another name."""
    try:
        facts = read_facts(evidence)
        return facts is not None and evidence.name != _evidence_name(facts)
    except OSError, ValueError, KeyError:
        return False


def _evidence_name(facts: Mapping[str, Any]) -> str:
    return f"evidence-{facts['term']}-{facts['index']}"


def open_evidence(data_dir: Path) -> StateStore | None:
    """Open the most recently quarantined state for reading. Return None if it is missing or cannot be opened.

    LevelDB writes to any directory that it opens, but the evidence must not change. This function therefore opens a
    scratch copy, in which the immutable table files are hard links. `close_evidence` removes the copy.
    """
    oldest_first = sorted(_directories(data_dir), key=lambda path: path.stat().st_mtime)
    states = [state for directory in oldest_first for state in state_directories(directory)]
    if not states:
        return None
    scratch_dir = data_dir / _SCRATCH_DIR
    try:
        make_scratch_folder(scratch_dir, DATABASE)
        # The tables must be hard-linked, because no disk space is reserved for a second copy of the state.
        copy_database(states[-1], scratch_dir, must_link=True)
        return StateStore.open(scratch_dir, create=False)
    except OSError, StoreUnusable:
        remove_folder(scratch_dir, DATABASE)
        return None


def close_evidence(state: StateStore) -> None:
    """Close the state from `open_evidence` and remove its scratch copy. The evidence itself is kept."""
    state.close()
    remove_folder(state.path, DATABASE)


def mark(data_dir: Path, facts: Mapping[str, Any]) -> None:
    """Durably record that this node's state has diverged.

    Args:
        data_dir: the node's data directory.
        facts: the `term` and `index` at which the divergence was found, plus any details to keep with the evidence.
            With a `cause` (`LOST_WRITES`, `OTHER_LINEAGE` or `DAMAGE`), the data is never deleted. The fact `committed`
            then says whether the data may hold clients' writes that the cluster lacks.
    """
    if "cause" in facts:
        # Choose the name of the directory that will preserve the data now, and store it in the marker file, so that an
        # interrupted move resumes into the same directory.
        name = f"preserved-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{secrets.token_hex(3)}"
        facts = {**facts, "directory": name}
    elif "cause" in (read_facts(data_dir) or {}):
        # Keep the existing marker file, which has a `cause`. Otherwise data that must be preserved would go to an
        # evidence-… directory, which is eventually deleted.
        return
    temp_path = data_dir / f"{_MARKER_FILE}.tmp"
    with open(temp_path, "w", opener=own_file_opener) as file:
        json.dump(dict(facts), file)
        file.flush()
        sync_descriptor(file.fileno())
    temp_path.replace(data_dir / _MARKER_FILE)
    sync_directory(data_dir)


def read_facts(directory: Path) -> Mapping[str, Any] | None:
    """Return the facts that `mark` has stored in `directory`, or None if there is no marker file.

    `directory` is a data directory, or a directory with data that was set aside.
    """
    try:
        facts: Mapping[str, Any] = json.loads((directory / _MARKER_FILE).read_bytes())
    except FileNotFoundError, IsADirectoryError:
        return None
    return facts


def newest_facts(data_dir: Path) -> Mapping[str, Any]:
    """Return the facts that `mark` has stored with the data that was last set aside, or an empty mapping.

    Raises:
        OSError, ValueError: the facts cannot be read.
    """
    markers = [path / _MARKER_FILE for path in _directories(data_dir) if (path / _MARKER_FILE).is_file()]
    if not markers:
        return {}
    return read_facts(max(markers, key=lambda path: path.stat().st_mtime).parent) or {}


def set_aside(data_dir: Path) -> tuple[Path, Mapping[str, Any]] | None:
    """Move the node's data to a separate directory if `mark` has asked for that. Return that directory and the facts.

    Return None if there is no marker file, or if another process has `data_dir` open.
    """
    facts = read_facts(data_dir)
    if facts is None or is_locked(data_dir / "log"):
        return None
    if "cause" in facts:
        target = data_dir / facts["directory"]
        # The marker file is moved with the data, so a marker in `target` means that an earlier move into `target` has
        # finished. The marker in `data_dir` then stems from an old copy of the data directory that was put back. Choose
        # a new name for `target` in that case.
        while (target / _MARKER_FILE).exists():
            target = target.with_name(f"{target.name}-again")
    else:
        target = data_dir / _evidence_name(facts)
        others = [path for path in _directories(data_dir, EVIDENCE_NAME) if path != target and not _is_copy(path)]
        older_dirs = sorted(others, key=lambda path: path.stat().st_mtime)
        # Remove the oldest evidence, so that at most `EVIDENCE_MAX` directories remain, including `target`.
        for old_dir in older_dirs[: max(0, len(older_dirs) + 1 - EVIDENCE_MAX)]:
            remove_folder(old_dir, SET_ASIDE)
    ballast.remove(data_dir)
    remove_own_files(data_dir, SCRATCH | TRANSFERS)
    target.mkdir(mode=0o700, exist_ok=True)
    # Without this sync, a power cut could keep the moves into `target` but lose `target` itself.
    sync_directory(data_dir)
    found = entries(data_dir, STORE)
    # Move the watermark even if it is a symbolic link, because a new log cannot be created beside the old watermark.
    for file in found.files + [path for path in found.foreign if path.name == "log.watermark"]:
        file.rename(target / file.name)
    for link in linked_states(data_dir):
        move_link(link, target / link.name)
    for database in found.folders:
        move_database(database, target / database.name)
    write_own_file(data_dir / REJOINING_FILE, b"")
    # Sync both directories, because POSIX does not say which of the two syncs makes a rename durable.
    sync_directory(target)
    sync_directory(data_dir)
    # Move the marker last, so that an interrupted move is resumed on the next start.
    (data_dir / _MARKER_FILE).rename(target / _MARKER_FILE)
    sync_directory(data_dir)
    return target, facts


def claim_successor(data_dir: Path, directory_id: DirectoryId, *, is_empty: bool) -> DirectoryId:
    """Return `directory_id` if this data directory has replaced set-aside data and still awaits readmission, or else 0.

    Call this at each start. The name of the `rejoining-…` marker contains the directory's id, so the marker has no
    effect in a copy of the directory, which gets another id.

    Args:
        data_dir: the node's data directory.
        store: the current id of the data directory.
        is_empty: whether the log has no entries. If it has entries, an operator has put data there since the move.
    """
    unnamed = data_dir / REJOINING_FILE
    named = _successor_marker(data_dir, directory_id)
    if is_empty and is_plain_file(unnamed):
        # The rename needs no sync. If a power cut undoes it, the next start repeats it.
        unnamed.rename(named)
    remove_own_file(unnamed)
    return directory_id if named.exists() else 0


def forget_successor(data_dir: Path, directory_id: DirectoryId) -> None:
    """Remove the `rejoining-…` marker that `claim_successor` has created.

    If the removal fails or a power cut undoes it, the next start tries again.
    """
    with contextlib.suppress(OSError):
        _successor_marker(data_dir, directory_id).unlink()


def _successor_marker(data_dir: Path, directory_id: DirectoryId) -> Path:
    return data_dir / f"{REJOINING_FILE}-{directory_id:x}"


def unreported(data_dir: Path) -> list[Path]:
    """Return the preserved directories whose lost writes are yet to be reported with an alarm, the oldest first.

    A directory needs an alarm only if its fact `committed` says that it may hold clients' writes, or if its facts
    cannot be read.
    """
    return [
        path
        for path in _directories(data_dir, _ANY_PRESERVED)
        if not (path / _REPORTED_FILE).exists() and _took_writes(path)
    ]


def _took_writes(preserved: Path) -> bool:
    try:
        return bool((read_facts(preserved) or {}).get("committed"))
    except OSError, ValueError:
        # Assume that the directory holds lost writes, because an unreadable marker file must neither hide a loss nor
        # stop the node.
        return True


def damaged_copies(data_dir: Path) -> dict[Path, Mapping[str, Any]]:
    """Return the directories that were preserved because of damage, the oldest first, with their facts."""
    copies = {}
    for path in _directories(data_dir, _ANY_PRESERVED):
        with contextlib.suppress(OSError, ValueError):
            if (facts := read_facts(path) or {}).get("cause") == DAMAGE:
                copies[path] = facts
    return copies


def mark_reported(preserved: Path) -> None:
    """Durably record that the lost writes in the directory `preserved` need no further alarm."""
    write_own_file(preserved / _REPORTED_FILE, b"")
    sync_directory(preserved)
