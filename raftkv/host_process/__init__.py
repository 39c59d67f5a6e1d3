"""The process-wide effects of the SDK, the recipes and the adapters on the application in which they run.

Outside this package, their code must not handle a signal, register a fork or exit hook, or change the environment.
`docs/internals/host-process.md` lists the effects. This module covers forks, the exit and the environment. The modules
`sigterm`, `wakeup` and `ctrl_c` cover signals.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Final, Protocol


class _Forkable(Protocol):
    def _after_fork(self) -> None: ...


_forkables: Final[weakref.WeakSet[_Forkable]] = weakref.WeakSet()


def register_for_fork(owner: _Forkable) -> None:
    """Arrange for `owner._after_fork` to run in each forked child, so that `owner` can drop the parent's state.

    The registration does not keep `owner` alive.
    """
    _forkables.add(owner)


def on_fork(
    *,
    before: Callable[[], object] = lambda: None,
    in_parent: Callable[[], object] = lambda: None,
    in_child: Callable[[], object],
) -> None:
    """Register functions to run before each fork, and after it in the parent and the child. They cannot be removed."""
    if hasattr(os, "register_at_fork"):  # Windows has no fork
        os.register_at_fork(before=before, after_in_parent=in_parent, after_in_child=in_child)


def _notify_forkables() -> None:
    for owner in tuple(_forkables):
        owner._after_fork()


on_fork(in_child=_notify_forkables)


def at_exit(callback: Callable[[], object]) -> Callable[[], None]:
    """Register `callback` to run at a normal exit, and return a function that unregisters it.

    `callback` runs before the exit handlers that were registered earlier.
    """
    atexit.register(callback)
    return lambda: atexit.unregister(callback)


def silence_daemon_threads(is_expected: Callable[[BaseException], bool]) -> None:
    """From now on, print no traceback if a daemon thread dies of an exception that `is_expected` accepts.

    Call this only while the process is exiting. Raising `SystemExit` in the thread would be silent too, but it would
    bypass the thread's `except` clauses, and a later exit handler may be waiting for the thread.
    """
    previous_hook = threading.excepthook

    def hook(failure: threading.ExceptHookArgs) -> None:
        if not (failure.thread and failure.thread.daemon and failure.exc_value and is_expected(failure.exc_value)):
            previous_hook(failure)

    threading.excepthook = hook


@contextlib.contextmanager
def default_variable(name: str, value: str) -> Iterator[None]:
    """Set an environment variable during the block, unless the user has set it."""
    if name in os.environ:
        yield
        return
    os.environ[name] = value
    try:
        yield
    finally:
        os.environ.pop(name, None)
