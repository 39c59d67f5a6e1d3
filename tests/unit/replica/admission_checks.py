"""A node with an admission check, and greetings for it."""

from __future__ import annotations

import random
from dataclasses import replace
from types import SimpleNamespace

from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.raft.types import (
    ConfState,
    HardState,
    Promise,
    SnapshotMeta,
    Store,
    StoreRecord,
)
from raftkv.replica.admission.check import AdmissionCheck
from raftkv.replica.admission.greeting import Greeting
from raftkv.replica.admission.history import History
from raftkv.replica.levels import FEATURE_LEVEL
from raftkv.sim.disk import SimLog

FORMED = ConfState((1, 2, 3), stores=tuple(StoreRecord(node, 10 * node, 5) for node in (1, 2, 3)))
FORMING = ConfState((1, 2, 3), founders=(1, 2))
OURS, OTHER = History(7, began_s=100), History(8, began_s=200)


class Host:
    def __init__(self) -> None:
        self.machine = SimpleNamespace(has_had_restrictions=False, has_had_rollback=False)
        self.calls = []

    def __getattr__(self, name):
        return lambda *args, **kwargs: self.calls.append(name) or ()


def log_at(index: int, conf: ConfState) -> SimLog:
    log = SimLog(conf)
    if index:
        log.install(SnapshotMeta(index, 1, conf), HardState(1, 0, index), "state-1")
    return log


def node(history: History = OURS, conf: ConfState = FORMED, index: int = 10, rejoins: bool = False):
    """Node 1, with store 10."""
    raft, host = Raft(1, RaftConfig(), log_at(index, conf), index, random.Random(1), Store(10)), Host()
    return (
        AdmissionCheck(raft, history, host, cluster_id=5, incarnation=1, address="", redial_ticks=30, rejoins=rejoins),
        raft,
        host,
    )


def hello(store: int = 20, history: History | None = OURS, **fields) -> Greeting:
    usual = Greeting(cluster_id=5, level=FEATURE_LEVEL, store=Store(store), term=1, last=10, history=history)
    return replace(usual, **{"applied": 10, "has_data": True, "is_formed": True, "yours": Promise(10), **fields})
