"""Lets SIGHUP ask a node to reload its files, instead of killing it.

SIGHUP also says that a terminal has closed. A node that was started in that terminal, and not under nohup, then stops.

The entry points call `catch` before their slow imports, so this module imports only the standard library. The handler
is not the event loop's, because a node has no loop while it starts, and a new one after each internal restart.
"""

from __future__ import annotations

import atexit
import errno
import os
import signal
import threading
import time  # noqa: TID251 - the process has no Environment yet, and is never simulated
from collections.abc import Callable
from queue import SimpleQueue

TERMINAL_POLL_S = 1.0
_requests: SimpleQueue[None] = SimpleQueue()  # unlike an Event, it is safe in a signal handler
_stops_with_terminal = False


def catch() -> None:
    """From now on, keep each SIGHUP for `serve`. A second call does nothing."""
    global _stops_with_terminal
    previous = signal.signal(signal.SIGHUP, _on_signal)
    signal.siginterrupt(signal.SIGHUP, False)  # restart interrupted system calls; LevelDB does not always do so
    if previous is not _on_signal:
        _stops_with_terminal = previous is not signal.SIG_IGN and _has_terminal()
        atexit.register(signal.signal, signal.SIGHUP, signal.SIG_IGN)  # Python removes its handlers before it exits


def serve(reload: Callable[[], None]) -> None:
    """Call `reload` in a thread for each SIGHUP since `catch`."""

    def run() -> None:
        while True:
            _requests.get()
            reload()

    threading.Thread(target=run, name="raftkv-reload", daemon=True).start()
    if _stops_with_terminal:
        threading.Thread(target=_outlive_terminal, name="raftkv-terminal", daemon=True).start()


def _outlive_terminal() -> None:
    """After `disown`, the terminal closes without a SIGHUP. A later one, as from logrotate, must not stop the node."""
    global _stops_with_terminal
    while _has_terminal():
        time.sleep(TERMINAL_POLL_S)
    time.sleep(3 * TERMINAL_POLL_S)  # a shell needs a moment to pass the signal on
    _stops_with_terminal = False


def _on_signal(*_: object) -> None:
    if _stops_with_terminal and not _has_terminal():
        os.kill(os.getpid(), signal.SIGTERM)
    else:
        _requests.put(None)


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
    except OSError as error:
        return error.errno in (errno.EMFILE, errno.ENFILE)  # a lack of descriptors must not stop the node
    return True
