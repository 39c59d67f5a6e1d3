"""`WorkerPool` runs a user's functions in threads, so that they cannot stall the event loop that all clients share."""

from __future__ import annotations

import asyncio
import contextvars
import threading
import weakref
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, Final, TypeVar

from raftkv.client.for_recipes import LoopThread
from raftkv.common.shield import shield
from raftkv.recipes.blocking.thread_job import ThreadJob
from raftkv.recipes.support.failures import FailureLog
from raftkv.recipes.support.sync_async_checks import call_synchronous
from raftkv.recipes.support.user_code import NoThread

T = TypeVar("T")
_this_thread: Final = threading.local()


def _call_without_exit(recipe: str, function: Callable[..., T], *args: object) -> T:
    try:
        return call_synchronous(function, *args)
    except (SystemExit, KeyboardInterrupt, StopIteration) as error:
        # Wrap these exceptions. SystemExit and KeyboardInterrupt would stop the event loop, and an asyncio future
        # cannot hold StopIteration.
        raise RuntimeError(f"{function!r} raised {error!r} in a thread of the {recipe}") from error


class WorkerPool:
    """Runs up to `slots` functions at once, each in a thread. `recipe` names the pool's owner in messages."""

    def __init__(self, recipe: str, slots: int) -> None:
        self._recipe = recipe
        self._slots = asyncio.Semaphore(slots)
        self._failures = FailureLog()
        # The threads hold only a weak reference to the pool. Otherwise an unused pool would never be garbage collected,
        # and its threads would never end.
        note_pool = partial(setattr, _this_thread, "pool", weakref.ref(self))
        # Allow more threads than slots, because a function that waits in `without_slot` frees its slot but keeps its
        # thread.
        self._executor = ThreadPoolExecutor(slots**2, f"raftkv-{recipe}", note_pool)

    @staticmethod
    def current() -> WorkerPool | None:
        """Return the pool to which the calling thread belongs, if any."""
        reference: weakref.ref[WorkerPool] | None = getattr(_this_thread, "pool", None)
        return None if reference is None else reference()

    def close(self) -> None:
        """Let the threads end once their functions have returned."""
        self._executor.shutdown(wait=False)

    async def run(self, function: Callable[..., T], *args: object) -> T:
        """Call `function` in a thread, and return its result. Raise NoThread if no thread can be started."""
        context = contextvars.copy_context()
        await self._slots.acquire()
        call = partial(context.run, _call_without_exit, self._recipe, function, *args)
        try:
            future = asyncio.wrap_future(self._submit(call))
        except NoThread:
            self._slots.release()
            raise
        future.add_done_callback(self._release)
        try:
            # If the caller is cancelled, the function keeps running in its thread. Shield the future, so that the slot
            # is freed only when the function has ended.
            return await shield(future)
        except asyncio.CancelledError:
            future.add_done_callback(partial(self._log_late_error, function))
            raise

    def _log_late_error(self, function: object, future: asyncio.Future[Any]) -> None:
        if not future.cancelled() and (error := future.exception()) is not None:
            self._failures.add(error, "raftkv %s: %r failed after its caller had left", self._recipe, function)

    def _submit(self, function: Callable[[], T]) -> Future[T]:
        job = ThreadJob(function)
        # While the interpreter exits, Python starts no more threads, but a cache must still store its buffered writes.
        # The thread that is closing the clients then runs the job.
        if LoopThread.run_at_exit(job.run):
            return job.future
        # Other threads and `atexit` functions may still use this pool after the main thread has ended.
        if not (job.submit_to(self._executor) or job.start_thread(f"raftkv-{self._recipe}", daemon=True)):
            job.run()
        return job.future

    def _release(self, future: asyncio.Future[Any]) -> None:
        self._slots.release()
        if not future.cancelled():
            # Retrieve the exception. If the caller was cancelled, nobody else does, and asyncio would log it.
            future.exception()

    async def without_slot(self, waiting: Coroutine[Any, Any, T]) -> T:
        """Await `waiting` on behalf of a function that runs in this pool, and free that function's slot meanwhile.

        `waiting` may itself need a slot, and would otherwise deadlock if all slots are taken.
        """
        self._slots.release()
        try:
            return await waiting
        finally:
            await self._slots.acquire()
