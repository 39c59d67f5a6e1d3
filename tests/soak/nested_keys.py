"""The bug with which both simulations of applications make the keys of nested locks contend for the outer lock."""

from __future__ import annotations

from raftkv.common.lock_keys import named_lease


def named_lease_at_any_depth(prefix: bytes, key: bytes, lease: int) -> int:
    """Return the lease ID at the end of `key` as `named_lease` does, but also for the key of a nested lock."""
    is_of_a_recipe = b"/." in key[len(prefix) - 1 :]
    return 0 if is_of_a_recipe else named_lease(key.rpartition(b"/")[0] + b"/", key, lease)
