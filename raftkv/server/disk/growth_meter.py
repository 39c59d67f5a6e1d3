"""Measures the size of the current keys in the background.

The results feed the forecast in `growth`, and show which key prefixes (*folders*) are the largest. The state knows only
its total size. To count the current keys as they change, every put would have to read the value that it replaces.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final, NamedTuple

from raftkv.common.unreadable import Unreadable
from raftkv.server.disk import growth
from raftkv.server.disk.background_job import BackgroundJob
from raftkv.server.disk.growth import NEARLY_FULL, Growth, Sample
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.settings.config import NodeConfig
from raftkv.server.settings.retention import parse_retention
from raftkv.server.tasks import Clock, NewExecutor, Spawn
from raftkv.state.layout.usage import Folder, LargestFolders, Position, scan_part
from raftkv.state.machine import StateMachine
from raftkv.state.store import KeyValueView

STEP_COST: Final = 500
"""The amount of work in one step of the scan over the keys. A step takes a few milliseconds."""
PAUSE_FACTOR: Final = 20
"""After each step, the scan over the keys pauses for this many times the processor time that the step took."""
UNPAUSED_S: Final = 0.25
"""The processor time that a scan over the keys may use without pausing, after an idle period.

This lets a small state be measured at once.
"""
NOTABLE_CHANGE: Final = 1 / 32
"""The fraction of the data that must change to trigger a measurement before the next hourly one.

When the data is near the quota, writing this fraction of the quota triggers a measurement. While the forecast warns, a
measurement is also triggered if this fraction of the keys is deleted, or this fraction of the size is compacted away.
"""


class _Counters(NamedTuple):
    """The state machine and its counters at the time when a measurement began."""

    machine: StateMachine
    revision: int
    written_bytes: int
    deleted_keys: int


class GrowthMeter:
    """Measures one node's data and forecasts its growth. Call `close` before the node's storage is closed."""

    def __init__(
        self,
        config: NodeConfig,
        storage: NodeStorage,
        protected_share: Callable[[], float],
        spawn: Spawn,
        executor: NewExecutor,
        *,
        clock: Clock,
        wall_clock: Clock,
        thread_clock: Clock,
    ) -> None:
        """`protected_share` returns the fraction of the history that the retention setting keeps from compaction."""
        self._storage = storage
        self._protected_share = protected_share
        self._clock = clock
        self._wall_clock = wall_clock
        self._thread_clock = thread_clock
        self._executor = executor(1, "raftkv-growth")
        self._quota_bytes = config.quota_backend_bytes
        retention = parse_retention(config.auto_compaction_mode, config.auto_compaction_retention)
        self._growth = Growth(self._quota_bytes, retention, growth.decode(storage.read_growth()))
        self._measured: _Counters | None = None
        self._job = BackgroundJob("measure-growth", spawn, exit_fatal=storage.exit_fatal)
        self._rested_at = -math.inf
        self.forecast = self._growth.forecast()
        self.keys: LargestFolders | None = None
        """The totals from the last scan over the current keys; None if there was none since the node started."""
        self.largest: list[Folder] = []
        self.protected_bytes = 0
        """The size of the history that the retention setting protected from compaction at the last measurement."""

    def close(self) -> None:
        """Wait for the measuring thread to finish. Call this after the node's tasks have ended."""
        self._executor.shutdown(wait=True)

    def warning(self) -> str:
        """Return a warning that says when the quota will be full, or "" if that is not soon."""
        forecast = self.forecast
        now = self._wall_clock()
        if forecast is None or forecast.full_at is None or not forecast.is_due(now):
            return ""
        text = f"compaction cannot free {forecast.kept_bytes / self._quota_bytes:.0%} of the quota"
        date = f"{datetime.fromtimestamp(forecast.full_at, UTC):%Y-%m-%d %H:%M} UTC"
        if (days := (forecast.full_at - now) / growth.DAY_S) < 1:
            return f"{text}; at the pace last measured, it is full by {date}"
        daily = forecast.bytes_per_s * growth.DAY_S / self._quota_bytes
        return f"{text}; at {daily:.1%} more a day, it will be full in {days:.1f} days, at about {date}"

    def work(self) -> None:
        """Start a measurement if one is due. Call this several times a second while the state is up to date."""
        machine = self._storage.machine
        if not self._job.is_running and machine.size.known and not machine.soundness.damage and self._is_due(machine):
            self._job.start(self._measure, machine)

    def _is_due(self, machine: StateMachine) -> bool:
        measured = self._measured
        forecast = self.forecast
        now = self._wall_clock()
        if measured is None or measured.machine is not machine or self._growth.wants_sample(now):
            return True
        assert forecast is not None
        assert self.keys is not None
        written_bytes = machine.size.written_bytes - measured.written_bytes
        most_bytes = min(machine.size.bytes, forecast.kept_bytes + written_bytes) + machine.bookkeeping_bytes
        if written_bytes >= NOTABLE_CHANGE * self._quota_bytes and most_bytes >= NEARLY_FULL * self._quota_bytes:
            return True
        # Measure again if data was deleted or compacted during a warning. An operator who frees space should not have
        # to wait an hour for the warning to end.
        has_deleted = machine.deleted_keys - measured.deleted_keys > NOTABLE_CHANGE * self.keys.count
        has_compacted = machine.size.bytes + machine.bookkeeping_bytes < (1 - NOTABLE_CHANGE) * forecast.kept_bytes
        return forecast.is_due(now) and (has_deleted or (has_compacted and not machine.sweeping))

    async def _measure(self, machine: StateMachine) -> None:
        counters = _Counters(machine, machine.revision, machine.size.written_bytes, machine.deleted_keys)
        try:
            if self.keys is None or self._measured is None or self._measured[:2] != counters[:2]:
                keys = await self._scan(machine)
                if self._storage.machine is not machine:
                    return
                self.largest = keys.finish()
                self.keys = keys
            self._measured = counters
            self.protected_bytes = int(max(0, machine.size.bytes - self.keys.size) * self._protected_share())
            live_bytes = min(self.keys.size, machine.size.bytes) + machine.bookkeeping_bytes
            is_kept = self._growth.add(Sample(self._wall_clock(), machine.revision, live_bytes, self.protected_bytes))
            self.forecast = self._growth.forecast()
            if is_kept and machine.size.bytes:
                text = growth.encode(self._growth.samples)
                # If the samples cannot be saved now, they are saved with the next sample.
                with contextlib.suppress(OSError):
                    await asyncio.wrap_future(self._executor.submit(self._storage.write_growth, text))
        except Unreadable:
            # The state is damaged, so `work` starts no further measurement of it.
            pass

    async def _scan(self, machine: StateMachine) -> LargestFolders:
        keys = LargestFolders()
        position = Position(b"") if machine.size.bytes else None
        while position is not None and self._storage.machine is machine:
            step = self._executor.submit(self._step, machine.view(), position, keys)
            position, used_s = await asyncio.wrap_future(step)
            now = self._clock()
            self._rested_at = max(self._rested_at, now - PAUSE_FACTOR * UNPAUSED_S) + PAUSE_FACTOR * used_s
            await asyncio.sleep(max(0.0, self._rested_at - now))
        return keys

    def _step(self, view: KeyValueView, start: Position, keys: LargestFolders) -> tuple[Position | None, float]:
        started_s = self._thread_clock()
        with contextlib.closing(view):
            position = scan_part(view, start, None, STEP_COST, keys.add, with_history=False)
        return position, self._thread_clock() - started_s
