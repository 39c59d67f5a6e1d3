"""On etcd, a write that timed out and was repeated may still be executed at any later time, and must then change
nothing.

Each test uses a recipe while `FrozenLeader` keeps a copy of every write. The assertion is in `leader.wake()`, which
sends those copies to one real member of etcd, and checks that no key changes. `client` and `other` are two asyncio
clients that share a fresh, empty namespace. `running(coroutine)` runs the coroutine during a block, and cancels it at
the end.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any

import pytest

from raftkv.client import AsyncClient, ConditionFailed, Key, OutcomeUnknown, Put
from raftkv.client.calls.context import ClientContext
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.methods import LEASE_GRANT, LEASE_REVOKE, TXN
from raftkv.client.options import DEFAULT
from raftkv.recipes import (
    DoubleBarrier,
    EventLog,
    Ids,
    Jobs,
    KeyCache,
    LogState,
    Queue,
    ReadWriteLock,
    Registry,
    Saga,
    ScheduledRun,
    ScheduledTask,
    Semaphore,
    Step,
    current_attempt,
    once,
)
from tests.integration.recipes.faults import running
from tests.support.clusters import running_cluster
from tests.support.etcd_user import etcd_with_user, url
from tests.support.kinds import ETCD_USER
from tests.support.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.integration]


@pytest.fixture(scope="module", params=["etcd", ETCD_USER])
def endpoints(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder = tmp_path_factory.mktemp("etcd")
    with running_cluster("etcd", folder, 1) if request.param == "etcd" else etcd_with_user(folder, 1) as cluster:
        yield url(cluster.local)


class FrozenLeader:
    """Stands for a frozen etcd leader that has received the first attempt of each write of `client`.

    That attempt times out, and the retry goes through. `wake` executes the kept attempts through the client `other`.
    """

    def __init__(self, client: AsyncClient, other: AsyncClient, patch: pytest.MonkeyPatch) -> None:
        self.kept: list[tuple[Any, Any]] = []
        self._other = other
        # These are the tasks whose last write was kept, so that their next write is the retry.
        self._repeating: set[object] = set()
        send = ClientContext.call

        async def call(context: ClientContext, method: Any, request: Any, purpose: Any, *rest: Any) -> Any:
            if context.pool is client._context.pool and purpose is RoutingPurpose.WRITE:
                self._repeating ^= {task := asyncio.current_task()}
                if task in self._repeating:
                    self.kept.append((method, type(request).FromString(request.SerializeToString())))
                    raise OutcomeUnknown("no response", code="TIMEOUT")
            return await send(context, method, request, purpose, *rest)

        patch.setattr(ClientContext, "call", call)

    async def wake(self) -> None:
        """Execute what was kept, and check after each that no key has changed."""
        assert self.kept
        before = await self._keys()
        # Grants come first and revocations last. This is the worst order, because the other writes find their leases.
        kinds = {LEASE_GRANT: 0, LEASE_REVOKE: 2}
        for method, request in sorted(self.kept, key=lambda each: kinds.get(each[0], 1)):
            with contextlib.suppress(ConditionFailed):
                await self._other._context.call(method, request, RoutingPurpose.WRITE, DEFAULT)
            assert await self._keys() == before, request

    async def _keys(self) -> dict[bytes, tuple[bytes, int]]:
        return {item.key: (item.value, item.lease) for item in await self._other.range("", prefix=True)}


@pytest.fixture
async def leader(client: AsyncClient, other: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> FrozenLeader:
    # With its first request, the client learns that this is etcd.
    await client.get("any")
    return FrozenLeader(client, other, monkeypatch)


async def without(client: AsyncClient, part: bytes) -> None:
    """Wait until no key has this part."""

    async def is_gone() -> bool:
        return not any(part in item.key for item in await client.range("", prefix=True))

    await eventually(is_gone)


async def test_a_registration_keeps_its_last_value(client: AsyncClient, leader: FrozenLeader) -> None:
    async with Registry(client).register("web", "here", ttl=60) as registration:
        for state in ("serving", "draining"):
            await registration.update(metadata={"state": state})
        await leader.wake()
    await leader.wake()


async def test_what_was_released_stays_free(client: AsyncClient, leader: FrozenLeader) -> None:
    for lock in (
        client.lock("l", ttl=60),
        Semaphore(client, "s", 1, 60).permit(),
        ReadWriteLock(client, "rw", 60).write(),
        DoubleBarrier(client, "d", 1, 60),
    ):
        async with lock:
            await leader.wake()
        await leader.wake()


async def test_a_revoked_lease_is_not_revived(client: AsyncClient, other: AsyncClient, leader: FrozenLeader) -> None:
    async with client.lease(60) as lease:
        pass
    # Drop the copy of the revocation, which would remove a revived lease again.
    leader.kept.pop()
    await leader.wake()
    with pytest.raises(ConditionFailed):
        await other.lease_info(lease.id)


async def test_a_leader_keeps_its_last_value(client: AsyncClient, leader: FrozenLeader) -> None:
    async with client.election("e", ttl=60).campaign("one") as leadership:
        await leadership.proclaim("two")
        await leadership.proclaim("three")
        await leader.wake()
        assert (await client.election("e").leader()).value == b"three"


async def test_a_consumer_that_lost_an_item_does_not_claim_it_later(
    client: AsyncClient, other: AsyncClient, leader: FrozenLeader, monkeypatch: pytest.MonkeyPatch
) -> None:
    theirs = Queue(other, "q")
    await theirs.put("first")
    await theirs.put("second")
    rival, commit = theirs.take(ttl=60), client.commit

    async def commit_after_rival(*arguments: Any, **options: Any) -> Any:
        """Let the rival claim the first item after this client's first attempt to claim it has timed out."""
        if not rival.held and any(method is TXN for method, _ in leader.kept):
            await rival.acquire()
        return await commit(*arguments, **options)

    monkeypatch.setattr(client, "commit", commit_after_rival)
    async with Queue(client, "q").take(ttl=60) as job:
        monkeypatch.setattr(client, "commit", commit)
        assert rival.value == b"first"
        assert job.value == b"second"
        await rival.release()
        await leader.wake()
    await leader.wake()


