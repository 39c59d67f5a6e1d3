"""Lets running tasks end and resign before SIGTERM ends the process, if the application does not handle the signal.

The process still dies of SIGTERM: when the last task has ended, after `GRACE_S`, or at the second signal.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Final

LOG: Final = logging.getLogger("raftkv")
GRACE_S: Final = 20.0  # for work that checks nothing; below the 30 s after which Kubernetes kills

# No lock guards these, because a signal handler must not wait for one.
_stops: Final[dict[object, Callable[[], object]]] = {}
_users: Final[set[object]] = set()  # those that need the handler
_received = False
_forking: Final = threading.local()


def received() -> bool:
    """Return whether the process will die as soon as its tasks have ended."""
    return _received


def install(user: object) -> None:
    """Handle SIGTERM, if nothing else does. Only the main thread can."""
    _users.add(user)
    if not _received and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        with contextlib.suppress(ValueError):
            signal.signal(signal.SIGTERM, _handle)


def uninstall(user: object) -> None:
    """Undo `install` unless it has another user. A handler that stays behind acts like the default."""
    _users.discard(user)
    if not _users and signal.getsignal(signal.SIGTERM) is _handle:
        with contextlib.suppress(ValueError):
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


@contextlib.contextmanager
def stopping_with(stop: Callable[[], object]) -> Iterator[None]:
    """During the block, SIGTERM calls `stop`, which must not block, and waits for the block to end."""
    key = object()
    _stops[key] = stop
    try:
        install(key)
        if _received:
            stop()
        yield
    except Exception:
        if _received:  # the process may die before a caller receives it
            LOG.exception("raftkv: a task failed while SIGTERM was stopping it")
        raise
    finally:
        _stops.pop(key, None)
        if _received and not _stops:
            _die()
        uninstall(key)


def _handle(*_: object) -> None:
    global _received
    if signal.getsignal(signal.SIGTERM) is not _handle:
        return  # the application's handler has called its predecessor
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    _received = True
    if not _stops:
        _die()
    timer = threading.Timer(GRACE_S, _die)
    timer.daemon = True
    timer.start()
    for stop in tuple(_stops.values()):
        with contextlib.suppress(RuntimeError):  # its event loop has been closed
            stop()


def _die() -> None:
    signal.raise_signal(signal.SIGTERM)
    os._exit(128 + signal.SIGTERM)  # the first process of a container survives the signal


def _before_fork() -> None:
    # A child would lose a SIGTERM that arrives while it still has the handler, so the signal has to wait.
    is_handled = signal.getsignal(signal.SIGTERM) is _handle
    _forking.blocks = is_handled and signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _after_fork() -> None:
    if getattr(_forking, "blocks", False):
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


def _forget_parent() -> None:
    global _received
    _received = False
    _stops.clear()
    _users.clear()
    uninstall(None)
    _after_fork()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_forget_parent)
