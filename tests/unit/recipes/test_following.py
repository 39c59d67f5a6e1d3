"""`follow` yields one state for each revision, and the complete differences after a compaction.

`make()` returns a new client of one real node, which starts empty and runs in virtual time. A client's `reads` counts
its requests for keys. `store.change_and_compact_unseen` disconnects all clients, puts the given keys, deletes those
whose value is None, and compacts the history. A watch then cannot resume, so `follow` must read the keys again.
"""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Any

import pytest

from raftkv.client import Closed, Delete, Put, RangeResult, Unavailable
from raftkv.client.txn import Branches
from raftkv.recipes import FollowedKeys, follow
from raftkv.recipes.support.layered_mapping import LayeredMapping
from tests.support.waiting import eventually
from tests.unit.recipes.store import CountingClient, Store

Make = Callable[[], CountingClient]


def values(state: FollowedKeys) -> dict[str, str]:
    return {key.decode(): item.text for key, item in state.items.items()}


async def next_of(states: AsyncGenerator[FollowedKeys]) -> FollowedKeys:
    async with asyncio.timeout(10):
        return await anext(states)


async def test_each_revision_gives_one_state(make: Make) -> None:
    client = make()
    await client.put("config/a", "1")
    await client.put("other", "1")
    async with aclosing(follow(client, "config/")) as states:
        first = await next_of(states)
        assert values(first) == {"config/a": "1"}
        assert first.changed == tuple(first.items.values())
        assert first.deleted == ()
        await client.put("config/a", "2")
        await client.commit(Branches((), (Delete("config/a"), Put("config/b", "3"))))
        await client.put("config/b", "4")
        second, third, fourth = [await next_of(states) for _ in range(3)]
    assert [values(state) for state in (second, third, fourth)] == [
        {"config/a": "2"},
        {"config/b": "3"},
        {"config/b": "4"},
    ]
    assert third.deleted == (b"config/a",)
    assert [item.text for item in third.changed] == ["3"]
    assert first.revision < second.revision
    assert third.revision == second.revision + 1
    assert fourth.revision == third.revision + 1
    found = third.get("config/b")
    assert found is not None
    assert found.text == "3"
    assert third.get(b"config/a") is None
    # Later changes have not altered the first state.
    assert values(first) == {"config/a": "1"}


async def test_kept_states_of_a_large_prefix_do_not_change(make: Make) -> None:
    """The states share their unchanged keys. They are examined only after all forty changes."""
    client = make()
    now = {f"config/{number:03}": "old" for number in range(100)}
    await client.commit(Branches((), tuple(Put(key, text) for key, text in now.items())))
    async with aclosing(follow(client, "config/")) as states:
        kept = [(await next_of(states), dict(now))]
        for number in range(40):
            # The keys from 100 on are new, and some keys are deleted and later written again.
            key = f"config/{90 + number * 7 % 16:03}"
            if number % 3 == 0 and key in now:
                await client.delete(key)
                del now[key]
            else:
                await client.put(key, str(number))
                now[key] = str(number)
            kept.append((await next_of(states), dict(now)))
    for state, expected in kept:
        assert isinstance(state.items, LayeredMapping)
        assert values(state) == expected
        assert len(state.items) == len(expected)
        assert (state.get("config/090") is not None) == ("config/090" in expected)
        assert pickle.loads(pickle.dumps(state)) == state


async def test_a_single_key_is_followed(make: Make) -> None:
    client = make()
    async with aclosing(follow(client, "a", prefix=False)) as states:
        assert values(await next_of(states)) == {}
        await client.put("ab", "1")
        await client.put("a", "2")
        assert values(await next_of(states)) == {"a": "2"}


async def test_the_state_after_a_compaction_tells_what_changed_meanwhile(make: Make, store: Store) -> None:
    client = make()
    for key in ("gone", "changed", "same"):
        await client.put(f"c/{key}", "1")
    async with aclosing(follow(client, "c/")) as states:
        await next_of(states)
        await store.change_and_compact_unseen(("c/changed", "2"), ("c/new", "2"), ("c/gone", None))
        state = await next_of(states)
        assert values(state) == {"c/changed": "2", "c/new": "2", "c/same": "1"}
        assert [item.key for item in state.changed] == [b"c/changed", b"c/new"]
        assert state.deleted == (b"c/gone",)
        await client.put("c/same", "3")
        assert [item.text for item in (await next_of(states)).changed] == ["3"]


async def test_a_compaction_without_changes_gives_no_state(make: Make, store: Store) -> None:
    client = make()
    async with aclosing(follow(client, "c/")) as states:
        await next_of(states)
        await store.change_and_compact_unseen(("other", "1"), ("other", "2"), ("other", "3"))
        waiting = asyncio.ensure_future(next_of(states))
        # The second read is the one after the compaction. It must yield no state, so the next state has "c/a".
        await eventually(lambda: client.reads == 2)
        await client.put("c/a", "1")
        assert values(await waiting) == {"c/a": "1"}


class Failing(CountingClient):
    """Its next reads fail with `failures`."""

    def __init__(self, store: Store, *failures: Exception) -> None:
        super().__init__(store)
        self.failures = list(failures)

    async def range(self, key: Any, end: Any = None, **more: Any) -> RangeResult:
        if self.failures:
            raise self.failures.pop(0)
        return await super().range(key, end, **more)


async def test_only_the_first_read_may_fail(store: Store, make: Make) -> None:
    """An outage at the first read is raised. A later read is retried, and ends the iteration if the client closes."""
    with pytest.raises(Unavailable):
        await anext(follow(Failing(store, Unavailable("x")), "c/"))
    client = Failing(store)
    async with aclosing(follow(client, "c/")) as states:
        await next_of(states)
        client.failures = [Unavailable("x"), Unavailable("y")]
        await store.change_and_compact_unseen(("c/a", "1"), ("c/a", "2"))
        assert values(await next_of(states)) == {"c/a": "2"}
        client.failures = [Closed("closed between the watch and the read")]
        await store.change_and_compact_unseen(("c/a", "3"), ("c/a", "4"))
        with pytest.raises(StopAsyncIteration):
            await next_of(states)
