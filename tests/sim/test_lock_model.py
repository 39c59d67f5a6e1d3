"""Programs that use locks and leases at random, on whole nodes in virtual time. A seed determines the run.

The programs acquire, release, hand over, cancel and close. Meanwhile their requests and responses are lost, they
freeze until their leases expire, and an operator takes their locks away. The model has a `Turn` for each use of a lock
or lease, and is compared with the cluster's state:

    overlap     no two programs believe that they hold the lock, unless the operator has taken it from one of them
    unreported  a holder whose key is gone learns of it, and its block or its release raises LockLost
    leak        a lease ends soon after its turn, provided that the cluster answers its client

The nodes and the SDK are real. The network, the disks and the clocks are simulated, and each program has its own event
loop, which can be frozen. A failed assertion begins with the name of its rule. `test_mutant_is_found` patches bugs into
the SDK, and expects the matching rule to fail.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import pytest

from raftkv import AsyncClient, LockLost, LockState, RaftkvError
from raftkv._pb.kv_pb2 import RangeRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest
from raftkv.client import clock
from raftkv.client.calls.context import ClientContext
from raftkv.client.coordination.acquisition import Acquisition
from raftkv.client.coordination.base_lock import BaseLock
from raftkv.client.coordination.contender import Contender
from raftkv.client.coordination.keepalive import LeaseKeepAlive
from raftkv.client.coordination.revoker import Revoker
from raftkv.recipes import Semaphore
from tests.support.mutants import Patch, named
from tests.support.virtual.cluster import Cluster
from tests.support.virtual.loop import Loop

BUSY_S = 40
"""The programs begin new turns for this long."""
TTLS_S = (2, 2, 300)
"""The TTLs to choose from. A leaked lease of the long kind does not expire during a run."""
SETTLE_S = 8
"""A program that has had no fault for this long has caught up with the cluster."""
QUICK_SEEDS = 3
FULL_SEEDS = 64

# This is the turn of the current task, to which `simulate` attributes the leases that the task requests.
_turn: contextvars.ContextVar[Turn] = contextvars.ContextVar("turn")


@dataclass(eq=False)
class Turn:
    """One use of a lock or a lease."""

    program: Program
    lease_ids: set[int] = field(default_factory=set)
    ended_at: float = math.inf
    # If this is set, nobody has to revoke the turn's leases, so they do not count as leaked.
    may_expire: bool = False
    # This is the lock, but only while the program relies on it.
    lock: Any = None
    key: bytes = b""
    # This is the time at which the model first found the key missing.
    gone_at: float = math.inf
    # The lock's `when_lost` callback sets this flag.
    is_told: bool = False


class Program:
    """A process that opens one client after another, and takes turns with each."""

    def __init__(self, world: LockSimulation, name: str) -> None:
        self.world = world
        self.random = world.random
        self.loop = Loop(world.scheduler, name, world.cluster.network)
        # All loops get the same clock, because the model reads the state of this program's locks from other loops.
        self.loop._offset = world.cluster.loop._offset
        self.disturbed_until = -math.inf

    def is_calm_since(self, moment: float) -> bool:
        """Return whether no fault has had an effect on this program since `moment`."""
        return self.disturbed_until + SETTLE_S < moment

    async def run(self) -> None:
        """Open clients one after another. Each runs two series of turns, and is closed at a random time."""
        world = self.world
        while world.now < BUSY_S:
            turns: list[Turn] = []
            closing = asyncio.Event()
            async with world.cluster.client(timeout=self.random.choice((0.5, 5))) as client:
                tasks = [asyncio.create_task(self.take_turns(client, turns, closing)) for _ in range(2)]
                await asyncio.wait(tasks, timeout=self.random.uniform(0, BUSY_S))
                # The last client stays open until the model has had time to find any leaked lease.
                if world.now > BUSY_S:
                    await asyncio.gather(*tasks)
                    await asyncio.sleep(2 * SETTLE_S)
                closed_at = world.now
                world.note("close")
                closing.set()
            # A client that closes during a fault may be unable to revoke its leases.
            if not self.is_calm_since(closed_at):
                for turn in turns:
                    turn.may_expire = True
            await asyncio.gather(*tasks)

    async def take_turns(self, client: AsyncClient, turns: list[Turn], closing: asyncio.Event) -> None:
        """Run random uses of the client one after another. Some meet a fault, and some are cancelled midway."""
        world = self.world
        uses = (self.block, self.block, self.release, self.abandon, self.hand_over, self.lease, self.take_over)
        while world.now < BUSY_S and not closing.is_set():
            turn = Turn(self)
            turns.append(turn)
            world.turns.append(turn)
            _turn.set(turn)
            use = self.random.choice(uses)
            if self.random.random() < 0.02:
                world.disturb(self, after_s=world.duration(0.005))
            task = asyncio.create_task(use(client, turn, self.random.choice(TTLS_S)))
            await asyncio.wait([task], timeout=world.duration(3) if self.random.random() < 0.4 else 2 * SETTLE_S)
            task.cancel()
            try:
                await task
                world.note("done", use.__name__)
            except (RaftkvError, asyncio.CancelledError) as error:
                world.note(type(error).__name__, use.__name__, str(error))
            turn.ended_at = world.now
            await asyncio.sleep(self.random.random())

    def new_lock(self, client: AsyncClient, ttl_s: int, *, plain: bool = False) -> Any:
        """Return a lock with random options, or sometimes, unless `plain` is set, the only permit of a semaphore."""
        timeout = self.random.choice((None, 0, 0.3, 3))
        if not plain and self.random.random() < 0.25:
            return Semaphore(client, "permit", 1, ttl=ttl_s).permit(owner="me", timeout=timeout)
        delay_s = self.random.choice((0, 0, 1)) if ttl_s == min(TTLS_S) else 0
        return client.lock("lock", ttl_s, owner="me", timeout=timeout, lock_delay=delay_s)

    async def hold(self, lock: Any, turn: Turn) -> None:
        """Check the rule `overlap`, and rely on the lock for a while. The operator or a fault may strike meanwhile."""
        world = self.world
        turn.key = lock.key
        world.note("held", lock.key, lock.fence)
        for other in world.turns:
            # The first four bytes of a key tell the lock from the semaphore.
            if other.lock and other.lock.held and lock.held and other.key[:4] == turn.key[:4]:
                assert world.taken_away & {turn.key, other.key}, f"overlap: {turn.key} and {other.key}"
        lock.when_lost(lambda: setattr(turn, "is_told", True))
        turn.lock = lock
        try:
            if self.random.random() < 0.2:
                world.cluster.loop.spawn(world.take_away(turn.key))
            await (asyncio.sleep(SETTLE_S) if self.random.random() < 0.1 else world.pause(3))
            if self.random.random() < 0.05:
                world.disturb(self, after_s=world.duration(0.005))
        finally:
            turn.lock = None

    async def block(self, client: AsyncClient, turn: Turn, ttl_s: int) -> None:
        """Hold a lock in an `async with` block."""
        async with self.new_lock(client, ttl_s) as lock:
            await self.hold(lock, turn)
            state = lock.state
            left_at = self.world.now
            is_revoked = self.world.is_revoked(turn)
        self.check_silent_release(state, is_revoked, left_at)

    async def release(self, client: AsyncClient, turn: Turn, ttl_s: int) -> None:
        """Hold a lock between explicit calls of `acquire` and `release`."""
        lock = await self.new_lock(client, ttl_s).acquire()
        with abandoning(lock):
            await self.hold(lock, turn)
            state = lock.state
            left_at = self.world.now
            is_revoked = self.world.is_revoked(turn)
            await lock.release()
        self.check_silent_release(state, is_revoked, left_at)

    def check_silent_release(self, state: LockState, is_revoked: bool, left_at: float) -> None:
        """Check a release that has raised no error, given the lock's state and the lease's fate just before it."""
        assert state is not LockState.LOST, "unreported: a lost lock was released without an error"
        assert not (is_revoked and self.is_calm_since(left_at)), "unreported: the release has missed a revocation"

    async def abandon(self, client: AsyncClient, turn: Turn, ttl_s: int) -> None:
        """Give a lock up with `abandon`, either while waiting for it or after holding it."""
        lock = self.new_lock(client, ttl_s)
        # This timer may interrupt the wait for the lock.
        timer = self.loop.call_later(self.world.duration(3), lock.abandon)
        with abandoning(lock):
            await lock.acquire()
            timer.cancel()
            await self.hold(lock, turn)

    async def hand_over(self, client: AsyncClient, turn: Turn, ttl_s: int) -> None:
        """Turn a held lock into a token, leave it unrenewed for a while, and adopt it again."""
        lock = await self.new_lock(client, min(TTLS_S), plain=True).acquire()
        with abandoning(lock):
            token = lock.hand_over()
        turn.may_expire = True
        await self.world.pause(3)
        async with client.adopt_lock(token) as adopted:
            turn.may_expire = False
            await self.hold(adopted, turn)

    async def lease(self, client: AsyncClient, turn: Turn, ttl_s: int) -> None:
        """Use a lease in a block. Its grant may time out first, and the lease may be abandoned at any point."""
        lease = client.lease(ttl_s)
        if self.random.random() < 0.3:
            self.loop.call_later(self.world.duration(0.01), lease.abandon)
        # After a timeout, the block below requests the lease again.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self.world.duration(0.1)):
                await lease.grant()
        async with lease:
            await self.world.pause(3)
            self.world.note("lease", lease.state, lease.why_lost)

    async def take_over(self, client: AsyncClient, turn: Turn, ttl_s: int) -> None:
        """Grant a lease with a plain request, and keep it alive in a block, whose end revokes it."""
        # The SDK does not repeat the revocation of such a lease, so the lease may stay if a fault or a cancellation
        # interferes.
        turn.may_expire = True
        grant = await client.grant_lease(ttl_s)
        async with client.keep_alive(grant.id):
            await self.world.pause(3)
            left_at = self.world.now
        turn.may_expire = not self.is_calm_since(left_at)


@contextlib.contextmanager
def abandoning(lock: Any) -> Iterator[None]:
    """Abandon the lock when the block ends, however it ends. That has no effect on a released lock."""
    try:
        yield
    finally:
        lock.abandon()


class LockSimulation:
    """One run: the cluster, three programs, their faults, and the model's record of all turns."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.scheduler = cluster.scheduler
        self.random = cluster.random
        self.programs = [Program(self, f"p{number}") for number in range(3)]
        self.turns: list[Turn] = []
        # These are the keys that the operator has deleted, or whose leases it has revoked.
        self.taken_away: set[bytes] = set()
        self.counts: Counter[str] = Counter()

    @property
    def now(self) -> float:
        return self.scheduler.now

    @property
    def machine(self) -> Any:
        """The state machine of the member that has applied the most entries."""
        return max((each.node.api.machine for each in self.cluster.members), key=lambda each: each.applied_index)

    def note(self, what: str, *details: object) -> None:
        """Count an event, and add it to the run's trace."""
        self.counts[what] += 1
        self.scheduler.note(asyncio.get_running_loop().name, what, *details)

    def duration(self, longest_s: float) -> float:
        """Return a time that is as likely to end within a request as to span many."""
        return math.exp(self.random.uniform(math.log(1e-4), math.log(longest_s)))

    async def pause(self, longest_s: float) -> None:
        await asyncio.sleep(self.duration(longest_s))

    def item(self, key: bytes) -> Any:
        """Return the key's item directly from the state machine, or None."""
        return next(iter(self.machine.range(RangeRequest(key=key)).kvs), None)

    def is_revoked(self, turn: Turn) -> bool:
        """Return whether none of the turn's leases exists in the cluster."""
        return not turn.lease_ids & set(self.machine.leases)

    def disturb(self, program: Program, after_s: float) -> None:
        """Freeze the program, or lose the requests or the responses between it and some nodes."""
        seconds = self.random.uniform(0.1, 4)
        program.disturbed_until = max(program.disturbed_until, self.now + after_s + seconds)
        kind = self.random.choice(("frozen", "lost requests", "lost responses", "lost responses"))
        self.note(kind)
        if kind == "frozen":
            self.scheduler.at(self.now + after_s, program.loop.stall, seconds)
            return
        for member in self.random.sample(self.cluster.members, self.random.randint(1, len(self.cluster.members))):
            link = (program.loop.name, member.name) if kind == "lost requests" else (member.name, program.loop.name)
            self.scheduler.at(self.now + after_s, self.cluster.network.cut, *link, seconds)

    async def take_away(self, key: bytes) -> None:
        """Within a second, delete the lock's key or revoke its lease, as an operator would."""
        await self.pause(1)
        if item := self.item(key):
            self.taken_away.add(key)
            with contextlib.suppress(RaftkvError):
                await self.random.choice(
                    (lambda: self.operator.delete(key), lambda: self.operator.revoke_lease(item.lease))
                )()

    def check(self) -> None:
        """Check the rules `unreported` and `leak` for all turns."""
        leases = set(self.machine.leases)
        for turn in self.turns:
            if turn.lock and not self.item(turn.key):
                turn.gone_at = min(turn.gone_at, self.now)
                assert turn.key in self.taken_away or not turn.lock.held, f"unreported: {turn.key} has expired"
                # A holder without faults gets 3 s to learn that its key is gone.
                if self.now > turn.gone_at + 3 and turn.program.is_calm_since(turn.gone_at):
                    assert turn.is_told, f"unreported: {turn.key} is gone"
            if self.now > max(turn.ended_at, turn.program.disturbed_until) + SETTLE_S and not turn.may_expire:
                assert not turn.lease_ids & leases, f"leak: the turn has ended at {turn.ended_at:.4f} s"

    async def run(self, node_count: int) -> None:
        """Start the cluster and the programs, and check the model four times a second until all programs have ended."""
        await self.cluster.start(node_count)
        async with self.cluster.client() as self.operator:
            tasks = [program.loop.spawn(program.run()) for program in self.programs]
            while not all(task.done() for task in tasks):
                await asyncio.sleep(0.25)
                self.check()


