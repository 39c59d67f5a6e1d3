"""A member that reaches its peers by the real transport, with its pings, and whose disk can be slow or full."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from typing import Any

from raftkv.replica.effects import Persist
from raftkv.server.disk.node_storage import JoinInfo
from raftkv.server.environment import Environment
from raftkv.server.process.tls import NodeTls
from tests.support.virtual.cluster import LogWriter, Member
from tests.support.virtual.disk import Storage

DISK_MIB = 1 << 20


class SickMember(Member):
    free_mib = DISK_MIB
    sync_s = 0.0
    """How long a write to the log takes. A change also applies to the write that is under way."""

    def open_storage(self, join_info: JoinInfo | None) -> Storage:
        storage = super().open_storage(join_info)
        storage.disk_space = lambda: (self.free_mib << 20, DISK_MIB << 20)
        return storage

    def environment(self) -> Environment:
        tls = NodeTls(self.config)
        return replace(
            super().environment(),
            dial_peer=tls.dial_peer,
            dial_client_port=tls.dial_client_port,
            log_writer=partial(SlowLogWriter, self),
        )


class SlowLogWriter(LogWriter):
    """The jobs that arrive during one sync wait for the next."""

    def __init__(self, member: SickMember, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._member = member
        self._waiting: list[Any] = []
        self._began_at: float | None = None

    def can_write_now(self, persist: Persist) -> bool:
        return not self._member.sync_s and super().can_write_now(persist)

    def _enqueue(self, job: Any) -> None:
        self._unfinished_jobs += 1
        self._waiting.append(job)
        if len(self._waiting) == 1:
            self._loop.spawn(self._work())

    async def _work(self) -> None:
        while count := len(self._waiting):
            began_at = self._began_at = self.busy_since = self._clock()
            while (left_s := began_at + self._member.sync_s - self._clock()) > 0:  # noqa: ASYNC110 - in virtual time
                await asyncio.sleep(min(left_s, 0.05))
            self._finish(count)

    def _finish(self, count: int) -> None:
        for job in self._waiting[:count]:
            self._jobs.put(job)
        del self._waiting[:count]
        super().close()
        self._began_at = None

    def _write(self, batch: list[Persist]) -> None:
        """Backdate the first reading of the clock, so that the node measures the time that has already passed."""
        clock, readings = self._clock, iter([self._began_at])
        self._clock = lambda: next(readings, None) or clock()
        super()._write(batch)
        self._clock = clock

    def close(self) -> None:
        self._finish(len(self._waiting))
