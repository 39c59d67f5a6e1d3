"""Writes a backup or an export to a new file, a pipe or a device, as in `snapshot save FILE`.

The behaviour depends on what FILE is:

- A path that does not exist: the data is written to FILE.part, which is renamed to FILE once it is complete.
- An existing file: the command fails, unless --overwrite replaces the file. For a symlink, its target is replaced.
- "-", /dev/stdout, /dev/fd/N, or a symlink to such a path: the data is written to the already open file descriptor.
- A named pipe or a device: the command writes to it directly.

In the last two cases, FILE is called a *stream*.
"""

from __future__ import annotations

import contextlib
import os
import stat
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import click

from raftkv.cli.signals import signals_delayed
from raftkv.client.for_cli import O_BINARY, NewFile, write_all
from raftkv.common import standard_streams

WriteFunction = Callable[[bytes], None]


@contextlib.contextmanager
def file_writer(path: Path, *, overwrite: bool, noun: str = "backup") -> Iterator[WriteFunction]:
    """Yield a function that writes to `path`. If the `with` body raises, the partial file is removed.

    Args:
        noun: what error messages call the data.
    Raises:
        click.ClickException: `path` cannot be written.
    """
    stream = _stream_context(path, noun)
    if stream is not None:
        with _translate_os_errors(path, noun), stream as descriptor:
            if standard_streams.is_terminal(descriptor):
                raise click.UsageError(
                    f"cannot write a {noun} to a terminal; name a file or use a pipe: … | gzip > FILE"
                )
            yield lambda data: write_all(descriptor, data)
        return
    with _translate_os_errors(path, noun):
        file = None
        try:
            # Delay signals while `NewFile` creates FILE.part. If a signal such as Ctrl-C interrupted this code before
            # `file` was assigned, `finally` could not remove FILE.part.
            with signals_delayed():
                file = NewFile(path, replace=overwrite)
            yield file.write
            file.finish()  # renames FILE.part to FILE
        finally:
            if file is not None:
                file.discard()  # does nothing after `finish`


def is_stream(path: Path) -> bool:
    """Return whether `path` is a stream: stdout, another open file descriptor, a pipe or a device."""
    return str(path) == "-" or _descriptor_of(path) is not None or (path.exists() and not _is_file_or_directory(path))


def _stream_context(path: Path, noun: str) -> contextlib.AbstractContextManager[int] | None:
    """Return a context manager that yields the file descriptor for `path`, or None if `path` is not a stream."""
    if str(path) == "-":
        return contextlib.nullcontext(_stdout_descriptor(noun))
    descriptor = _descriptor_of(path)
    # If a standard stream was closed at startup, raftkv has pointed it to /dev/null, where the data would be lost.
    if descriptor is not None and standard_streams.was_closed(descriptor):
        raise click.UsageError(f"cannot write the {noun}: {path} is closed")
    if descriptor is not None:
        # Do not reopen `path`. If the descriptor refers to a regular file, a new descriptor would start at offset 0 and
        # overwrite earlier output.
        return contextlib.nullcontext(descriptor)
    return _open_stream(path) if is_stream(path) else None


def _stdout_descriptor(noun: str) -> int:
    """Flush stdout and return its file descriptor."""
    if standard_streams.was_closed(1):
        raise click.UsageError(f"cannot write the {noun}: stdout is closed")
    sys.stdout.flush()
    return sys.stdout.fileno()


@contextlib.contextmanager
def _open_stream(path: Path) -> Iterator[int]:
    # For a named pipe, `os.open` blocks until a reader opens the pipe.
    descriptor = os.open(path, os.O_WRONLY | O_BINARY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _is_file_or_directory(path: Path) -> bool:
    mode = path.stat().st_mode
    return stat.S_ISREG(mode) or stat.S_ISDIR(mode)


def _descriptor_of(path: Path) -> int | None:
    """Return N if `path` is /dev/fd/N or a symlink to it, such as /dev/stdout. Otherwise return None."""
    descriptor_directories = {os.path.realpath(directory) for directory in ("/dev/fd", "/proc/self/fd")}
    # The kernel limits a chain of symlinks to 40 links.
    for _ in range(40):
        if path.name.isdecimal() and os.path.realpath(path.parent) in descriptor_directories:
            return int(path.name)
        if not path.is_symlink():
            return None
        path = path.parent / path.readlink()
    return None


@contextlib.contextmanager
def _translate_os_errors(path: Path, noun: str) -> Iterator[None]:
    """Convert an OSError into a ClickException with a one-line message that includes the file name."""
    try:
        yield
    except FileExistsError as error:
        hint = " (--overwrite replaces it)" if os.path.lexists(path) and error.filename == str(path) else ""
        raise click.ClickException(f"{error.filename}: {error.strerror}{hint}") from error
    except BrokenPipeError as error:
        raise click.ClickException(f"{path}: the reader closed the pipe before the {noun} was complete") from error
    except OSError as error:
        raise click.ClickException(f"{path}: {error.strerror or error}; nothing was saved") from error
