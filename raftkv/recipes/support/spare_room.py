"""Keeps room for a claim under a prefix that has a quota.

A consumer needs a key of its own to claim work. If producers could fill the quota, nobody could drain it. So a producer
also puts a *spare* key unless it exists, and a consumer deletes it in the transaction that puts its claim. That does
not raise the usage, so the cluster always allows it. Before a producer can add more, it needs room for a new spare.
"""

from __future__ import annotations

from raftkv.client import Key, Put
from raftkv.client.txn import Branches


def keep_room(spare_key: bytes, size: int) -> Branches:
    """Return the operation that puts the spare key with a value of `size` bytes, unless it has at least that many."""
    value = b"." * size
    return Branches(when=(Key(spare_key).value > value[:-1],), otherwise=(Put(spare_key, value),))
