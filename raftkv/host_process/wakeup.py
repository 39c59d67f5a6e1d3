"""Lets any thread find out which signals have arrived, through a pipe that is passed to `signal.set_wakeup_fd`.

A process has only one wake-up descriptor. Event loops and servers depend on the descriptor that they have set, so the
pipe is used only if no other descriptor is set.
"""

from __future__ import annotations

import contextlib
import io
import os
import signal


def _swap(descriptor: int) -> int:
    return signal.set_wakeup_fd(descriptor, warn_on_full_buffer=False)


class WakeupPipe:
    """A pipe that can serve as the process's signal wake-up descriptor.

    The class is not thread-safe, and only `read` works outside the main thread. The pipe stays open once it exists,
    because code that has replaced it as the wake-up descriptor may restore it at any time.
    """

    def __init__(self) -> None:
        self._ends: tuple[int, int] | None = None

    def attach(self) -> bool:
        """Make the pipe the signal wake-up descriptor unless another is set, and return whether the pipe is now set.

        Any signal numbers in the pipe that have not been read are discarded.
        """
        if self._ends is None:
            try:
                ends = os.pipe()
            except OSError:  # too many open files
                return False
            for end in ends:
                os.set_blocking(end, False)
            self._ends = ends
        self.read()
        # Setting a new wake-up descriptor is the only way in Python to find out the current one.
        previous = _swap(self._ends[1])
        if previous in (-1, self._ends[1]):
            return True
        try:
            _swap(previous)
        except OSError, ValueError:
            # The owner of the previous descriptor has closed it, so the pipe can stay in its place.
            return True
        if missed := self.read():
            with contextlib.suppress(OSError):
                os.write(previous, missed)
        return False

    def detach(self) -> None:
        """Unset the signal wake-up descriptor, unless another descriptor has replaced this pipe."""
        if self._ends is not None and self.attach():
            _swap(-1)

    def read(self) -> bytes:
        """Return the numbers of the signals that have arrived since the last call. Does not wait."""
        if self._ends is None:
            return b""
        # Use `FileIO`, because eventlet's replacement for `os.read` would wait for data.
        with io.FileIO(self._ends[0], closefd=False) as reader:
            return reader.read() or b""

    def close_in_child(self) -> None:
        """Detach and close the pipe in a forked child, or the parent would mistake the child's signals for its own."""
        ends, self._ends = self._ends, None
        if ends is not None:
            if (previous := _swap(-1)) != ends[1]:
                with contextlib.suppress(OSError, ValueError):
                    _swap(previous)
            for end in ends:
                os.close(end)
