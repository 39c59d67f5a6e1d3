"""A member in virtual time whose commands and states the ledger sees."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import TYPE_CHECKING, Any

from raftkv.raft.types import ConfState
from raftkv.replica.effects import Apply
from raftkv.server.disk.node_storage import JoinInfo
from raftkv.state.layout.keys import STATE_KEY, UNFINISHED
from raftkv.state.machine import Results, StateMachine
from tests.support.virtual.cluster import Member
from tests.support.virtual.disk import Storage
from tests.support.virtual.loop import Loop, running

if TYPE_CHECKING:
    from tests.soak.services.checked_cluster import CheckedCluster


class CheckedStorage(Storage):
    world: CheckedCluster

    def switch_state(self, name: str) -> StateMachine:
        self.world.counts["installed snapshots"] += 1
        self.world.ledger.check_store(super().switch_state(name))
        return self.machine

    def apply(
        self, applies: Sequence[Apply], conf: ConfState | None, must_pause: Callable[[], bool]
    ) -> Generator[None, None, Results]:
        world, spilled = self.world, self.machine.spilled_batches

        def pause() -> bool:
            if is_paused := must_pause():
                world.counts["pauses in applying"] += 1
                running().stall(world.random.uniform(0, world.slice_s))
            return is_paused

        world.ledger.record(applies, conf)
        results = yield from super().apply(applies, conf, pause)
        world.ledger.check_state(self.machine)
        world.counts["batches written in parts"] += self.machine.spilled_batches - spilled
        return results

    def close(self) -> None:
        super().close()
        header = self.state.get(STATE_KEY) or b"\0"
        assert not header[0] & UNFINISHED, "D5: a clean stop leaves a state that older versions cannot open"


class CheckedMember(Member):
    cluster: CheckedCluster

    def new_loop(self) -> Loop:
        world = self.cluster
        loop = Loop(world.scheduler, self.name, world.network, rate=world.random.uniform(0.991, 1.009))
        loop.thread_s = world.random.choice((0.001, 0.005, 0.03))
        return loop

    def open_storage(self, join_info: JoinInfo | None) -> Storage:
        storage = CheckedStorage(self.config, self.disk, join_info)
        storage.world = self.cluster
        self.cluster.ledger.check_store(storage.machine)
        return storage

    def set_data_aside(self, facts: Any) -> None:
        assert not facts.get("committed", True), "a node gives up data that took writes, although no disk was lost"
        self.cluster.counts["nodes that started over"] += 1
        super().set_data_aside(facts)
