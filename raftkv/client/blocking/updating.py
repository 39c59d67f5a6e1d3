"""The blocking `update`, which calls the user's function in the caller's thread."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.client.errors import ConfigError
from raftkv.client.keys import Text
from raftkv.client.results import KeyValue
from raftkv.client.update import Update
from raftkv.common.context_variables import own_variable

# The updates whose functions enclose the running code.
_enclosing_updates: Final[ContextVar[tuple[Update, ...]]] = own_variable("raftkv updates", default=())


def run_update(loop_thread: LoopThread, update: Update, change: Callable[[KeyValue | None], Text]) -> KeyValue:
    """Run the steps of `update` in the loop thread, call `change` between them, and return the key as written."""
    enclosing = _enclosing_updates.get()
    if any(outer.is_in_way_of(update) for outer in enclosing):
        raise ConfigError("key", f"{update.key!r} cannot be updated from within the function that is updating it")
    try:
        _enclosing_updates.set((*enclosing, update))
        loop_thread.run(update.begin())
        while (written := loop_thread.run(update.try_write(change(update.current)))) is None:
            pass
    except BaseException:
        loop_thread.schedule_release(update.end)
        raise
    finally:
        _enclosing_updates.set(enclosing)
    return written
