"""pytest fixtures for testing your own code against a real raftkv cluster.

pytest finds the fixtures automatically, through raftkv's `pytest11` entry point:

    def test_my_service(raftkv_client):
        raftkv_client.put("greeting", "hello")

`raftkv.testing.plugin` describes all fixtures. `LocalCluster` starts such a cluster without pytest.

The public names are imported lazily, because pytest loads this package even on Windows, where local clusters are
unsupported.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

# This import is safe on Windows, because `local` also imports its public names lazily.
from raftkv import local

if TYPE_CHECKING:
    from raftkv.local import AsyncLocalCluster, LocalCluster

__all__ = ["AsyncLocalCluster", "LocalCluster"]


# Hide `__getattr__` from type checkers, which would otherwise accept every misspelt name.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(local, name)
