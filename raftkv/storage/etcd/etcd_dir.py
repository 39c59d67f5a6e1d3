"""Recognizes etcd's data directory, so that a node never mistakes it for an empty one."""

from __future__ import annotations

import contextlib
import os
import shlex
from pathlib import Path
from typing import Final

from raftkv.storage.errors import StoreForeign
from raftkv.storage.set_aside import REJOINING_FILE

_OWN_FILES: Final = ("log/CURRENT", "log.watermark", "store", REJOINING_FILE)
"""Any of these files shows that a raftkv node has run in a directory."""


def find_etcd_dir(data_dir: Path) -> Path | None:
    """Return the etcd data directory that `data_dir` is, contains or lies in. Return None if there is none."""
    data_dir = Path(os.path.realpath(data_dir))
    candidates = [data_dir, data_dir.parent, *(path.parent for path in data_dir.parents if path.name == "member")]
    # An unreadable directory is ignored here, because the code that opens it reports the error.
    with contextlib.suppress(OSError):
        # Check the subdirectories too, because Debian keeps etcd's data in /var/lib/etcd/default.
        candidates += sorted(data_dir.iterdir())
    return next(filter(_is_etcd_dir, candidates), None)


def refuse_etcd_dir(data_dir: Path) -> Path | None:
    """Raise `StoreForeign` if `data_dir` is, contains or lies in an etcd data directory, and has no raftkv data.

    If there is data of both etcd and raftkv, return etcd's directory. Earlier versions of raftkv started empty beside
    etcd's data, and the data that they have stored there must still open.
    """
    etcd_dir = find_etcd_dir(data_dir)
    if etcd_dir is None or any(os.path.lexists(data_dir / name) for name in _OWN_FILES):
        return etcd_dir
    raise StoreForeign(
        data_dir, f"{etcd_dir / 'member'} holds etcd's data, which raftkv cannot use in place", import_advice(etcd_dir)
    )


def import_advice(etcd_dir: Path) -> str:
    """Explain how to move the data in `etcd_dir` to raftkv."""
    return (
        "run `etcdctl snapshot save FILE`, then on each node `raftkv snapshot restore FILE --name NAME --data-dir NEW "
        "--initial-cluster MEMBERS`, and start the node on NEW. If etcd was stopped cleanly, FILE may be "
        f"{shlex.quote(str(etcd_dir / 'member/snap/db'))}, with --skip-hash-check. To start without that data, use a "
        "directory elsewhere"
    )


def _is_etcd_dir(path: Path) -> bool:
    member = path / "member"
    # Only etcd's user can read etcd's files, and the node may run as another user. So a `member` directory that cannot
    # be entered counts as etcd's. Unlike `Path`, `os.path` raises no error in that case.
    return os.path.isdir(member) and (  # noqa: PTH112
        not os.access(member, os.X_OK) or any(os.path.lexists(member / name) for name in ("snap", "wal"))
    )
