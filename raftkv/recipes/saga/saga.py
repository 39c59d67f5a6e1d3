"""`Saga`: steps that are all done or all undone, by whichever workers are alive.

orders = Saga(client, "orders", [Step(reserve, release), Step(charge, refund, external=True), Step(ship)])
state = await orders.run("order-17", {"item": "tea"})
await orders.work()  # in each worker: carries on the sagas of dead workers
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import replace
from typing import Final, Literal, TypeAlias, get_args
from uuid import UUID

from raftkv.client import (
    AsyncClient,
    Closed,
    ConditionFailed,
    ConfigError,
    DeadlineExceeded,
    Get,
    Key,
    LockLost,
    Put,
    RaftkvError,
)
from raftkv.client.cancelling import being_cancelled
from raftkv.client.coordination.lease import check_ttl
from raftkv.client.keys import Text
from raftkv.client.options import check_seconds
from raftkv.client.txn import Branches
from raftkv.recipes.following import follow
from raftkv.recipes.mixups import check_client
from raftkv.recipes.names import check_count, id_text
from raftkv.recipes.ownership import NotOwned, try_to_own
from raftkv.recipes.saga import state as states
from raftkv.recipes.saga.backlog import Backlog
from raftkv.recipes.saga.execution import LOG, Caller, Execution
from raftkv.recipes.saga.state import SagaKeys, SagaState
from raftkv.recipes.saga.steps import Step, StepAttempt
from raftkv.recipes.shared_leases import Expiry
from raftkv.recipes.transactions import commit_repeatable, items_read
from raftkv.recipes.waiting import time_limit

SagaId: TypeAlias = str | int | UUID
Resolution: TypeAlias = Literal["retry", "done", "compensate"]
CONCURRENCY_MAX: Final = 1000
ERROR_PAUSE_S: Final = 1.0  # before a worker tries a saga again that the cluster did not let it carry on


class Saga:
    """All sagas with one name. Make it with the same steps in each process.

    Args:
        steps: in their order. A process that only reads and resolves sagas needs none.
        ttl: seconds after which other workers take over from a dead one.
        keep: seconds for which a finished saga is stored; None is for ever. After that, its id starts a new saga.
    """

    def __init__(
        self,
        client: AsyncClient,
        name: Text,
        steps: Sequence[Step] = (),
        *,
        ttl: float = 10.0,
        keep: float | None = None,
    ) -> None:
        check_ttl(ttl)
        check_client(client, AsyncClient)
        self._client = client
        self._keys = SagaKeys(name)
        self._ttl_s = ttl
        self._expiry = Expiry(client, keep)
        self._steps: dict[str, Step] = {}
        for step in steps:
            if not isinstance(step, Step):
                raise ConfigError("steps", f"{step!r} is not a Step")
            if step.name in self._steps:
                raise ConfigError("steps", f"two steps have the name {step.name!r}")
            self._steps[step.name] = step

    async def start(self, id: SagaId, data: object = None) -> bool:
        """Store a new saga for `work` to carry out. Returns False, and changes nothing, if one with this id exists.

        JSON must be able to encode `data`. After any error, it is safe to call this again.
        """
        new = self._new(id, data)
        stored = await self._replace(None, 0, new)
        return stored is not None and stored.token == new.token

    async def run(self, id: SagaId, data: object = None) -> SagaState:
        """Start a saga unless it exists, and return its state when it is completed, compensated or stuck.

        The steps run in this call, unless another worker has the saga. If the call is cancelled or fails, `work` or
        another `run` carries the saga on.

        Raises:
            Unavailable, OutcomeUnknown: the cluster did not answer. It is safe to call this again.
        """
        return await self._run(self._new(id, data), _call_in_loop)

    async def work(self, *, concurrency: int = 16) -> None:
        """Carry on sagas that have no worker, up to `concurrency` at a time, until cancelled or the client closes."""
        await self._work(concurrency, _call_in_loop)

    async def state(self, id: SagaId) -> SagaState | None:
        """The state and the history of a saga; None if it does not exist."""
        item = await self._client.get(self._state_key(id), serializable=False)
        return None if item is None else states.from_json(item.value)

    async def states(self) -> AsyncGenerator[SagaState, None]:
        """All sagas, in the order of their ids as text."""
        async for item in self._client.scan(self._keys.states, page_size=100, serializable=False):
            yield states.from_json(item.value)

    async def wait(self, id: SagaId, *, timeout: float | None = None) -> SagaState:
        """Wait until a saga exists and is completed, compensated or stuck. Raises DeadlineExceeded after `timeout`."""
        if timeout is not None:
            check_seconds("timeout", timeout)
        async with (
            time_limit(timeout, DeadlineExceeded, f"saga {id!r} did not end", "DEADLINE_EXCEEDED"),
            contextlib.aclosing(follow(self._client, self._state_key(id), prefix=False)) as changes,
        ):
            async for keys in changes:
                if keys.changed and not (state := states.from_json(keys.changed[0].value)).open:
                    return state
        raise Closed("the client was closed")

    async def stuck(self) -> tuple[SagaState, ...]:
        """The sagas that need a person, the oldest first. The last entry of each history says why."""
        index = await self._client.range(self._keys.stuck, prefix=True, sort="create", serializable=False)
        found = [await self.state(item.key.removeprefix(self._keys.stuck).decode()) for item in index]
        return tuple(state for state in found if state is not None and state.status == "stuck")

    async def resolve(self, id: SagaId, decision: Resolution, *, note: str = "", result: object = None) -> None:
        """Give a stuck saga back to the workers.

        Args:
            decision: "retry" tries the action or the compensation again. "done" says that it has happened, perhaps by
                hand. "compensate" says that the action has not happened, and has the earlier steps undone.
            note: for the history.
            result: with "done", what later steps get as the action's result.
        Raises:
            ConditionFailed: the saga is not stuck (code NOT_STUCK).
        """
        if decision not in get_args(Resolution):
            raise ConfigError("decision", f"{decision!r} is not one of {', '.join(get_args(Resolution))}")
        item = await self._client.get(self._state_key(id), serializable=False)
        if item is None or (old := states.from_json(item.value)).status != "stuck":
            raise ConditionFailed(f"there is no stuck saga {id!r}", code="NOT_STUCK")
        new = states.noted(old, "resolved", f"{decision}: {note}" if note else decision)
        entry = new.history[-1]
        if decision == "done":
            new = states.succeeded(new, result)
        elif decision == "compensate":
            if old.undoing:
                raise ConfigError("decision", f"saga {id!r} is stuck in a compensation: choose retry or done")
            new = states.turned_back(new, note or old.history[-1].detail, old.position - 1)
        stored = await self._replace(old, item.mod_revision, new if new.finished else replace(new, status="pending"))
        if stored is None or entry not in stored.history:
            raise ConditionFailed(f"another call has resolved saga {id!r} meanwhile", code="NOT_STUCK")

    def _state_key(self, id: SagaId) -> bytes:
        return self._keys.states + id_text(id, "id").encode()

    def _check_steps(self) -> None:
        if not self._steps:
            raise ConfigError("steps", "a saga needs at least one step")

    def _new(self, id: SagaId, data: object) -> SagaState:
        self._check_steps()
        return states.started(id_text(id, "id"), data, tuple(self._steps))

    async def _replace(self, old: SagaState | None, revision: int, new: SagaState) -> SagaState | None:
        """Store `new` if the saga has not changed since `revision`. Returns the state that is stored afterwards."""
        key = self._state_key(new.id)
        put = Put(key, states.to_json(new), lease=await self._expiry.lease() if new.finished else 0)
        branches = Branches(
            (Key(key).mod_revision == revision,), (put, *self._keys.index_changes(old, new)), (Get(key),)
        )
        result = await commit_repeatable(self._client, branches)
        if result.succeeded:
            return new
        (item,) = items_read(result)
        return None if item is None else states.from_json(item.value)

    async def _run(self, new: SagaState, call: Caller) -> SagaState:
        while True:
            with contextlib.suppress(LockLost):
                outcome = await self._carry_on(new.id.encode(), new, call)
                if isinstance(outcome, SagaState):
                    return outcome
                if outcome.record is not None and not (state := states.from_json(outcome.record.value)).open:
                    return state
                await outcome.wait(self._client)

    async def _carry_on(self, id: bytes, new: SagaState | None, call: Caller) -> SagaState | NotOwned:
        """Carry a saga on, unless it has an owner. `new` is its state if it does not exist yet."""
        found = await try_to_own(self._client, self._keys.owners + id, self._keys.states + id, self._ttl_s)
        if isinstance(found, NotOwned):
            return found
        try:
            execution = Execution(found, self._keys, self._steps, self._expiry, call)
            state = execution.stored or new
            if state is None:
                raise LookupError("its state was deleted")
            return await execution.run(state)
        finally:
            found.abandon()

    async def _work(self, concurrency: int, call: Caller) -> None:
        check_count("concurrency", concurrency, CONCURRENCY_MAX)
        self._check_steps()
        backlog = Backlog(self._client, self._keys)
        tasks = [asyncio.create_task(self._work_off(backlog, call)) for _ in range(concurrency)]
        tasks.append(asyncio.create_task(backlog.follow()))
        try:
            ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        for task in ended:
            task.result()

    async def _work_off(self, backlog: Backlog, call: Caller) -> None:
        while not being_cancelled():  # a step may have swallowed the cancellation
            id = await backlog.take()
            try:
                await self._carry_on(id, None, call)
            except Closed:
                return
            except (ConfigError, LookupError, TypeError, ValueError) as error:  # unknown steps, or no readable state
                LOG.warning("this worker leaves saga %r to others: %s", id, error)
                backlog.ignore(id)
            except RaftkvError as error:
                LOG.warning("saga %r was interrupted, and will be carried on: %s", id, error)
                await asyncio.sleep(ERROR_PAUSE_S)
                backlog.check(id)


async def _call_in_loop(function: Callable[[StepAttempt], object], attempt: StepAttempt) -> object:
    try:
        result = function(attempt)
        # In a task of its own: before Python 3.13, a TaskGroup that fails leaves its task marked as cancelled.
        return await asyncio.ensure_future(result) if inspect.isawaitable(result) else result
    except asyncio.CancelledError as error:
        if being_cancelled():
            raise
        raise RuntimeError("the step has awaited something that was cancelled") from error
