"""`ThreadJob` gets a function into a thread, although the process may lack threads or may be exiting."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final, Generic, TypeVar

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

    def submit_to(self, executor: ThreadPoolExecutor) -> bool:
        """Run the job in `executor`. Return False instead if that is closed, as all are once the main thread has ended.

        Raises:
            NoThread: the process cannot start another thread now. This job will never run.
        """
        return self._hand_over(lambda: executor.submit(self.run))

    def start_thread(self, name: str, *, daemon: bool) -> bool:
        """Run the job in a new thread. Return False instead if Python starts no more threads in this process.

        For example, Python starts none once the interpreter is finalizing.

        Raises:
            NoThread: the process cannot start another thread now. This job will never run.
        """
        return self._hand_over(threading.Thread(target=self.run, name=name, daemon=daemon).start)

    def _hand_over(self, start: Callable[[], object]) -> bool:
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
