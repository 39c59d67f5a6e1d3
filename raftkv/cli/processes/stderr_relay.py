"""Copies a child process's stderr to raftkv's own stderr, and remembers the last part of that output.

A thread does the writing. A write to a full pipe or a suspended terminal would otherwise block the event loop, which
renews the lease and stops the child.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
from concurrent.futures import Future, ThreadPoolExecutor

from raftkv.common.shield import shield

# This is the most that a pipe holds, so that one read empties the pipe.
READ_BYTES = 1 << 20
KEPT_BYTES = 4096
_STDERR = 2
# A single thread keeps the writes in order. Python waits for this thread at exit, so pending writes are not lost.
_WRITER = ThreadPoolExecutor(1, "raftkv-stderr")


def write_in_background(data: bytes) -> Future[None]:
    """Write `data` to stderr in a thread, in the order of the calls. The data is dropped if stderr is broken."""
    return _WRITER.submit(_write, data)


def say(line: str) -> None:
    """Print a line on stderr, after the child's output, without blocking."""
    write_in_background(os.fsencode(line + "\n"))


def _write(data: bytes) -> None:
    with contextlib.suppress(OSError):
        while data:
            try:
                data = data[os.write(_STDERR, data) :]
            except BlockingIOError:
                # Another process has made the shared descriptor non-blocking, so wait until stderr is writable.
                select.select([], [_STDERR], [])


class StderrRelay:
    """A pipe that serves as the stderr of one child process, and whose data is copied to raftkv's stderr.

    Copying continues until the last writer has closed the pipe, even if that writer outlives the child.

    Attributes:
        write_end: the child's stderr. The caller closes it once the child has started.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._read_end, self.write_end = os.pipe()
        self._is_open = True
        self._end = b""
        self._written: asyncio.Future[None] | None = None
        os.set_blocking(self._read_end, False)
        self._loop.add_reader(self._read_end, self._relay)

    def end_text(self, bytes_max: int) -> str:
        """Return at most the last `bytes_max` bytes that the child has written to stderr so far, as text."""
        self._relay()
        end = self._end.strip()
        if len(end) > bytes_max:
            # Strip the continuation bytes of a UTF-8 character that the cut has split.
            end = b"..." + end[3 - bytes_max :].lstrip(bytes(range(0x80, 0xC0)))
        return end.decode(errors="replace")

    async def flush(self) -> None:
        """Wait until the child's output so far has been written to raftkv's stderr."""
        self._relay()
        if self._written is not None:
            await shield(self._written)

    def _relay(self) -> None:
        if not self._is_open:
            return
        try:
            data = os.read(self._read_end, READ_BYTES)
        except BlockingIOError:
            return
        # Stop reading from the pipe until this data is written, so that a slow reader of raftkv's stderr slows the
        # child.
        self._loop.remove_reader(self._read_end)
        if data:
            self._end = (self._end + data)[-KEPT_BYTES:]
            self._written = asyncio.wrap_future(write_in_background(data))
            self._written.add_done_callback(self._resume)
        else:
            self._is_open = False
            os.close(self._read_end)

    def _resume(self, _: object) -> None:
        if self._is_open:
            self._loop.add_reader(self._read_end, self._relay)
