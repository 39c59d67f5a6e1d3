"""A node that measures the CPU time that it spends on the dashboard. The benchmark `dashboard` starts it.

Under full load, a node's total CPU time varies by much more than 1 %, so comparing two totals shows nothing. This node
times the work directly: server-streaming calls, the socket writes that they schedule, and the samplers' write hooks.
The first argument is a directory. The node keeps its total there, in nanoseconds, in a file named after its pid.
"""

from __future__ import annotations

import asyncio
import mmap
import os
import sys
import time
import types
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any

from raftkv.__main__ import main
from raftkv.rpc import methods
from raftkv.server.samples import keys, leases, locks


class CpuTimer:
    """Adds the CPU time between each `start` and `stop` to a counter in a memory-mapped file."""

    def __init__(self, path: Path) -> None:
        path.write_bytes(bytes(8))
        with path.open("r+b") as file:
            self._total_ns = memoryview(mmap.mmap(file.fileno(), 8)).cast("q")
        self._started_ns = 0

    def start(self) -> None:
        self._started_ns = time.thread_time_ns()

    def stop(self) -> None:
        self._total_ns[0] += time.thread_time_ns() - self._started_ns

    def wrap_function(self, function: Callable[..., None]) -> Callable[..., None]:
        def timed(*arguments: Any) -> None:
            self.start()
            function(*arguments)
            self.stop()

        return timed

    def wrap_coroutine(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Time each step of the coroutine, and the callbacks that the step schedules."""

        @types.coroutine
        def timed(*arguments: Any) -> Generator[Any, None, None]:
            coroutine, loop, error = function(*arguments), asyncio.get_running_loop(), None
            while True:
                loop.call_soon(self.start)
                self.start()
                try:
                    future = coroutine.throw(error) if error else coroutine.send(None)
                except StopIteration:
                    return
                finally:
                    self.stop()
                    loop.call_soon(self.stop)
                try:
                    error = yield future
                except asyncio.CancelledError as cancellation:
                    error = cancellation

        return timed


if __name__ == "__main__":
    timer = CpuTimer(Path(sys.argv.pop(1), str(os.getpid())))
    methods._send_all = timer.wrap_coroutine(methods._send_all)
    for sampler in (keys.KeySampler, leases.LeaseSampler, locks.LockSampler):
        sampler.observe = timer.wrap_function(sampler.observe)
    main()
