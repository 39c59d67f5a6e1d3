"""`python -P mutants.py MUTANT node ...` runs a node with a deliberate bug."""

from __future__ import annotations

import runpy
import sys

from raftkv.server.watch.hub import Watcher
from raftkv.state.layout.keys import KEY_META
from raftkv.state.rights import Rights
from raftkv.state.transactions import simple_txns, txn


def ignores_watch_filters() -> None:
    """A watch sends all events, including the kinds that its filters exclude."""
    Watcher.wants = lambda *_: True  # type: ignore[method-assign]


def forgets_prev_kv_needs_read() -> None:
    """A write with `prev_kv` returns the old value to a user who may write the key, but may not read it."""
    Rights._allow_write = lambda self, request, range_end: self.write.covers(request.key, range_end)  # type: ignore[method-assign]


def compares_missing_key_as_version_one() -> None:
    """A transaction's comparison takes the version of a missing key to be 1 instead of 0."""
    compare_meta, version_one = txn.compare_meta, KEY_META.pack(0, 0, 0, 1, 0)
    txn.compare_meta = simple_txns.compare_meta = lambda compare, meta: compare_meta(compare, meta or version_one)


if __name__ == "__main__":
    globals()[sys.argv.pop(1)]()
    runpy.run_module("raftkv", run_name="__main__")
