"""Reads a backup that comes from a pipe, as in `snapshot restore -` or `snapshot status <(zcat backup.gz)`."""

from __future__ import annotations

import contextlib
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import click


@contextlib.contextmanager
def seekable_backup(file: Path, directory: Path | None = None) -> Iterator[Path]:
    """Yield the path of a seekable backup file: `file` itself, or a temporary copy if `file` is a pipe or stdin.

    The copy has no directory entry, so it disappears even if this process is killed. Its path is /dev/fd/<descriptor>.
    If an error from the `with` body mentions that path, the message is rewritten to mention `file` instead.

    Args:
        file: the backup, or "-" for stdin.
        directory: where to create the copy; None means $TMPDIR. If the directory does not exist, its nearest existing
            ancestor is used.
    Raises:
        click.ClickException: the copy cannot be made.
    """
    if file.is_file():
        yield file
        return
    while directory is not None and not directory.is_dir():
        directory = directory.parent
    with contextlib.ExitStack() as open_files:
        try:
            copy = open_files.enter_context(tempfile.TemporaryFile(dir=directory))
            if str(file) != "-":
                shutil.copyfileobj(open_files.enter_context(file.open("rb")), copy, 1 << 20)
            elif sys.stdin is None or sys.stdin.isatty():
                raise click.UsageError("expected a backup on stdin, but stdin is a terminal or is closed")
            else:
                shutil.copyfileobj(sys.stdin.buffer, copy, 1 << 20)
            copy.flush()
            copy.seek(0)
        except OSError as error:
            raise click.ClickException(
                f"{file}: cannot be copied to {directory or tempfile.gettempdir()}: {error}"
            ) from error
        copy_path = Path(f"/dev/fd/{copy.fileno()}")
        try:
            yield copy_path
        except Exception as error:
            if str(copy_path) not in str(error):
                raise
            raise click.ClickException(str(error).replace(str(copy_path), str(file))) from error
