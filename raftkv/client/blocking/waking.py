"""Makes `call_soon_threadsafe` cheaper on Linux, because every blocking call needs it.

asyncio wakes its loop through a pair of sockets, which it then reads until that fails. An eventfd takes a single read.
If a later Python stops using the private method that is replaced here, the sockets serve as before.
"""

from __future__ import annotations

import asyncio
import functools
import os
import sys
import weakref


def use_eventfd(loop: asyncio.AbstractEventLoop) -> None:
    """Wake a loop of our own through an eventfd, if possible. Call this before the loop runs."""
    if sys.platform == "linux" and type(loop) is asyncio.SelectorEventLoop:
        try:
            descriptor = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        except (AttributeError, OSError):  # the build or a sandbox lacks it
            return

        def reset() -> None:
            try:
                os.eventfd_read(descriptor)
            except BlockingIOError:
                return

        weakref.finalize(loop, os.close, descriptor).atexit = False
        loop.add_reader(descriptor, reset)
        loop._write_to_self = functools.partial(os.eventfd_write, descriptor, 1)  # type: ignore[attr-defined]


def undo_in_child(loop: asyncio.BaseEventLoop) -> None:
    """Stop writing to the descriptor, whose number a forked daemon may reuse for a file."""
    vars(loop).pop("_write_to_self", None)
