"""Reads the end of a log, and follows the log across rotation, like `tail -F`."""

from __future__ import annotations

import collections
import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path

POLL_INTERVAL_S = 0.1
_MARK_BYTES = 256


class _OpenLog:
    """An open log file, which can still be read after log rotation has renamed it."""

    def __init__(self, path: Path) -> None:
        self.file = path.open("rb")
        self.unfinished_line = b""
        # The bytes that were read last. If the file no longer has them at the same position, it has been truncated,
        # even if it has grown again since.
        self._mark = b""

    def new_lines(self) -> Iterator[bytes]:
        """Yield the lines that were completed since the last call."""
        if os.pread(self.file.fileno(), len(self._mark), self.file.tell() - len(self._mark)) != self._mark:
            self.file.seek(0)
            self.unfinished_line = self._mark = b""
        for part in self.file:
            self._mark = (self._mark + part)[-_MARK_BYTES:]
            self.unfinished_line += part
            if part.endswith(b"\n"):
                line, self.unfinished_line = self.unfinished_line, b""
                yield line


def tail(path: Path, count: int, follow: bool) -> Iterator[str]:
    """Yield the last `count` lines of a log. With `follow`, keep yielding new lines, and wait for a missing log."""
    logs: list[_OpenLog] = []  # oldest first
    try:
        _open_if_new(path, logs)
        for log in logs:
            last_lines = collections.deque(log.new_lines(), count)
            if log.unfinished_line and not follow:
                last_lines.append(log.unfinished_line)
            yield from map(_text, last_lines)
        while follow:
            time.sleep(POLL_INTERVAL_S)
            _open_if_new(path, logs)
            # After rotation, a node keeps writing to the renamed file until it restarts. So an old file is closed only
            # once a newer file has data.
            written = [index for index, log in enumerate(logs) if os.fstat(log.file.fileno()).st_size]
            for log in logs:
                yield from map(_text, log.new_lines())
            for _ in range(max(written, default=0)):
                logs.pop(0).file.close()
    finally:
        for log in logs:
            log.file.close()


def _open_if_new(path: Path, logs: list[_OpenLog]) -> None:
    with contextlib.suppress(FileNotFoundError):
        named = path.stat()
        if not any(os.path.samestat(named, os.fstat(log.file.fileno())) for log in logs):
            logs.append(_OpenLog(path))


def _text(line: bytes) -> str:
    return line.decode(errors="replace").rstrip("\r\n")