def simulate(seed: int) -> LockSimulation:
    """Run one seed. `scheduler.trace` of the result has every request and every outcome.

    Every eighth seed has three nodes, and the others have one.
    """
    call = ClientContext.call

    def noted_call(context: ClientContext, method: Any, request: Any, *args: Any, **options: Any) -> Any:
        world.note(method.name, request.SerializeToString())
        if isinstance(request, LeaseGrantRequest):
            _turn.get().lease_ids.add(request.ID)
        return call(context, method, request, *args, **options)

    with Cluster(seed) as cluster, pytest.MonkeyPatch.context() as patch:
        patch.setattr(ClientContext, "call", noted_call)
        world = LockSimulation(cluster)
        try:
            cluster.run(world.run(node_count=3 if seed % 8 == 7 else 1))
        finally:
            for program in world.programs:
                program.loop.kill()
    return world


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=[pytest.mark.full] * (seed >= QUICK_SEEDS)) for seed in range(FULL_SEEDS)]
)
def test_locks_and_leases_follow_the_model(seed: int) -> None:
    """The run breaks no rule of the model, and locks were held often enough for that to mean something."""
    assert simulate(seed).counts["held"] > 5


def a_waiter_does_not_wait(patch: pytest.MonkeyPatch) -> None:
    """A client takes the lock without waiting for the clients ahead of it in the queue."""
    patch.setattr(Contender, "_wait_until_first", lambda self: asyncio.sleep(0))


