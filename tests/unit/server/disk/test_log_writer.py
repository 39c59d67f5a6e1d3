"""`RaftLogWriter`: the order of writes, group commit, and what a failed write means.

The writer and its thread are real, and the log is a fake. `persist` queues a numbered write for the thread, which
reports the number when the write is durable. If `can_write_now` allows it, `write` instead writes on the event loop.
That requires an idle thread, a small write, and a moving average of the recent writes below 0.5 ms.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Sequence

import pytest

from raftkv.raft.types import ConfState, Entry, EntryKind, HardState, SnapshotMeta
from raftkv.replica.effects import Persist
from raftkv.server.disk import log_writer
from raftkv.server.disk.log_writer import RaftLogWriter
from raftkv.server.observe.measures import Histogram


class RecordingLog:
    """A fake log that records each write as (hard state, entries, sync). Writes wait until `gate` is set."""

    def __init__(self) -> None:
        self.writes: list[tuple[HardState | None, list[Entry], bool]] = []
        self.installs: list[tuple[SnapshotMeta, str]] = []
        self.gate = threading.Event()
        self.fault: BaseException | None = None
        self.closed = False

    def append(self, hard_state: HardState | None, entries: Sequence[Entry], *, sync: bool = True) -> None:
        assert self.gate.wait(10)
        if self.fault is not None:
            raise self.fault
        self.writes.append((hard_state, list(entries), sync))

    def install(self, meta: SnapshotMeta, hard_state: HardState | None, state_name: str) -> None:
        self.installs.append((meta, state_name))

    def close(self) -> None:
        self.closed = True


def entry(index: int, term: int = 1) -> Entry:
    return Entry(index, term, EntryKind.NORMAL, b"%d/%d" % (index, term))


def persist(number: int, *entries: Entry, hard_state: HardState | None = None) -> Persist:
    return Persist(number, hard_state, entries, None)


class Harness:
    """A running writer (`disk`) on a `RecordingLog`. `done` receives the numbers that it reports as durable."""

    def __init__(self) -> None:
        self.log = RecordingLog()
        self.done: asyncio.Queue[int] = asyncio.Queue()
        self.faults: list[BaseException] = []
        self.failed = asyncio.Event()
        loop = asyncio.get_running_loop()

        def on_fatal(fault: BaseException) -> None:
            self.faults.append(fault)
            loop.call_soon_threadsafe(self.failed.set)

        self.disk = RaftLogWriter(self.log, loop, self.done.put_nowait, on_fatal, Histogram(), time.monotonic)
        self.disk.start()


async def test_writes_that_gather_during_one_fsync_become_one_batch() -> None:
    h = Harness()
    h.disk.persist(persist(1, entry(1)))
    # If the thread has taken the first write already, the other four are one batch. Otherwise all five are.
    await asyncio.sleep(0)
    for number in range(2, 6):
        h.disk.persist(persist(number, entry(number), hard_state=HardState(number, 0, 0)))
    h.log.gate.set()
    while await asyncio.wait_for(h.done.get(), 10) != 5:
        pass
    h.disk.close()
    assert len(h.log.writes) <= 2
    assert [e.index for _, entries, _ in h.log.writes for e in entries] == [1, 2, 3, 4, 5]
    assert h.log.writes[-1][0] == HardState(5, 0, 0)
    assert all(sync for _, _, sync in h.log.writes)
    assert h.log.closed


async def test_a_later_turn_replaces_the_suffix_an_earlier_one_was_about_to_write() -> None:
    """Two writes share a batch, and the second conflicts with the first at index 2. The log gets only the result."""
    h = Harness()
    # This job keeps the thread busy until both writes are queued.
    h.disk.run(lambda: h.log.gate.wait(10))
    h.disk.persist(persist(1, entry(1), entry(2), entry(3)))
    h.disk.persist(persist(2, entry(2, term=2)))
    h.log.gate.set()
    while await asyncio.wait_for(h.done.get(), 10) != 2:
        pass
    h.disk.close()
    assert [entries for _, entries, _ in h.log.writes] == [[entry(1), entry(2, term=2)]]


async def test_an_install_keeps_its_place_between_writes() -> None:
    h = Harness()
    meta = SnapshotMeta(10, 3, ConfState((1,)))
    h.disk.persist(persist(1, entry(1)))
    h.disk.install(Persist(2, HardState(3, 0, 10), (entry(11, 3),), meta), "state-2")
    h.disk.persist(persist(3, entry(12, 3)))
    h.log.gate.set()
    numbers = [await asyncio.wait_for(h.done.get(), 10) for _ in range(3)]
    h.disk.close()
    assert numbers == [1, 2, 3]
    assert h.log.installs == [(meta, "state-2")]
    assert [[e.index for e in entries] for _, entries, _ in h.log.writes] == [[1], [11], [12]]
    assert h.log.writes[1][0] == HardState(3, 0, 10), "the commit index goes with the entries"


async def test_other_work_runs_in_its_place_and_answers() -> None:
    h = Harness()
    h.log.gate.set()
    h.disk.persist(persist(1, entry(1)))
    assert await asyncio.wait_for(h.disk.run(lambda: len(h.log.writes)), 10) == 1
    h.disk.close()


async def test_the_writer_is_idle_before_it_reports_a_job(monkeypatch: pytest.MonkeyPatch) -> None:
    """The health check reads `busy_since`, and must not take a finished job for a write that hangs."""
    h = Harness()
    loop = asyncio.get_running_loop()
    notify = loop.call_soon_threadsafe
    busy_at_report = []

    def record(*args, **kwargs):
        busy_at_report.append(h.disk.busy_since)
        return notify(*args, **kwargs)

    monkeypatch.setattr(loop, "call_soon_threadsafe", record)
    h.disk.install(Persist(1, None, (entry(11, 3),), SnapshotMeta(10, 3, ConfState((1,)))), "state-2")
    h.disk.persist(persist(2, entry(12, 3)))
    busy_during_job = h.disk.run(lambda: h.disk.busy_since)
    h.log.gate.set()
    assert await asyncio.wait_for(busy_during_job, 10) is not None
    h.disk.close()
    assert busy_at_report == [None, None, None]


@pytest.mark.parametrize("fault", [OSError(28, "No space left on device"), RuntimeError("anything")])
async def test_after_a_failed_write_nothing_is_reported_and_nothing_more_is_written(fault: BaseException) -> None:
    """Rule Z1: no reply after the first failed write."""
    h = Harness()
    h.log.fault = fault
    h.disk.persist(persist(1, entry(1)))
    h.log.gate.set()
    await asyncio.wait_for(h.failed.wait(), 10)
    h.log.fault = None
    h.disk.persist(persist(2, entry(2)))
    await asyncio.sleep(0.05)
    assert h.faults == [fault]
    assert h.log.writes == []
    assert h.done.empty()


# --- writes on the loop -----------------------------------------------------------------------------------------------


class Timed:
    """A fake clock for the writer, which advances only during a write, by `write_s`."""

    def __init__(self, harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 0.0
        self.write_s = 0.0
        append = harness.log.append
        harness.log.gate.set()

        def timed(hard_state: HardState | None, entries: Sequence[Entry], *, sync: bool = True) -> None:
            self.now += self.write_s
            append(hard_state, entries, sync=sync)

        monkeypatch.setattr(harness.log, "append", timed)
        monkeypatch.setattr(harness.disk, "_clock", lambda: self.now)


async def made_quick(h: Harness, monkeypatch: pytest.MonkeyPatch) -> Timed:
    """Make writes that take no time, until the writer trusts the disk enough to write on the loop."""
    clock = Timed(h, monkeypatch)
    number = 0
    while not h.disk.can_write_now(persist(0, entry(1))):
        number += 1
        assert number < 10, "a disk that takes no time is quick"
        h.disk.persist(persist(number))
        assert await asyncio.wait_for(h.done.get(), 10) == number
    assert number, "nothing is known of a disk in the beginning"
    return clock


async def test_a_small_write_to_a_quick_disk_is_made_on_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    h = Harness()
    await made_quick(h, monkeypatch)
    before = len(h.log.writes)
    h.disk.write(persist(9, entry(1)))
    assert [e.index for e in h.log.writes[before][1]] == [1]
    assert h.log.writes[before][2], "synced"
    assert h.done.empty()
    assert h.disk.busy_since is None
    # A large write and the installation of a snapshot always go to the thread.
    assert not h.disk.can_write_now(persist(10, Entry(2, 1, EntryKind.NORMAL, bytes(log_writer.SMALL_BYTES + 1))))
    assert not h.disk.can_write_now(Persist(10, None, (), SnapshotMeta(10, 3, ConfState((1,)))))
    h.disk.close()


async def test_one_slow_write_sends_the_next_ones_to_the_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    h = Harness()
    clock = await made_quick(h, monkeypatch)
    # This write is slow, but too short to count as a stall.
    clock.write_s = log_writer.STALL_S / 2
    h.disk.write(persist(9, entry(1)))
    clock.write_s = 0.0
    by_thread = 0
    while not h.disk.can_write_now(persist(10, entry(2))):
        by_thread += 1
        h.disk.persist(persist(10 + by_thread))
        await asyncio.wait_for(h.done.get(), 10)
    # Each fast write lowers the average by only AVERAGE_WEIGHT, so it takes many to regain the writer's trust.
    assert by_thread > 1 / log_writer.AVERAGE_WEIGHT
    h.disk.close()


async def test_a_disk_that_hung_is_the_threads_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a stall, all writes go to the thread for AFTER_STALL_S, however fast they are.

    A write that hangs on the loop silences the node, and a silent leader is replaced.
    """
    h = Harness()
    clock = await made_quick(h, monkeypatch)
    clock.write_s = 2 * log_writer.STALL_S
    h.disk.write(persist(9, entry(1)))
    clock.write_s = 0.0
    for number in range(10, 100):
        assert not h.disk.can_write_now(persist(number, entry(2)))
        h.disk.persist(persist(number))
        await asyncio.wait_for(h.done.get(), 10)
    clock.now += log_writer.AFTER_STALL_S
    assert h.disk.can_write_now(persist(100, entry(2)))
    h.disk.close()


