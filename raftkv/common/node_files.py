"""The names of all files that any release of a node writes, and the check of a directory that no node has used yet.

The docstring of `raftkv.storage` says what each file is for. The names are here because a local cluster, which may not
import that package, also removes data directories. A file whose name is missing here is never cleaned up.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from raftkv.common.own_files import RANDOM_SUFFIX, Names, begins_with, entries, is_plain_file, own_files

_NUMBER = "(0|[1-9][0-9]*)"
_FILE_NUMBER = "([0-9]{6}|[1-9][0-9]{6,})"
_ID = "[0-9a-f]{1,16}"
_TIME = "[0-9]{8}T[0-9]{6}Z"
_INDEX_AND_TERM = "[0-9a-f]{16}-[0-9a-f]{16}"

STATE_NAME = "state-[1-9][0-9]*"
EVIDENCE_NAME = f"evidence-{_NUMBER}-{_NUMBER}"
PRESERVED_NAME = f"preserved-{_TIME}-[0-9a-f]{{6}}(-again)*"
REPLACED_NAME = f"replaced-{_TIME}-{RANDOM_SUFFIX}"
STAGING_NAME = f"raftkv-restoring-{RANDOM_SUFFIX}"

DATABASE = Names(rf"CURRENT|LOCK|LOG|LOG\.old|MANIFEST-{_FILE_NUMBER}|{_FILE_NUMBER}\.(log|ldb|sst|dbtmp)")
"""In the directory of a LevelDB."""
SNAPSHOTS = Names(rf"{_INDEX_AND_TERM}\.(snap|tmp)")
INCOMING = Names(rf"{_INDEX_AND_TERM}-[0-9a-f]{{16}}\.(part|offset|list)")
TRANSFERS = Names(folders={"snapshots": SNAPSHOTS, "incoming": INCOMING}, fixed=("snapshots", "incoming"))

LOG_MARKERS = Names(rf"log\.reached-{_NUMBER}")
STORE = LOG_MARKERS | Names(
    rf"log\.watermark|store|store\.spare|ballast|recovered-from|rejoining-{_ID}|damaged",
    {"log": DATABASE, STATE_NAME: DATABASE, "uncut-state": DATABASE},
    fixed=("log", "state-1"),
)
"""The entries of a data directory that belong to one log, and so are moved or removed together."""

LOG_COPY = Names(r"log\.watermark(\.tmp)?", {"log": DATABASE, r"state-00\.tmp": DATABASE})
RECOVERY_COPIES = Names(folders={_NUMBER: LOG_COPY})
"""In the folder to which a recovery copies the logs that it reads."""

# Versions up to 0.8.0 moved the folders of a discarded store into state-0.tmp, and then removed that.
_DISCARDED = Names(folders={**STORE.folders, **TRANSFERS.folders, rf"(state-0{{1,4}}|{STATE_NAME})\.tmp": DATABASE})
COPY = (
    DATABASE
    | Names(rf"{_FILE_NUMBER}\.log\.whole|table|MANIFEST-0", {"state": DATABASE, "copies": RECOVERY_COPIES})
    | _DISCARDED
)
"""In state-0.tmp to state-0000.tmp, which hold temporary copies of databases."""
SCRATCH = Names(folders={r"state-0{1,4}\.tmp": COPY, rf"{STATE_NAME}\.tmp": DATABASE, "comparing": DATABASE})
"""The entries of a data directory that are of no use after the process that made them has ended."""

_SMALL_FILES = Names(
    rf"(log\.watermark|store)\.tmp|(differs|peer-addresses|growth-samples|revision-ages)(\.tmp)?"
    rf"|rejoining|last-backup|disk-alarm(-{_ID})?|restore-unfinished"
)
_ONE_NODE = STORE | TRANSFERS | SCRATCH | _SMALL_FILES
SET_ASIDE = replace(_ONE_NODE | Names("lost|reported"), fixed=())
"""In evidence-… and preserved-…."""
_KEPT = Names(folders={EVIDENCE_NAME: SET_ASIDE, PRESERVED_NAME: SET_ASIDE})
REPLACED = replace(_ONE_NODE | _KEPT, fixed=())
"""In replaced-…."""
STAGING = replace(_ONE_NODE | Names(folders={"copies": RECOVERY_COPIES}), fixed=())
_OF_RESTORES = Names(folders={REPLACED_NAME: REPLACED, r"restore-unfinished\.old": REPLACED, STAGING_NAME: STAGING})
DATA_DIRECTORY = _ONE_NODE | _KEPT | _OF_RESTORES

_EMPTY = rb"\Z"
_FACTS = rb'\{.*"(term|cause)": '
_SIGNS = {
    r"log\.watermark": rb"rkvWMRK1",
    r"store|store\.spare": rb'\{"store": "[0-9a-f]+", "origins"',
    rf"{LOG_MARKERS.files}|rejoining-{_ID}|restore-unfinished": _EMPTY,
    "differs": _FACTS,
    "peer-addresses": rb"[^\n]+\n[0-9a-f]{8}\Z",
    "growth-samples": rb"\d{13} \d+ \d+ \d+\n",
}
"""The files that show that a node has used a directory, with the beginning of their content."""
_REMAINS = {
    # What an interrupted first start leaves. A power cut may leave any content in the numbered files.
    r"MANIFEST-00000[12]|00000[12]\.dbtmp|000003\.log": b"",
    r"LOCK|LOG|LOG\.old|CURRENT": rb"\Z|\0|\d{4}/\d\d/\d\d-\d\d:\d\d:\d\d\.\d+ ",
    # What may remain after an operator has deleted the databases.
    rf"rejoining|disk-alarm(-{_ID})?": _EMPTY,
    "last-backup": rb"\d{10}\n\Z",
    "revision-ages": rb".{12}\0",
    SNAPSHOTS.files: rb"rkvSNAP1",
}
"""The files that a node may have left without any of the `_SIGNS`, with the beginning of their content."""
_TAKEN_BY_LEVELDB = Names(r"CURRENT|LOCK|LOG|LOG\.old|MANIFEST-\d+|\d+\.(log|ldb|sst|dbtmp)")
_NEEDED_FOLDERS = (*STORE.fixed, *TRANSFERS.fixed)
_NEEDED_FILES = Names(r"(log\.watermark|store|differs)(\.tmp)?|store\.spare|rejoining")
BALLAST_STEP_BYTES = 4 << 20
BALLAST_DISK_SHARE = 8  # the ballast takes at most an eighth of a small disk
BALLAST_BYTES_MAX = 64 << 20
"""Enough for the smallest part of a defragmentation, however large the state is."""


def is_used_by_node(data_dir: Path) -> bool:
    """Return whether the directory has a node's data, even damaged. Then every file with one of our names is ours."""
    found = entries(data_dir, DATA_DIRECTORY)
    kept = entries(data_dir, Names(folders={PRESERVED_NAME: SET_ASIDE, REPLACED_NAME: REPLACED})).folders
    databases = entries(data_dir, STORE).folders
    return (
        any(_has_content(file, _SIGNS) for file in found.files)
        or any(map(has_facts, found.folders))
        or bool(kept)
        or any(map(is_database, databases))
        or (is_plain_file(data_dir / "log.watermark") and _has_later_manifest(data_dir / "log"))
    )


