"""`Block`, the base class of the blocking context managers. It cleans up if a `with` block ends abnormally."""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable, Coroutine
from typing import Any

from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.client.blocking.twins import Wrapper


class Block(Wrapper):
    """The base class of the blocking leases, locks and watches, which releases them even if `__exit__` does not run.

    An object that is garbage collected between `__enter__` and `__exit__` is released, with a warning. That also covers
    a signal handler that raises an exception just before the first statement of `__exit__`.
    """

    _loop_thread: LoopThread
    _finalizer: weakref.finalize[..., Block] | None = None

    def _release_if_dropped(self, twin: object, abandon: Callable[[], object], is_open: Callable[[], object]) -> None:
        """Arrange for a release in case this object is garbage collected before `__exit__`.

        Call this first in `__enter__`. No argument may refer to `self`, which could then never be collected.

        Args:
            twin: the wrapped asyncio object, which the warning names.
            abandon: starts the release, in the loop thread.
            is_open: returns whether there is still something to release.
        """
        if self._finalizer is None or not self._finalizer.alive:
            self._finalizer = weakref.finalize(self, _on_dropped, self._loop_thread, twin, abandon, is_open)
            self._finalizer.atexit = False

    def _begin_exit(self, abandon: Callable[[], object]) -> bool:
        """Cancel the release on garbage collection, and return whether the caller must release the object itself.

        Call this first in `__exit__`.
        """
        if self._finalizer is not None:
            self._finalizer.detach()
        # In the loop thread, `__exit__` runs when the garbage collector closes a generator that is inside the block.
        # Waiting here would deadlock, so only schedule the release.
        if self._loop_thread.is_current:
            self._loop_thread.schedule_release(abandon)
            return False
        # A forked child must not release the locks and leases of its parent.
        return not self._loop_thread.is_inherited

    def _exit(self, leave: Callable[[], Coroutine[Any, Any, object]], abandon: Callable[[], object]) -> None:
        """Implement `__exit__` by running `leave()` in the loop thread.

        If a signal handler interrupts the wait for `leave()`, `abandon` finishes the release in the background.
        """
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
    # Use RuntimeWarning, because Python hides a ResourceWarning by default.
    if name:
        text = f"raftkv: {name} is released, because it was dropped after `__enter__`; keep a reference to it"
        warnings.warn(text, RuntimeWarning, stacklevel=3)
