"""Makes SIGHUP reload a node's files, instead of killing the node.

SIGHUP also signals that a terminal has closed. A node that was started in that terminal, and not under nohup, then
stops.

The entry points call `catch` before their slow imports, so this module imports only the standard library. The signal
handler is not installed through the event loop, because a node has no loop while it starts, and gets a new loop after
each internal restart.
"""

from __future__ import annotations

import atexit
import errno
import os
import signal
import threading

# This module may use `time`, because it runs before the process has an `Environment`, and is never simulated.
import time  # noqa: TID251
from collections.abc import Callable
from queue import SimpleQueue

TERMINAL_POLL_S = 1.0
# The queue has one item for each pending reload. Unlike `threading.Event`, it is safe to use in a signal handler.
_requests: SimpleQueue[None] = SimpleQueue()
_stops_with_terminal = False


def catch() -> None:
    """Install the SIGHUP handler, which queues a reload for `serve` to run. A second call does nothing."""
    global _stops_with_terminal
    previous = signal.signal(signal.SIGHUP, _on_signal)
    # Have the kernel restart the system calls that SIGHUP interrupts, because LevelDB does not always retry them.
    signal.siginterrupt(signal.SIGHUP, False)
    if previous is not _on_signal:
        _stops_with_terminal = previous is not signal.SIG_IGN and _has_terminal()
        # Python removes its signal handlers before it exits. Ignore SIGHUP from then on, so that it cannot kill the
        # process.
        atexit.register(signal.signal, signal.SIGHUP, signal.SIG_IGN)


def serve(reload: Callable[[], None]) -> None:
    """Start a thread that calls `reload` for each SIGHUP, including any that have arrived since `catch`."""

    def run() -> None:
        while True:
            _requests.get()
            reload()

    threading.Thread(target=run, name="raftkv-reload", daemon=True).start()
    if _stops_with_terminal:
        threading.Thread(target=_outlive_terminal, name="raftkv-terminal", daemon=True).start()


def _outlive_terminal() -> None:
    """Wait until the terminal has closed, and then make SIGHUP reload the files instead of stopping the node.

    After `disown`, the terminal closes without a SIGHUP. A later SIGHUP, such as one from logrotate, must not stop the
    node.
    """
    global _stops_with_terminal
    while _has_terminal():
        time.sleep(TERMINAL_POLL_S)
    # If the node was not disowned, its shell needs a moment to forward the SIGHUP of the closed terminal.
    time.sleep(3 * TERMINAL_POLL_S)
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
        # If the process is out of file descriptors, assume that the terminal is still there. Otherwise a SIGHUP could
        # be mistaken for the closing of the terminal, and stop the node.
        return error.errno in (errno.EMFILE, errno.ENFILE)
    return True