async def test_what_is_late_depends_on_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """A write is late after three times the average duration, which is first 1 ms and then 1 s."""
    h = Harness()
    clock = await made_quick(h, monkeypatch)
    assert h.disk.late_since is None
    lateness = []
    for write_s in (0.001, 1.0):
        clock.write_s = write_s
        for number in range(1, 50):
            h.disk.persist(persist(number))
            await asyncio.wait_for(h.done.get(), 10)
        h.disk.busy_since = 100.0
        assert h.disk.late_since is not None
        lateness.append(h.disk.late_since - 100.0)
        h.disk.busy_since = None
    assert lateness[0] < 0.01
    assert 2.0 < lateness[1] < 4.0
    h.disk.close()


async def test_nothing_overtakes_what_the_thread_has(monkeypatch: pytest.MonkeyPatch) -> None:
    """The loop must not write while the thread has an unfinished write or another job, such as a compaction."""
    h = Harness()
    await made_quick(h, monkeypatch)
    h.log.gate.clear()
    h.disk.persist(persist(9, entry(1)))
    assert not h.disk.can_write_now(persist(10, entry(2)))
    h.log.gate.set()
    await asyncio.wait_for(h.done.get(), 10)
    assert h.disk.can_write_now(persist(10, entry(2)))
    began, go = threading.Event(), threading.Event()

    def compaction() -> str:
        began.set()
        assert go.wait(10)
        return "done"

    compacted = h.disk.run(compaction)
    await asyncio.to_thread(began.wait, 10)
    assert not h.disk.can_write_now(persist(10, entry(2))), "LevelDB has one writer at a time"
    go.set()
    assert await compacted == "done"
    assert h.disk.can_write_now(persist(10, entry(2)))
    h.disk.close()


async def test_a_write_that_fails_on_the_loop_is_told_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    h = Harness()
    await made_quick(h, monkeypatch)
    h.log.fault = OSError("the disk is gone")
    with pytest.raises(OSError, match="the disk is gone"):
        h.disk.write(persist(9, entry(1)))
    h.disk.close()
