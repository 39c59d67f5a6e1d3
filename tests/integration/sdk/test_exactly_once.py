"""The SDK and the cluster's sessions apply each write exactly once, while real nodes are killed (X1 to X3, K3).

`Writers` repeat puts, deletes, transactions and updates under x/. They count the acknowledged puts of each key in
`counts`, and keep the revision of each (key, value) in `revisions`. Each transaction also creates a new key under
x/mark/, each put under x/delete/ is followed by a delete, and the updates count upwards in their values.

Tasks loop on `pace.next_turn()`, and the methods of `Pace` wait until each has made progress. `history` returns all
changes under a prefix. `Talk` is a raw session stream, whose `put` takes a key, a session and a sequence number.
`revision_of` asserts that such a put has succeeded.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter

import pytest

from raftkv._pb import session_pb2, state_pb2
from raftkv.client import AsyncClient, OutcomeUnknown, RaftkvError, RequestTooLarge, Unavailable
from raftkv.client.calls.pipeline import Pipeline
from raftkv.local import AsyncLocalCluster
from tests.support.clusters import installed_a_snapshot
from tests.support.load import Pace, Writers, history
from tests.support.sessions import Talk, revision_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.integration


async def disturb(cluster: AsyncLocalCluster, pace: Pace) -> None:
    """Kill the leader, stop it, kill two at a time, freeze one, and kill all nodes together."""
    for how in ("kill", "stop", "two", "pause", "all"):
        await pace.wait_turns()
        leader = await cluster.wait_leader(timeout_s=30)
        names = {"two": f"{leader},{random.choice([n for n in cluster.names if n != leader])}", "all": "all"}
        target = names.get(how, leader)
        if how == "pause":
            await cluster.pause(target)
            await asyncio.sleep(2)
            await cluster.resume(target)
        else:
            await (cluster.stop if how == "stop" else cluster.kill)(target)
            await (asyncio.sleep(0.5) if how == "all" else pace.wait_turns())
            with pace.slowly():
                await cluster.restart(target, timeout_s=60)
    await pace.wait_turns()


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.failover
async def test_every_write_is_done_exactly_once_while_nodes_die() -> None:
    async with AsyncLocalCluster(5) as cluster:
        failed: list[str] = []
        hooks = {"attempt_failed": lambda event: failed.append(event.code)}
        async with AsyncClient(cluster.endpoints, timeout=90, event_hooks=hooks) as client:
            pace = Pace()
            writers = Writers(client, pace, each=8)
            async with asyncio.TaskGroup() as group:
                for task in writers.tasks():
                    group.create_task(task)
                await disturb(cluster, pace)
                pace.stop()
            stats = client.stats()
            assert stats.outcomes_unknown == stats.failures == 0, "nothing ended but by success"
            assert stats.retries > 20, "nothing had to be repeated: the disturbances missed"
            events = await history(client, "x")
    # Each key has as many changes as there were acknowledged writes (X1).
    puts = Counter(event.key.decode() for event in events if event.kind == "put")
    deletes = Counter(event.key.decode() for event in events if event.kind == "delete")
    marks = {key: puts.pop(key) for key in list(puts) if key.startswith("x/mark/")}
    assert set(marks.values()) == {1}
    assert puts == writers.counts
    assert all(deletes[key] == puts[key] for key in puts if key.startswith("x/delete/"))
    assert min(writers.counts.values()) > 5
    # A repeated call was answered with the revision at which it was applied (X2).
    done_in = {(event.key, event.value): event.revision for event in events if event.kind == "put"}
    assert {pair: done_in.get(pair) for pair in writers.revisions} == writers.revisions
    # No increment was lost or doubled.
    last = {event.key: event.value for event in events if event.kind == "put"}
    for key, count in writers.counts.items():
        if key.startswith(("x/update/", "x/shared")):
            assert int(last[key.encode()].split()[0]) == count


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.failover
async def test_large_writes_are_done_exactly_once_while_nodes_die() -> None:
    """The values are almost as large as a node allows, so a kill finds most of them half sent or half replicated."""
    value = bytes(1_400_000)
    done: Counter[str] = Counter()
    revisions: list[int] = []
    async with AsyncLocalCluster(3) as cluster, AsyncClient(cluster.endpoints, timeout=60) as client:
        await client.put("ready", "")

        async def write(key: str, size: int) -> None:
            while await pace.next_turn():
                revisions.append((await client.put(key, value[:size])).revision)
                done[key] += 1

        pace = Pace(rest_s=1, turns=1)
        async with asyncio.TaskGroup() as group:
            for number in range(3):
                group.create_task(write(f"large/{number}", len(value)))
                group.create_task(write(f"small/{number}", 10))
            # Each node dies once, so the one that the client uses is among them.
            for target in (*cluster.names, "leader"):
                await pace.kill_and_restart(cluster, target)
            pace.stop()
        with pytest.raises(RequestTooLarge):
            await client.put("large/0", bytes(1_600_000))
        # This value is so large that gRPC itself refuses it.
        with pytest.raises(RequestTooLarge):
            await client.put("large/0", bytes(8_000_000))
        stats = client.stats()
        assert stats.outcomes_unknown == 0
        # The only failures are the two oversized puts.
        assert stats.failures == 2
        assert stats.retries > 0, "nothing had to be repeated: the kills missed"
        versions = {key: item.version for key in done if (item := await client.get(key)) is not None}
    assert versions == done
    assert min(done.values()) > 5
    assert len(set(revisions)) == len(revisions) == done.total()


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_what_failed_for_certain_was_never_done() -> None:
    """Writes with short timeouts meet failing leaders, and each writes a new key (K3, X3).

    The key must exist once after a success, never after `Unavailable`, and at most once after `OutcomeUnknown`.
    """
    told: dict[str, str] = {}
    async with AsyncLocalCluster(5) as cluster:
        pace = Pace(rest_s=0.005)
        async with AsyncClient(cluster.endpoints, timeout=20) as patient, AsyncClient(cluster.endpoints) as client:
            await patient.put("ready", "")

            async def write(writer: int) -> None:
                number = 0
                while await pace.next_turn():
                    number += 1
                    key = f"k/{writer}/{number}"
                    try:
                        await client.put(key, "", timeout=random.choice((0.02, 0.1, 0.4)))
                        told[key] = "done"
                    except OutcomeUnknown:
                        told[key] = "unknown"
                    except Unavailable:
                        told[key] = "not done"
                    await asyncio.sleep(0.005)

            async with asyncio.TaskGroup() as group:
                for writer in range(20):
                    group.create_task(write(writer))
                await disturb(cluster, pace)
                await eventually(lambda: Counter(told.values())["done"] > 100)
                pace.stop()
            # Writes that are still on their way arrive during this pause.
            await asyncio.sleep(1)
            versions = {item.key.decode(): item.version async for item in patient.scan("k/")}
    kinds = Counter(told.values())
    assert kinds["not done"] > 10
    assert kinds["unknown"] > 10
    wrong = {
        key: (what, versions.get(key, 0))
        for key, what in told.items()
        if versions.get(key, 0) not in {"done": {1}, "not done": {0}, "unknown": {0, 1}}[what]
    }
    assert wrong == {}


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_sessions_survive_snapshots_and_restarts_of_all_nodes() -> None:
    """32 puts of one session are repeated on every node, and get their first revisions without being applied again.

    One node knows the session only from a snapshot.
    """
    arguments = ("--snapshot-entries", "20", "--snapshot-catchup-entries", "5")
    async with AsyncLocalCluster(3, arguments=arguments) as cluster:
        leader = await cluster.wait_leader()
        late = next(name for name in cluster.names if name != leader)
        talk = Talk(cluster.endpoint(leader))
        session = await talk.open()
        await cluster.kill(late)
        first = [revision_of(await talk.put("once", session, seq)) for seq in range(1, 33)]
        assert first == sorted(set(first))
        # These writes have no session. They make the nodes compact their logs beyond the session's puts.
        for number in range(100):
            assert revision_of(await talk.put(f"other/{number % 9}", 0, 0))
        await talk.close()
        survivors = [name for name in cluster.names if name != late]
        # A restart empties the caches of recent entries, from which the follower could still catch up.
        await cluster.restart(",".join(survivors))
        await cluster.wait_leader()
        await cluster.restart(late)
        await eventually(lambda: installed_a_snapshot(cluster, late))
        await cluster.wait_healthy()

        async def repeat(talk: Talk, seq: int) -> int:
            """Send a put again, and return its revision."""
            # With so short a log, a lagging follower may get the put's entry inside another snapshot, and then cannot
            # know the result. The protocol asks its caller to send the same request again.
            async with asyncio.timeout(60):
                while (response := await talk.put("once", session, seq)).error.reason == "OUTCOME_HIDDEN":
                    pass
            return revision_of(response)

        async def repeated_everywhere() -> None:
            """Each node answers from its own state, and as the first time."""
            for name in cluster.names:
                talk = Talk(cluster.endpoint(name))
                assert [await repeat(talk, seq) for seq in range(1, 33)] == first, name
                await talk.close()

        await repeated_everywhere()
        await cluster.kill("all")
        await cluster.restart("all")
        await repeated_everywhere()
        async with AsyncClient(cluster.endpoints, timeout=20) as client:
            item = await client.get("once")
            assert item is not None
            assert item.version == 32


async def test_what_an_ended_session_sends_is_never_executed() -> None:
    async with AsyncLocalCluster(3) as cluster:
        await cluster.wait_leader()
        talks = [Talk(cluster.endpoint(name)) for name in cluster.names]
        session = await talks[0].open()
        assert revision_of(await talks[0].put("x", session, 1))
        payload = state_pb2.SessionExpire(sessions=[session]).SerializeToString()
        await talks[1].ask(session_pb2.SESSION_METHOD_CLOSE, payload)
        for talk in talks:
            for seq in (1, 2):
                refused = await talk.put("x", session, seq)
                assert refused.error.reason == "SESSION_EXPIRED"
                assert refused.error.executed == "no"
        await cluster.kill("all")
        await cluster.restart("all")
        again = Talk(cluster.endpoints[2])
        assert (await again.put("x", session, 3)).error.reason == "SESSION_EXPIRED"
        async with AsyncClient(cluster.endpoints, timeout=20) as client:
            item = await client.get("x")
            assert item is not None
            assert item.version == 1
        for talk in (*talks, again):
            await talk.close()


async def test_the_sdk_goes_on_under_a_new_session_where_nothing_was_sent() -> None:
    """Three times, another caller closes the idle client's session. Its next put succeeds, and is applied once."""
    async with AsyncLocalCluster(1) as cluster, AsyncClient(cluster.endpoints, timeout=20) as client:
        await client.put("a", "1")
        sessions = client._context.pool.shared(Pipeline)._sessions
        talk = Talk(cluster.endpoints[0])
        for number in range(3):
            payload = state_pb2.SessionExpire(sessions=[each.id for each in sessions]).SerializeToString()
            await talk.ask(session_pb2.SESSION_METHOD_CLOSE, payload)
            await client.put("a", str(number))
        await talk.close()
        item = await client.get("a")
        assert item is not None
        assert item.text == "2"
        assert item.version == 4


async def test_a_client_that_was_closed_says_that_it_does_not_know() -> None:
    """A write that is in flight when the client closes may still be applied, and its error says so."""
    async with AsyncLocalCluster(1) as cluster:
        client = AsyncClient(cluster.endpoints, timeout=20)
        await client.put("a", "1")
        await cluster.pause("all")
        writing = asyncio.create_task(client.put("a", "2"))
        pipeline = client._context.pool.shared(Pipeline)
        await eventually(lambda: pipeline._in_flight)
        await client.close()
        with pytest.raises(RaftkvError, match="outcome of the write is unknown"):
            await writing
        await cluster.resume("all")
