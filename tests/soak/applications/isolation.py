"""Makes a run independent of the real machine and of earlier runs, beyond what every virtual cluster does."""

from __future__ import annotations

import contextlib
import gc
import os
import random
import time
import warnings
import weakref
from collections.abc import Iterator
from datetime import datetime, tzinfo
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.client.coordination import watch
from raftkv.recipes.caches import base_cache
from raftkv.recipes.coordination import job_recorder, queue_records, scheduled_task
from raftkv.recipes.support import shared_leases


class _Datetime(datetime):
    """A `datetime` whose `now` follows `time.time`, which is virtual."""

    @classmethod
    def now(cls, tz: tzinfo | None = None) -> Any:
        return datetime.fromtimestamp(time.time(), tz)


@contextlib.contextmanager
def isolated() -> Iterator[pytest.MonkeyPatch]:
    """Isolate the recipes during the block, which must be inside the `with` block of a virtual cluster."""
    with pytest.MonkeyPatch.context() as patch, contextlib.ExitStack() as stack:
        # The cluster has made `random._urandom` and `time.monotonic` virtual, but the recipes have other ways to both.
        patch.setattr(os, "urandom", random._urandom)
        patch.setattr(base_cache, "monotonic", time.monotonic)
        for module in (job_recorder, queue_records, scheduled_task):
            patch.setattr(module, "datetime", _Datetime)

        # The garbage collector would run finalizers at times that depend on the earlier runs.
        if gc.isenabled():
            gc.disable()
            stack.callback(gc.enable)

        # These global tables refer to event loops, through which they would keep every run in memory.
        def finalize(*arguments: Any) -> weakref.finalize[Any, Any]:
            finalizer = weakref.finalize(*arguments)
            stack.callback(finalizer.detach)
            return finalizer

        patch.setattr(watch, "weakref", SimpleNamespace(finalize=finalize))
        for table in ("_worker_leases", "_retention_leases"):
            patch.setattr(shared_leases, table, weakref.WeakKeyDictionary())

        # Killing a process unwinds its tasks, which then warn of things that a dead process would never report.
        stack.enter_context(warnings.catch_warnings())
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        stack.callback(gc.collect)
        yield patch
