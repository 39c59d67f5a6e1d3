"""A model of a file system, which says what a power cut may leave of recorded operations.

It promises as little as POSIX does:

- A file's content is durable once the file is synced. Until then, its size is any that it has had since the last sync
  or lies between two of those, and each sector of 512 bytes is from any moment since. What was not written reads as
  zeros. After a failed sync, further syncs of the file by the same process achieve nothing.
- A creation, link, rename or removal is durable once its directory is synced; syncing the file does not help. Until
  then, any subset of them may survive, except that changes of one name keep their order. A rename is atomic, so a sync
  of either of its directories makes it durable.

There is one further assumption, for LevelDB: a removal does not survive without an earlier rename to CURRENT in the
same directory. LevelDB removes the old manifest and logs without a sync in between. ext4, XFS and Btrfs keep this
order.
"""

from __future__ import annotations

import enum
import os
import random
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

SECTOR_BYTES = 512
UNRECORDED = ("LOCK", "LOG", "LOG.old")  # LevelDB's lock and diagnostics

Image = dict[str, bytes | None]
"""Contents by path, parents first. None is a directory."""


class Kind(enum.IntEnum):
    CREATE, MKDIR, LINK, RENAME, REMOVE, WRITE, TRUNCATE, SYNC, FAILED_SYNC = range(9)


class Operation(NamedTuple):
    kind: Kind
    path: str
    offset: int = 0  # for CREATE, whether it truncates
    data: bytes = b""  # for LINK and RENAME, the source

    def __str__(self) -> str:
        detail = f"{len(self.data)} bytes at {self.offset}" if self.kind is Kind.WRITE else self.data.decode()
        return f"{self.kind.name.lower()} {self.path} {detail}".strip()


Name = tuple[int, str]  # in the directory with this inode
Change = dict[Name, int | None]
"""An atomic change of names, each of which gets an inode or is removed."""


class Disk:
    def __init__(self, image: Image) -> None:
        """Begin with `image`, all of it durable."""
        self._names: Change = {}
        self._durable_names: Change = {}
        self._changes: list[Change] = []  # not durable yet
        self._versions: list[tuple[bytes, ...]] = [()]  # by inode, since its last sync; a directory has none
        self._failed: set[int] = set()
        for path, content in image.items():
            self._versions.append(() if content is None else (content,))
            self._names[self._name(path)] = len(self._versions) - 1
        self._durable_names = dict(self._names)

    def after_kill(self) -> Disk:
        """Return a copy for the next process. What was not durable still is not."""
        disk = Disk({})
        disk._names, disk._durable_names = dict(self._names), dict(self._durable_names)
        disk._changes, disk._versions = list(self._changes), list(self._versions)
        return disk

    def apply(self, operation: Operation) -> None:
        kind, path, offset, data = operation
        name = self._name(path)
        inode = self._names.get(name) if path else 0
        if kind in (Kind.LINK, Kind.RENAME):
            source = self._name(data.decode())
            self._change(({source: None} if kind is Kind.RENAME else {}) | {name: self._names[source]})
        elif inode is None:
            assert kind in (Kind.CREATE, Kind.MKDIR), f"the recorder has missed the creation before {operation}"
            self._versions.append((b"",) if kind is Kind.CREATE else ())
            self._change({name: len(self._versions) - 1})
        elif kind is Kind.REMOVE:
            self._change({name: None})
        elif kind is Kind.FAILED_SYNC:
            self._failed.add(inode)
        elif kind is Kind.SYNC:
            self._sync(inode)
        elif kind is Kind.WRITE:
            old = self._versions[inode][-1]
            self._versions[inode] += (old[:offset].ljust(offset, b"\0") + data + old[offset + len(data) :],)
        elif kind is Kind.TRUNCATE:
            self._versions[inode] += (self._versions[inode][-1][:offset].ljust(offset, b"\0"),)
        elif offset:
            self._versions[inode] += (b"",)

    def image(self, rng: random.Random | None = None, names: float = 1, data: float = 1) -> Image:
        """Return what a power cut leaves, or without `rng`, what a process sees.

        Args:
            names: the chance that a change of names survives.
            data: the chance that a file has its newest content; with 0, it has only what was synced.
        """
        survivors = self._with_causes({i for i in range(len(self._changes)) if not rng or rng.random() < names})
        found = dict(self._durable_names)
        for position in sorted(survivors):
            found |= self._changes[position]
        children: dict[int, list[tuple[str, int]]] = {}
        for (directory, name), inode in found.items():
            if inode is not None:
                children.setdefault(directory, []).append((name, inode))

        def walk(directory: int, path: str) -> Iterator[tuple[str, bytes | None]]:
            for name, inode in sorted(children.get(directory, ())):
                if not (versions := self._versions[inode]):
                    yield f"{path}/{name}", None
                    yield from walk(inode, f"{path}/{name}")
                elif not rng or len(versions) == 1 or rng.random() < data:
                    yield f"{path}/{name}", versions[-1]
                else:
                    yield f"{path}/{name}", _torn(versions, rng) if data else versions[0]

        return dict(walk(0, ""))

    def _name(self, path: str) -> Name:
        *parents, name = path.split("/")
        directory = 0
        for parent in parents[1:]:
            directory = self._names[directory, parent] or 0
        return directory, name

    def _change(self, change: Change) -> None:
        self._names |= change
        self._changes.append(change)

    def _sync(self, inode: int) -> None:
        if self._versions[inode]:
            if inode not in self._failed:
                self._versions[inode] = self._versions[inode][-1:]
            return
        synced = self._with_causes({i for i, change in enumerate(self._changes) if any(inode == d for d, _ in change)})
        for position in sorted(synced):
            self._durable_names |= self._changes[position]
        self._changes = [change for position, change in enumerate(self._changes) if position not in synced]

    def _with_causes(self, positions: set[int]) -> set[int]:
        """Add the earlier changes without which those at `positions` cannot survive."""
        needed: set[Name] = set()
        for position, change in reversed(list(enumerate(self._changes))):
            if position in positions or not needed.isdisjoint(change):
                positions.add(position)
                needed.update(change)
                if not any(change.values()):
                    needed.update((directory, "CURRENT") for directory, _ in change)
        return positions


def _torn(versions: tuple[bytes, ...], rng: random.Random) -> bytes:
    position = rng.randrange(1, len(versions))
    sizes = sorted(map(len, versions[position - 1 : position + 1]))
    size = rng.choice((*sizes, rng.randint(*sizes), len(versions[-1])))
    if len(versions[position]) < len(versions[position - 1]):  # a truncation is atomic
        size = rng.choice(sizes)
    stale = rng.choice((0, 0.02, 0.3, 1))  # the share of sectors that are not from `position`
    sectors = (
        (rng.choice((versions[0], rng.choice(versions))) if rng.random() < stale else versions[position])[
            start : start + SECTOR_BYTES
        ].ljust(SECTOR_BYTES, b"\0")
        for start in range(0, size, SECTOR_BYTES)
    )
    return b"".join(sectors)[:size]


def write_image(image: Image, root: Path) -> None:
    root.mkdir()
    for path, content in image.items():
        if content is None:
            os.mkdir(f"{root}{path}")  # noqa: PTH102 - pathlib would double the cost
        else:
            with open(f"{root}{path}", "wb", buffering=0) as file:  # noqa: PTH123
                file.write(content)


def read_image(root: Path) -> Image:
    paths = sorted(path for path in root.rglob("*") if path.name not in UNRECORDED)
    return {f"/{path.relative_to(root)}": None if path.is_dir() else path.read_bytes() for path in paths}
