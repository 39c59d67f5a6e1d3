"""Distinguishes raftkv's files from the user's files, and removes only raftkv's.

Any directory that a user names may hold the user's own files, even inside our folders. So our files are recognized by
the exact form of their names and removed one by one, and a folder is removed only if it is then empty. Everything else
is *foreign*. A symbolic link is foreign too. It is followed only if it takes the place of a *fixed folder*, such as
`snapshots`, which an operator may have put on another disk.

A numbered folder's name does not prove that it is ours, because a user's copy may have such a name too. So raftkv
*claims* its folder NAME with an empty file `owns-NAME` beside it.

Apart from `tempfile`'s own cleanup, only `remove_tree` removes a whole tree. ruff bans `shutil.rmtree` everywhere else.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import shutil
import stat
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from raftkv.common.private_files import owner_only_opener, restrict_permissions

RANDOM_SUFFIX = "[a-z0-9_]{8}"
"""The pattern of what `tempfile.mkdtemp` appends to a prefix."""
CLAIM_PREFIX = "owns-"
_HEAD_BYTES = 4096


@dataclass(frozen=True, slots=True)
class Names:
    """The names that raftkv uses in one kind of directory, as regular expressions for whole names."""

    files: str = "(?!)"
    folders: Mapping[str, Names] = field(default_factory=dict)
    """Maps a pattern for a folder's name to the names that raftkv uses inside that folder. The first pattern that
    matches applies.
    """
    fixed: tuple[str, ...] = ()
    """The names of the folders that may be symbolic links, for example to another disk."""

    def __or__(self, other: Names) -> Names:
        return Names(f"{self.files}|{other.files}", {**self.folders, **other.folders}, self.fixed + other.fixed)

    def has_file(self, name: str) -> bool:
        """Return whether raftkv uses this name for a file."""
        return re.fullmatch(self.files, name, re.ASCII) is not None

    def inside(self, name: str) -> Names | None:
        """Return the names within the folder `name`, or None if raftkv has no such folder."""
        return next((names for pattern, names in self.folders.items() if re.fullmatch(pattern, name, re.ASCII)), None)


@dataclass(frozen=True, slots=True)
class Entries:
    """The entries of one directory, divided into raftkv's and the user's (`foreign`), and sorted by name."""

    files: list[Path] = field(default_factory=list)
    folders: dict[Path, Names] = field(default_factory=dict)
    """The folders that have names which raftkv uses. They may still hold files of the user."""
    foreign: list[Path] = field(default_factory=list)


def entries(directory: Path, names: Names) -> Entries:
    """Divide the entries of a directory into raftkv's and the user's.

    If the directory is missing or unreadable, the result is empty.
    """
    found = Entries()
    with contextlib.suppress(FileNotFoundError, NotADirectoryError, PermissionError), os.scandir(directory) as listing:
        for entry in sorted(listing, key=lambda entry: entry.name):
            path = directory / entry.name
            is_folder = entry.is_dir(follow_symlinks=entry.name in names.fixed)
            if is_folder and (inner_names := names.inside(entry.name)):
                found.folders[path] = inner_names
            elif not is_folder and not entry.is_symlink() and names.has_file(entry.name):
                found.files.append(path)
            else:
                found.foreign.append(path)
    return found


def own_files(directory: Path, names: Names) -> Iterator[Path]:
    """Yield our files in a directory and in its folders."""
    found = entries(directory, names)
    yield from found.files
    for folder, inner_names in found.folders.items():
        yield from own_files(folder, inner_names)


def foreign_paths(directory: Path, names: Names) -> Iterator[Path]:
    """Yield the user's files and folders in a directory and in our folders within it."""
    found = entries(directory, names)
    yield from found.foreign
    for folder, inner_names in found.folders.items():
        yield from foreign_paths(folder, inner_names)


def claim_of(folder: Path) -> Path:
    """Return the path of the file that shows that raftkv has created `folder`."""
    return folder.with_name(CLAIM_PREFIX + folder.name)


def claim_folder(folder: Path) -> None:
    """Record that raftkv has created `folder`. An error is ignored, because it only keeps the folder from removal."""
    with contextlib.suppress(OSError):
        write_own_file(claim_of(folder), b"")


def is_claimed(folder: Path) -> bool:
    """Return whether `claim_folder` has recorded that raftkv has created `folder`."""
    return is_plain_file(claim_of(folder))


