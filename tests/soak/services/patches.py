"""Replaces the node's clocks, randomness, threads and files, and shrinks its limits so that edge cases are common."""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
import random
import secrets
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest
import structlog

from raftkv.replica.proposals import Proposals
from raftkv.server import grpc_errors
from raftkv.server.auth import passwords
from raftkv.server.auth.tokens import Tokens
from raftkv.server.disk import log_writer, space
from raftkv.server.freshness import Freshness
from raftkv.server.health import leader_probe
from raftkv.server.load.token_buckets import TokenBuckets
from raftkv.server.runtime import runtime
from raftkv.server.services import background_reads, lock_queue, streams, watch
from raftkv.server.snapshots import sender
from raftkv.server.watch import buffers, history, hub
from raftkv.state import lease_key_cache, listing_cache, machine, prefix_quotas, range_counts, ranges
from raftkv.storage import set_aside
from tests.soak.services import node
from tests.soak.services.ledger import OwnedPayload
from tests.soak.services.loop import Executor, running

if TYPE_CHECKING:
    from tests.soak.services.world import World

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
    ((buffers,), "STREAMS_AT_ONCE", (1,)),
    ((watch,), "WRITE_BATCH_BYTES", (1,)),
    ((background_reads, lock_queue), "LOOP_COST_MAX", (1, 8)),
    ((background_reads,), "UNRESERVED_BYTES_MAX", (50,)),
    ((background_reads,), "FIRST_CHUNK_KEYS", (1,)),
    ((machine,), "RESULT_BYTES_MAX", (0, 40)),
    ((machine,), "SPILL_CHANGES", (1, 4)),
    ((prefix_quotas,), "STEP_KEYS", (1, 3)),
    ((range_counts,), "COUNT_MIN", (1,)),
    ((ranges,), "VALUES_AT_ONCE", (2,)),
    ((listing_cache,), "LISTING_KEYS_MAX", (2,)),
    ((lease_key_cache,), "KEYS_MAX", (1,)),
    ((space,), "REVISIONS_KEPT", (5,)),
    ((space, runtime), "CHANGES_PER_SWEEP_STEP", (1, 5)),
    ((runtime,), "BACKGROUND_SHARE", (0,)),
    ((log_writer,), "FAST_WRITE_S", (0,)),
)


class _Log:
    """Writes a node's log to the trace."""

    def bind(self, **fields: object) -> _Log:
        return self

    def info(self, event: str, **fields: object) -> None:
        fields.pop("since", None)  # the real time
        running().scheduler.note(running().name, event, fields)

    debug = warning = error = info

    def log(self, level: int, event: str, **fields: object) -> None:
        self.info(event, **fields)


@functools.cache
def _outside_names() -> list[tuple[ModuleType, str]]:
    """Find the global names through which the node's modules reach the outside."""
    outside = {"time": time, "monotonic": time.monotonic, "random": random, "secrets": secrets, "structlog": structlog}
    modules = [module for name, module in sys.modules.items() if name.startswith(("raftkv.server.", "raftkv.rpc.b"))]
    return [(module, name) for module in modules for name, real in outside.items() if vars(module).get(name) is real]


def isolate(patch: pytest.MonkeyPatch, world: World) -> None:
    scheduler, draw, take = world.scheduler, world.random, Proposals.take

    def clock() -> float:
        return asyncio.get_running_loop().time()

    def take_and_record(self: Proposals, term: int) -> Any:
        commands = take(self, term)
        for seq, _, payload in commands:
            if isinstance(payload, OwnedPayload):
                world.ledger.sent[self._incarnation, seq] = payload
        return commands

    async def is_process_gone(address: str, has_stream: Any) -> bool:
        await asyncio.sleep(0.01)
        return world.network.servers[world.name_at(address)][0].is_dead

    def mark(directory: Path, facts: Mapping[str, Any]) -> None:
        next(each for each in world.nodes if each.name == directory.name).set_aside_facts = facts

    def serial(self: object) -> int:
        return vars(self).setdefault("serial", next(scheduler.serials))

    fakes = {
        "time": SimpleNamespace(monotonic=clock, perf_counter=clock, time=clock),
        "monotonic": clock,
        "random": draw,
        "secrets": SimpleNamespace(randbits=draw.getrandbits, randbelow=draw.randrange, token_bytes=draw.randbytes),
        "structlog": SimpleNamespace(get_logger=_Log),
    }
    for module, name in _outside_names():
        patch.setattr(module, name, fakes[name])
    patch.setattr(Freshness.__init__, "__defaults__", (clock,))
    patch.setattr(TokenBuckets.__init__, "__defaults__", (clock,))
    patch.setattr(Tokens.__init__, "__defaults__", (lambda: scheduler.now,))
    patch.setattr(concurrent.futures, "ThreadPoolExecutor", Executor)
    patch.setattr(runtime, "RaftLogWriter", node.LogWriter)
    patch.setattr(runtime, "SnapshotSender", node.Sender)
    patch.setattr(runtime, "pinned_files_max", lambda: 0)
    patch.setattr(runtime, "shutil", SimpleNamespace(rmtree=lambda path, ignore_errors: None))
    patch.setattr(space, "shutil", SimpleNamespace(disk_usage=lambda path: SimpleNamespace(free=1, total=1)))
    patch.setattr(sender, "SnapshotSpool", lambda directory: mock.Mock())
    patch.setattr(set_aside, "mark", mark)
    patch.setattr(leader_probe, "is_process_gone", is_process_gone)
    cheap_bcrypt = SimpleNamespace(
        gensalt=draw.randbytes, hashpw=lambda raw, salt: salt + raw, checkpw=lambda raw, hashed: hashed.endswith(raw)
    )
    patch.setattr(passwords, "bcrypt", cheap_bcrypt)
    patch.setattr(grpc_errors, "log_error", lambda error, *_: running().is_dead or scheduler.fail(error))
    patch.setattr(Proposals, "take", take_and_record)
    for kept_in_sets in (streams.Interrupt, buffers.Listener):
        patch.setattr(kept_in_sets, "__hash__", serial)


def shrink(patch: pytest.MonkeyPatch, world: World) -> None:
    draw, share = world.random, world.random.choice((0.2, 0.5, 0.8))
    for modules, name, values in LIMITS:
        if draw.random() < share:
            value = world.settings[f"{modules[0].__name__.rpartition('.')[2]}.{name}"] = draw.choice(values)
            for module in modules:
                patch.setattr(module, name, value)
    if "slices" in world.features:
        patch.setattr(runtime, "APPLY_STEP_S", 0)
        patch.setattr(machine, "STEP_COST", draw.choice((1, 6, 12, 20)))
    patch.setattr(buffers.StreamBuffer.__init__, "__defaults__", (draw.choice((60, 400, 1 << 18)),))
    _, *others = hub.WatchHub.__init__.__defaults__
    patch.setattr(hub.WatchHub.__init__, "__defaults__", (draw.choice((1, 4, 64)), *others))
