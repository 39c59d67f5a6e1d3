"""Keeps the threads that use a blocking recipe from calling a user's codec at once.

A codec may keep an object that is not thread-safe. A zstandard compressor, for example, can crash the process.
"""

from __future__ import annotations

import json
import threading
import weakref
from contextlib import AbstractContextManager, nullcontext
from types import ModuleType
from typing import Final

from raftkv import host_process
from raftkv.client import Json
from raftkv.client.for_recipes import has_green_threads
from raftkv.recipes.support.codec import Codec

# The instances of a class share a mutex, because they may also share such an object.
_mutexes: Final[weakref.WeakKeyDictionary[object, threading.RLock]] = weakref.WeakKeyDictionary()
# A thread that held a mutex during a fork does not exist in the child.
host_process.on_fork(in_child=_mutexes.clear)


def mutex_of(codec: Codec) -> AbstractContextManager[object]:
    """Return the mutex to hold while calling `codec`, or a dummy if none is needed."""
    # Green threads do not preempt each other, and their mutexes can hang a real thread of gevent's pool.
    if codec is json or type(codec) is Json or has_green_threads():
        return nullcontext()
    owner = codec if isinstance(codec, ModuleType | type) else type(codec)
    return _mutexes.setdefault(owner, threading.RLock())
