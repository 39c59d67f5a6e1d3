"""Passes a child's stderr on to raftkv's own, and keeps its end.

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

READ_BYTES = 1 << 20  # the most that a pipe holds, so that one read empties it
KEPT_BYTES = 4096
_STDERR = 2
_WRITER = ThreadPoolExecutor(1, "raftkv-stderr")  # one thread keeps the order; Python waits for it at exit


def write_in_background(data: bytes) -> Future[None]:
    """Write to stderr, after all earlier such writes. The data is dropped if stderr is broken."""
    return _WRITER.submit(_write, data)


def say(line: str) -> None:
    """Print a line on stderr, after the child's output, without blocking."""
    write_in_background(os.fsencode(line + "\n"))


def _write(data: bytes) -> None:
    with contextlib.suppress(OSError):
        while data:
            try:
                data = data[os.write(_STDERR, data) :]
            except BlockingIOError:  # another process has made the shared descriptor non-blocking
                select.select([], [_STDERR], [])


class StderrRelay:
    """A pipe for one child. It is relayed until its last writer has closed it, even if that outlives the child.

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
        """Return the end of what the child has written so far."""
        self._relay()
        end = self._end.strip()
        if len(end) > bytes_max:
            end = b"..." + end[3 - bytes_max :].lstrip(bytes(range(0x80, 0xC0)))  # without the rest of a character
        return end.decode(errors="replace")

    async def flush(self) -> None:
        """Wait until what the child has written so far has been passed on."""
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
        self._loop.remove_reader(self._read_end)  # until the data is written, so that a slow reader slows the child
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
