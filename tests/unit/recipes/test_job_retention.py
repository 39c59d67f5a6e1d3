"""A program may run one `LeaderTask` for each file, so the records of tasks that have ended must not pile up.

The records of an ended task expire after `keep` seconds. Under a quota they are deleted at once, unless another process
stands by, or the last run has failed and the quota is less than half full. `store.cluster` is one real node in virtual
time, and `store.items` has all its keys.
"""

import asyncio
import contextlib

import pytest

from raftkv.recipes import Jobs, LeaderTask
from raftkv.recipes.coordination import job_retention
from tests.support.waiting import eventually


@pytest.fixture
def make(store):
    """Return a function that creates an ordinary client of the node."""

    def make():
        store.clients.append(store.cluster.client())
        return store.clients[-1]

    return make


async def succeed(_):
    pass


async def run_and_end(client, name, ending, **options):
    """Run a leader task until it ends as `ending` says.

    A number means that the work returns at once, and that the task's block ends this many seconds later.
    """
    started = asyncio.Event()

    async def work(_):
        started.set()
        if ending == "fails":
            raise ValueError
        if ending == "is stopped":
            await asyncio.Future()

    task = LeaderTask(client, name, work, **options)
    if ending in ("returns", "fails"):
        with contextlib.suppress(ValueError):
            await task.run()
    else:
        async with task:
            await started.wait()
            await asyncio.sleep(0 if ending == "is stopped" else ending)


# With a network delay of 2 ms, the numbers end the block at different points of the task's cleanup.
ENDINGS = ["returns", "fails", "is stopped", *(ms / 1000 for ms in range(0, 100, 15))]


@pytest.mark.slow
@pytest.mark.parametrize("ending", ENDINGS)
async def test_the_history_expires(make, store, ending):
    client = make()
    store.cluster.network.delay_s = 0.002
    await run_and_end(client, "job", ending, keep=20)
    await asyncio.sleep(10)
    assert len((await Jobs(client).get("job")).history) == 1
    await asyncio.sleep(20)
    assert not store.items


@pytest.mark.parametrize("ending", [ending for ending in ENDINGS if ending != "fails"])
async def test_nothing_stays_under_a_quota(make, store, ending):
    await make().quotas.set("team/", max_keys=20)
    store.cluster.network.delay_s = 0.002
    await run_and_end(make().with_options(namespace="team/app/"), "job", ending)
    await asyncio.sleep(1)
    assert not store.items


@pytest.mark.slow
@pytest.mark.parametrize("limit", [{"max_keys": 20}, {"max_bytes": 4000}])
async def test_failures_stay_until_one_of_the_quotas_is_half_full(make, store, limit):
    """Twenty tasks fail under two nested quotas, of which "team/" is the tighter. "full/" does not apply to them."""
    client = make()
    await client.quotas.set("team/", **limit)
    await client.quotas.set("team/app/", max_keys=1000)
    await client.quotas.set("full/", max_keys=1)
    await client.put("full/key", "")
    for number in range(20):
        await run_and_end(client.with_options(namespace="team/app/"), f"{number:02}", "fails", keep=600)
    jobs = await Jobs(client).list("team/")
    # The earliest failures are kept, and they use less than half of the quota of "team/".
    assert [job.name_text for job in jobs[:3]] == ["team/app/00", "team/app/01", "team/app/02"]
    assert all("the last run failed: ValueError" in job.attention for job in jobs)
    quota = (await client.quotas.list())[1]
    if quota.max_keys:
        assert quota.used_keys < 10
    else:
        assert quota.used_bytes < 2000

    # A successful run deletes the task's records, and the other records expire after their `keep` of 600 s.
    await run_and_end(client, "team/app/00", "returns")
    assert await Jobs(client).get("team/app/00") is None
    await asyncio.sleep(700)
    assert list(store.items) == [b"full/key"]


async def test_the_history_stays_on_request_or_for_a_standby(make, store):
    client = make()
    await client.quotas.set("team/", max_keys=20)
    await run_and_end(client, "team/kept", "returns", keep=None)
    # With `keep=None`, the job's record and its one run stay without a lease, despite the quota.
    assert [item.lease for item in store.items.values()] == [0, 0]

    # If a standby takes over, the history stays too.
    first, second = (LeaderTask(make(), "team/moved", lambda _: asyncio.Future()) for _ in range(2))
    await first.__aenter__()
    await eventually(lambda: first.leading)
    async with second:
        await asyncio.sleep(1)
        await first.__aexit__()
        await asyncio.sleep(1)
        job = await Jobs(client).get("team/moved")
        assert job.running.outcome == "running"
        assert [run.outcome for run in job.history] == ["interrupted"]
        assert store.items[b"team/moved.raftkv-job/record"].lease == 0


async def test_a_client_keeps_only_its_latest_tasks_unless_they_run_again(make, monkeypatch):
    """A client keeps the records of three ended tasks. "again" is older, but another client is running it."""
    monkeypatch.setattr(job_retention, "ENDED_MAX", 3)
    client = make()
    await LeaderTask(client, "again", succeed).run()
    async with LeaderTask(make(), "again", lambda _: asyncio.Future()):
        await asyncio.sleep(1)
        for number in range(6):
            await LeaderTask(client, f"file/{number}", succeed).run()
        assert [job.name_text for job in await Jobs(client).list()] == ["again", "file/3", "file/4", "file/5"]


async def test_a_quota_counts_although_the_user_cannot_list_it(make, store):
    """The user may use only "team/app/" and "free/", so it cannot see the quota on "team/"."""
    root = make()
    await root.quotas.set("team/", max_keys=20)
    await root.auth.add_user("root", "secret")
    await root.auth.grant_role("root", "root")
    await root.auth.add_user("app", "secret")
    await root.auth.add_role("app")
    await root.auth.grant_role("app", "app")
    for prefix in "team/app/", "free/":
        await root.auth.grant_permission("app", "readwrite", prefix, prefix=True)
    await root.auth.enable()
    async with store.cluster.client(user="app", password="secret") as client:
        assert not await client.quotas.list()
        # The node does not reveal whether a quota limits a key that the user may not use.
        assert not await client.quotas._limits("team/another app/")
        for name in "team/app/job", "free/job":
            await LeaderTask(client, name, succeed).run()
        await run_and_end(client, "team/app/failed", "fails")
    # Only the records of the successful task under the quota were deleted.
    assert {key.partition(b".")[0] for key in store.items} == {b"free/job", b"team/app/failed"}
