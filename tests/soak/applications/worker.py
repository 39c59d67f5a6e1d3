"""An `Application` is one use of a recipe, and a `Worker` runs it in one process."""

from __future__ import annotations

import abc
import asyncio
import contextlib
import enum
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from raftkv import AsyncClient, Closed, Guard, LockLost, OutcomeUnknown, PermissionDenied, RaftkvError, Unavailable
from tests.soak.applications.judge import Phase, Report, Rule
from tests.soak.applications.ledger import OUTPUT, output_value
from tests.soak.applications.refusals import Refusal
from tests.soak.services.ledger import Holder

if TYPE_CHECKING:
    from tests.soak.applications.process import Process
    from tests.soak.applications.world import ApplicationSimulation

Errors = tuple[type[RaftkvError], ...]
Step = Callable[[], Awaitable[object]]
OUTAGE: Errors = (Unavailable, OutcomeUnknown)
LEFT_TASK_SHARE = 0.4
"""The share of blocks that leave a task behind, in a worker that omits `guards`."""


class Mistake(Exception):
    """A failure of the user's own code."""


class Habit(enum.Enum):
    """What the user's code does when it is cancelled."""

    PASSES = enum.auto()
    RETURNS = enum.auto()
    CLEANS_UP = enum.auto()
    FAILS = enum.auto()


class Application(abc.ABC):
    """The program that several workers run under one name, and the checks of its results."""

    workers_per_process = 1
    has_guarding_blocks = True
    """Whether the recipe's block guards the writes that omit `guards`."""
    outage_words = ""
    """The words that a logged error must have to report an outage, if the application has several recipes."""
    errors: Errors = ()
    """The errors with which the manual lets a fault end `run`. Any other error fails the seed.

    After a revocation, `PermissionDenied` is allowed too, except in `Worker.surviving_denials`.
    """

    def __init__(self, world: ApplicationSimulation, name: str) -> None:
        self.world = world
        self.name = name
        self.ttl = world.ttl
        self.draw = world.random
        self.ledger = world.ledger
        self.done_at = {"its work": -math.inf}
        """When each part of the work was last done. All parts must be done again after the faults."""

    @abc.abstractmethod
    async def run(self, worker: Worker) -> None:
        """Work until cancelled. After an error or a return, the worker calls this method again."""

    async def feed(self, client: AsyncClient) -> None:  # noqa: B027 - not every application needs input
        """Give the workers something to do. Another process calls this method twice in a TTL."""

    def backlog(self, before: float) -> list[str]:
        """Return the unfinished input that was accepted before that time."""
        return []

    def held_up_by(self, refusal: Refusal, workers: list[Worker], newcomer: Process) -> list[list[Worker]]:
        """Return the groups of `workers` in each of which at least one must report a long refusal.

        Without the permission to write, no lease lasts. In a full cluster, a standby that has its place in line lacks
        nothing, but a worker of `newcomer`, which has started meanwhile, cannot get a place.
        """
        alone = [[each] for each in workers if refusal is not Refusal.FULL or each.process is newcomer]
        return [*alone, workers]

    def check_results(self) -> None:  # noqa: B027 - most applications only make guarded writes
        """Check the results at the end of the run."""

    def require(self, condition: object, problem: str) -> None:
        """Fail the run unless a guarantee holds. A recipe would catch and log the error of an `assert`."""
        self.world.judge.require(condition, Rule.SAFETY, f"{self.name}: {problem}")


