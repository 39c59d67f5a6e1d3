"""Lets running work end and resign before SIGTERM ends the process, if the application does not handle the signal.

The process still dies of SIGTERM: when the last work has ended, after `GRACE_S`, or at the second signal. None of this
needs the main thread, which may be waiting in C code.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

from raftkv import host_process

if TYPE_CHECKING:
    from raftkv.host_process.trap import Trap

LOG: Final = logging.getLogger("raftkv")
GRACE_S: Final = 20.0  # for work that checks nothing; below the 30 s after which Kubernetes kills
POLL_S: Final = 0.05
_MACHINES: Final = ("x86_64", "i686", "aarch64", "arm", "ppc", "riscv")


@functools.cache
def _trap() -> Trap | None:
    """Return None where the layout of `struct sigaction` is not known. SIGTERM then ends the process at once."""
    if sys.platform not in ("linux", "darwin") or not os.uname().machine.startswith(_MACHINES):
        return None
    try:
        from raftkv.host_process.trap import Trap

        return Trap()
    except (ImportError, OSError, AttributeError):  # Python was built without ctypes, or is linked statically
        return None


def _is_main_thread() -> bool:
    main = threading.main_thread()
    return threading.current_thread() is main or threading.get_native_id() == main.native_id  # or a greenlet in it


class _Watch:
    """The work that SIGTERM waits for, and a thread that looks for the signal while there is any."""

    def __init__(self) -> None:
        self._reset()
        # Without the poll, the child would take a signal that its parent has not noticed yet for its own.
        host_process.on_fork(before=self.poll, in_child=self._after_fork)

    def _reset(self) -> None:
        self.lock = threading.RLock()  # a signal handler of the application may start work
        self.stops: dict[object, Callable[[], object]] = {}
        self.users: set[object] = set()  # those that want the signal to be caught
        self.deadline: float | None = None  # set once the signal has come
        self._has_thread = False

    def _after_fork(self) -> None:
        was_in_use = self._has_thread
        self._reset()
        if was_in_use and (trap := _trap()) and trap.update(armed=False):
            _die()

    def add_user(self, user: object) -> None:
        with self.lock:
            if not _is_main_thread() or _trap() is None:
                return
            if not self._has_thread:
                try:
                    threading.Thread(target=self._watch, name="raftkv-sigterm", daemon=True).start()
                except RuntimeError:  # Python 3.12 starts no thread in an `atexit` function
                    return
                self._has_thread = True
            self.users.add(user)
            self.poll()

    def poll(self) -> None:
        """Arm the trap if it has users, and act on a signal that it has caught."""
        with self.lock:
            if not self._has_thread or (trap := _trap()) is None:
                return
            if self.deadline is None and trap.update(armed=bool(self.users)):
                self.deadline = time.monotonic() + GRACE_S
                if trap.owns_alarm:
                    signal.alarm(math.ceil(GRACE_S) + 2)  # in case C code keeps the GIL from now on
                for stop in tuple(self.stops.values()):
                    with contextlib.suppress(RuntimeError):  # its event loop has been closed
                        stop()
            if self.deadline is not None and (not self.stops or time.monotonic() >= self.deadline):
                _die()

    def _watch(self) -> None:
        while True:
            time.sleep(POLL_S)
            with self.lock:
                self.poll()
                if not self.users and self.deadline is None:
                    self._has_thread = False
                    return


_watch: Final = _Watch()


def received() -> bool:
    """Return whether the process will die as soon as its work has ended."""
    _watch.poll()
    return _watch.deadline is not None


def install(user: object) -> None:
    """Catch SIGTERM while nothing else handles it. Only a call in the main thread has an effect."""
    _watch.add_user(user)


def uninstall(user: object) -> None:
    """Undo `install`."""
    with _watch.lock:
        _watch.users.discard(user)
        _watch.poll()


@contextlib.contextmanager
def stopping_with(stop: Callable[[], object]) -> Iterator[None]:
    """During the block, SIGTERM calls `stop` in any thread, and waits for the block to end. `stop` must not block."""
    key = object()
    try:
        with _watch.lock:
            _watch.stops[key] = stop
            if _watch.deadline is not None:
                stop()
            install(key)
        yield
    except Exception:
        if received():  # the process may die before a caller receives it
            LOG.exception("raftkv: a task failed while SIGTERM was stopping it")
        raise
    finally:
        _watch.stops.pop(key, None)
        uninstall(key)


def _die() -> None:
    signal.raise_signal(signal.SIGTERM)
    os._exit(128 + signal.SIGTERM)  # the first process of a container survives the signal
