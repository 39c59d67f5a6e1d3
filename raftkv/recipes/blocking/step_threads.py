"""`StepThreads`: the threads in which the blocking `Saga.work` runs its steps."""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from raftkv.recipes.blocking.thread_job import ThreadJob
from raftkv.recipes.support.failures import LOG, REPEAT_AFTER_S
from raftkv.recipes.support.user_code import NoThread

THREAD_NAME: Final = "raftkv-saga"
# The pause before another attempt to start a thread.
RETRY_DELAY_S: Final = 0.5
# After this many failed attempts while no other step runs either, the worker gives up its sagas.
ATTEMPTS_MAX: Final = 6
DAEMON_LOG_FORMAT: Final = "%s: `work` ends, because it runs in a daemon thread and the main thread has ended"


class StepThreads:
    """Starts the steps of one call of `Saga.work`. Create this object in the thread that makes that call.

    Python keeps a process running after its main thread has ended, until all threads but daemon threads have ended too.
    A worker in a daemon thread then starts no more steps, and any other worker carries on.

    Attributes:
        is_starved: whether `start` has given up for lack of threads since the last `probe`.
    """

    def __init__(self, title: str) -> None:
        self._title = title
        self._is_daemon = threading.current_thread().daemon
        # Each thread has its own executor. A shared executor would keep a step queued after it has failed to start a
        # thread for it.
        self._executors: list[ThreadPoolExecutor] = []
        self._idle: list[ThreadPoolExecutor] = []
        self._running: set[asyncio.Future[object]] = set()
        self._logged_at = -math.inf
        self.is_starved = False

    def close(self) -> None:
        """Wait for the executors' threads to end."""
        for executor in self._executors:
            executor.shutdown()

    async def start(self, step: Callable[[], object]) -> asyncio.Future[object] | None:
        """Call `step` in a thread, and return its future. Return None if the worker must give up its sagas instead."""
        attempts = 0
        while attempts < ATTEMPTS_MAX:
            try:
                return self._try_to_start(ThreadJob(step))
            except NoThread as error:
                if time.monotonic() > self._logged_at + REPEAT_AFTER_S:
                    self._logged_at = time.monotonic()
                    LOG.error("%s: a step has to wait for a thread: %s", self._title, error)
            if self._running:
                # Keep waiting, because these steps will free their threads. A saga that is often given up gets stuck.
                await asyncio.wait(self._running, timeout=RETRY_DELAY_S, return_when=asyncio.FIRST_COMPLETED)
            else:
                attempts += 1
                await asyncio.sleep(RETRY_DELAY_S)
        self.is_starved = True
        return None

    async def probe(self) -> bool:
        """Wait for a thread as `start` does, and return whether one can be had."""
        self.is_starved = False
        return await self.start(lambda: None) is not None

    def _try_to_start(self, job: ThreadJob[object]) -> asyncio.Future[object] | None:
        if not (self._submit(job) or self._start_after_main_thread(job)):
            return None
        future = asyncio.wrap_future(job.future)
        self._running.add(future)
        future.add_done_callback(self._running.remove)
        return future

    def _submit(self, job: ThreadJob[object]) -> bool:
        executor = self._idle.pop() if self._idle else ThreadPoolExecutor(1, THREAD_NAME)
        if not job.submit_to(executor):
            return False
        if executor not in self._executors:
            self._executors.append(executor)
        # This callback runs before the event loop learns that the step has ended, so the next step reuses the thread.
        job.future.add_done_callback(lambda _: self._idle.append(executor))
        return True

    def _start_after_main_thread(self, job: ThreadJob[object]) -> bool:
        if self._is_daemon:
            # An ordinary exit needs no message, but a process that another thread keeps running does.
            if any(not each.daemon for each in threading.enumerate() if each is not threading.main_thread()):
                LOG.warning(DAEMON_LOG_FORMAT, self._title)
            return False
        is_started = job.start_thread(THREAD_NAME, daemon=False)
        if not is_started:
            LOG.error("%s: `work` ends, because this Python starts no threads after the main thread's end", self._title)
        return is_started