async def test_a_consumer_that_asked_for_one_of_several_items_does_not_claim_another_later(
    client: AsyncClient, other: AsyncClient, leader: FrozenLeader, monkeypatch: pytest.MonkeyPatch
) -> None:
    theirs = Queue(other, "q")
    for text in ("first", "second", "third"):
        await theirs.put(text)
    rival, commit = theirs.take(ttl=60), client.commit

    async def commit_after_rival(*arguments: Any, **options: Any) -> Any:
        """Let the rival win the first item, so that this client's next claim names the second and the third."""
        if not rival.held and any(method is TXN for method, _ in leader.kept):
            await rival.acquire()
        return await commit(*arguments, **options)

    monkeypatch.setattr(client, "commit", commit_after_rival)
    # The consumer is slow to revoke its lease, so the late copy still finds that lease.
    monkeypatch.setattr("raftkv.client.coordination.lease.Lease.abandon", lambda _: None)
    async with Queue(client, "q").take(ttl=60) as job:
        assert job.value == b"second"
    await leader.wake()


async def test_a_failed_request_can_run_again(client: AsyncClient, other: AsyncClient, leader: FrozenLeader) -> None:
    @once(client, key="id", name="o", ttl=60)
    async def fail(id: int) -> None:
        raise LookupError

    with pytest.raises(LookupError):
        await fail(1)
    await without(other, b"/owners/")
    await leader.wake()


async def test_a_refused_answer_is_not_stored_later(
    client: AsyncClient, other: AsyncClient, leader: FrozenLeader, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The worker is slow to release its claim, so the late copy still finds that claim.
    monkeypatch.setattr("raftkv.recipes.support.ownership.Ownership.release_in_background", lambda _: None)

    @once(client, key="id", name="o", ttl=60)
    async def sell(id: int) -> None:
        current_attempt().require(Key("stock").version > 0)
        current_attempt().write(Put("sold", ""))

    with pytest.raises(ConditionFailed):
        await sell(1)
    await other.put("stock", "")
    await leader.wake()


async def test_a_deleted_saga_does_not_start_again(
    client: AsyncClient, other: AsyncClient, leader: FrozenLeader
) -> None:
    steps = [Step(lambda _: None, name="only")]
    assert await Saga(client, "saga", steps, ttl=60).start("1")
    assert (await Saga(client, "saga", steps, ttl=60).run("1")).finished
    await leader.wake()
    assert await Saga(other, "saga", steps).delete_finished() == 1
    await leader.wake()


async def test_ids_and_events_stay(client: AsyncClient, other: AsyncClient, leader: FrozenLeader) -> None:
    log = EventLog(client, "log")
    async with Ids(client, ttl=60) as ids:
        await log.append(await ids.next())
        await log.append(await ids.next())
    await without(other, b"/owners/")
    await log.delete_snapshots("sum", before=3)
    await EventLog(other, "log").save_snapshot("sum", LogState(2, 0))
    await leader.wake()


async def test_a_job_keeps_its_progress_and_controls(
    client: AsyncClient, other: AsyncClient, leader: FrozenLeader
) -> None:
    runs = []

    async def work(run: ScheduledRun) -> None:
        runs.append(run)
        if len(runs) >= 2:
            # The second run never ends, so that the job's keys stand still.
            await asyncio.Event().wait()

    async def is_recorded() -> bool:
        return bool(len(runs) == 2 and (job := await Jobs(other).get("job")).running and job.history)

    async with running(ScheduledTask(client, "job", work, every=0.2, ttl=60).run()):
        await eventually(is_recorded)
        for change in (Jobs(client).pause, Jobs(client).resume, Jobs(client).pause):
            await change("job")
            await leader.wake()
    await without(other, b"/leader/")
    await Jobs(client).remove("job")
    await other.put("job/.schedule/done", "of a new job")
    # Only the copy of the removal is sent, and it must not remove the new job.
    del leader.kept[:-1]
    await leader.wake()


async def test_a_buffered_write_is_not_undone(client: AsyncClient, other: AsyncClient, leader: FrozenLeader) -> None:
    await other.put("c/k", "old")
    async with KeyCache(client, "c/", write_behind=60) as cache:
        for value in ("one", "two", None):
            await (cache.put("c/k", value) if value else cache.delete("c/k"))
            with contextlib.suppress(OutcomeUnknown):
                await cache.flush()
            await cache.flush()
            await leader.wake()
    await other.put("c/k", "new")
    await leader.wake()


@pytest.mark.parametrize("is_repeated", [False, True])
async def test_an_attempt_takes_124_operations(
    client: AsyncClient, other: AsyncClient, monkeypatch: pytest.MonkeyPatch, is_repeated: bool
) -> None:
    """A function may buffer 124 writes. With the recipe's own operations, even a retry fits etcd's limit of 128."""

    @once(client, key="id", name="import", keep=None)
    async def write(id: int) -> None:
        current_attempt().require(lock.guard())
        current_attempt().write(*(Put(f"rows/{number}") for number in range(124)))

    async with other.lock("l", ttl=60) as lock:
        if is_repeated:
            await client.get("any")
            FrozenLeader(client, other, monkeypatch)
        await write(1)
    assert len((await other.range("rows/", prefix=True)).items) == 124
