"""Mutexes that keep the threads of a blocking recipe from calling a user's codec concurrently.

A codec may use an object that is not thread-safe. For example, concurrent calls of a zstandard compressor can crash the
process.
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

# One mutex for each codec class or module. The instances of a class share the mutex, because they may also share an
# object that is not thread-safe.
_mutexes: Final[weakref.WeakKeyDictionary[object, threading.RLock]] = weakref.WeakKeyDictionary()
# Discard the mutexes in a forked child. A thread that held a mutex during the fork does not exist in the child, and
# would never release it.
host_process.on_fork(in_child=_mutexes.clear)


def mutex_of(codec: Codec) -> AbstractContextManager[object]:
    """Return the mutex to hold while calling `codec`, or a dummy if none is needed."""
    # Green threads need no mutex, because they do not preempt each other. A monkey-patched mutex could even hang a real
    # thread of gevent's thread pool.
    if codec is json or type(codec) is Json or has_green_threads():
        return nullcontext()
    owner = codec if isinstance(codec, ModuleType | type) else type(codec)
    return _mutexes.setdefault(owner, threading.RLock())
