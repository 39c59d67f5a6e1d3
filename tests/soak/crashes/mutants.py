"""Deliberate bugs that the crash images must reveal: the four functions here, and the lack of any one sync."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any

import pytest

from raftkv.storage import state_store
from raftkv.storage.leveldb.engine import Engine
from raftkv.storage.log import opening
from tests.soak.crashes import recorder, syncs

skipped_syncs: list[int] = []
"""For each sync that a mutant has skipped, the number of file operations before it."""


def torn_writes_stay(patch: pytest.MonkeyPatch) -> None:
    """A starting node does not recognize that a power cut has torn the last write of its Raft log."""
    patch.setattr(opening, "find_torn_write", lambda _: None)


def gaps_in_the_state_stay(patch: pytest.MonkeyPatch) -> None:
    """A starting node keeps the writes of its state that follow a gap, which a power cut has left."""
    patch.setattr(state_store, "repair_unsynced_tail", lambda *_: None)


def failed_writes_are_ignored(patch: pytest.MonkeyPatch) -> None:
    """The storage engine reports success for a write that has failed."""

    def write(self: Engine, batch: Any, *, sync: bool) -> None:
        with suppress(Exception):
            batch.write()

    patch.setattr(Engine, "write", write)


def failed_syncs_are_repeated(patch: pytest.MonkeyPatch) -> None:
    """A failed `fsync` is repeated and then trusted, although the kernel may have dropped the unwritten data."""
    fsync = os.fsync

    def twice(descriptor: int) -> None:
        try:
            fsync(descriptor)
        except OSError:
            fsync(descriptor)

    patch.setattr(os, "fsync", twice)


BUGS = {
    bug.__name__: bug
    for bug in (torn_writes_stay, gaps_in_the_state_stay, failed_writes_are_ignored, failed_syncs_are_repeated)
}


def apply(name: str, patch: pytest.MonkeyPatch) -> None:
    """Apply one of `BUGS`, or take away one of `syncs.sites`."""
    if name in BUGS:
        return BUGS[name](patch)
    site = syncs.sites()[name]

    def is_wanted() -> bool:
        if is_skipped := syncs.is_running(site):
            skipped_syncs.append(recorder.count("operations"))
        return not is_skipped

    return syncs.intercept(patch, is_wanted)
