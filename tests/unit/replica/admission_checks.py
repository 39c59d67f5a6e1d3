"""Builds a real `AdmissionCheck` on a real `Raft`, with a fake host and a log in memory, and greetings for it."""

from __future__ import annotations

import random
from dataclasses import replace

from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.raft.types import (
    ConfState,
    DirectoryIdentity,
    DirectoryRecord,
    HardState,
    Promise,
    SnapshotMeta,
)
from raftkv.replica.admission.check import AdmissionCheck
from raftkv.replica.admission.greeting import Greeting
from raftkv.replica.admission.lineage import Lineage
from raftkv.replica.levels import FEATURE_LEVEL
from raftkv.sim.disk import SimLog

FORMED = ConfState((1, 2, 3), directories=tuple(DirectoryRecord(node, 10 * node, 5) for node in (1, 2, 3)))
"""Three voters that have finished their bootstrap, and have the stores 10, 20 and 30 on record."""
FORMING = ConfState((1, 2, 3), founders=(1, 2))
"""The same voters before the end of their bootstrap, with no store on record."""
OURS = Lineage(7, began_s=100)
OTHER = Lineage(8, began_s=200)


class RecordingAdmissionHost:
    """Stands for the node around the check. Every method does nothing, and adds its name to `calls`."""

    def __init__(self) -> None:
        self.calls = []

    def __getattr__(self, name):
        return lambda *args, **kwargs: self.calls.append(name) or ()


def log_at(index: int, conf: ConfState) -> SimLog:
    """Return a log that consists of a snapshot at `index` in term 1, or an empty log if `index` is 0."""
    log = SimLog(conf)
    if index:
        log.install(SnapshotMeta(index, 1, conf), HardState(1, 0, index), "state-1")
    return log


def node(lineage: Lineage = OURS, conf: ConfState = FORMED, index: int = 10, rejoins: bool = False):
    """Return the admission check, the Raft and the host of node 1, which has store 10 and is in cluster 5."""
    raft = Raft(1, RaftConfig(), log_at(index, conf), index, random.Random(1), DirectoryIdentity(10))
    host = RecordingAdmissionHost()
    return (
        AdmissionCheck(raft, lineage, host, cluster_id=5, incarnation=1, address="", redial_ticks=30, rejoins=rejoins),
        raft,
        host,
    )


def hello(directory: int = 20, lineage: Lineage = OURS, **fields) -> Greeting:
    """Return the greeting of a peer that agrees with a default `node()`, and has its store 10 on record."""
    usual = Greeting(
        cluster_id=5, level=FEATURE_LEVEL, directory=DirectoryIdentity(directory), term=1, last=10, lineage=lineage
    )
    return replace(usual, **{"applied": 10, "has_data": True, "is_formed": True, "yours": Promise(10), **fields})
