"""`StepThreads`: the threads in which the blocking `Saga.work` runs its steps."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from raftkv.recipes.blocking.thread_job import ThreadJob
from raftkv.recipes.support.failures import LOG, FailureLog
from raftkv.recipes.support.user_code import NoThread

THREAD_NAME: Final = "raftkv-saga"
# The pause before another attempt to start a thread.
RETRY_DELAY_S: Final = 0.5


class StepThreads:
    """Starts the steps of one call of `Saga.work`. Create this object in the thread that makes that call.

    Python keeps a process running after its main thread has ended, until all threads but daemon threads have ended too.
    A worker in a daemon thread then starts no more steps, and any other worker carries on.
    """

    def __init__(self, title: str, concurrency: int) -> None:
        self._title = title
        self._is_daemon = threading.current_thread().daemon
        self._executor = ThreadPoolExecutor(concurrency, THREAD_NAME)
        self._failures = FailureLog()

    def close(self) -> None:
        """Wait for the executor's threads to end."""
        self._executor.shutdown()

    async def start(self, step: Callable[[], object]) -> asyncio.Future[object] | None:
        """Call `step` in a thread as soon as one can be had, and return its future, or None if the worker must end."""
        while True:
            job = ThreadJob(step)
            try:
                is_started = job.submit_to(self._executor) or self._start_after_main_thread(job)
            except NoThread as error:
                self._failures.add(error, "%s: a step has to wait for a thread", self._title)
                await asyncio.sleep(RETRY_DELAY_S)
            else:
                return asyncio.wrap_future(job.future) if is_started else None

    def _start_after_main_thread(self, job: ThreadJob[object]) -> bool:
        if self._is_daemon:
            if any(not each.daemon for each in threading.enumerate() if each is not threading.main_thread()):
                LOG.warning(
                    "%s: `work` ends, because it runs in a daemon thread and the main thread has ended", self._title
                )
            return False
        is_started = job.start_thread(THREAD_NAME, daemon=False)
        if not is_started:
            LOG.error("%s: `work` ends, because this Python starts no threads after the main thread's end", self._title)
        return is_started
