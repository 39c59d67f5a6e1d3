"""Keeps the threads that use a blocking recipe from calling a user's codec at once.

A codec may keep an object that is not thread-safe. A zstandard compressor, for example, can crash the process.
"""

from __future__ import annotations

import json
import threading
import weakref
from types import ModuleType
from typing import Any, Final

from raftkv import host_process
from raftkv.client import Json
from raftkv.recipes.support.codec import Codec

# The instances of a class share a mutex, because they may also share such an object.
_mutexes: Final[weakref.WeakKeyDictionary[object, threading.RLock]] = weakref.WeakKeyDictionary()
# A thread that held a mutex during a fork does not exist in the child.
host_process.on_fork(in_child=_mutexes.clear)


def serialize_calls(codec: Codec) -> Codec:
    """Return a codec that calls `codec` in one thread at a time, or `codec` itself if it is known to be thread-safe."""
    return codec if codec is json or isinstance(codec, Json) else _SerialCodec(codec)


class _SerialCodec:
    def __init__(self, codec: Codec) -> None:
        self._codec = codec

    def dumps(self, value: Any, /) -> str | bytes:
        with self._mutex():
            return self._codec.dumps(value)

    def loads(self, data: bytes, /) -> Any:
        with self._mutex():
            return self._codec.loads(data)

    def _mutex(self) -> threading.RLock:
        owner = self._codec if isinstance(self._codec, ModuleType | type) else type(self._codec)
        return _mutexes.setdefault(owner, threading.RLock())
