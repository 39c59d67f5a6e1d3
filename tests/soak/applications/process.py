"""A simulated process of the user: one event loop, one client and several workers."""

from __future__ import annotations

import asyncio
import enum
from typing import TYPE_CHECKING, Any

from raftkv import AsyncClient
from tests.soak.applications.judge import RECOVERY_S, Phase, Report, Rule
from tests.soak.applications.refusals import WORKERS
from tests.soak.applications.worker import Application, Worker
from tests.support.virtual import proxy
from tests.support.virtual.loop import Loop

if TYPE_CHECKING:
    from tests.soak.applications.world import ApplicationSimulation

LAST_TURNS_S = 0.005
"""Time for tasks that are already cancelled to unwind. It is too short for a timer."""


class State(enum.Enum):
    RUNNING = enum.auto()
    STOPPING = enum.auto()
    ENDED = enum.auto()


class Exit(enum.Enum):
    """The orderly ways in which a program ends."""

    WORKERS_FIRST = enum.auto()
    """It cancels its workers, waits for them, and closes its client."""
    CLIENT_FIRST = enum.auto()
    """It closes its client under the running workers, and then cancels them."""
    ALL_TASKS = enum.auto()
    """It cancels every task of its loop, as `asyncio.run` does at its end."""


class Machine:
    """A place at which a process manager keeps one process of the user running."""

    process: Process
    """The latest process."""

    def __init__(
        self, world: ApplicationSimulation, name: str, applications: list[Application], *, is_behind_proxy: bool
    ) -> None:
        self.world = world
        self.name = name
        self.applications = applications
        self.is_behind_proxy = is_behind_proxy

    def start(self) -> None:
        self.process = Process(self)
        self.world.processes.append(self.process)


class _BusyLoop(Loop):
    """A loop that can meet a fault right after it has run something, and so in the middle of an operation."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine.world.scheduler, machine.name, machine.world.network)
        self._machine = machine

    def _run_ready(self) -> None:
        super()._run_ready()
        if self._machine.world.phase is Phase.FAULTS and not self.is_dead:
            self._machine.world.faults.ambush(self._machine)


class Process:
    """RUNNING --stop--> STOPPING --its main task ends--> ENDED, and RUNNING or STOPPING --kill--> ENDED."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._world = world = machine.world
        self.name = machine.name
        self.state = State.RUNNING
        self.loop = _BusyLoop(machine)
        self.ended = asyncio.Event()
        self.workers: list[Worker] = []
        self.logged_errors: list[Report] = []
        self.side_tasks: list[asyncio.Task[None]] = []  # which the workers have started
        self._exit = world.random.choice(list(Exit))
        self._is_stop_wanted = asyncio.Event()
        self._main = self.loop.spawn(self._run())
        world.scheduler.note("START", self.name, self._exit)

    def _new_client(self) -> AsyncClient:
        draw = self._world.random
        # The client's own retries hide most faults from the recipes unless its timeout is short.
        timeout = draw.choice((1, 5))
        login = WORKERS if self._world.has_users else {}
        if self._machine.is_behind_proxy:
            return AsyncClient(proxy.ADDRESS, timeout=timeout, **login)
        return self._world.client(timeout=timeout, routing=draw.choice((None, None, "any")), **login)

    async def _run(self) -> None:
        async with self._new_client() as client:
            for application in self._machine.applications:
                for _ in range(application.workers_per_process):
                    worker = Worker(application, self, client)
                    worker.task = self.loop.spawn(worker.run())
                    self.workers.append(worker)
            try:
                await self._is_stop_wanted.wait()
                for worker in self.workers:
                    if self._exit is Exit.WORKERS_FIRST:
                        worker.stop()
                if self._exit is Exit.CLIENT_FIRST:
                    await self._close_first(client)
            finally:
                await asyncio.wait([each.task for each in self.workers])
                # A worker that is cancelled while it waits for a side task leaves that task to the program.
                if unfinished := [each for each in self.side_tasks if not each.done()]:
                    await asyncio.wait(unfinished)

    async def _close_first(self, client: AsyncClient) -> None:
        running = self._mark_stopping()
        await client.close(grace_s=self._world.random.choice((0, 1)))
        for worker in running:
            worker.task.cancel()

    def _mark_stopping(self) -> list[Worker]:
        """Tell the workers to begin no more work. Return those that did not know yet."""
        running = [each for each in self.workers if not each.is_stopping]
        for worker in running:
            worker.is_stopping = True
        return running

    def dismiss(self, worker: Worker) -> None:
        """Stop one worker, or the whole process if no other worker is left."""
        others = [each for each in self.workers if each is not worker]
        if not all(each.is_stopping for each in others):
            worker.stop()
        # An exit that cancels all tasks would interrupt the cleanup of the workers that were stopped earlier.
        elif all(each.task.done() for each in others):
            self.stop()

    def stop(self) -> None:
        """Begin an orderly exit."""
        if self.state is State.RUNNING:
            self.state = State.STOPPING
            self._world.scheduler.note("STOP", self.name, self._exit)
            self._world.counts["stopped processes"] += 1
            self.loop.post(self._begin_exit)

    def _begin_exit(self) -> None:
        awaited = [self._main]
        if self._exit is Exit.ALL_TASKS:
            self._mark_stopping()
            awaited = self.loop.tasks
            for task in awaited:
                task.cancel()
        self._is_stop_wanted.set()
        self.loop.spawn(self._check_exit(awaited))

    async def _check_exit(self, awaited: list[asyncio.Task[Any]]) -> None:
        require = self._world.judge.require
        # This loop counts its own wake-ups, so that a stall of the process does not use up the time.
        for _ in range(RECOVERY_S):
            _, unfinished = await asyncio.wait(awaited, timeout=1)
            if not unfinished:
                break
        require(not unfinished, Rule.LEFTOVERS, f"{self.name} does not exit: {_names(unfinished)}")
        for _ in range(10):
            await asyncio.sleep(LAST_TURNS_S / 10)
        left = [each for each in self.loop.tasks if each is not asyncio.current_task()]
        require(not left, Rule.LEFTOVERS, f"after close, {self.name} still has the tasks {_names(left)}")
        self._world.network.sever_all(self.loop)
        self._end("EXIT")

    def kill(self) -> None:
        """End the process at once, as SIGKILL does."""
        if self.state is not State.ENDED:
            self._world.counts["killed processes"] += 1
            self.loop.is_dead = True
            self._world.network.sever_all(self.loop)
            self._end("KILL")
            self._world.scheduler.at(self._world.now, self.unwind)

    def unwind(self) -> None:
        """Dispose of the tasks of a process that has died. Never call this in a task."""
        self._mark_stopping()
        self.loop.kill()

    def _end(self, how: str) -> None:
        self._world.scheduler.note(how, self.name)
        self.state = State.ENDED
        self.ended.set()


def _names(tasks: Any) -> list[str]:
    return sorted(task.get_coro().__qualname__ for task in tasks)
