"""Workers that run the sagas that another process has started."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
from typing import TYPE_CHECKING

from raftkv import AsyncClient, Put
from raftkv.recipes import EventLog, Saga, Step, StepAttempt, StepRefused
from raftkv.recipes.workflows.saga.state import SagaState, from_json
from tests.soak.applications.refusals import Refusal
from tests.soak.applications.worker import OUTAGE, Application, Worker
from tests.support.virtual.cluster import EPOCH_S

if TYPE_CHECKING:
    from tests.soak.applications.process import Process
    from tests.soak.applications.world import ApplicationSimulation

BACKLOG_MAX = 2
EFFECTS = {"completed": [{"reserve", "charge"}], "compensated": [{"reserve", "release"}, set()]}
"""The steps whose writes a finished saga may have. It has none if its first step ran out of attempts."""


class Orders(Application):
    def __init__(self, world: ApplicationSimulation, name: str) -> None:
        super().__init__(world, name)
        self._workers_order = self.draw.random() < 0.3  # whether they also call `run`
        self._logs_charges = self.draw.random() < 0.5
        self._ids = map(str, itertools.count(1))
        self._accepted_at: dict[str, float] = {}  # by the saga's id
        # Every attempt at one step of one saga must get the same idempotency key.
        self._step_ids: dict[tuple[str, str], str] = {}

    async def run(self, worker: Worker) -> None:
        async def reserve(step: StepAttempt) -> None:
            self._take_effect(step, "reserve")
            async with worker.by_habit():
                await worker.labour()

        async def charge(step: StepAttempt) -> None:
            if not step.data["is_own"]:
                worker.note_work()
            if step.data["is_declined"]:
                raise StepRefused("card declined")
            self._take_effect(step, "charge")
            if self._logs_charges:
                await EventLog(worker.client, self.name).append_with(step, step.saga_id)

        async def release(step: StepAttempt) -> None:
            self._take_effect(step, "release")

        async def order() -> None:
            await asyncio.sleep(self.world.duration(self.ttl, 4 * self.ttl))
            state = await saga.run(next(self._ids), {"is_declined": False, "is_own": True})
            self.require(state.finished, f"`run` has returned saga {state.id} as {state.status}")

        steps = [Step(reserve, release, external=False), Step(charge, external=False)]
        saga = Saga(worker.client, self.name, steps, ttl=self.ttl)
        async with worker.in_background(order, OUTAGE) if self._workers_order else contextlib.nullcontext():
            await saga.work()
        self.require(worker.is_stopping, "`work` has returned")

    def _take_effect(self, step: StepAttempt, name: str) -> None:
        first_id = self._step_ids.setdefault((step.saga_id, name), step.id)
        self.require(step.id == first_id, f"the step {name} of saga {step.saga_id} has changed its idempotency key")
        step.write(Put(f"effects/{self.name}/{step.saga_id}/{name}", ""))

    def _states(self) -> dict[str, SagaState]:
        return {id: from_json(item.value) for id, item in self.ledger.items(f"{self.name}/.saga/states/").items()}

    def _unfinished(self) -> list[str]:
        return [*self.ledger.items(f"{self.name}/.saga/work/open/"), *self.ledger.items(f"{self.name}/.saga/stuck/")]

    async def feed(self, client: AsyncClient) -> None:
        if len(self._accepted_at.keys() & self._unfinished()) < BACKLOG_MAX:
            id = next(self._ids)
            # A process that only starts sagas needs the names of their steps, but never calls them.
            steps = [Step(print, name=each) for each in ("reserve", "charge")]
            data = {"is_declined": self.draw.random() < 0.3, "is_own": False}
            await Saga(client, self.name, steps).start(id, data)
            self._accepted_at[id] = self.world.now

    def backlog(self, before: float) -> list[str]:
        states = self._states()
        return [f"saga {id}" for id in self._unfinished() if states[id].history[0].time < EPOCH_S + before]

    def held_up_by(self, refusal: Refusal, workers: list[Worker], newcomer: Process) -> list[list[Worker]]:
        if refusal is Refusal.NO_ACCESS:
            return [[each] for each in workers]
        # A worker writes only when there is a saga to run.
        return [workers] if self._unfinished() else []

    def check_results(self) -> None:
        states = self._states()
        self.require(self._accepted_at.keys() <= states.keys(), "a saga that was started does not exist")
        batches = self.ledger.items(f"{self.name}/.log/events/").values()
        logged = [id for batch in batches for id in json.loads(batch.value.partition(b"\n")[2])]
        charged = [id for id in states if self._logs_charges and self.ledger.item(f"effects/{self.name}/{id}/charge")]
        self.require(sorted(logged) == sorted(charged), f"the sagas {charged} were charged, but the log has {logged}")
        for id, state in states.items():
            effects = self.ledger.items(f"effects/{self.name}/{id}/")
            self.require(all(each.version == 1 for each in effects.values()), f"saga {id} has repeated a write")
            if state.finished:
                is_right = set(effects) in EFFECTS[state.status]
                self.require(is_right, f"saga {id} is {state.status} with the writes of {sorted(effects)}")
            else:
                self.require(id in self._unfinished(), f"no worker can find the unfinished saga {id}")
