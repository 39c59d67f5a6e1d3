"""Programs that use locks and leases at random, on whole nodes in virtual time. A seed determines the run.

The programs acquire, release, hand over, cancel and close. Meanwhile their requests and responses are lost, they
freeze until their leases expire, and an operator takes their locks away. The model has a `Turn` for each use of a lock
or lease, and is compared with the cluster's state:

    overlap     no two programs believe that they hold the lock, unless the operator has taken it from one of them
    unreported  a holder whose key is gone learns of it, and its block or its release raises LockLost
    leak        a lease ends soon after its turn, provided that the cluster answers its client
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
from raftkv.client.coordination.base_lock import Acquisition, BaseLock
from raftkv.client.coordination.contender import Contender
from raftkv.client.coordination.keepalive import LeaseKeepAlive
from raftkv.client.coordination.revoker import Revoker
from raftkv.recipes import Semaphore
from tests.support.mutants import Patch, named
from tests.support.virtual.cluster import Cluster
from tests.support.virtual.loop import Loop

BUSY_S = 40
TTLS_S = (2, 2, 300)  # a leaked lease of the long kind does not expire during a run
SETTLE_S = 8  # a program that is left in peace for this long has caught up with the cluster
QUICK_SEEDS = 3
FULL_SEEDS = 64

_turn: contextvars.ContextVar[Turn] = contextvars.ContextVar("turn")


@dataclass(eq=False)
class Turn:
    """One use of a lock or a lease."""

    program: Program
    lease_ids: set[int] = field(default_factory=set)
    ended_at: float = math.inf
    may_expire: bool = False  # nobody has to revoke its leases
    lock: Any = None  # while the program relies on it
    key: bytes = b""
    gone_at: float = math.inf  # when the key was first missed
    is_told: bool = False  # by the callback of `when_lost`


class Program:
    """A process that opens one client after another, and takes turns with each."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.random = world.random
        self.loop = Loop(world.scheduler, name, world.cluster.network)
        self.loop._offset = world.cluster.loop._offset  # the model reads the state of its locks from other loops
        self.disturbed_until = -math.inf

    def is_calm_since(self, moment: float) -> bool:
        """Return whether no fault has had an effect on this program since `moment`."""
        return self.disturbed_until + SETTLE_S < moment

    async def run(self) -> None:
        world = self.world
        while world.now < BUSY_S:
            turns: list[Turn] = []
            closing = asyncio.Event()
            async with world.cluster.client(timeout=self.random.choice((0.5, 5))) as client:
                tasks = [asyncio.create_task(self.take_turns(client, turns, closing)) for _ in range(2)]
                await asyncio.wait(tasks, timeout=self.random.uniform(0, BUSY_S))
                if world.now > BUSY_S:
                    await asyncio.gather(*tasks)
                    await asyncio.sleep(2 * SETTLE_S)
                closed_at = world.now
                world.note("close")
                closing.set()
            if not self.is_calm_since(closed_at):
                for turn in turns:
                    turn.may_expire = True
            await asyncio.gather(*tasks)

    async def take_turns(self, client: AsyncClient, turns: list[Turn], closing: asyncio.Event) -> None:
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
        timeout = self.random.choice((None, 0, 0.3, 3))
        if not plain and self.random.random() < 0.25:
            return Semaphore(client, "permit", 1, ttl=ttl_s).permit(owner="me", timeout=timeout)
        delay_s = self.random.choice((0, 0, 1)) if ttl_s == min(TTLS_S) else 0
        return client.lock("lock", ttl_s, owner="me", timeout=timeout, lock_delay=delay_s)

    async def hold(self, lock: Any, turn: Turn) -> None:
        """Rely on the lock for a while."""
        world = self.world
        turn.key = lock.key
        world.note("held", lock.key, lock.fence)
        for other in world.turns:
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
        async with self.new_lock(client, ttl_s) as lock:
            await self.hold(lock, turn)
            state = lock.state
            left_at = self.world.now
            is_revoked = self.world.is_revoked(turn)
        self.check_silent_release(state, is_revoked, left_at)

    async def release(self, client: AsyncClient, turn: Turn, ttl_s: int) -> None:
        lock = await self.new_lock(client, ttl_s).acquire()
        with abandoning(lock):
            await self.hold(lock, turn)
            state = lock.state
            left_at = self.world.now
            is_revoked = self.world.is_revoked(turn)
            await lock.release()
        self.check_silent_release(state, is_revoked, left_at)

    def check_silent_release(self, state: LockState, is_revoked: bool, left_at: float) -> None:
        assert state is not LockState.LOST, "unreported: a lost lock was released without an error"
        assert not (is_revoked and self.is_calm_since(left_at)), "unreported: the release has missed a revocation"

    async def abandon(self, client: AsyncClient, turn: Turn, ttl_s: int) -> None:
        lock = self.new_lock(client, ttl_s)
        timer = self.loop.call_later(self.world.duration(3), lock.abandon)  # this may interrupt the wait
        with abandoning(lock):
            await lock.acquire()
            timer.cancel()
            await self.hold(lock, turn)

    async def hand_over(self, client: AsyncClient, turn: Turn, ttl_s: int) -> None:
        lock = await self.new_lock(client, min(TTLS_S), plain=True).acquire()
        with abandoning(lock):
            token = lock.hand_over()
        turn.may_expire = True
        await self.world.pause(3)
        async with client.adopt_lock(token) as adopted:
            turn.may_expire = False
            await self.hold(adopted, turn)

    async def lease(self, client: AsyncClient, turn: Turn, ttl_s: int) -> None:
        lease = client.lease(ttl_s)
        if self.random.random() < 0.3:
            self.loop.call_later(self.world.duration(0.01), lease.abandon)
        with contextlib.suppress(TimeoutError):  # the block then requests the lease again
            async with asyncio.timeout(self.world.duration(0.1)):
                await lease.grant()
        async with lease:
            await self.world.pause(3)
            self.world.note("lease", lease.state, lease.why_lost)

    async def take_over(self, client: AsyncClient, turn: Turn, ttl_s: int) -> None:
        turn.may_expire = True  # the revocation of such a lease is not repeated
        grant = await client.grant_lease(ttl_s)
        async with client.keep_alive(grant.id):
            await self.world.pause(3)
            left_at = self.world.now
        turn.may_expire = not self.is_calm_since(left_at)