def a_holder_overrates_its_lease(patch: pytest.MonkeyPatch) -> None:
    """A client believes that its lease lasts for three times the TTL."""
    patch.setattr(clock, "lease_deadline", lambda sent_at, ttl_s: sent_at + 3 * ttl_s)


def the_key_is_not_watched(patch: pytest.MonkeyPatch) -> None:
    """A holder does not watch its key, so it misses the key's deletion."""
    patch.setattr(Acquisition, "_start_key_watch", lambda self: None)


def a_block_ignores_its_loss(patch: pytest.MonkeyPatch) -> None:
    """An `async with` block whose lock was lost ends without raising LockLost."""
    end_block = BaseLock._end_block

    async def end_silently(self: BaseLock, error: BaseException | None) -> None:
        with contextlib.suppress(LockLost):
            await end_block(self, error)

    patch.setattr(BaseLock, "_end_block", end_silently)


def nothing_is_revoked_in_the_background(patch: pytest.MonkeyPatch) -> None:
    """The client drops every revocation that it should send in the background."""
    patch.setattr(Revoker, "revoke", lambda *_, **__: None)


def a_revocation_is_not_repeated(patch: pytest.MonkeyPatch) -> None:
    """The client tries a background revocation only once, even if that attempt fails."""
    patch.setattr(Revoker, "_try_first", Revoker._try)


def a_closing_client_revokes_nothing(patch: pytest.MonkeyPatch) -> None:
    """A client that closes leaves its leases to expire."""
    patch.setattr(LeaseKeepAlive, "on_close_started", lambda self: None)


# Each mutant, and the rules of which one must fail.
MUTANTS = {
    a_waiter_does_not_wait: "overlap",
    a_holder_overrates_its_lease: "overlap|unreported",
    the_key_is_not_watched: "unreported",
    a_block_ignores_its_loss: "unreported",
    nothing_is_revoked_in_the_background: "leak",
    a_revocation_is_not_repeated: "leak",
    a_closing_client_revokes_nothing: "leak",
}


@pytest.mark.full
@pytest.mark.parametrize("mutant", MUTANTS, ids=named)
def test_mutant_is_found(mutant: Patch, monkeypatch: pytest.MonkeyPatch) -> None:
    mutant(monkeypatch)
    with pytest.raises(AssertionError, match=f"^({MUTANTS[mutant]}): "):
        list(map(simulate, range(FULL_SEEDS)))
