"""`Block`: what the blocking context managers do if their `with` block does not end in the ordinary way."""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable, Coroutine
from typing import Any

from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.client.blocking.twins import Wrapper


class Block(Wrapper):
    """A base class. An object that is dropped between `__enter__` and `__exit__` is released, with a warning.

    That also covers a signal handler that raises just before the first statement of `__exit__`.
    """

    _loop_thread: LoopThread
    _finalizer: weakref.finalize[..., Block] | None = None

    def _release_if_dropped(self, twin: object, abandon: Callable[[], object], is_open: Callable[[], object]) -> None:
        """Call this first in `__enter__`. No argument may refer to `self`.

        Args:
            twin: what the warning names.
            abandon: starts the release, in the loop thread.
            is_open: whether there is still something to release.
        """
        if self._finalizer is None or not self._finalizer.alive:
            self._finalizer = weakref.finalize(self, _on_dropped, self._loop_thread, twin, abandon, is_open)
            self._finalizer.atexit = False

    def _begin_exit(self, abandon: Callable[[], object]) -> bool:
        """Call this first in `__exit__`. Return whether the caller is to release the object."""
        if self._finalizer is not None:
            self._finalizer.detach()
        if self._loop_thread.is_current:  # the garbage collector is closing a generator, and must not wait here
            self._loop_thread.schedule_release(abandon)
            return False
        return not self._loop_thread.is_inherited  # a forked child releases nothing of its parent's

    def _exit(self, leave: Callable[[], Coroutine[Any, Any, object]], abandon: Callable[[], object]) -> None:
        """Implement `__exit__`. If the wait for `leave` is interrupted, `abandon` finishes in the background."""
        try:
            if self._begin_exit(abandon):
                self._loop_thread.run(leave())
        except BaseException as failure:
            self._loop_thread.schedule_release(abandon, failure)
            raise


def _on_dropped(
    loop_thread: LoopThread, twin: object, abandon: Callable[[], object], is_open: Callable[[], object]
) -> None:
    name = repr(twin) if loop_thread.is_open and is_open() else ""
    loop_thread.schedule_release(abandon)
    if name:  # not a ResourceWarning, which Python hides by default
        text = f"raftkv: {name} is released, because it was dropped after `__enter__`; keep a reference to it"
        warnings.warn(text, RuntimeWarning, stacklevel=3)
