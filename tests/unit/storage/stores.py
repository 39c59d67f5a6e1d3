"""Opens, damages and copies real stores on LevelDB. A crash is imitated by copying the files of an open store."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftkv.raft.types import Entry, HardState
from raftkv.storage.log.keys import Identity
from raftkv.storage.log.store import LogStore
from tests.unit.storage.contracts import CONF, entry

IDENTITY = Identity(cluster_id=0xC1, node_id=0x2, name="n2", created_unix_s=1_700_000_000)


def open_log(data_dir: Path, identity: Identity = IDENTITY, *, create: bool = False) -> LogStore:
    return LogStore.open(data_dir / "log", identity, create=create)


def new_log(data_dir: Path) -> LogStore:
    """Create an empty Raft log in `data_dir`/log, for a cluster of the voters 1, 2 and 3."""
    log = open_log(data_dir, create=True)
    log.bootstrap(CONF)
    return log


def fill(log: LogStore, count: int, data_bytes: int = 300, term: int = 1) -> list[Entry]:
    """Append `count` entries, one batch each, with the commit index one behind."""
    written = []
    for index in range(log.last_index() + 1, log.last_index() + 1 + count):
        written.append(entry(index, term, b"%d" % index + bytes(data_bytes)))
        log.append(HardState(term, 0, index - 1), written[-1:])
    return written


def image(source: Path, target: Path) -> Path:
    """Copy what a process leaves if it is killed now: nothing is closed, and no lock is held."""
    while True:
        with contextlib.suppress(shutil.Error, FileNotFoundError):
            before = _files(source)
            shutil.copytree(source, target, ignore=shutil.ignore_patterns("LOCK"))
            # If the files differ, LevelDB's own thread has changed them meanwhile, and the copy is repeated.
            if _files(source) == before:
                return target
        shutil.rmtree(target, ignore_errors=True)


def _files(directory: Path) -> dict[Path, int]:
    return {file: file.stat().st_size for file in directory.rglob("*")}


def newest_log_file(directory: Path) -> Path:
    return max(directory.glob("*.log"), key=lambda file: int(file.stem))


def flip(file: Path, offset: int) -> None:
    """Flip one bit of a file, at `offset` from its start or, if negative, from its end."""
    content = bytearray(file.read_bytes())
    content[offset] ^= 0x10
    file.write_bytes(bytes(content))


def cut(file: Path, bytes_off: int) -> None:
    """Remove the last bytes of a file."""
    with file.open("r+b") as opened:
        opened.truncate(max(0, file.stat().st_size - bytes_off))


def place(file: Path, wanted: bytes) -> int:
    """Return the offset of some bytes in the file."""
    offset = file.read_bytes().find(wanted)
    assert offset >= 0, f"{wanted!r} is not in {file}"
    return offset


def before_each(patch: pytest.MonkeyPatch, names: str, action: Callable[..., object]) -> None:
    """Call `action` with the name and the arguments of each call of these functions in `os`."""

    def spy(name: str, real: Any, *args: Any, **kwargs: Any) -> Any:
        action(name, *args)
        return real(*args, **kwargs)

    for name in names.split():
        patch.setattr(os, name, partial(spy, name, getattr(os, name)))
