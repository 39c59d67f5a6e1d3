"""Distinguishes raftkv's files from the user's files in the directory of a local cluster.

Before the first start, this module checks that no file of the user would be overwritten. When a cluster is removed, it
deletes only raftkv's files. The directory may be a project or a home directory, so the user may have a folder named
`code` or `n1` in it. The module `layout` lists the files that raftkv creates.

The cluster's directory may be a symbolic link, and so may its folders `code` and `cluster-tls`, each node's folder such
as `n1`, and each node's data directory such as `n1/data`.
"""

from __future__ import annotations

import base64
import contextlib
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from raftkv.common import node_files
from raftkv.common.own_files import (
    RANDOM_SUFFIX,
    Names,
    begins_with,
    entries,
    is_plain_file,
    remove_if_empty,
    remove_own_file,
    remove_own_files,
)
from raftkv.common.stored_cluster import STATE_FILE, TLS_FOLDER
from raftkv.local import node_code
from raftkv.local.errors import FileInTheWay
from raftkv.local.layout import LOCK_FILE, SUPERVISOR_LOG_FILE, UPGRADE_LOCK_FILE

AUTHORITY_NAME = "raftkv throw-away authority"
"""The beginning of the common name of every CA that raftkv creates."""

NODE_FOLDER = Names(
    r"node\.log|syncs\.jsonl",
    {"data": node_files.DATA_DIRECTORY, rf"data\.restoring-{RANDOM_SUFFIX}": node_files.STAGING},
    fixed=("data",),
)
_ISSUED = Names(r"(raftkv-node|root)(-key)?\.pem")
_AUTHORITY = Names(r"ca\.pem")
_SOCKETS = Names(r"cluster(-[1-9][0-9]*)?\.sock")
_NEW_STATE_FILE = f"{STATE_FILE}.new"
_REMAINS = {LOCK_FILE: rb"\Z", _NEW_STATE_FILE: rb'\Z|\0|\{\n  "version": \d+,\n  "host": '}
"""The files that an interrupted or failed start can leave in a directory that has no state file (cluster.json).

Each file name maps to a regular expression that matches the beginning of the file if raftkv wrote it.
"""
_REMAINS_OF_COMMAND = {UPGRADE_LOCK_FILE: rb"\Z", **node_code.ORIGIN_BEGINNINGS}
_LOG_LINE = rb'(.*\n)?\{"ts": ?"[^"]+", ?"level": ?"\w+", ?"event": ?"\w+", ?"node": ?"%b"'
# Versions up to 0.8.0 left supervisor.log behind after a failed first start. This pattern recognizes such a log if the
# start failed before the lock file was created.
_EARLY_ERRORS = (
    rb"\Z|Usage: raftkv cluster|Traceback .*/raftkv/__main__\.py|(.*\n)?Error: (--python|the node command|base_port)\b"
)


def check_first_use(directory: Path, node_names: Iterable[str], *, for_command: bool = False) -> None:
    """Check that a new cluster would not overwrite or delete any of the user's files in the directory.

    The check is skipped if the directory already has a cluster.

    Args:
        for_command: whether to also check the files that `raftkv cluster` writes but `LocalCluster` does not.

    Raises:
        FileInTheWay: one of the user's files has a name that the cluster needs.
    """
    # An existing state file needs no check here, because `read_state_file` rejects a file from another program.
    if not (directory / STATE_FILE).is_file():
        for path in _in_the_way(directory, node_names, for_command):
            raise FileInTheWay(path)


def _in_the_way(directory: Path, node_names: Iterable[str], for_command: bool) -> Iterator[Path]:
    remains = _REMAINS
    files = [directory / STATE_FILE]
    folders = []
    if for_command:
        log_beginning = _EARLY_ERRORS + (rb"|(.*\n)?Error: " if has_lock_file(directory) else b"")
        remains = {**remains, **_REMAINS_OF_COMMAND, SUPERVISOR_LOG_FILE: log_beginning}
        sockets = {directory / "cluster.sock", *entries(directory, _SOCKETS).files}
        files += [path for path in sorted(sockets) if not (path.is_socket() and has_lock_file(directory))]
        folders.append(directory / node_code.CODE_FOLDER)
    files += [directory / name for name, start in remains.items() if not begins_with(directory / name, start)]
    for folder in (directory / name for name in node_names):
        folders += [folder, folder / "data"]
        if not (_has_our_log(folder) or node_files.is_used_by_node(folder / "data")):
            files += [folder / "node.log", folder / "syncs.jsonl"]
        if path := node_files.file_in_the_way(folder / "data"):
            files.append(path)
    yield from (path for path in folders if os.path.lexists(path) and not path.is_dir())
    yield from filter(os.path.lexists, files)


