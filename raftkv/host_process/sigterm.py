"""Lets running work, such as a `LeaderTask`, stop and resign before SIGTERM ends the process.

This applies only if the application does not handle the signal itself. The process still ends: when all work has
stopped, after `GRACE_S`, or at a second SIGTERM. *Finite* work, such as a queue's item, may take as long as it needs,
and its program then gets `GRACE_S` to exit by itself.

Python runs a signal handler only in the main thread, and never while that thread waits in C code. A watcher thread that
reads the signal wake-up descriptor then acts in place of the handler. The watcher thread cannot restore the signal's
default action, so it exits with status 143 instead.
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
GRACE_S: Final = 20.0
"""The longest time for which the process waits for running work after SIGTERM.

This bounds work that never checks whether it should stop. It is below the 30 s after which Kubernetes kills a process.
"""
POLL_S: Final = 0.05
REPORT_WAIT_S: Final = 1.0
UNFINISHED_WORK: Final = (
    "raftkv: work has not ended %g s after SIGTERM, so the process exits, and its locks stay until their TTL"
)
RUNNING_PROGRAM: Final = "raftkv: the program has not exited %g s after SIGTERM stopped its workers, so it is ended"


def _is_main_thread() -> bool:
    main = threading.main_thread()
    # Comparing the native IDs also recognizes a greenlet that runs in the main thread.
    return threading.current_thread() is main or threading.get_native_id() == main.native_id


def _has_handler() -> bool:
    return signal.getsignal(signal.SIGTERM) is _handle


def _restore_default() -> None:
    if _has_handler():
        # `signal.signal` raises `ValueError` outside the main thread.
        with contextlib.suppress(ValueError):
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


class _Watch:
    """Tracks the work that may finish after SIGTERM, and runs the thread that enforces the deadline for that work."""

    def __init__(self) -> None:
        self._pipe = WakeupPipe()
        self._forking = threading.local()
        self._reset()
        host_process.on_fork(before=self._block_signal, in_parent=self._unblock_signal, in_child=self._after_fork)

    def _reset(self) -> None:
        # This lock guards `_pipe`, `_users` and `_has_thread`. It is reentrant because an application's signal handler
        # may take it, although our own handler `_handle` never does.
        self._lock = threading.RLock()
        # The objects that have asked, through `install`, for SIGTERM to be handled.
        self._users: set[object] = set()
        self._has_thread = False
        self.is_armed = False
        # This flag is true once the signal handler `_handle` has run in the main thread.
        self.was_handled = False
        # The time at which the grace period ends. It is None until some thread has noticed SIGTERM.
        self.deadline: float | None = None
        self.work: set[object] = set()
        # The part of `work` that the process waits for even after the grace period.
        self.finite_work: set[object] = set()
        # Whether finite work has returned to its program after SIGTERM, so that the program may exit by itself.
        self.awaits_exit = False
        # The stop function of each piece of work that has not been asked to stop yet.
        self.stops: dict[object, Callable[[], object]] = {}

    def _block_signal(self) -> None:
        # Block SIGTERM during a fork. Until `_after_fork` has run, the child would lose a SIGTERM that is sent to it,
        # and would report that signal to the parent through the inherited wake-up pipe.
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
            # Go on without a handler if it cannot be installed. An interpreter that is finalizing cannot start a
            # thread, and a subinterpreter cannot handle signals.
            with contextlib.suppress(RuntimeError, ValueError):
                if not self._has_thread:
                    # Use `_thread`, because under gevent a `threading.Thread` that ends in a forked child prints a
                    # traceback.
                    _thread.start_new_thread(self._watch, (os.getpid(),))
                    self._has_thread = True
                self._pipe.attach()
                self.is_armed = True
                # Do not install `_handle` again, because that would displace a handler that `faulthandler` has chained
                # in front of it.
                if not _has_handler():
                    signal.signal(signal.SIGTERM, _handle)

    def remove_user(self, user: object) -> None:
        with self._lock:
            self._users.discard(user)
            if self.is_armed and not self._users and self.deadline is None and _is_main_thread():
                _restore_default()
                self._pipe.detach()
                self.is_armed = False

    def stop_work(self) -> None:
        """Start the grace period, and call each stop function that has not been called yet.

        Any thread may call this.
        """
        if self.deadline is None:
            self.deadline = real_time.monotonic() + GRACE_S
        for key in tuple(self.stops):
            if stop := self.stops.pop(key, None):
                # `stop` raises `RuntimeError` if the event loop of its work has been closed.
                with contextlib.suppress(RuntimeError):
                    stop()
        self.die_if_due()

    def die_if_due(self) -> None:
        if self.deadline is None or self.finite_work:
            return
        if not (self.work or self.awaits_exit):
            _die()
        if real_time.monotonic() >= self.deadline:
            _report(UNFINISHED_WORK if self.work else RUNNING_PROGRAM)
            _die()

    def _watch(self, pid: int) -> None:
        # This thread acts on a SIGTERM if the main thread cannot run our handler `_handle`. But the wake-up pipe also
        # reports a SIGTERM that went to another handler, and that handler may have reinstalled `_handle` afterwards. So
        # this thread acts only if both conditions hold:
        # - `_handle` was installed at the poll before the signal and at the poll after it.
        # - One poll later, `_handle` still has not run.
        had_handler = True
        was_handled = False
        unhandled = 0
        while True:
            time.sleep(POLL_S)
            # Under gevent, this thread survives a fork, and must end in the child.
            if os.getpid() != pid:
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
        # The application has installed its own handler, which has called this one as the previous handler. The
        # application's handler decides what happens.
        return
    # Die at once at a second SIGTERM. Also die if this handler was uninstalled when the work ended, but other code has
    # restored it since.
    if _watch.was_handled or not _watch.is_armed:
        _die()
    _watch.was_handled = True
    # Keep the handler in the first process of a container, on which SIGTERM's default action has no effect.
    if os.getpid() != 1:
        # With the default action, a second SIGTERM ends the process even if no Python code can run.
        _restore_default()
    _watch.stop_work()


def _report(text: str) -> None:
    # Log in another thread, because a blocked log handler must not keep the process alive.
    reporter = threading.Thread(target=LOG.error, args=(text, GRACE_S), daemon=True)
    with contextlib.suppress(RuntimeError):
        reporter.start()
        reporter.join(REPORT_WAIT_S)


def _die() -> None:
    _restore_default()
    if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        signal.raise_signal(signal.SIGTERM)
    os._exit(128 + signal.SIGTERM)


def received() -> bool:
    """Return whether SIGTERM has arrived, so that the process will exit as soon as its running work has ended."""
    return _watch.deadline is not None


def install(user: object) -> None:
    """Install the SIGTERM handler on behalf of `user`, unless the signal already has another handler.

    This has an effect only in the main thread, and never on Windows.
    """
    _watch.add_user(user)


def uninstall(user: object) -> None:
    """Undo `install(user)`, and remove the SIGTERM handler if no other user needs it.

    Only the main thread can remove the handler. A handler that stays installed without any work ends the process, as
    the default action would.
    """
    _watch.remove_user(user)


@contextlib.contextmanager
def stopping_with(stop: Callable[[], object], *, is_finite: bool = False) -> Iterator[None]:
    """Make SIGTERM call `stop` during the `with` block, and delay the exit of the process until the block ends.

    The delay is at most `GRACE_S`. If the work `is_finite`, that time begins only at the end of the block, and the
    program continues meanwhile. `stop` may be called in any thread, and must not block.
    """
    key = object()
    # Work that begins after the signal must not move the deadline, or a loop that restarts it would run for ever.
    is_finite = is_finite and not received()
    try:
        _watch.work.add(key)
        if is_finite:
            _watch.finite_work.add(key)
        _watch.stops[key] = stop
        install(key)
        if received():
            _watch.stop_work()
        yield
    except Exception:
        # After SIGTERM, log the exception here, because the process may exit before a caller receives it.
        if received() and not is_finite:
            LOG.exception("raftkv: a task failed while SIGTERM was stopping it")
        raise
    finally:
        _watch.stops.pop(key, None)
        if is_finite and received():
            # The program must be able to flush the results of work that counts as done.
            _watch.deadline = real_time.monotonic() + GRACE_S
            _watch.awaits_exit = True
        _watch.work.discard(key)
        _watch.finite_work.discard(key)
        _watch.die_if_due()
        uninstall(key)
