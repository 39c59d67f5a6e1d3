"""The names of all files that any release of a node writes, and a check that a new node overwrites no user's file.

The docstring of `raftkv.storage` says what each file is for. The names are in this module because the code for local
clusters also removes data directories, and is not allowed to import `raftkv.storage`. A file whose name is missing here
is never cleaned up.

The data directory may be a symbolic link, and so may its folders `log`, `state-1`, `snapshots` and `incoming`.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from raftkv.common.own_files import CLAIM_PREFIX, RANDOM_SUFFIX, Names, begins_with, entries, is_plain_file, own_files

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
"""The names of the files in the directory of a LevelDB database."""
SNAPSHOTS = Names(rf"{_INDEX_AND_TERM}\.(snap|tmp)")
INCOMING = Names(rf"{_INDEX_AND_TERM}-[0-9a-f]{{16}}\.(part|offset|list)")
TRANSFERS = Names(folders={"snapshots": SNAPSHOTS, "incoming": INCOMING}, fixed=("snapshots", "incoming"))

LOG_MARKERS = Names(rf"log\.reached-{_NUMBER}")
STATE_CLAIMS = Names(CLAIM_PREFIX + STATE_NAME)
STORE = LOG_MARKERS | Names(
    rf"{STATE_CLAIMS.files}|log\.watermark|store|store\.spare|ballast|recovered-from|rejoining-{_ID}|damaged",
    {"log": DATABASE, STATE_NAME: DATABASE, "uncut-state": DATABASE},
    fixed=("log", "state-1"),
)
"""The files and folders of a data directory that belong to one Raft log, and so are moved or removed together."""

LOG_COPY = Names(r"log\.watermark(\.tmp)?", {"log": DATABASE, r"state-00\.tmp": DATABASE})
RECOVERY_COPIES = Names(folders={_NUMBER: LOG_COPY})
"""The names inside the folder to which a recovery copies the logs that it reads."""

# Versions up to 0.8.0 moved the folders of discarded data into state-0.tmp, and then removed state-0.tmp. So these
# names may be left over in that folder.
_DISCARDED = Names(folders={**STORE.folders, **TRANSFERS.folders, rf"(state-0{{1,4}}|{STATE_NAME})\.tmp": DATABASE})
COPY = (
    DATABASE
    | Names(rf"{_FILE_NUMBER}\.log\.whole|table|MANIFEST-0", {"state": DATABASE, "copies": RECOVERY_COPIES})
    | _DISCARDED
)
"""The names inside the folders state-0.tmp to state-0000.tmp, which hold temporary copies of databases."""
SCRATCH = Names(folders={r"state-0{1,4}\.tmp": COPY, rf"{STATE_NAME}\.tmp": DATABASE, "comparing": DATABASE})
"""The entries of a data directory that are of no use after the process that made them has ended."""

_SMALL_FILES = Names(
    rf"(log\.watermark|store)\.tmp|(differs|peer-addresses|growth-samples|revision-ages)(\.tmp)?"
    rf"|rejoining|last-backup|disk-alarm(-{_ID})?|restore-unfinished"
)
_ONE_NODE = STORE | TRANSFERS | SCRATCH | _SMALL_FILES
SET_ASIDE = replace(_ONE_NODE | Names("lost|reported"), fixed=())
"""The names inside the folders evidence-… and preserved-…, in which a node sets data aside."""
_KEPT = Names(folders={EVIDENCE_NAME: SET_ASIDE, PRESERVED_NAME: SET_ASIDE})
REPLACED = replace(_ONE_NODE | _KEPT, fixed=())
"""The names inside a folder replaced-…, which holds the data that a restore or recovery has replaced."""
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
"""The files that prove that a node has used a directory. Each pattern for a name maps to a pattern for the beginning of
the file's content.
"""
_REMAINS = {
    # An interrupted first start leaves these LevelDB files. After a power cut, the numbered files may have any content.
    r"MANIFEST-00000[12]|00000[12]\.dbtmp|000003\.log": b"",
    r"LOCK|LOG|LOG\.old|CURRENT": rb"\Z|\0|\d{4}/\d\d/\d\d-\d\d:\d\d:\d\d\.\d+ ",
    # The following files may remain after an operator has deleted the databases.
    rf"rejoining|disk-alarm(-{_ID})?|{STATE_CLAIMS.files}": _EMPTY,
    "last-backup": rb"\d{10}\n\Z",
    "revision-ages": rb".{12}\0",
    SNAPSHOTS.files: rb"rkvSNAP1",
}
"""The files that a node may have left in a directory that has none of the files in `_SIGNS`. Each pattern for a name
maps to a pattern for the beginning of the file's content.
"""
# In a database that it opens, LevelDB also treats shorter names than those in `DATABASE`, such as 2024.log, as its own.
_TAKEN_BY_LEVELDB = Names(r"CURRENT|LOCK|LOG|LOG\.old|MANIFEST-\d+|\d+\.(log|ldb|sst|dbtmp)")
_NEEDED_FOLDERS = (*STORE.fixed, *TRANSFERS.fixed)
_NEEDED_FILES = Names(r"(log\.watermark|store|differs)(\.tmp)?|store\.spare|rejoining")
BALLAST_STEP_BYTES = 4 << 20
# The ballast file, which reserves disk space, takes at most an eighth of a small disk.
BALLAST_DISK_SHARE = 8
BALLAST_BYTES_MAX = 64 << 20
"""The maximum size of the ballast file, which reserves disk space. This much space is enough for the smallest step of a
defragmentation, however large the state is.
"""


def is_used_by_node(data_dir: Path) -> bool:
    """Return whether the directory holds a node's data, even if the data is damaged.

    In such a directory, every file with a name that raftkv uses is taken to belong to raftkv.
    """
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
    """Return whether the folder has a file `differs`, in which a node has recorded why it set its data aside."""
    return begins_with(folder / "differs", _FACTS)


def is_database(folder: Path) -> bool:
    """Return whether LevelDB has written the folder's file CURRENT."""
    return begins_with(folder / "CURRENT", rb"MANIFEST-\d{6,}\n\Z")