def _has_our_log(node_folder: Path) -> bool:
    """Return whether the folder's node.log was written by a raftkv node.

    If the cluster's directory has no lock file, the check is stricter: a log record must contain the name of this node.
    """
    log = node_folder / "node.log"
    if has_lock_file(node_folder.parent):
        return begins_with(log, rb'\Z|.*"event": ?"')
    return begins_with(log, _LOG_LINE % re.escape(os.fsencode(node_folder.name)))


def check_first_use_of_tls(directory: Path) -> None:
    """Raise `FileInTheWay` if writing the cluster's certificates would overwrite one of the user's files."""
    folder = directory / TLS_FOLDER
    if os.path.lexists(folder) and not folder.is_dir():
        raise FileInTheWay(folder)
    if folder.is_dir() and not _has_our_authority(folder):
        for path in sorted(folder.iterdir()):
            if (_ISSUED | _AUTHORITY).has_file(path.name):
                raise FileInTheWay(path)


def _has_our_authority(folder: Path) -> bool:
    """Return whether the folder's ca.pem was written by raftkv, which writes it before the other certificates.

    An empty ca.pem counts as raftkv's, because an interrupted write leaves the file empty.
    """
    with contextlib.suppress(OSError, ValueError):
        if is_plain_file(folder / "ca.pem"):
            text = (folder / "ca.pem").read_text()
            return not text or AUTHORITY_NAME.encode() in base64.b64decode("".join(text.splitlines()[1:-1]))
    return False


def has_lock_file(directory: Path) -> bool:
    """Return whether the directory has raftkv's lock file, which shows that a cluster start was attempted there."""
    return begins_with(directory / LOCK_FILE, rb"\Z")


def nodes_with_data(directory: Path, node_names: Iterable[str]) -> list[str]:
    """Return the names of the given nodes whose data directories contain data."""
    return [name for name in node_names if node_files.is_used_by_node(directory / name / "data")]


def remove_nodes(directory: Path, node_names: Iterable[str]) -> None:
    """Remove the logs and the data of the given nodes.

    Like all removals in this module, this requires the caller to hold the lock on the cluster's directory.
    """
    names = tuple(node_names)
    remove_own_files(directory, Names(folders=dict.fromkeys(names, NODE_FOLDER), fixed=names))


def remove_certificates(directory: Path, *, uses_tls: bool) -> None:
    """Remove the certificates that raftkv has generated for the cluster.

    If the cluster does not use TLS, any certificates are either left from an earlier start or belong to the user. They
    are then removed only if raftkv created their CA.
    """
    folder = directory / TLS_FOLDER
    if uses_tls or _has_our_authority(folder):
        remove_own_files(folder, _ISSUED)
        # ca.pem is removed last, because it is the evidence that the other certificates belong to raftkv.
        remove_own_files(folder, _AUTHORITY)
        remove_if_empty(folder)


def remove_files_of_command(directory: Path) -> None:
    """Remove the files that only `raftkv cluster` creates: the code copies, supervisor.log and control sockets."""
    node_code.remove_all(directory)
    remove_own_files(directory, _SOCKETS)
    remove_own_file(directory / SUPERVISOR_LOG_FILE)


def remove_state_and_locks(directory: Path, *lock_files: str) -> None:
    """Remove the state file (cluster.json), and then the lock files that the caller holds.

    This must be the last step in removing a cluster. While these files exist, an interrupted removal can be repeated,
    and no other supervisor can start in the directory.
    """
    for name in (_NEW_STATE_FILE, STATE_FILE, *lock_files):
        remove_own_file(directory / name)
