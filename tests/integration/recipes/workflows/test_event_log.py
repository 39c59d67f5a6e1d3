"""`EventLog`: versions, reads from any point, subscriptions, snapshots and the state of any moment.

Events are numbered from 1, and a log's version is the number of its last event. The events of one `append` are stored
in one key, which is named after the last of them. The tests run on three real raftkv nodes, and again on real etcd.
`client` and `other` are two asyncio clients that share a fresh, empty namespace. After `lose_answers(client)`, each
transaction that writes is executed, but raises OutcomeUnknown the first time.
"""

from __future__ import annotations

import asyncio
import contextlib
from datetime import UTC, datetime

import pytest

from raftkv import AsyncClient, Client, ConditionFailed, ConfigError, LockLost, RequestTooLarge
from raftkv.recipes import EventLog, LogEvent, LogState, VersionConflict, blocking
from raftkv.recipes.workflows import event_log
from tests.integration.recipes.faults import lose_answers
from tests.support.etcd_user import compact

pytestmark = pytest.mark.integration


def add(total: int, event: LogEvent) -> int:
    """Add an event's number to a sum. `rebuild` folds a log with this function."""
    return total + event.data


async def test_of_writers_that_expect_one_version_one_wins(client: AsyncClient) -> None:
    log = EventLog(client, "l")
    for version in (0, 1):
        results = await asyncio.gather(
            *(log.append("same", expected_version=version) for _ in range(5)), return_exceptions=True
        )
        assert [each.version for each in results if isinstance(each, VersionConflict)] == [version + 1] * 4
    with pytest.raises(VersionConflict, match="version 3, but has 2"):
        await log.append("early", expected_version=3)
    async with client.lock("lock") as lock:
        guards = [lock.guard()]
        assert await log.append("guarded", guards=guards) == 3
    with pytest.raises(LockLost):
        await log.append("late", guards=guards)


async def test_a_lost_answer_is_neither_a_conflict_nor_a_second_event(client: AsyncClient) -> None:
    lose_answers(client)
    assert await EventLog(client, "l").append("same", expected_version=0) == 1
    assert sorted(await asyncio.gather(*(EventLog(client, "l").append("same") for _ in range(5)))) == [2, 3, 4, 5, 6]
    assert await EventLog(client, "l").version() == 6


async def test_reads_begin_and_end_anywhere(client: AsyncClient) -> None:
    log, end = EventLog(client, "l"), 0
    for size in (1, 1000, 3, *[1] * 20, 1000, 1000, 2):
        end = await log.append(*range(end + 1, end + 1 + size))
    for after in (0, 1, 2, 1001, 1010, 2024, end - 1, end, end + 5):
        for until in (0, after + 1, 1003, end + 9):
            found = [(event.version, event.data) async for event in log.read(after=after, until=until)]
            assert found == [(n, n) for n in range(after + 1, min(until, end) + 1)]
    # This key has the third append, the events 1002 to 1004.
    await client.delete(f"l/.log/events/{1004:019d}")
    with pytest.raises(ConditionFailed, match="event 1002 "):
        await log.rebuild(add, 0)


async def test_a_subscription_has_no_gap_after_a_compaction(client: AsyncClient, other: AsyncClient) -> None:
    log = EventLog(client, "l")
    await log.append(1, 2)
    async with contextlib.aclosing(EventLog(other, "l").subscribe(after=1)) as events:
        assert (await anext(events)).data == 2
        await log.append(3)
        await log.append(4)
        await compact(client, (await client.put("k", "")).revision)
        assert [(await anext(events)).data for _ in range(2)] == [3, 4]
        await log.append(5)
        assert (await anext(events)).data == 5
        # Closing the client ends the subscription.
        await other.close()
        assert await anext(events, None) is None


async def test_the_state_of_any_moment_although_clocks_differ(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Five appends of two events each happen at the given seconds. The third writer's clock is behind."""
    log = EventLog(client, "l")
    for index, seconds in enumerate((10, 20, 15, 30, 40)):
        monkeypatch.setattr(event_log, "time_ns", lambda seconds=seconds: seconds * 10**9)
        await log.append(1, 1, expected_version=2 * index)
    # An event's time is never before that of the previous event.
    assert [event.time async for event in log.read()][::2] == [10, 20, 20, 30, 40]
    assert [await log.version(at=at) for at in (0, 10, 19, 20, 39.9, 40)] == [0, 2, 2, 6, 8, 10]
    assert await log.rebuild(add, 0, at=datetime.fromtimestamp(25, UTC)) == LogState(6, 6)
    # These are not the true sums, so that a result shows at which snapshot its rebuild began. The second snapshot of
    # version 7 is ignored.
    for version, state in ((3, 300), (7, 700), (7, 0)):
        await log.save_snapshot("sum", LogState(version, state))
    assert [(await log.rebuild(add, 0, until=n, snapshots="sum")).state for n in (2, 3, 6, 99)] == [2, 300, 303, 703]
    await log.delete_snapshots("sum", before=7)
    assert [(await log.rebuild(add, 0, until=n, snapshots="sum")).state for n in (6, 7)] == [6, 700]
    # Only the data of the snapshot of version 7 is left.
    assert len(await client.range("l/.log/parts/", prefix=True)) == 1


async def test_large_things_and_limits(client: AsyncClient) -> None:
    """A snapshot may be larger than one request, and survives lost answers. An event may not be that large."""
    lose_answers(client)
    log = EventLog(client, "l")
    await log.save_snapshot("big", state := LogState(0, "ü" * 300_000))
    assert await log.rebuild(add, "", snapshots="big") == state
    with pytest.raises(RequestTooLarge, match="events: "):
        await log.append(state.state)
    with pytest.raises(ConfigError, match="1 to 1000"):
        await log.append(*range(1001))
    with pytest.raises(ConfigError, match="JSON would change"):
        await log.save_snapshot("s", LogState(0, {1: 2}))
    with pytest.raises(ConfigError, match="after the log's version"):
        await log.save_snapshot("s", LogState(1, 0))


def test_threads(blocking_client: Client) -> None:
    log = blocking.EventLog(blocking_client, "l")
    log.append(1, 2)
    log.save_snapshot("sum", log.rebuild(add, 0))
    with contextlib.closing(log.subscribe(after=1)) as events:
        assert next(events).data == 2
        log.append(3, expected_version=2)
        assert next(events).data == 3
    # The rebuild begins at the snapshot, whose sum is 3, so the initial state of 100 is not used.
    assert log.rebuild(add, 100, snapshots="sum") == LogState(3, 6)