def _has_later_manifest(database: Path) -> bool:
    """Return whether a LevelDB directory has a manifest that is newer than MANIFEST-000001.

    This check uses only file names, so it works even if the contents of the files are damaged.
    """
    return any(file.name > "MANIFEST-000001" for file in entries(database, DATABASE).files)


def file_in_the_way(data_dir: Path) -> Path | None:
    """If no node has used the directory yet, return a user's file that a node would overwrite or delete there.

    Raises:
        PermissionError: a file with a name that raftkv uses cannot be read. It may belong to a node that ran as another
            user.
    """
    if is_used_by_node(data_dir):
        return None
    paths = [path for path in _with_our_names(data_dir) if not _is_left_by_node(path)]
    for path in filter(is_plain_file, paths):
        # Open the file only to raise PermissionError if it is unreadable.
        path.open("rb").close()
    return next(iter(paths), None)


def _with_our_names(data_dir: Path) -> Iterator[Path]:
    found = entries(data_dir, DATA_DIRECTORY)
    yield from found.files
    # `found.foreign` lists the paths that are not raftkv's. It includes a link or a folder that has the name of one of
    # raftkv's files, and a file that has the name of one of raftkv's folders.
    for path in found.foreign:
        is_replaced = path.is_symlink() and DATA_DIRECTORY.has_file(path.name)
        if is_replaced or path.name in _NEEDED_FOLDERS or _NEEDED_FILES.has_file(path.name):
            yield path
    for folder, names in found.folders.items():
        if folder.name in STORE.fixed and os.access(folder, os.R_OK):
            yield from (path for path in sorted(folder.iterdir()) if _TAKEN_BY_LEVELDB.has_file(path.name))
        elif names not in (COPY, STAGING):
            # Files in the temporary folders for copies and restores are never taken for the user's. raftkv may create
            # those folders before any file in `_SIGNS`, and no user would choose their names.
            yield from own_files(folder, names)


def _is_left_by_node(path: Path) -> bool:
    if path.name == "ballast" and is_plain_file(path):
        size = path.stat().st_size
        is_our_size = size % BALLAST_STEP_BYTES == 0 or size == shutil.disk_usage(path).total // BALLAST_DISK_SHARE
        return is_our_size and 0 < size <= BALLAST_BYTES_MAX
    return _has_content(path, _REMAINS)


def _has_content(path: Path, beginnings: dict[str, bytes]) -> bool:
    return any(Names(name).has_file(path.name) and begins_with(path, start) for name, start in beginnings.items())
