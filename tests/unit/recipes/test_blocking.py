"""The recipes for threads have everything that those for asyncio have."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import pytest

from raftkv import AsyncClient, Client, ConfigError, recipes
from raftkv.recipes import blocking
from raftkv.recipes.coordination.recipe_lock import RecipeLock
from tests.unit.client.twins import check_twins

LINE = {"claim_of", "item", "obtain"}  # between a queue and its claims


@pytest.mark.parametrize(
    ("ours", "twin", "left_out"),
    [
        (blocking.Barrier, recipes.Barrier, ()),
        (blocking.BlockingClaim, recipes.Claim, ()),
        (blocking.BlockingHolding, RecipeLock, ()),
        (blocking.BlockingHolding, recipes.Permit, ()),
        (blocking.BlockingHolding, recipes.ReadLock, ()),
        (blocking.BlockingHolding, recipes.WriteLock, ()),
        (blocking.Counter, recipes.Counter, ()),
        (blocking.DoubleBarrier, recipes.DoubleBarrier, ()),
        (blocking.EventLog, recipes.EventLog, ()),
        (blocking.Ids, recipes.Ids, ()),
        (blocking.LeaderTask, recipes.LeaderTask, ()),
        (blocking.Saga, recipes.Saga, ()),
        (blocking.PriorityQueue, recipes.PriorityQueue, LINE),
        (blocking.Queue, recipes.Queue, LINE),
        (blocking.ReadWriteLock, recipes.ReadWriteLock, ()),
        (blocking.Registration, recipes.Registration, ()),
        (blocking.Registry, recipes.Registry, ()),
        (blocking.ScheduledTask, recipes.ScheduledTask, ()),
        (blocking.Semaphore, recipes.Semaphore, {"agree", "places"}),  # between it and its permits
    ],
)
def test_whatever_is_public_has_a_twin_with_the_same_parameters(
    ours: type, twin: type, left_out: Collection[str]
) -> None:
    check_twins(ours, twin, left_out)


@pytest.mark.parametrize(
    "make",
    [
        lambda module, client: module.once(client, key="id"),
        lambda module, client: module.Saga(client, "n"),
        lambda module, client: module.EventLog(client, "n"),
        lambda module, client: module.Ids(client),
        lambda module, client: module.Cache(client, "n", str),
        lambda module, client: module.KeyCache(client, "n"),
        lambda module, client: module.RateLimit(client, "n", 1),
        lambda module, client: module.Bulkhead(client, "n", 1, service="s", share=1),
    ],
)
def test_the_other_kind_of_client_is_refused(make: Callable[[Any, Any], object]) -> None:
    for module, kind in ((recipes, Client), (blocking, AsyncClient)):
        with pytest.raises(ConfigError, match=f"^client: .* got {kind.__name__}"):
            make(module, object.__new__(kind))


def test_recipes_use_no_private_member_of_a_client_or_lock() -> None:
    sources = [path.read_text(encoding="utf-8") for path in Path(recipes.__file__).parent.rglob("*.py")]
    assert len(sources) > 50
    assert re.findall(r"(?:client|loop_thread|lease|lock|locks\.pop\(\))\._[a-z]\w*", "".join(sources)) == []