class Worker:
    """One task of a process, which runs an application until it is stopped."""

    task: asyncio.Task[None]

    def __init__(self, application: Application, process: Process, client: AsyncClient) -> None:
        self.application = application
        self.process = process
        self.client = client
        # The default owner of a lock contains the real process ID, which would make two runs of a seed differ.
        self.owner = process.name
        self.name = f"{application.name} in {process.name}"
        self.world = application.world
        self.habit = self.world.random.choice((*Habit, Habit.RETURNS))
        self.prefers_blocks = self.world.random.random() < 0.5  # `async with task` over `task.run()`
        self.omits_guards = self.world.random.random() < 0.5 and application.has_guarding_blocks
        self.is_stopping = False
        self.worked_at = -math.inf
        self.raised_errors: list[Report] = []
        self.may_be_silent = False

    @property
    def logged_errors(self) -> list[Report]:
        """The errors of this worker's process that name its application."""
        return [each for each in self.process.logged_errors if self.application.name in each.text]

    @property
    def _denials(self) -> Errors:
        return (PermissionDenied,) if self.world.operator.has_revoked else ()

    def stop(self) -> None:
        if not self.is_stopping:
            self.is_stopping = True
            self.task.cancel()

    async def run(self) -> None:
        try:
            await self.keep_calling(lambda: self.application.run(self), self.application.errors)
        except asyncio.CancelledError:
            self.world.judge.require(self.is_stopping, Rule.RECOVERY, f"{self.name} got a stray cancellation")

    async def keep_calling(self, step: Step, errors: Errors) -> None:
        """Call `step` until this worker is stopped, and pause after one of `errors` as the manual's worker does."""
        while not self.is_stopping:
            try:
                await step()
            except Mistake:
                pass
            except RaftkvError as error:
                # A stop can also end the step with the error of a closed client, or with that of a cleanup.
                if not isinstance(error, (*errors, *self._denials, *((Closed, *OUTAGE) if self.is_stopping else ()))):
                    raise
                if not self.is_stopping:
                    self.raised_errors.append(Report(self.world.now, repr(error)))
                    self.world.judge.check_cause(f"{self.name} raised {error!r}")
                    self.world.judge.note_trouble(Rule.RECOVERY, f"{self.name} raised {error!r}")
                    await asyncio.sleep(1)

    @contextlib.asynccontextmanager
    async def in_background(self, step: Step, errors: Errors) -> AsyncIterator[None]:
        """Keep calling `step` in another task during the block."""
        task = self.process.loop.spawn(self.keep_calling(step, errors))
        self.process.side_tasks.append(task)
        try:
            yield
        finally:
            if not task.cancelling():
                task.cancel()
            await asyncio.wait([task])

    @contextlib.contextmanager
    def waiting_out_outages(self) -> Iterator[None]:
        """Let an outage pass in silence during the block, but not end it. Cite the manual beside each use."""
        self.may_be_silent = True
        try:
            yield
        except OUTAGE as error:
            self.application.require(self.is_stopping, f"{self.name} gave up in an outage: {error!r}")
            raise
        finally:
            self.may_be_silent = False

    @contextlib.contextmanager
    def surviving_denials(self) -> Iterator[None]:
        """Fail the run if a missing permission ends the block."""
        try:
            yield
        except PermissionDenied as error:
            self.world.judge.require(self.is_stopping, Rule.RECOVERY, f"{self.name} gave up after {error!r}")
            raise

    def note_work(self, part: str = "its work", at: float | None = None) -> None:
        """Record that this worker has done its job, now or with the input that was written at the time `at`."""
        self.worked_at = self.world.now if at is None else at
        self.application.done_at[part] = self.worked_at
        self.world.counts[f"work of {type(self.application).__name__}"] += 1

    async def labour(self, longest_s: float = math.inf) -> None:
        """Spend time on the user's own work. The phase decides how long, and the work can fail while faults last."""
        world = self.world
        if world.phase is Phase.CALM:
            # Work that outlasts the TTL needs renewals.
            seconds = 1.2 * world.ttl
        elif world.phase is Phase.ROLL_CALL:
            seconds = 0.05
        else:
            seconds = world.duration(0.05, 2 * world.ttl)
        await asyncio.sleep(min(seconds, longest_s))
        if world.phase is Phase.FAULTS and world.random.random() < 0.1:
            raise Mistake

    def observe(self, lock: Any) -> None:
        """From now on, compare this process's belief that it holds `lock` with the cluster's state."""
        if lock.held:
            self.application.ledger.holders.append(Holder(b"", lock))

    async def write(self, resource: str, guards: Sequence[Guard], holders_max: int = 1) -> None:
        """Make a guarded write to a resource that up to `holders_max` workers may hold at once.

        `guards` are those of all open blocks, with the resource's own first.
        """
        options = {} if self.omits_guards else {"guards": guards}
        with self._refused_only_after_a_loss(guards):
            await self.client.put(OUTPUT + resource, output_value(guards, holders_max), **options)
        self.world.counts["writes that omit their guards"] += self.omits_guards

    @contextlib.contextmanager
    def _refused_only_after_a_loss(self, guards: Sequence[Guard]) -> Iterator[None]:
        """Fail the run if the block raises `LockLost` although none of the locks was lost."""
        try:
            yield
        except LockLost as error:
            was_lost = any(self.world.judge.was_lost(each) for each in guards)
            self.application.require(was_lost, f"{self.name} has never lost its lock, but a write raised {error!r}")
            raise

    @contextlib.contextmanager
    def leaving_a_task(self, *locks: Any) -> Iterator[None]:
        """Sometimes start a task at the end of the block, which writes while or after the blocks of `locks` end."""
        losses = [(each.guard(), each.lost) for each in locks]
        try:
            yield
        finally:
            if self.omits_guards and not self.process.loop.is_dead and self.world.random.random() < LEFT_TASK_SHARE:
                self.process.side_tasks.append(self.process.loop.spawn(self._write_late(losses)))

    async def _write_late(self, losses: list[tuple[Guard, asyncio.Event]]) -> None:
        """Write without `guards`. That must succeed after a release, and must fail after a loss."""
        world = self.world
        # Without a pause, the write races with the release.
        if world.random.random() < 0.6:
            await asyncio.sleep(world.duration(0.0001, 0.5))
        try:
            with self._refused_only_after_a_loss([guard for guard, _ in losses]):
                revision = (await self.client.put(f"late/{self.application.name}", "")).revision
        except LockLost:
            world.counts["late writes refused after a loss"] += 1
        except (Closed, *OUTAGE, *self._denials) as error:
            if not self.is_stopping:
                world.judge.note_trouble(Rule.RECOVERY, f"a task of {self.name} raised {error!r}")
        else:
            ended = [lost for guard, lost in losses if not world.ledger.was_held(guard, revision)]
            is_stale = any(lost.is_set() for lost in ended)
            self.application.require(not is_stale, f"a task of {self.name} has written after its block lost the lock")
            world.counts["late writes after a release"] += bool(ended)

    @contextlib.asynccontextmanager
    async def by_habit(self, last_write: Step | None = None) -> AsyncIterator[None]:
        """Handle a cancellation of the block as this worker's `habit` says."""
        try:
            yield
        except asyncio.CancelledError:
            if self.habit is Habit.CLEANS_UP:
                await asyncio.sleep(0.05)
                with contextlib.suppress(RaftkvError):
                    await (last_write() if last_write else asyncio.sleep(0))
            if self.habit is Habit.FAILS and self.world.phase is Phase.FAULTS:
                raise Mistake from None
            if self.habit is not Habit.RETURNS:
                raise

    async def use(
        self, resource: str, guards: Sequence[Guard], holders_max: int = 1, longest_s: float = math.inf
    ) -> None:
        """Work on a resource once, between two guarded writes."""

        async def write() -> None:
            await self.write(resource, guards, holders_max)

        async with self.by_habit(write):
            await write()
            await self.labour(longest_s)
        # A worker that has swallowed its cancellation still tries to write.
        await write()
