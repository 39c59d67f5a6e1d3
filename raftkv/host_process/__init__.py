"""All that the SDK, the recipes and the adapters do to the process in which they run.

No other module of theirs may handle a signal, hook into a fork or the exit, or change the environment. The manual lists
the effects in `docs/internals/host-process.md`. Forks, the exit and the environment are here, signals in `sigterm`,
`wakeup` and `ctrl_c`.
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
    """Call `owner._after_fork` in each forked child, so that it drops its parent's state. Keeps no reference."""
    _forkables.add(owner)


def on_fork(
    *,
    before: Callable[[], object] = lambda: None,
    in_parent: Callable[[], object] = lambda: None,
    in_child: Callable[[], object],
) -> None:
    """Call these functions at each fork, for as long as the process lives."""
    if hasattr(os, "register_at_fork"):  # Windows has no fork
        os.register_at_fork(before=before, after_in_parent=in_parent, after_in_child=in_child)


def _notify_forkables() -> None:
    for owner in tuple(_forkables):
        owner._after_fork()


on_fork(in_child=_notify_forkables)


def at_exit(callback: Callable[[], object]) -> Callable[[], None]:
    """Call `callback` at a normal exit, before those that were registered earlier. Return a function to undo that."""
    atexit.register(callback)
    return lambda: atexit.unregister(callback)


def silence_daemon_threads(is_expected: Callable[[BaseException], bool]) -> None:
    """From now on, print nothing if an expected error ends a daemon thread. Call this only at the exit.

    To raise SystemExit in the thread would bypass its `except` clauses, and a later exit handler may be waiting for it.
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