@contextlib.contextmanager
def abandoning(lock: Any) -> Iterator[None]:
    try:
        yield
    finally:
        lock.abandon()


class World:
    """The cluster, the programs, their faults, and the model."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.scheduler = cluster.scheduler
        self.random = cluster.random
        self.programs = [Program(self, f"p{number}") for number in range(3)]
        self.turns: list[Turn] = []
        self.taken_away: set[bytes] = set()
        self.counts: Counter[str] = Counter()

    @property
    def now(self) -> float:
        return self.scheduler.now

    @property
    def machine(self) -> Any:
        return max((each.node.api.machine for each in self.cluster.members), key=lambda each: each.applied_index)

    def note(self, what: str, *details: object) -> None:
        self.counts[what] += 1
        self.scheduler.note(asyncio.get_running_loop().name, what, *details)

    def duration(self, longest_s: float) -> float:
        """Return a time that is as likely to end within a request as to span many."""
        return math.exp(self.random.uniform(math.log(1e-4), math.log(longest_s)))

    async def pause(self, longest_s: float) -> None:
        await asyncio.sleep(self.duration(longest_s))

    def item(self, key: bytes) -> Any:
        return next(iter(self.machine.range(RangeRequest(key=key)).kvs), None)

    def is_revoked(self, turn: Turn) -> bool:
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
            link = (program.loop.name, member.name)[:: 1 if kind == "lost requests" else -1]
            self.scheduler.at(self.now + after_s, self.cluster.network.cut, *link, seconds)

    async def take_away(self, key: bytes) -> None:
        await self.pause(1)
        if item := self.item(key):
            self.taken_away.add(key)
            with contextlib.suppress(RaftkvError):
                await self.random.choice(
                    (lambda: self.operator.delete(key), lambda: self.operator.revoke_lease(item.lease))
                )()

    def check(self) -> None:
        leases = set(self.machine.leases)
        for turn in self.turns:
            if turn.lock and not self.item(turn.key):
                turn.gone_at = min(turn.gone_at, self.now)
                assert turn.key in self.taken_away or not turn.lock.held, f"unreported: {turn.key} has expired"
                if self.now > turn.gone_at + 3 and turn.program.is_calm_since(turn.gone_at):
                    assert turn.is_told, f"unreported: {turn.key} is gone"
            if self.now > max(turn.ended_at, turn.program.disturbed_until) + SETTLE_S and not turn.may_expire:
                assert not turn.lease_ids & leases, f"leak: the turn has ended at {turn.ended_at:.4f} s"

    async def run(self, node_count: int) -> None:
        await self.cluster.start(node_count)
        async with self.cluster.client() as self.operator:
            tasks = [program.loop.spawn(program.run()) for program in self.programs]
            while not all(task.done() for task in tasks):
                await asyncio.sleep(0.25)
                self.check()


def simulate(seed: int) -> World:
    """Run one seed. `scheduler.trace` of the result has every request and every outcome."""
    call = ClientContext.call

    def noted_call(context: ClientContext, method: Any, request: Any, *args: Any, **options: Any) -> Any:
        world.note(method.name, request.SerializeToString())
        if isinstance(request, LeaseGrantRequest):
            _turn.get().lease_ids.add(request.ID)
        return call(context, method, request, *args, **options)

    with Cluster(seed) as cluster, pytest.MonkeyPatch.context() as patch:
        patch.setattr(ClientContext, "call", noted_call)
        world = World(cluster)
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
    assert simulate(seed).counts["held"] > 5


def a_waiter_does_not_wait(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Contender, "_wait_until_first", lambda self: asyncio.sleep(0))


def a_holder_overrates_its_lease(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(clock, "lease_deadline", lambda sent_at, ttl_s: sent_at + 3 * ttl_s)


def the_key_is_not_watched(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Acquisition, "_start_key_watch", lambda self: None)


def a_block_ignores_its_loss(patch: pytest.MonkeyPatch) -> None:
    end_block = BaseLock._end_block

    async def end_silently(self: BaseLock, error: BaseException | None) -> None:
        with contextlib.suppress(LockLost):
            await end_block(self, error)

    patch.setattr(BaseLock, "_end_block", end_silently)


def nothing_is_revoked_in_the_background(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Revoker, "revoke", lambda *_, **__: None)


def a_revocation_is_not_repeated(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Revoker, "_try_first", Revoker._try)


def a_closing_client_revokes_nothing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LeaseKeepAlive, "_revoke_all", lambda self: None)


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