def has_facts(folder: Path) -> bool:
    """Return whether a node has noted in the folder why it has set its data aside there."""
    return begins_with(folder / "differs", _FACTS)


def is_database(folder: Path) -> bool:
    """Return whether LevelDB has written the folder's file CURRENT."""
    return begins_with(folder / "CURRENT", rb"MANIFEST-\d{6,}\n\Z")


def _has_later_manifest(database: Path) -> bool:
    """Return whether LevelDB has got beyond its first manifest. Unlike the other signs, a name survives damage."""
    return any(file.name > "MANIFEST-000001" for file in entries(database, DATABASE).files)


def file_in_the_way(data_dir: Path) -> Path | None:
    """If no node has used the directory yet, return a user's file that a node would overwrite or delete there.

    Raises:
        PermissionError: a file with one of our names cannot be read. It may be a node's that ran as another user.
    """
    if is_used_by_node(data_dir):
        return None
    paths = [path for path in _with_our_names(data_dir) if not _is_left_by_node(path)]
    for path in filter(is_plain_file, paths):
        path.open("rb").close()  # only to raise PermissionError
    return next(iter(paths), None)


def _with_our_names(data_dir: Path) -> Iterator[Path]:
    found = entries(data_dir, DATA_DIRECTORY)
    yield from found.files
    for path in found.foreign:  # a link or a folder with the name of a file, or a file with the name of a folder
        is_replaced = path.is_symlink() and DATA_DIRECTORY.has_file(path.name)
        if is_replaced or path.name in _NEEDED_FOLDERS or _NEEDED_FILES.has_file(path.name):
            yield path
    for folder, names in found.folders.items():
        if folder.name in STORE.fixed and os.access(folder, os.R_OK):
            yield from (path for path in sorted(folder.iterdir()) if _TAKEN_BY_LEVELDB.has_file(path.name))
        elif names not in (COPY, STAGING):  # these come before any sign, and no person picks their names
            yield from own_files(folder, names)


def _is_left_by_node(path: Path) -> bool:
    if path.name == "ballast" and is_plain_file(path):
        size = path.stat().st_size
        is_our_size = size % BALLAST_STEP_BYTES == 0 or size == shutil.disk_usage(path).total // BALLAST_DISK_SHARE
        return is_our_size and 0 < size <= BALLAST_BYTES_MAX
    return _has_content(path, _REMAINS)


def _has_content(path: Path, beginnings: dict[str, bytes]) -> bool:
    return any(Names(name).has_file(path.name) and begins_with(path, start) for name, start in beginnings.items())
