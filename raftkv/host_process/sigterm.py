"""Lets running work end and resign before SIGTERM ends the process, if the application does not handle the signal.

The process still ends: when the last work has ended, after `GRACE_S`, or at the second signal. Python runs the handler
only in the main thread, and never while that waits in C code. A thread that reads the wake-up descriptor then acts in
its place. That thread cannot restore the default action, so it exits with 143 instead.
"""

from __future__ import annotations

import _thread
import contextlib
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final

from raftkv import host_process
from raftkv.host_process import real_time
from raftkv.host_process.wakeup import WakeupPipe

LOG: Final = logging.getLogger("raftkv")
GRACE_S: Final = 20.0  # for work that checks nothing; below the 30 s after which Kubernetes kills
POLL_S: Final = 0.05


def _is_main_thread() -> bool:
    main = threading.main_thread()
    return threading.current_thread() is main or threading.get_native_id() == main.native_id  # or a greenlet in it


def _has_handler() -> bool:
    return signal.getsignal(signal.SIGTERM) is _handle


def _restore_default() -> None:
    if _has_handler():
        with contextlib.suppress(ValueError):  # not the main thread
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


class _Watch:
    """The work that SIGTERM waits for, and the thread that enforces the deadline."""

    def __init__(self) -> None:
        self._pipe = WakeupPipe()
        self._forking = threading.local()
        self._reset()
        host_process.on_fork(before=self._block_signal, in_parent=self._unblock_signal, in_child=self._after_fork)

    def _reset(self) -> None:
        # Guards the pipe, the users and the thread. `_handle` never takes it, but an application's handler may.
        self._lock = threading.RLock()
        self._users: set[object] = set()  # those that want the signal to be caught
        self._has_thread = False
        self.is_armed = False
        self.was_handled = False  # whether the main thread has seen the signal
        self.deadline: float | None = None  # set once any thread has
        self.work: set[object] = set()
        self.stops: dict[object, Callable[[], object]] = {}  # of the work that has not been told to end

    def _block_signal(self) -> None:
        # Until `_after_fork`, a child would lose its signal, and report it to its parent's pipe.
        blocks = self.is_armed and signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        self._forking.blocks = blocks

    def _unblock_signal(self) -> None:
        if getattr(self._forking, "blocks", False):
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

    def _after_fork(self) -> None:
        try:
            self._reset()
            _restore_default()
            self._pipe.close_in_child()
        finally:
            self._unblock_signal()

    def add_user(self, user: object) -> None:
        if sys.platform.startswith("win") or not _is_main_thread():
            return
        with self._lock:
            self._users.add(user)
            if self.deadline is not None or signal.getsignal(signal.SIGTERM) not in (signal.SIG_DFL, _handle):
                return
            # Python 3.12 starts no thread in an `atexit` function, and a subinterpreter handles no signals.
            with contextlib.suppress(RuntimeError, ValueError):
                if not self._has_thread:
                    # Under gevent, a `Thread` that ends in a forked child prints a traceback.
                    _thread.start_new_thread(self._watch, (os.getpid(),))
                    self._has_thread = True
                self._pipe.attach()
                self.is_armed = True
                if not _has_handler():  # or it would displace a handler that `faulthandler` has put in front
                    signal.signal(signal.SIGTERM, _handle)

    def remove_user(self, user: object) -> None:
        with self._lock:
            self._users.discard(user)
            if self.is_armed and not self._users and self.deadline is None and _is_main_thread():
                _restore_default()
                self._pipe.detach()
                self.is_armed = False

    def stop_work(self) -> None:
        """Start the grace period, and tell all work to end that has not been told. Callable from any thread."""
        if self.deadline is None:
            self.deadline = real_time.monotonic() + GRACE_S
        for key in tuple(self.stops):
            if stop := self.stops.pop(key, None):
                with contextlib.suppress(RuntimeError):  # its event loop has been closed
                    stop()
        self.die_if_due()

    def die_if_due(self) -> None:
        if self.deadline is not None and (not self.work or real_time.monotonic() >= self.deadline):
            _die()

    def _watch(self, pid: int) -> None:
        # The pipe also reports signals that were for another handler, which may have put ours back since. So a signal
        # counts only if ours was in place at the polls before and after it, and has not run by the next one.
        had_handler = True
        was_handled = False
        unhandled = 0
        while True:
            time.sleep(POLL_S)
            if os.getpid() != pid:  # under gevent, threads survive a fork
                return
            with self._lock:
                if not self.is_armed and self.deadline is None:
                    self._has_thread = False
                    return
                has_handler = _has_handler()
                is_handled = self.was_handled
                arrived = self._pipe.read().count(signal.SIGTERM)
            if not (had_handler and has_handler) or is_handled != was_handled:
                arrived = unhandled = 0
            if unhandled + is_handled > 1:
                _die()
            if unhandled:
                self.stop_work()
            self.die_if_due()
            had_handler = has_handler
            was_handled = is_handled
            unhandled = unhandled + arrived


_watch: Final = _Watch()


def _handle(*_: object) -> None:
    if not _has_handler():
        return  # the application's handler has called its predecessor, and stays in charge
    if _watch.was_handled or not _watch.is_armed:  # somebody may put this handler back after the work has ended
        _die()
    _watch.was_handled = True
    if os.getpid() != 1:  # the default action does nothing to the first process of a container
        _restore_default()  # the second signal needs no Python
    _watch.stop_work()


def _die() -> None:
    _restore_default()
    if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        signal.raise_signal(signal.SIGTERM)
    os._exit(128 + signal.SIGTERM)


def received() -> bool:
    """Return whether the process will die as soon as its work has ended."""
    return _watch.deadline is not None


def install(user: object) -> None:
    """Handle SIGTERM if nothing else does. Only a call in the main thread has an effect."""
    _watch.add_user(user)


def uninstall(user: object) -> None:
    """Undo `install`. Only the main thread can remove the handler; one that stays behind acts like the default."""
    _watch.remove_user(user)


@contextlib.contextmanager
def stopping_with(stop: Callable[[], object]) -> Iterator[None]:
    """During the block, SIGTERM calls `stop` in any thread, and waits for the block to end. `stop` must not block."""
    key = object()
    try:
        _watch.work.add(key)
        _watch.stops[key] = stop
        install(key)
        if received():
            _watch.stop_work()
        yield
    except Exception:
        if received():  # the process may die before a caller receives it
            LOG.exception("raftkv: a task failed while SIGTERM was stopping it")
        raise
    finally:
        _watch.stops.pop(key, None)
        _watch.work.discard(key)
        _watch.die_if_due()
        uninstall(key)
