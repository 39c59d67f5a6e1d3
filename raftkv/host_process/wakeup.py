"""Tells any thread which signals have arrived, through `signal.set_wakeup_fd`.

A process has one such descriptor. Event loops and servers depend on theirs, so the pipe is used only if there is none.
"""

from __future__ import annotations

import contextlib
import io
import os
import signal


def _swap(descriptor: int) -> int:
    return signal.set_wakeup_fd(descriptor, warn_on_full_buffer=False)


class WakeupPipe:
    """Not thread-safe, and only `read` works outside the main thread.

    The pipe stays open once it exists, because code that has replaced the descriptor may put it back at any time.
    """

    def __init__(self) -> None:
        self._ends: tuple[int, int] | None = None

    def attach(self) -> bool:
        """Become the wake-up descriptor unless there is another. Return whether that is so. Drops what is unread."""
        if self._ends is None:
            try:
                ends = os.pipe()
            except OSError:  # too many open files
                return False
            for end in ends:
                os.set_blocking(end, False)
            self._ends = ends
        self.read()
        previous = _swap(self._ends[1])  # Python has no other way to ask
        if previous in (-1, self._ends[1]):
            return True
        try:
            _swap(previous)
        except (OSError, ValueError):  # its owner has closed it
            return True
        if missed := self.read():
            with contextlib.suppress(OSError):
                os.write(previous, missed)
        return False

    def detach(self) -> None:
        """Undo `attach`, unless another descriptor has replaced the pipe."""
        if self._ends is not None and self.attach():
            _swap(-1)

    def read(self) -> bytes:
        """Return the numbers of the signals that have arrived since the last call. Does not wait."""
        if self._ends is None:
            return b""
        with io.FileIO(self._ends[0], closefd=False) as reader:  # eventlet's `os.read` would wait
            return reader.read() or b""

    def close_in_child(self) -> None:
        """Leave the pipe to the parent, which would take the child's signals for its own."""
        ends, self._ends = self._ends, None
        if ends is not None:
            if (previous := _swap(-1)) != ends[1]:
                with contextlib.suppress(OSError, ValueError):
                    _swap(previous)
            for end in ends:
                os.close(end)
