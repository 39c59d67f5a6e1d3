"""Reads keys into the index of live keys (`raftkv.state.index`), after a start and when reads ask for them.

A thread does the reading, because LevelDB may step over a million deleted keys in one call.
"""

from __future__ import annotations

import contextlib

from raftkv.common.unreadable import Unreadable
from raftkv.server.disk.background_job import BackgroundJob
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.tasks import Spawn, to_thread_uncancellable
from raftkv.state.machine import StateMachine


class IndexLoader:
    """Loads keys from the database into a node's in-memory index of live keys, one load at a time."""

    def __init__(self, storage: NodeStorage, spawn: Spawn) -> None:
        self._storage = storage
        self._job = BackgroundJob("index", spawn, exit_fatal=storage.exit_fatal)

    def work(self) -> None:
        """Start loading the keys that the index asks for. Call this often, and right after applying entries."""
        machine = self._storage.machine
        if machine.index.wants_load and not self._job.is_running and not machine.is_applying:
            self._job.start(self._load, machine)

    async def _load(self, machine: StateMachine) -> None:
        try:
            while machine is self._storage.machine and not machine.is_applying and (load := machine.index.begin_load()):
                with contextlib.closing(machine.view()) as view:
                    await to_thread_uncancellable(load.read, view)
                machine.index.finish_load(load)
        except Unreadable:
            machine.index.abandon_load()
