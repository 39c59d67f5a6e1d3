"""The recipes for asyncio (`recipes`) and those for threads (`blocking`) take only their own kind of client, and use
only its public interface.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftkv import AsyncClient, Client, ConfigError, recipes
from raftkv.recipes import blocking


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
    """An asyncio recipe refuses a `Client`, and a blocking recipe refuses an `AsyncClient`. Only the type matters."""
    for module, kind in ((recipes, Client), (blocking, AsyncClient)):
        with pytest.raises(ConfigError, match=f"^client: .* got {kind.__name__}"):
            make(module, object.__new__(kind))


def test_recipes_use_no_private_member_of_a_client_or_lock() -> None:
    sources = [path.read_text(encoding="utf-8") for path in Path(recipes.__file__).parent.rglob("*.py")]
    # The search is meaningful only if it has found the recipes' modules.
    assert len(sources) > 50
    assert re.findall(r"(?:client|loop_thread|lease|lock|locks\.pop\(\))\._[a-z]\w*", "".join(sources)) == []
