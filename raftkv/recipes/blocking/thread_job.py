"""`ThreadJob` and `Threads` get a function into a thread, although the process may lack threads or may be exiting."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, Final, Generic, TypeVar

from raftkv.recipes.support.user_code import NoThread

T = TypeVar("T")


class ThreadJob(Generic[T]):
    """One call of a function. `future` gets its outcome."""

    def __init__(self, function: Callable[[], T]) -> None:
        self._function = function
        self.future: Final[Future[T]] = Future()

    def run(self) -> None:
        """Call the function in the current thread, unless `future` was cancelled."""
        if self.future.set_running_or_notify_cancel():
            try:
                self.future.set_result(self._function())
            except BaseException as error:  # noqa: BLE001 - the future gets it
                self.future.set_exception(error)

    def start_thread(self, name: str, *, daemon: bool) -> bool:
        """Run the job in a new thread. Return False instead if Python starts no more threads in this process.

        Python 3.12 starts none in an `atexit` function. Before 3.12.3, it starts none once the main thread has ended.

        Raises:
            NoThread: the process cannot start another thread now. This job will never run.
        """
        return self.hand_over(threading.Thread(target=self.run, name=name, daemon=daemon).start)

    def hand_over(self, start: Callable[[], object]) -> bool:
        """Call `start`, which gets `run` called in some thread. Return and raise as `start_thread` does."""
        try:
            start()
        except RuntimeError as error:
            # Python says "interpreter shutdown". An executor whose threads have seen that says only "shutdown".
            if "shutdown" in str(error):
                return False
            # An executor queues a job before it starts a thread, so one of its other threads may have taken the job, or
            # may take it later.
            if self.future.cancel():
                raise NoThread(str(error)) from error
        return True


class Threads:
    """A pool of up to `count_max` reused threads, which survives a failure to start one."""

    def __init__(self, count_max: int, name: str, initializer: Callable[[], object] | None = None) -> None:
        self._new_executor = partial(ThreadPoolExecutor, count_max, name, initializer)
        self._executor = self._new_executor()

    def submit(self, job: ThreadJob[Any]) -> bool:
        """Run `job` in the pool. Return False instead if the pool is closed, as all are once the main thread has ended.

        Raises:
            NoThread: the process cannot start another thread now. The job will never run.
        """
        try:
            return job.hand_over(lambda: self._executor.submit(job.run))
        except NoThread:
            # The cancelled job stays in the executor's queue. Python 3.11 would count an idle thread for each such job,
            # and then start too few threads for good.
            self._executor.shutdown(wait=False)
            self._executor = self._new_executor()
            raise

    def close(self, *, wait: bool) -> None:
        """Let the threads end once their jobs have returned."""
        self._executor.shutdown(wait=wait)
