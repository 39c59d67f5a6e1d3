"""One run: a cluster with features chosen by the seed, its clients, faults, and the checks after they have ended."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from raftkv import AsyncClient
from tests.soak.services import idle, liveness, patches
from tests.soak.services.checked_cluster import CheckedCluster
from tests.soak.services.keys import USERS, KeyClient, Operator
from tests.soak.services.locks import SHORT_TTL_S, Contender, Observer
from tests.soak.services.membership import MemberOperator
from tests.soak.services.sdk import SdkUser
from tests.soak.services.watches import Watcher
from tests.support.virtual.cluster import Member

FEATURES = (
    *("watches", "locks", "users", "prefix quotas", "space quota", "compaction", "bounded reads", "slices"),
    *("SDK", "membership"),
)
SHARES = {"space quota": 0.25, "SDK": 0.3}
"""Of the seeds, for the rarer features. A full quota hides other behaviour, and the SDK doubles the cost of a seed."""
FAULTS = ("crash", "stop", "isolate", "cut", "break", "freeze", "move leader")
BUSY_S = 3
DRAIN_S = 40
"""How long after the last fault everything must have finished."""


class ServiceSimulation(CheckedCluster):
    """Real nodes and their clients in virtual time, with simulated disks and network."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        draw = self.random
        self.features = [feature for feature in FEATURES if draw.random() < SHARES.get(feature, 0.55)]
        self.faults = [fault for fault in FAULTS if draw.random() < 0.6]
        self.settings |= {"features": self.features, "faults": self.faults}
        self.checks_holders = seed % 4 == 0 and "slices" in self.features
        self.think_s = draw.choice((0.15, 0.3, 0.6))  # the longest pause of a reader or writer
        self.slice_s = draw.choice((0.002, 0.01))
        self.is_busy = True
        self.promised: dict[int, float] = {}  # by lease: until when it must live
        self.held: set[tuple[bytes, int]] = set()  # each key and token with which a lock was granted
        self.operator = Operator(self, "root")
        self._size = draw.choice((1, 5, *[3] * 10))
        self._numbers = itertools.count(1)
        self._watchers: list[Watcher] = []
        self._sdk_users: list[SdkUser] = []
        self.waits_for = "the cluster to form"

    @property
    def nodes(self) -> list[Member]:
        """The members, without a new one that has not joined yet."""
        return [member for member in self.members if hasattr(member, "node")]

    def sdk(self, user: str, **options: Any) -> AsyncClient:
        return self.client(**options, **({"user": user, "password": "secret"} if "users" in self.features else {}))

    def play(self) -> Counter[str]:
        with pytest.MonkeyPatch.context() as patch, self:
            patches.observe(patch, self)
            patches.shrink(patch, self)
            try:
                self._set_deadline()
                self.run(self._play())
            except Exception as error:
                raise self.failure(error) from error
        return +self.counts

    def _set_deadline(self) -> None:
        def expire() -> None:
            raise AssertionError(f"long after the last fault, the run still waits for {self.waits_for}")

        self.scheduler.at(BUSY_S + DRAIN_S, expire)

    async def _play(self) -> None:
        draw, features, operator = self.random, self.features, self.operator
        self._start_nodes()
        if self.seed % 20 == 19:
            await self._depose_first_leader()
        while not self.leaders():  # noqa: ASYNC110 - in virtual time
            await asyncio.sleep(0.1)
        if "users" in features:
            await operator.add_users()

        def user() -> str:
            return draw.choice(("root", *USERS, *USERS))

        work = [KeyClient(self, user()).writer() for _ in range(draw.randint(1, 3))]
        work += [KeyClient(self, user()).reader() for _ in range(2)]
        chores = {
            "users": operator.change_users,
            "prefix quotas": operator.change_quotas,
            "space quota": operator.clear_alarms,
            "compaction": operator.compact,
            "membership": MemberOperator(self, "root").run,
        }
        work += [chore() for feature, chore in chores.items() if feature in features]
        if "watches" in features:
            self._watchers = [Watcher(self, user()) for _ in range(draw.randint(1, 3))]
        endless = [self.loop.spawn(watcher.run()) for watcher in self._watchers]
        if "locks" in features:
            work += [Contender(self, user()).run() for _ in range(draw.randint(2, 4))]
            endless.append(self.loop.spawn(Observer(self, user()).run()))
        if "SDK" in features:
            self._sdk_users = [SdkUser(self, user()) for _ in range(draw.randint(1, 2))]
        tasks = [self.loop.spawn(each) for each in (*work, *(each.run() for each in self._sdk_users))]
        end = self.scheduler.now + BUSY_S
        while self.faults and self.scheduler.now < end - 0.8:
            await asyncio.sleep(draw.uniform(0, 1))
            tasks.append(self.loop.spawn(self._inject(draw.choice(self.faults))))
        await asyncio.sleep(end - self.scheduler.now)
        self.is_busy, self.waits_for = False, "a client's call (L9)"
        await asyncio.wait(tasks)
        await self._settle(lambda: [watcher.unfinished() for watcher in self._watchers])
        for task in endless:
            task.cancel()
        if self.checks_holders:
            await liveness.check_holders(self)
        await self._settle(self._leftovers)
        self._check_end()
        if self.seed % 4 == 1 and len(self.members) > 2:
            self.waits_for = "the end of the idle phase"
            await idle.check_failover(self)

    def _start_nodes(self) -> None:
        draw = self.random
        quota_bytes = draw.choice((2000, 5000)) if "space quota" in self.features else 1 << 31
        self._node_settings = {
            "snapshot_entries": draw.choice((2, 8, 10_000)),
            "snapshot_catchup_entries": draw.choice((0, 5)),
            "auto_compaction_retention": "1s" if "compaction" in self.features and draw.random() < 0.3 else "",
            "watch_progress_notify_interval": draw.choice((0.1, 0.5)),
        }
        self.settings |= {**self._node_settings, "quota_bytes": quota_bytes}
        for _ in range(self._size):
            self.add_node(self._size).start()

    def add_node(self, founders: int = 0, **settings: Any) -> Member:
        node = self.add(next(self._numbers), founders, **self._node_settings, **settings)
        object.__setattr__(node.config, "quota_backend_bytes", self.settings["quota_bytes"])  # below the minimum
        return node

    async def _depose_first_leader(self) -> None:
        """Let the winner of the first election reach nobody. Its history is not the cluster's, so it starts over."""
        winners: list[Member] = []
        while not winners:
            await asyncio.sleep(0.0005)
            votes = [node.node.raft.vote for node in self.members]
            winners = [node for node in self.members if 2 * votes.count(node.config.member_id) > len(votes)]
        for other in self.members:
            self.network.cut(winners[0].name, other.name, 1.2)
        await asyncio.sleep(1.2)

    async def _inject(self, fault: str) -> None:
        draw, network = self.random, self.network
        node = draw.choice((draw.random() < 0.5 and self.leaders()) or self.nodes)
        others, seconds, loop = (
            [other.name for other in self.members if other is not node],
            draw.uniform(0.05, 1.5),
            node.loop,
        )
        if loop.is_dead:
            return
        self.scheduler.note("FAULT", fault, node.name, f"{seconds:.3f} s")
        self.counts["faults"] += 1
        if fault == "move leader":
            await self.operator.move_leader(node)
        elif fault == "freeze":
            loop.stall(seconds)
        elif fault == "break":
            for end in [end for end in network.ends if end.loop is loop and draw.random() < 0.5]:
                end.sever()
        elif fault in ("isolate", "cut"):
            links = [link for other in others for link in ((node.name, other), (other, node.name))]
            for link in links:
                if fault == "isolate" or draw.random() < 0.5:
                    network.cut(*link, seconds)
        else:
            await (node.stop() if fault == "stop" else node.crash(keeps_state=draw.random() < 0.5))
            await asyncio.sleep(seconds)
            if node.loop is loop and node in self.members:  # or it was restarted or removed meanwhile
                node.start()
        await asyncio.sleep(seconds if fault in ("freeze", "isolate", "cut") else 0)

    async def _settle(self, also: Callable[[], list[str]]) -> None:
        while problems := [problem for problem in (*self._lag(), *also()) if problem]:
            self.waits_for = problems[0]
            await asyncio.sleep(0.2)

    def _lag(self) -> list[str]:
        has_short_lease = any(ttl_ms == SHORT_TTL_S * 1000 for ttl_ms, _ in self.ledger.model.leases.values())
        return [
            "a lease to expire (L4)" * has_short_lease,
            "a leader" * (not self.leaders()),
            *(
                f"{node.name} to catch up"
                for node in self.members
                if node.node.api.machine.applied_index < self.ledger.index
            ),
            *(f"{node.name} to sweep" for node in self.members if node.node.api.machine.sweeping),
        ]

    def _leftovers(self) -> list[str]:
        problems = []
        for node in self.members:
            services = node.node.services
            held = {
                "requests": services.inflight.requests + services.inflight.bytes + (not node.node.requests.idle),
                "watches": len(services.watches) + sum(services.watch_service.watches.calls.held.values()),
                "buffered events": services.watches.buffered_bytes,
                "waiters": sum(services.waiters.calls.held.values()) + len(services._lock_queue._calls_by_key),
                "reserved memory": services.buffers.outgoing.bytes,
            }
            problems += [f"{node.name} to release its {what}" for what, amount in held.items() if amount]
        return problems

    def _check_end(self) -> None:
        ledger = self.ledger
        for node in self.members:
            ledger.check_store(node.node.api.machine)
        for user in self._sdk_users:
            user.check_end()
        for lease, expired_at in ledger.expired_at.items():
            assert expired_at >= self.promised.get(lease, 0), f"L2: lease {lease} has expired early, at {expired_at}"
        assert not self.held & ledger.withdrawn, f"held keys were withdrawn: {sorted(self.held & ledger.withdrawn)}"
        self.counts["expired leases"] = len(ledger.expired_at)
        self.counts["withdrawn waiters"] = len(ledger.withdrawn)
        self.counts["leader changes"] = len({state.term for state in ledger.states[1:]}) - 1
