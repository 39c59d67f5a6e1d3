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

from raftkv import local  # safe on Windows, because `local` imports its own public names lazily too

if TYPE_CHECKING:
    from raftkv.local import AsyncLocalCluster, LocalCluster

__all__ = ["AsyncLocalCluster", "LocalCluster"]


if not TYPE_CHECKING:  # a type checker would accept every misspelt name

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(local, name)
