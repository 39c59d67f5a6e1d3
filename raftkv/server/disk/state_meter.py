"""Measures how large a node's state is: the size that counts against the quota, and the size of its files."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Final

from raftkv.common.unreadable import Unreadable
from raftkv.server.disk.background_job import BackgroundJob
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.load.limits import stored_results_max
from raftkv.server.settings.config import NodeConfig
from raftkv.server.tasks import Spawn
from raftkv.state.layout.size import count_steps
from raftkv.state.machine import StateMachine

REMEASURE_SHARE: Final = 0.001
"""The state's files are measured again once this fraction of their size has been written."""
COUNT_PAUSE_S: Final = 0.002
"""The thread that counts the state's bytes pauses this long between steps, to let the event loop run."""


class StateMeter:
    """Measures the logical size of one node's state, and the size of its files. Use it only on the event loop.

    Attributes:
        measured_bytes: the size of the state's files when they were last measured.
        disk_bytes: their size at the last `update_disk_bytes`, without the tables that are kept only for readers.
    """

    def __init__(self, config: NodeConfig, storage: NodeStorage, spawn: Spawn, executor: Executor) -> None:
        self._quota_bytes = config.quota_backend_bytes
        self._storage = storage
        self._executor = executor
        self._count_job = BackgroundJob("count-state", spawn, exit_fatal=storage.exit_fatal)
        # The state machine whose bytes this meter has last begun to count. Installing a snapshot replaces
        # `storage.machine`.
        self._counted_machine: StateMachine | None = None
        self._closing = threading.Event()
        self._bytes_until_remeasure = 0.0
        self.measured_bytes = 0
        self.disk_bytes = storage.state.size_bytes()

    def used_bytes(self) -> int:
        """Return the size of the state without dead space. If that size is unknown, return the size on disk."""
        machine = self._storage.machine
        return (machine.size.bytes if machine.size.known else self.disk_bytes) + self._overhead_bytes()

    def file_bytes(self) -> int:
        """Return the size of the state's files, as of at most a second ago.

        The value is cached, because measuring takes a system call for each table, and every client that connects asks
        for the status.
        """
        return self.measured_bytes if self._bytes_until_remeasure > 0 else self._measure_files()

    def update_disk_bytes(self, replaced_bytes: int) -> None:
        """Set `disk_bytes` to the size of the state's files, minus the `replaced_bytes` kept only for readers."""
        self.disk_bytes = self._measure_files() - replaced_bytes

    def on_written(self, byte_count: int) -> None:
        """Record that entries with a total size of `byte_count` were applied."""
        self._bytes_until_remeasure -= byte_count

    def on_defragmented(self) -> None:
        """Make the next `file_bytes` measure the files again."""
        self._bytes_until_remeasure = 0

    def count_if_unknown(self) -> None:
        """Start counting the state's bytes in a thread, if the state does not know its size.

        A state normally records its own size, but older raftkv versions did not maintain that record.
        """
        machine = self._storage.machine
        if not machine.size.known and self._counted_machine is not machine:
            self._counted_machine = machine
            self._start_counting(machine)

    def stop_counting(self) -> None:
        """Make the thread that counts the state's bytes stop after its current step, because the node is closing."""
        self._closing.set()

    def _measure_files(self) -> int:
        self.measured_bytes = self._storage.state.size_bytes()
        self._bytes_until_remeasure = self.measured_bytes * REMEASURE_SHARE
        return self.measured_bytes

    def _overhead_bytes(self) -> int:
        """Return the bytes that sessions, their stored results and leases add to the size of the keys."""
        machine = self._storage.machine
        # The stored results count only up to their limit, so that an excess does not raise the NOSPACE alarm. The
        # leader soon ends the sessions that cause the excess.
        return machine.bookkeeping_bytes + min(machine.stored_result_bytes, stored_results_max(self._quota_bytes))

    def _start_counting(self, machine: StateMachine) -> None:
        view = machine.view()
        # `set_counted_size` stores the result, plus any growth of the state since `view` was taken.
        set_counted_size = machine.size.begin_count()

        def count() -> int | None:
            """Return the size, or None if the node closes or a snapshot replaces the state meanwhile."""
            try:
                # The generator yields between steps, and returns the size.
                steps = count_steps(view)
                while not self._closing.is_set() and self._storage.machine is machine:
                    try:
                        next(steps)
                    except StopIteration as stop:
                        size: int = stop.value
                        return size
                    self._closing.wait(COUNT_PAUSE_S)
                return None
            finally:
                view.close()

        self._count_job.start(self._count_in_thread, count, set_counted_size)

    async def _count_in_thread(self, count: Callable[[], int | None], set_counted_size: Callable[[int], None]) -> None:
        try:
            size = await asyncio.wrap_future(self._executor.submit(count))
        except Unreadable:
            # The size of a damaged state stays unknown.
            return
        if size is not None:
            set_counted_size(size)
