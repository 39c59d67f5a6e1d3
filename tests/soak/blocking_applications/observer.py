"""Gives the workers work, and records what happens on the cluster and on the machine."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from raftkv import AsyncClient, LeaseInfo, LeaseNotFound, OutcomeUnknown, Unavailable, recipes
from tests.soak.blocking_applications.judge import Change
from tests.soak.blocking_applications.programs import TTL_S, Settings

RUNNING_OUT_S = TTL_S / 4
"""A client renews a lease while two thirds of the TTL are left, so a lease with less than this is being lost."""
RECORD_TTL_S = 600
"""Longer leases keep run records, which outlive their client on purpose (job-keys.md, "Run records")."""
LOOK_BACK_S = 5.0
STEPS = ("reserve", "charge")


class Observer:
    def __init__(self, client: AsyncClient, prefix: str) -> None:
        self._client = client
        self._prefix = prefix
        self.changes: list[Change] = []
        """All changes to the crew's keys, in order."""
        self.owed: dict[str, float] = {}
        """The keys that the workers must write, each with the time at which the cluster accepted the order for it."""
        self.losses: list[tuple[float, str]] = []
        """When a lease was seen to run out, and which."""
        self._waits: dict[str, list[tuple[float, float]]] = defaultdict(list)
        """For each thread, when it was sampled, and how long it had waited for a core by then."""

    async def feed(self, programs: Collection[str]) -> None:
        """Every second, change the settings, invalidate the cache, add an item to the queue, and start a saga."""
        client = self._client
        prefix = self._prefix
        # Only the names of the steps are stored with a saga.
        orders = recipes.Saga(client, f"{prefix}saga", [recipes.Step(asyncio.sleep, name=n) for n in STEPS])
        async with recipes.Cache(client, f"{prefix}cache", asyncio.sleep) as cache:
            for number in itertools.count():
                with contextlib.suppress(Unavailable, OutcomeUnknown):
                    await client.put_json(f"{prefix}config", Settings(time.monotonic()))
                    if "cache" in programs:
                        await cache.invalidate("now")
                    if "queue" in programs:
                        await recipes.Queue(client, f"{prefix}queue").put(str(number))
                        self.owed[f"once/queue/{number}"] = time.monotonic()
                    if "saga" in programs:
                        await orders.start(str(number))
                        self.owed[f"once/saga/{number}/reserved"] = time.monotonic()
                        self.owed[f"once/saga/{number}/ended"] = time.monotonic()
                await asyncio.sleep(1)

    async def record_changes(self, first_revision: int) -> None:
        async with self._client.watch(self._prefix, prefix=True, start_revision=first_revision) as events:
            async for event in events:
                value = None if event.kind == "delete" else event.item.value
                self.changes.append(Change(event.revision, event.key_text, value, time.monotonic()))

    async def look_at_leases(self) -> list[LeaseInfo]:
        """Note the leases that are running out, and return all leases but those of run records."""
        leases = []
        for lease_id in await self._client.leases():
            with contextlib.suppress(LeaseNotFound):
                leases.append(await self._client.lease_info(lease_id, keys=True))
        leases = [lease for lease in leases if lease.granted_s < RECORD_TTL_S]
        self.losses += [(time.monotonic(), f"{each} runs out") for each in leases if each.remaining_s < RUNNING_OUT_S]
        return leases

    async def sample_waits(self, pids: Callable[[], Iterable[int]]) -> None:
        while True:
            for pid in pids():
                self._sample_threads(pid)
            await asyncio.sleep(1)

    def _sample_threads(self, pid: int) -> None:
        with contextlib.suppress(OSError):
            for path in Path(f"/proc/{pid}/task").glob("*/schedstat"):
                self._waits[str(path)].append((time.monotonic(), int(path.read_text().split()[1]) / 1e9))

    def starvation(self, since: float) -> float:
        """Return the largest share of the time from just before `since` until now that a thread waited for a core."""
        since -= LOOK_BACK_S
        series = [[waited_s for at, waited_s in samples if at >= since] for samples in self._waits.values()]
        return max((each[-1] - each[0] for each in series if each), default=0) / (time.monotonic() - since)
