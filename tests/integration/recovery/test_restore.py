"""A cluster of real nodes is lost and begins again with a backup, while its clients keep running.

No revision, fencing token or session that the old cluster gave out may be taken for a new one (invariants L1, L7, W3
and X3). So a restore raises the revision by at least `BUMP`, which is 1,000,000,000, and compacts the history.

`restore(file, layout)` makes the data directories of a cluster, and `content` reads all keys. `Talk` is a raw session
stream, whose `put` takes a key, a session and a sequence number. `revision_of` asserts that such a put has succeeded.
`check_alike` asserts that all nodes have the same hash. `check_goes_on` asserts that the data survives the restart of a
lagging follower and then of all nodes.
"""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from raftkv.client import AsyncClient, Compacted, Guard, LockLost, OutcomeUnknown
from raftkv.client.coordination.acquisition import LockState
from raftkv.local import AsyncLocalCluster, ports
from raftkv.local.layout import Layout, NodeSpec
from tests.support.backups import BUMP, check_alike, check_goes_on, content, offline, restore
from tests.support.commands import RAFTKV, run_raftkv
from tests.support.nodes import OFTEN
from tests.support.sessions import Talk, revision_of

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def save(cluster: AsyncLocalCluster, file: Path) -> int:
    """Save a backup of the leader, which has applied every acknowledged write. Return the backup's revision."""
    leader = cluster.endpoint(await cluster.wait_leader())
    await asyncio.to_thread(run_raftkv, "snapshot", "save", file, "--endpoints", leader, "--timeout=30s", code=0)
    return int(offline("snapshot", "status", file).split(", ")[1])


@asynccontextmanager
async def holding(cluster: AsyncLocalCluster, name: str, ttl: str) -> AsyncIterator[bytes]:
    """Hold a lock in a `raftkv lock` process, and yield the lock's key. The block must make the process lose it."""
    command = [*RAFTKV, "lock", name, "--ttl", ttl, "--endpoints", ",".join(cluster.endpoints)]
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.DEVNULL
    )
    assert process.stdout is not None
    try:
        yield (await process.stdout.readline()).strip()
        assert await process.wait() == 1, "it was told that the lock is lost"
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


