"""`ShardedTask` on real nodes in virtual time."""

import asyncio
import itertools
from collections import Counter

import pytest

from raftkv import AsyncClient, Closed, ConfigError, LockLost
from raftkv.dashboard.lock_holders import list_locks
from raftkv.recipes import ShardedTask


class Team:
    """Workers that record their calls."""

    def __init__(self, make):
        self.make, self.tasks, self.holds, self.calls, self.overlaps, self.cleanup_s = make, {}, {}, 0, 0, 0

    async def work(self, shard, hold):
        self.overlaps += shard in self.holds
        self.holds[shard], self.calls = hold, self.calls + 1
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(self.cleanup_s)
            del self.holds[shard]

    async def join(self, name, shards=12, pause_s=1):
        self.tasks[name] = await ShardedTask(self.make(), "feeds", shards, self.work, owner=name).__aenter__()
        await asyncio.sleep(pause_s)

    async def leave(self, name):
        await self.tasks.pop(name).__aexit__()
        await asyncio.sleep(1)

    def counts(self):
        return [len(task.owned) for task in self.tasks.values()]

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        await asyncio.gather(*map(self.leave, list(self.tasks)))
        assert not self.holds
        assert not self.overlaps


async def test_only_the_shards_that_must_move_do_so_and_nothing_is_left(make, store):
    async with Team(make) as team:
        for name in "abc":
            await team.join(name)
        assert (team.counts(), team.calls) == ([4, 4, 4], 12 + 6 + 4)
        await team.leave("a")
        assert (team.counts(), team.calls) == ([6, 6], 26)
        assert await team.tasks["b"].owners() == {each: name for name in "bc" for each in team.tasks[name].owned}
        items = store.items
        await asyncio.sleep(15)
        assert store.items == items
    assert not store.items


@pytest.mark.slow
async def test_a_shard_moves_only_after_its_function_has_ended(make):
    async with Team(make) as team:
        team.cleanup_s = 15
        await team.join("a", 2)
        await team.join("b", 2)
        assert team.counts() == [2, 0]
        await team.leave("b")
        await team.join("c", 2)
        await asyncio.sleep(15)
        assert team.counts() == [1, 1]


async def test_names_do_not_block_each_other_and_workers_take_only_what_they_know(make):
    names = ["a", "a/b", ".adopted", "a%2Fb", "ü #"]
    async with Team(make) as team:
        await team.join("old", names[:4])
        await team.join("new", names[3:])
        assert team.tasks["new"].owned == set(names[3:])
        assert team.holds.keys() == set(names)
        listed = await list_locks(make(), b"feeds/")
        assert {(each.name.decode(), each.kind) for each in listed} == {(f"feeds: {name}", "shard") for name in names}


@pytest.mark.parametrize("error", [None, ValueError, LockLost, asyncio.CancelledError])
async def test_a_function_that_ends_keeps_its_shard(make, caplog, error):
    fences = Counter()

    async def work(shard, hold):
        fences[hold.fence] += 1
        if error:
            raise error("of its own")

    async with ShardedTask(make(), "feeds", 1, work):
        await asyncio.sleep(10)
    [calls] = fences.values()
    assert 5 < calls < 12
    assert ("has failed" in caplog.text) == bool(error)


async def test_the_workers_recover_from_the_deletion_of_all_their_keys(make):
    async with Team(make) as team:
        await team.join("a", 2)
        old = team.holds[0]
        guard = old.guard()
        await make().delete("feeds/", prefix=True)
        await asyncio.sleep(5)
        assert team.holds[0].fence > guard.token
        for each in (old, guard):
            with pytest.raises(LockLost):
                await make().put("offset", "", guards=[each])


@pytest.mark.slow
async def test_a_failover_moves_no_shard_and_an_outage_is_survived(virtual):
    members = await virtual.start(3)
    async with virtual.client() as client, Team(lambda: client) as team:
        await team.join("a")
        await team.join("b")
        for counts in ([6, 6], [0, 0]):
            await virtual.leaders()[0].crash()
            await asyncio.sleep(30)
            assert (team.counts(), team.calls) == (counts, 18)
        next(each for each in members if not each.is_up).start()
        await asyncio.sleep(30)
        assert team.counts() == [6, 6]


@pytest.mark.slow
async def test_a_function_that_outlives_its_lease_is_cancelled_once_and_does_not_keep_the_shard(make, caplog):
    events = []

    async def work(shard, hold):
        events.append("start")
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(9)
            events.append("end")

    running = asyncio.ensure_future(ShardedTask(make(), "feeds", 1, work, ttl=3).run())
    await asyncio.sleep(3)
    await make().delete("feeds/", prefix=True)
    await asyncio.sleep(25)
    for _ in range(2):
        running.cancel()
        await asyncio.sleep(1)
    await asyncio.wait([running])
    assert events == ["start", "start", "end", "end"]
    assert "without its lock" in caplog.text


async def test_run_ends_with_its_client(make):
    client, team = make(), Team(make)
    running = asyncio.ensure_future(ShardedTask(client, "feeds", 2, team.work).run())
    await asyncio.sleep(1)
    await client.close()
    with pytest.raises(Closed):
        await running
    assert (team.calls, team.holds) == (2, {})


@pytest.mark.parametrize(
    "shards", [0, 1025, True, 2.0, None, "ab", [], [""], [1], ["a", "a"], ["x" * 201], map(str, itertools.count())]
)
def test_bad_shards_are_refused(shards):
    with pytest.raises(ConfigError, match="shards"):
        ShardedTask(AsyncClient("127.0.0.1:1"), "feeds", shards, Team(None).work)


async def test_workers_that_start_together_take_each_shard_once(make):
    async with Team(make) as team:
        for name in "abcdef":
            await team.join(name, pause_s=0.03)
        await asyncio.sleep(1)
        assert (team.counts(), team.calls) == ([2] * 6, 12)


async def test_a_newcomer_takes_the_shards_of_a_worker_that_leaves_at_once(make):
    async with Team(make) as team:
        await team.join("a")
        await team.join("b")
        await team.join("c", pause_s=0.1)
        await team.tasks.pop("a").__aexit__()
        await asyncio.sleep(0.15)
        assert team.counts() == [6, 6]


async def test_workers_that_join_together_move_each_shard_once(make):
    async with Team(make) as team:
        await team.join("first")
        for name in "abcde":
            await team.join(name, pause_s=0.15)
        await asyncio.sleep(1)
        assert (team.counts(), team.calls) == ([2] * 6, 12 + 10)


@pytest.mark.slow
async def test_constant_joins_postpone_a_move_only_for_a_while_and_a_free_shard_not_at_all(make):
    async with Team(make) as team:
        await team.join("first", pause_s=0.2)
        assert team.counts() == [12]
        await team.join("second", pause_s=0.2)
        for number in range(18):
            await team.join(str(number), [f"other-{number}"], pause_s=0.2)
        assert team.counts()[:2] == [6, 6]


@pytest.mark.parametrize(("cleanup_s", "levels"), [(9, ["INFO", "INFO"]), (11, ["INFO", "ERROR", "INFO"])])
async def test_a_gain_a_handover_and_a_function_that_outlasts_its_ttl_are_logged(make, caplog, cleanup_s, levels):
    caplog.set_level("INFO", "raftkv")
    async with Team(make) as team:
        team.cleanup_s = cleanup_s
        await team.join("a", ["news"])
    assert [each.levelname for each in caplog.records if "shard 'news'" in each.getMessage()] == levels