def removable_entries(directory: Path, names: Names) -> Entries:
    """Like `entries`, but a folder that lacks its claim and has files with our names is a foreign copy.

    The claims then count as foreign too, so that a later removal still spares that folder. A directory without any
    claim has not been used by a release that writes claims, so only the names count there.
    """
    found = entries(directory, names)
    claims = [file for file in found.files if file.name.startswith(CLAIM_PREFIX)]
    copies = [
        folder
        for folder, inner_names in found.folders.items()
        if names.has_file(claim_of(folder).name) and not is_claimed(folder) and any(own_files(folder, inner_names))
    ]
    if not (claims and copies):
        return found
    return Entries(
        [file for file in found.files if file not in claims],
        {folder: inner_names for folder, inner_names in found.folders.items() if folder not in copies},
        sorted([*found.foreign, *claims, *copies]),
    )


def is_plain_file(path: Path) -> bool:
    """Return whether `path` is a regular file, and not a link to one."""
    try:
        return stat.S_ISREG(path.lstat().st_mode)
    except OSError:
        return False


def begins_with(path: Path, pattern: bytes) -> bool:
    """Return whether `path` is a readable regular file whose beginning matches a regular expression."""
    with contextlib.suppress(OSError):
        if is_plain_file(path):
            with path.open("rb") as file:
                return re.match(pattern, file.read(_HEAD_BYTES), re.DOTALL) is not None
    return False


def remove_own_files(directory: Path, names: Names) -> None:
    """Remove our files from a directory, and our folders if they are then empty. The directory itself stays.

    What cannot be removed is left for the next cleanup. Removing needs no disk space.
    """
    with contextlib.suppress(OSError):
        found = removable_entries(directory, names)
        for folder, inner_names in found.folders.items():
            remove_own_files(folder, inner_names)
            remove_if_empty(folder)
        for file in found.files:
            with contextlib.suppress(OSError):
                file.unlink()


def remove_own_file(path: Path) -> None:
    """Remove a file whose name raftkv has chosen, if it exists. A link or a folder with that name stays."""
    if is_plain_file(path):
        path.unlink(missing_ok=True)


def remove_folder(folder: Path, names: Names) -> None:
    """Remove our files from one of our folders, and the folder if it is then empty. A link is left alone."""
    if not folder.is_symlink():
        remove_own_files(folder, names)
        remove_if_empty(folder)


def remove_claimed_folder(folder: Path, names: Names) -> None:
    """Like `remove_folder`, but also remove the folder's claim once none of our files is left in the folder."""
    remove_folder(folder, names)
    with contextlib.suppress(OSError):
        if not any(own_files(folder, names)):
            remove_own_file(claim_of(folder))


def remove_if_empty(directory: Path) -> None:
    """Remove a directory, unless it has entries or is a link."""
    with contextlib.suppress(OSError):
        directory.rmdir()


def remove_tree(directory: Path) -> None:
    """Remove a directory with all that it holds, as far as possible, and without following links.

    Use this only for a temporary directory with a random name, or for a copy of our code.
    """
    shutil.rmtree(directory, ignore_errors=True)  # noqa: TID251


def make_scratch_folder(folder: Path, names: Names) -> None:
    """Create a folder for temporary files, or remove our earlier files from it.

    Raises:
        OSError: the folder cannot be created, or something in it still has one of our names.
    """
    remove_folder(folder, names)
    try:
        folder.mkdir(mode=0o700)
    except FileExistsError:
        if folder.is_symlink() or not folder.is_dir():
            raise
        for path in folder.iterdir():
            if names.has_file(path.name):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path)) from None


def own_file_opener(path: str | Path, flags: int) -> int:
    """Open a file whose name raftkv has chosen. Pass this as the `opener` of `open`.

    A link with that name is replaced, because writing through it would overwrite the user's file.
    """
    return os.open(path, _without_link(path, flags), 0o666)


def private_file_opener(path: str | Path, flags: int) -> int:
    """Like `own_file_opener`, but make the file accessible only to its owner, regardless of the umask."""
    return owner_only_opener(os.fspath(path), _without_link(path, flags))


def _without_link(path: str | Path, flags: int) -> int:
    if Path(path).is_symlink():
        Path(path).unlink(missing_ok=True)
    return flags | os.O_NOFOLLOW


def write_own_file(path: Path, data: bytes) -> None:
    """Create or overwrite a file whose name raftkv has chosen."""
    with open(path, "wb", opener=own_file_opener) as file:
        file.write(data)


def restrict_folder(folder: Path, names: Names, mask: int) -> None:
    """Apply `restrict_permissions` to one of raftkv's folders.

    If the folder also holds the user's files, or is a link, restrict only raftkv's files and folders inside it.
    """
    found = entries(folder, names)
    # A node that is still running in this directory may remove a path at any time.
    with contextlib.suppress(FileNotFoundError):
        if not (found.foreign or folder.is_symlink()):
            restrict_permissions(folder, mask)
            return
        for file in found.files:
            restrict_permissions(file, mask)
        for inner_folder, inner_names in found.folders.items():
            if any(own_files(inner_folder, inner_names)):
                restrict_folder(inner_folder, inner_names, mask)