@pytest.mark.timeout(400)
async def test_a_cluster_that_was_lost_begins_again_with_its_backup(tmp_path: Path) -> None:
    """The backup has one holder of the lock "job" and one session. Another holder and session come after it.

    After the restore, only the first holder may write, both sessions have expired, and no watch can resume.
    """
    file = tmp_path / "backup"
    async with (
        AsyncLocalCluster(3, directory=tmp_path / "old") as old,
        AsyncClient(old.endpoints, timeout=60) as client,
        client.watch("k/", prefix=True) as watch,
    ):
        talk = Talk(old.endpoints[0])
        kept_session = await talk.open()
        for number in range(50):
            await client.put(f"k/{number % 40}", str(number))
        assert revision_of(await talk.put("once", kept_session, 1))
        async with holding(old, "job", "20s") as key:
            in_backup = await content(client)
            saved_at = await save(old, file)
            assert saved_at == max(item.mod_revision for item in in_backup.values())
            token_in_backup = in_backup[key].create_revision
            # The backup lacks all that follows: a session, three writes, and the change of the lock's holder.
            lost_session = await talk.open()
            assert revision_of(await talk.put("lost", lost_session, 1))
            assert revision_of(await talk.put("once", kept_session, 2))
            await client.put("k/lost", "")
            await client.revoke_lease(in_backup[key].lease)
        lock = await client.lock("job", ttl=30).acquire()
        later_guard = Guard(lock.key, lock.fence)
        last = (await client.put("under-the-lost-lock", "", guards=[later_guard])).revision
        assert token_in_backup < later_guard.token < last
        # The watch has seen the 50 puts and k/lost.
        seen = [await anext(watch) for _ in range(51)]
        assert seen[-1].key == b"k/lost"

        # The cluster is lost while a write is on its way, and is restored at the same addresses.
        layout = dataclasses.replace(old.layout, directory=tmp_path / "new")
        await old.pause("all")
        under_way = asyncio.create_task(client.put("under-way", "", timeout=120))
        await old.kill("all")
        await talk.close()
        await old.close()
        restore(file, layout)
        async with AsyncLocalCluster(directory=layout.directory, arguments=OFTEN) as new:
            # A write that was on its way is repeated only if it had not been sent. Its response tells the client that
            # its session is gone. Until then, any other write that has to be resent would lose its outcome too.
            try:
                await under_way
                done = {b"under-way"}
            except OutcomeUnknown:
                done = set()
            # The lock is held as in the backup, until its lease runs out. The later holder has lost it.
            first = (await client.put("x", "1", guards=[Guard(key, token_in_backup)])).revision
            assert first > saved_at + BUMP
            raised_to = first - 1 - len(done)
            for guard in (later_guard, Guard(key, later_guard.token)):
                with pytest.raises(LockLost):
                    await client.put("x", "2", guards=[guard])
            found = await content(client)
            assert found.keys() - in_backup.keys() == {b"x"} | done
            assert found.items() >= in_backup.items()
            await asyncio.wait_for(lock.lost.wait(), 60)
            assert lock.state is LockState.LOST
            # The open watch fails, and so does one that resumes at any revision before the bump.
            with pytest.raises(Compacted):
                await asyncio.wait_for(anext(watch), 60)
            for revision in (1, saved_at, saved_at + 1, last, raised_to - 1):
                with pytest.raises(Compacted) as caught:
                    async with client.watch("k/", prefix=True, start_revision=revision) as resumed:
                        await asyncio.wait_for(anext(resumed), 60)
                assert caught.value.compact_revision == raised_to
            # The sessions of the old cluster are unknown, and a new session gets another ID.
            talk = Talk(new.endpoints[1])
            for session in (kept_session, lost_session):
                for seq in (1, 2, 3):
                    refused = await talk.put("once", session, seq)
                    assert refused.error.reason == "SESSION_EXPIRED"
                    assert refused.error.executed == "no"
            assert await talk.open() not in (kept_session, lost_session)
            await talk.close()
            # The next holder gets a higher token than both old ones, which are then refused.
            async with client.lock("job", ttl=10, timeout=60) as again:
                assert again.fence > saved_at + BUMP > later_guard.token
                await client.put("x", "3", guards=[again.guard()])
                for token in (token_in_backup, later_guard.token):
                    with pytest.raises(LockLost):
                        await client.put("x", "4", guards=[Guard(key, token)])
            await check_alike(new)
            await check_goes_on(new, client)


@pytest.mark.timeout(400)
async def test_a_backup_moves_to_another_cluster_and_from_there_on(tmp_path: Path) -> None:
    """A backup of three nodes is restored as one node, at another address and with another cluster token.

    The backup of that node is then restored in the same way. Each restore takes the revision from the clock.
    """
    async with AsyncLocalCluster(3) as first, AsyncClient(first.endpoints, timeout=30) as client:
        await client.put("a", "1")
        expected = await content(client)
        revision = await save(first, tmp_path / "backup-0")
    for number in (1, 2):
        token = ("--initial-cluster-token", f"number {number}")
        free = ports.reserve_free(2, "127.0.0.1")
        layout = Layout(tmp_path / str(number), "127.0.0.1", (NodeSpec("n1", *free.ports),))
        free.release()
        restore(tmp_path / f"backup-{number - 1}", layout, *token)
        async with (
            AsyncLocalCluster(directory=layout.directory, arguments=token) as cluster,
            AsyncClient(cluster.endpoints, timeout=30) as client,
        ):
            assert await content(client) == expected
            (member,) = await client.cluster.members()
            assert member.name == "n1"
            previous, revision = revision, (await client.put("b", str(number))).revision
            assert max(previous, 10**15) < revision < time.time() * 1e6
            expected = await content(client)
            assert await save(cluster, tmp_path / f"backup-{number}") == revision
