"""Imitates raftkv 0.5.0 and earlier on a real LevelDB: each view held a LevelDB snapshot."""

from __future__ import annotations

from collections.abc import Callable
from ctypes import c_void_p

from raftkv.storage.state_store import StateStore


def take_snapshot(state: StateStore) -> Callable[[], None]:
    """Open a LevelDB snapshot with either binding, and return the function that releases it."""
    database = state._handle
    if hasattr(database, "snapshot"):
        return database.snapshot().close
    from raftkv.storage.leveldb.c_api import _function

    handle, pointer = database._handle, database._handle.pointer
    release = _function("release_snapshot", None, c_void_p, c_void_p)
    snapshot = handle.own(_function("create_snapshot", c_void_p, c_void_p)(pointer), lambda it: release(pointer, it))
    return lambda: handle.release(snapshot)


class StateWithSnapshots(StateStore):
    """A real state store that keeps a LevelDB snapshot open for as long as each view."""

    def view(self):
        view, release = super().view(), take_snapshot(self)
        on_close = view._on_close
        view._on_close = lambda number: (release(), on_close(number))
        return view
