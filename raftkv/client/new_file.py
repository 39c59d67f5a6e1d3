"""Atomic file creation: the file appears under its final name only when it is complete and durable.

The data for FILE is first written to `FILE.part`. That file is locked with `flock` and has mode 0600. `finish` syncs
the file and renames it to FILE. `discard` deletes the file.

If the writing process is killed, the system releases the lock, and the next writer of FILE reuses `FILE.part`. The user
did not ask to overwrite `FILE.part`, so it is reused only if its first bytes look like a file that raftkv writes.

Windows has neither `flock` nor file modes. On Windows, an open file cannot be deleted or renamed, which serves as the
lock, and the file has the permissions of its directory.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import sys
import threading
from pathlib import Path

from raftkv.common.file_sync import sync_descriptor, sync_directory
from raftkv.common.own_files import begins_with

_IS_WINDOWS = sys.platform.startswith("win")
# Without this flag, Windows writes "\r\n" for "\n".
O_BINARY: int = getattr(os, "O_BINARY", 0)
# Matches the first bytes of the files that raftkv writes: a raftkv snapshot, an etcd snapshot, a key export, or a file
# that is still empty.
_OUR_BEGINNINGS = rb'rkvSNAP1|.{16}\xed\xda\x0c\xed|\{"key(_base64)?":"|\Z'


class NewFile:
    """A file that is being written. The caller must eventually call `finish` or `discard`.

    The methods are thread-safe. For example, a cancelled task may call `discard` while a thread is still in `write`.
    """

    def __init__(self, path: Path, *, replace: bool = False) -> None:
        """
        Args:
            replace: whether a file at `path` may be replaced. If `path` is a symbolic link, the file that it
                points to is replaced.
        Raises:
            FileExistsError: `path` exists and may not be replaced, or another process is writing it, or the name of the
                temporary `.part` file is taken by a file that raftkv did not create.
            OSError: the file cannot be created.
        """
        if os.path.lexists(path) and not replace:
            raise FileExistsError(errno.EEXIST, "already exists and was not overwritten", str(path))
        self._lock = threading.Lock()
        self._replace = replace
        self._path = Path(os.path.realpath(path)) if replace else path
        if replace and self._path.exists() and not self._path.is_file():
            raise FileExistsError(errno.EEXIST, "is not a file, so it cannot be replaced", str(path))
        self._part_path = self._path.with_name(self._path.name + ".part")
        open_part = _open_on_windows if _IS_WINDOWS else _open_locked
        # The descriptor of the `.part` file, or -1 once that file is closed.
        self._descriptor = open_part(self._part_path)

    def write(self, data: bytes) -> None:
        """Append all of `data`. Raises OSError, for instance if the disk is full."""
        with self._lock:
            write_all(self._descriptor, data)

    def finish(self) -> None:
        """Sync the file, move it to its final name, and sync the directory, so that the file survives a crash."""
        with self._lock:
            sync_descriptor(self._descriptor)
            if _IS_WINDOWS:
                self._finish_on_windows()
                return
            if self._replace:
                self._part_path.replace(self._path)
            else:
                _move_without_overwrite(self._part_path, self._path)
            self._close()
        sync_directory(self._path.parent)

    def discard(self) -> None:
        """Delete the unfinished file. Does nothing after `finish`."""
        with self._lock:
            if self._descriptor >= 0 and _IS_WINDOWS:
                self._close()
                self._delete_closed_part()
            elif self._descriptor >= 0:
                # Delete the file before unlocking it. Otherwise we could delete it after another process has reused it.
                self._part_path.unlink(missing_ok=True)
                self._close()

    def _finish_on_windows(self) -> None:
        self._close()
        try:
            if self._replace:
                self._part_path.replace(self._path)
            else:
                # On Windows, `rename` never overwrites an existing file.
                self._part_path.rename(self._path)
        except BaseException as error:
            self._delete_closed_part()
            if isinstance(error, FileExistsError):
                raise FileExistsError(errno.EEXIST, "already exists and was not overwritten", str(self._path)) from None
            raise

    def _delete_closed_part(self) -> None:
        # Once the `.part` file is closed, another process may delete it, or open its own file with that name.
        with contextlib.suppress(FileNotFoundError, PermissionError):
            self._part_path.unlink()

    def _close(self) -> None:
        os.close(self._descriptor)
        self._descriptor = -1


def write_all(descriptor: int, data: bytes) -> None:
    """Write all of `data`; `os.write` may write only a part."""
    unwritten = memoryview(data)
    while unwritten:
        unwritten = unwritten[os.write(descriptor, unwritten) :]


def _check_ours(part: Path) -> None:
    # A power cut may leave our `.part` file filled with zeros. Another program's unfinished download may begin with
    # zeros too, but unlike our file, it is seldom accessible to its owner alone.
    has_lost_data = begins_with(part, rb"\0+\Z") and (_IS_WINDOWS or not part.stat().st_mode & 0o077)
    if not (has_lost_data or begins_with(part, _OUR_BEGINNINGS)):
        problem = "was not created by raftkv, which needs this name for the unfinished file; move it"
        raise FileExistsError(errno.EEXIST, problem, str(part))


def _open_on_windows(part: Path) -> int:
    """Create the `.part` file anew, and return its descriptor."""
    if part.is_dir():
        raise FileExistsError(errno.EEXIST, "already exists and is not a file", str(part))
    if os.path.lexists(part):
        _check_ours(part)
    # `unlink` raises PermissionError if another process has the file open.
    with contextlib.suppress(FileNotFoundError, PermissionError):
        part.unlink()
    try:
        return os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL | O_BINARY, 0o600)
    except FileExistsError:
        raise FileExistsError(errno.EEXIST, "is being written by another process", str(part)) from None


def _open_locked(part: Path) -> int:
    """Open, lock and truncate the `.part` file, and return its descriptor.

    Another process may rename or delete the file between `open` and `flock`. In that case, start again.
    """
    # `fcntl` is imported here because it does not exist on Windows.
    import fcntl

    while True:
        descriptor = os.open(part, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, 0o600)
        try:
            if not stat.S_ISREG(os.fstat(descriptor).st_mode):
                raise FileExistsError(errno.EEXIST, "already exists and is not a file", str(part))
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise FileExistsError(errno.EEXIST, "is being written by another process", str(part)) from None
            # The `.part` file is missing if another process has just finished or discarded it.
            with contextlib.suppress(FileNotFoundError):
                if os.path.samestat(os.fstat(descriptor), part.lstat()):
                    final_path = part.with_suffix("")
                    if not (final_path.exists() and final_path.samefile(part)):
                        _check_ours(part)
                    if os.fstat(descriptor).st_nlink <= 1:
                        os.fchmod(descriptor, 0o600)
                        os.ftruncate(descriptor, 0)
                        return descriptor
                    # The `.part` file has another hard link, usually its final name, left by a writer that was killed
                    # in `_move_without_overwrite`. Truncating the file would destroy that writer's result, so remove
                    # only the `.part` name and retry.
                    part.unlink()
        except BaseException:
            os.close(descriptor)
            raise
        os.close(descriptor)


def _move_without_overwrite(part: Path, path: Path) -> None:
    """Move the file to its final name without overwriting. Unlike a rename, a hard link fails if the target exists."""
    try:
        os.link(part, path, follow_symlinks=False)
    except FileExistsError:
        raise FileExistsError(errno.EEXIST, "already exists and was not overwritten", str(path)) from None
    except OSError:
        # The file system does not support hard links.
        if os.path.lexists(path):
            raise FileExistsError(errno.EEXIST, "already exists and was not overwritten", str(path)) from None
        part.rename(path)
    else:
        part.unlink()
