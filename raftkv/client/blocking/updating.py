"""Implements the blocking `Client.update`, which calls the user's function in the caller's thread."""

from __future__ import annotations

import enum
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.client.errors import ConfigError
from raftkv.client.keys import Text
from raftkv.client.results import KeyValue
from raftkv.client.update import Update
from raftkv.common.context_variables import own_variable


class _Stage(enum.Enum):
    WAITING = enum.auto()
    IN_FUNCTION = enum.auto()
    ENDED = enum.auto()


@dataclass(slots=True)
class _Call:
    update: Update
    stage: _Stage = _Stage.WAITING


# The `update` calls inside which the current code is running. A copy of the context may still list a call that has
# ended.
_enclosing_calls: Final[ContextVar[tuple[_Call, ...]]] = own_variable("raftkv updates", default=())


def run_update(loop_thread: LoopThread, update: Update, change: Callable[[KeyValue | None], Text]) -> KeyValue:
    """Run the steps of `update` in the loop thread, call `change` between them, and return the key as written."""
    enclosing = _enclosing_calls.get()
    outer_stages = [outer.stage for outer in enclosing if outer.update.has_key_of(update)]
    if _Stage.IN_FUNCTION in outer_stages:
        raise ConfigError("key", f"{update.key!r} cannot be updated from within the function that is updating it")
    call = _Call(update)
    try:
        _enclosing_calls.set((*enclosing, call))
        # A signal handler may interrupt an update and then update the same key. The handler's update must not wait for
        # the key's mutex, which would deadlock. The interrupted update gets a conflict instead.
        loop_thread.run(update.begin(takes_mutex=_Stage.WAITING not in outer_stages))
        while True:
            call.stage = _Stage.IN_FUNCTION
            value = change(update.current)
            call.stage = _Stage.WAITING
            if (written := loop_thread.run(update.try_write(value))) is not None:
                return written
    except BaseException:
        loop_thread.schedule_release(update.end)
        raise
    finally:
        call.stage = _Stage.ENDED
        _enclosing_calls.set(enclosing)
