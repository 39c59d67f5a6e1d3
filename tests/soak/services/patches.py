"""Lets the ledger see who proposes what, and shrinks the node's limits so that edge cases are common."""

from __future__ import annotations

from dataclasses import replace
from types import ModuleType
from typing import TYPE_CHECKING, Any

import pytest

from raftkv.replica.proposals import Proposals
from raftkv.replica.replica import Replica
from raftkv.server import assembly, services
from raftkv.server.disk import history_compactor, log_writer
from raftkv.server.runtime import runtime
from raftkv.server.services import background_reads, lock_queue, watch, watch_writer
from raftkv.server.watch import buffers, history, hub
from raftkv.state import machine
from raftkv.state.apply import result_memory, table
from raftkv.state.index import live_index
from raftkv.state.reading import ranges
from raftkv.state.records import prefix_quotas
from raftkv.state.writing import lease_key_cache
from tests.soak.services.ledger import OwnedPayload
from tests.support.virtual.network import served_call

if TYPE_CHECKING:
    from tests.soak.services.world import ServiceSimulation

LIMITS: tuple[tuple[tuple[ModuleType, ...], str, tuple[float, ...]], ...] = (
    ((hub,), "DELIVERY_COST_MAX", (1, 20)),
    ((hub,), "READ_COST_MAX", (1, 30)),
    ((hub,), "SORTING_STEP_COST", (1, 8)),
    ((hub,), "LOOP_COST_MAX", (1, 30)),
    ((hub,), "THREAD_REVISIONS_MAX", (1, 5)),
    ((hub,), "CHUNK_WATCHES_MAX", (1, 2)),
    ((hub,), "SMALL_BYTES_MAX", (30,)),
    ((hub, buffers), "BUFFERED_BYTES_MAX", (100, 500)),
    ((history,), "THREAD_COST_MAX", (1, 30)),
    ((history,), "CHUNK_BYTES_MAX", (1, 100)),
    ((history,), "PACKED_BYTES_MAX", (50,)),
    ((history,), "SLICE_BYTES", (4096,)),
    ((buffers,), "RESPONSE_BYTES_MAX", (1, 100)),
    ((buffers,), "FRAGMENT_BYTES", (100,)),
    ((buffers,), "LISTENER_BYTES_MAX", (1,)),
    ((watch_writer,), "ITERATION_BYTES", (1,)),
    ((watch_writer,), "WRITE_BATCH_BYTES", (1,)),
    ((background_reads, lock_queue), "LOOP_COST_MAX", (1, 8)),
    ((background_reads,), "UNRESERVED_BYTES_MAX", (50,)),
    ((background_reads,), "FIRST_CHUNK_KEYS", (1,)),
    ((result_memory,), "RESULT_BYTES_MAX", (0, 40)),
    ((machine,), "SPILL_CHANGES", (1, 4)),
    ((prefix_quotas,), "STEP_KEYS", (1, 3)),
    ((live_index,), "PAGE_KEYS_MAX", (2, 8)),
    ((ranges,), "VALUES_AT_ONCE", (2,)),
    ((live_index,), "LOAD_KEYS_MAX", (1,)),
    ((lease_key_cache,), "KEYS_MAX", (1,)),
    ((history_compactor,), "REVISIONS_KEPT", (5,)),
    ((history_compactor, runtime), "CHANGES_PER_SWEEP_STEP", (1, 5)),
    ((runtime,), "BACKGROUND_SHARE", (0,)),
    ((log_writer,), "FAST_WRITE_S", (0,)),
)


def observe(patch: pytest.MonkeyPatch, world: ServiceSimulation) -> None:
    propose, take = Replica.propose, Proposals.take

    def propose_with_owner(
        self: Replica, kind: int, payload: bytes, waiter: object, *, leader_only: bool = False, can_wait: bool = False
    ) -> Any:
        if (call := served_call.get()) and call.request and not leader_only:
            payload = OwnedPayload(payload)
            payload.request = call.request
        return propose(self, kind, payload, waiter, leader_only=leader_only, can_wait=can_wait)

    def take_and_record(self: Proposals, term: int) -> Any:
        commands = take(self, term)
        for seq, _, payload in commands:
            if isinstance(payload, OwnedPayload):
                world.ledger.sent[self._incarnation, seq] = payload
        return commands

    patch.setattr(Replica, "propose", propose_with_owner)
    patch.setattr(Proposals, "take", take_and_record)


def shrink(patch: pytest.MonkeyPatch, world: ServiceSimulation) -> None:
    draw, share = world.random, world.random.choice((0.2, 0.5, 0.8))
    for modules, name, values in LIMITS:
        if draw.random() < share:
            value = world.settings[f"{modules[0].__name__.rpartition('.')[2]}.{name}"] = draw.choice(values)
            for module in modules:
                patch.setattr(module, name, value)
    if "slices" in world.features:
        patch.setattr(runtime, "APPLY_STEP_S", 0)
        step_cost = draw.choice((1, 6, 12, 20))
        patch.setattr(machine, "STEP_COST", step_cost)
        patch.setattr(table, "STEP_COST", step_cost)
    patch.setattr(watch, "STREAM_BYTES_MAX", draw.choice((60, 400, 1 << 18)))
    patch.setattr(services, "LOOP_REVISIONS_MAX", draw.choice((1, 4, 64)))
    # Without the cache, a follower that misses a compaction of the log needs a snapshot.
    real = assembly.raft_config
    patch.setattr(
        assembly, "raft_config", lambda config: replace(real(config), cache_bytes_max=draw.choice((0, 0, 500)))
    )
