"""`ShardedTask` spreads shards over workers, and runs a function for each shard under that shard's lock.

`make()` returns a new client of one real node, which starts empty and runs in virtual time. `store.items` has the
node's keys. The default TTL is 10 s. Shards move once no worker has joined for 0.3 s, or after 3 s if workers keep
joining.
"""

import asyncio
import itertools
from collections import Counter

import pytest

from raftkv import AsyncClient, Closed, ConfigError, LockLost
from raftkv.dashboard.lock_holders import list_locks
from raftkv.recipes import ShardedTask


class Team:
    """Workers that share 12 shards by default. At the end of its block, it asserts that no shard had two calls at once.

    `holds` has the lock of each shard whose function is running, and `calls` counts the calls that have begun. A
    cancelled function takes `cleanup_s` to end.
    """

    def __init__(self, make):
        self.make = make
        self.tasks = {}
        self.holds = {}
        self.calls = 0
        self.overlaps = 0
        self.cleanup_s = 0

    async def work(self, shard, hold):
        self.overlaps += shard in self.holds
        self.holds[shard] = hold
        self.calls = self.calls + 1
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(self.cleanup_s)
            del self.holds[shard]

    async def join(self, name, shards=12, pause_s=1):
        """Start a worker, and wait for `pause_s`."""
        self.tasks[name] = await ShardedTask(self.make(), "feeds", shards, self.work, owner=name).__aenter__()
        await asyncio.sleep(pause_s)

    async def leave(self, name):
        await self.tasks.pop(name).__aexit__()
        await asyncio.sleep(1)

    def counts(self):
        """Return the number of shards that each worker owns, in the order of joining."""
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
        # The first worker has started 12 shards, of which 6 have moved to the second, and then 4 to the third.
        assert team.counts() == [4, 4, 4]
        assert team.calls == 12 + 6 + 4
        await team.leave("a")
        # Only the 4 shards of "a" have moved.
        assert team.counts() == [6, 6]
        assert team.calls == 26
        assert await team.tasks["b"].owners() == {each: name for name in "bc" for each in team.tasks[name].owned}
        # Idle workers write nothing.
        items = store.items
        await asyncio.sleep(15)
        assert store.items == items
    assert not store.items


@pytest.mark.slow
async def test_a_shard_moves_only_after_its_function_has_ended(make):
    """A function takes 15 s to clean up. Its shard stays until then, even if the worker that wanted it leaves."""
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
    """A function that returns or raises is called again under the same lock, and so with one fencing token."""
    fences = Counter()

    async def work(shard, hold):
        fences[hold.fence] += 1
        if error:
            raise error("of its own")

    async with ShardedTask(make(), "feeds", 1, work):
        await asyncio.sleep(10)
    [calls] = fences.values()
    # The pause between the calls doubles from 0.1 s to 5 s, which allows about eight calls in 10 s.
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
    """The leader of three nodes crashes twice. The second crash ends the quorum, so the workers lose their shards."""
    members = await virtual.start(3)
    async with virtual.client() as client, Team(lambda: client) as team:
        await team.join("a")
        await team.join("b")
        for counts in ([6, 6], [0, 0]):
            await virtual.leaders()[0].crash()
            await asyncio.sleep(30)
            # No call has begun since the first worker's 12 and the second worker's 6.
            assert team.counts() == counts
            assert team.calls == 18
        next(each for each in members if not each.is_up).start()
        await asyncio.sleep(30)
        assert team.counts() == [6, 6]


@pytest.mark.slow
async def test_a_function_that_outlives_its_lease_is_cancelled_once_and_does_not_keep_the_shard(make, caplog):
    """The cleanup takes 9 s, so the worker starts a second call one TTL after the loss, before the first has ended.

    Both cleanups finish, although `run` is cancelled twice during the second.
    """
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
    client = make()
    team = Team(make)
    running = asyncio.ensure_future(ShardedTask(client, "feeds", 2, team.work).run())
    await asyncio.sleep(1)
    await client.close()
    with pytest.raises(Closed):
        await running
    assert team.calls == 2
    assert team.holds == {}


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
        assert team.counts() == [2] * 6
        assert team.calls == 12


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
        # The first worker has started 12 shards, and 10 of them have moved once.
        assert team.counts() == [2] * 6
        assert team.calls == 12 + 10


@pytest.mark.slow
async def test_constant_joins_postpone_a_move_only_for_a_while_and_a_free_shard_not_at_all(make):
    async with Team(make) as team:
        await team.join("first", pause_s=0.2)
        assert team.counts() == [12]
        await team.join("second", pause_s=0.2)
        # Workers with unrelated shards keep joining for 3.6 s, without a pause of 0.3 s.
        for number in range(18):
            await team.join(str(number), [f"other-{number}"], pause_s=0.2)
        assert team.counts()[:2] == [6, 6]


@pytest.mark.parametrize(("cleanup_s", "levels"), [(9, ["INFO", "INFO"]), (11, ["INFO", "ERROR", "INFO"])])
async def test_a_gain_a_handover_and_a_function_that_outlasts_its_ttl_are_logged(make, caplog, cleanup_s, levels):
    """The gain and the handover are logged as INFO. A cleanup that outlasts the TTL of 10 s adds an error."""
    caplog.set_level("INFO", "raftkv")
    async with Team(make) as team:
        team.cleanup_s = cleanup_s
        await team.join("a", ["news"])
    assert [each.levelname for each in caplog.records if "shard 'news'" in each.getMessage()] == levels
