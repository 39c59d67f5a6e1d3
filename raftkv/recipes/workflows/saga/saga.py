"""`Saga`: a sequence of steps that is either completed or compensated, even if workers crash.

A `Saga` object defines the steps. Each execution of those steps is called a saga, and has its own id.

A saga is *finished* once it is completed or compensated. A saga that cannot proceed without an operator's decision is
*stuck*. Any other saga is *open*. At most one worker, the *owner*, runs a saga at a time.

A `Step` consists of an action, and optionally a compensation that undoes the action. Both are functions that receive a
`StepAttempt`. They can queue writes to the cluster with `StepAttempt.write`. An `external` action also has other side
effects.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
import time
from collections import OrderedDict
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import islice
from typing import Final, Literal, TypeAlias, get_args
from uuid import UUID

from raftkv.client import (
    AsyncClient,
    Branches,
    Closed,
    Compacted,
    ConditionFailed,
    ConfigError,
    DeadlineExceeded,
    Delete,
    Duration,
    Get,
    Key,
    LockLost,
    Put,
    RaftkvError,
    Text,
    TxnResult,
)
from raftkv.client.for_recipes import (
    SharedLease,
    cancel_on_caller_deadline,
    check_seconds,
    check_ttl,
    current_scope,
    enforce_deadline,
    notice_shutdown,
    outside_blocks,
)
from raftkv.common.cancelling import cancellation_count
from raftkv.common.prefixes import prefix_end
from raftkv.common.randomness import RANDOM
from raftkv.recipes.coordination.following import follow_in_place
from raftkv.recipes.support.background import BackgroundTasks
from raftkv.recipes.support.failures import FailureLog, TroubleLog
from raftkv.recipes.support.names import Named, check_count, id_as_text
from raftkv.recipes.support.ownership import NotOwned, Ownership, try_to_own
from raftkv.recipes.support.shared_leases import NO_LEASE, RetentionLeases
from raftkv.recipes.support.sync_async_checks import check_client
from raftkv.recipes.support.timed_wait import TimedWait, within
from raftkv.recipes.support.transactions import Repeater, commit_with_retries, items_from_gets, keep_room
from raftkv.recipes.support.waiting import Deadline
from raftkv.recipes.support.worker import TryAgain, Worker
from raftkv.recipes.workflows.saga import state as saga_state
from raftkv.recipes.workflows.saga.execution import LATE_SAVE_S, LOG, Execution, Sleep, StepCaller
from raftkv.recipes.workflows.saga.state import SagaKeys, SagaState
from raftkv.recipes.workflows.saga.steps import Step, StepAttempt

SagaId: TypeAlias = str | int | UUID
Resolution: TypeAlias = Literal["retry", "done", "compensate"]
CONCURRENCY_MAX: Final = 1000
# The maximum number of sagas that one call of `work` owns at a time, including those that wait between attempts.
OWNED_MAX: Final = 10_000
# The size of the placeholder value in the key `spare`. That value reserves quota for the key with which a worker claims
# a saga, and for the growth of a saga's state.
SPARE_BYTES: Final = 2048
DELETE_PAGE_SIZE: Final = 50
# The delay before a worker retries a saga after a cluster error.
ERROR_PAUSE_S: Final = 1.0
# `Backlog.take` picks randomly among this many of the oldest sagas, so that workers rarely pick the same saga.
CANDIDATES_MAX: Final = 32


class Backlog:
    """The sagas that wait for a worker. The list may be stale, so a worker must still claim a saga in the cluster.

    A saga is *open* if it still has steps to run and is not waiting for an operator. The
    worker that runs a saga is its *owner*. The backlog holds the open sagas without an owner.
    """

    def __init__(self, client: AsyncClient, keys: SagaKeys, trouble: TroubleLog) -> None:
        self._client = client
        self._trouble = trouble
        # The key `open_prefix + id` exists while a saga is open, and the key `owners_prefix + id` exists while it has
        # an owner. Both keys begin with `work_prefix`.
        self._keys = keys
        # The "open" and "owner" keys that currently exist.
        self._existing_keys: set[bytes] = set()
        # This dict serves as an ordered set, with the oldest saga first.
        self._available_ids: OrderedDict[bytes, None] = OrderedDict()
        # The ids of the sagas that this worker leaves to other workers.
        self._ignored_ids: set[bytes] = set()
        # This event is set when a saga becomes available.
        self._changed = asyncio.Event()

    async def keep_up_to_date(self) -> None:
        """Keep the backlog up to date, until the client is closed."""
        with contextlib.suppress(Closed), self._trouble.reporting_outages(self._client, self._keys.work_prefix):
            await Worker(self._trouble.add, has_caller=True).persist(self._follow)

    async def _follow(self) -> None:
        try:
            revision = await self._reload()
            async with self._client.watch(self._keys.work_prefix, prefix=True, start_revision=revision + 1) as watch:
                async for batch in watch.batches():
                    for event in batch:
                        self._update_key(event.key, exists=event.kind == "put")
        except Compacted as error:
            raise TryAgain from error

    async def _reload(self) -> int:
        """Rebuild the backlog from the cluster, and return the revision of the read."""
        # This read only finds the current revision, at which all pages of the scan are then read.
        revision = (await self._client.range(self._keys.work_prefix, serializable=False)).revision
        scan = self._client.scan(self._keys.work_prefix, page_size=2000, revision=revision, serializable=False)
        items = sorted([item async for item in scan], key=lambda item: item.create_revision)
        self._existing_keys.clear()
        self._available_ids.clear()
        for item in items:
            self._update_key(item.key, exists=True)
        return revision

    def _update_key(self, key: bytes, exists: bool) -> None:
        (self._existing_keys.add if exists else self._existing_keys.discard)(key)
        _open_or_owners, _, id = key.removeprefix(self._keys.work_prefix).partition(b"/")
        self.refresh(id)

    def refresh(self, id: bytes) -> None:
        """Make this saga available to `take` if it is open, has no owner and is not ignored. Otherwise withdraw it."""
        is_open = self._keys.open_prefix + id in self._existing_keys
        if not is_open:
            self._ignored_ids.discard(id)
        if is_open and self._keys.owners_prefix + id not in self._existing_keys and id not in self._ignored_ids:
            self._available_ids[id] = None
            self._changed.set()
        else:
            self._available_ids.pop(id, None)

    def ignore(self, id: bytes) -> None:
        """Leave this saga to other workers."""
        self._ignored_ids.add(id)
        self.refresh(id)

    async def wait(self) -> None:
        """Wait until a saga is available."""
        while not self._available_ids:
            self._changed.clear()
            await self._changed.wait()

    def take(self) -> bytes | None:
        """Remove an available saga from the backlog, and return its id; None if there is none.

        The saga returns to the backlog when an owner releases it, or when `refresh` is called for it.
        """
        if not self._available_ids:
            return None
        id = RANDOM.choice(list(islice(self._available_ids, CANDIDATES_MAX)))
        del self._available_ids[id]
        return id


class Saga(Named):
    """Runs a sequence of steps that is either completed or undone, even if the process that runs it crashes.

    Each run of the steps is called a saga, and has its own id. If a step fails for good, the earlier steps are
    compensated in reverse order. A process that calls `work` resumes the sagas of dead workers. A saga that cannot go
    on without an operator is *stuck* until `resolve` is called. An action that runs out of attempts may have had an
    effect, so it makes the saga stuck, unless `Step.external` says how to compensate.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.Saga`.

    ```python
    async def reserve(step: StepAttempt) -> None:
        step.write(raftkv.Put(f"reserved/{step.saga_id}", step.data["item"]))

    async def release(step: StepAttempt) -> None:
        step.write(raftkv.Delete(f"reserved/{step.saga_id}"))

    async def charge(step: StepAttempt) -> None:
        raise StepRefused("card declined")

    orders = Saga(client, "orders", [Step(reserve, release, external=False), Step(charge)])
    state = await orders.run("order-17", {"item": "tea"})
    assert state.status == "compensated"
    ```

    Args:
        steps: the steps in execution order. May be empty in a process that only reads sagas or calls `resolve`.
        ttl: seconds after which other workers take over the sagas of a dead worker.
        keep: seconds to retain a finished saga; None retains it forever. Once a saga is deleted, its id can be reused.

    All processes that use the same `name` share its sagas, and should pass the same steps. If a worker lacks one of a
    saga's steps, `work` logs a warning and leaves that saga to other workers.

    A saga becomes stuck if a step's result or writes cannot be stored, or if ten workers die or stop at the same step.
    If a `deadline` interrupts `run`, the call raises TimeIsUp and leaves the saga for `work` to resume. That counts as
    a stopped worker, not as a failed attempt.

    If a condition of `StepAttempt.require` fails, the step runs again. 100 such runs in a row count as one failed
    attempt.

    A run takes two round trips plus one per step. A saga's `history` keeps up to 250 entries. A quota on the number of
    keys limits how many sagas can be pending. When that quota is full, the sagas still run, but one at a time. A quota
    on bytes can block a saga whose results no longer fit.
    """

    def __init__(
        self,
        client: AsyncClient,
        name: Text,
        steps: Sequence[Step] = (),
        *,
        ttl: Duration = 10.0,
        keep: Duration | None = None,
    ) -> None:
        ttl = check_ttl(ttl)
        check_client(client, AsyncClient)
        self._client = client
        self._name = name
        self._keys = SagaKeys(name)
        self._ttl_s = ttl
        # These leases delete finished sagas after `keep`.
        self._retention_leases = RetentionLeases(client, keep)
        self._failures = FailureLog()
        # The background tasks that release unfinished sagas, so that other workers can resume them.
        self._releases: set[asyncio.Task[None]] = set()
        self._steps: dict[str, Step] = {}
        for step in steps:
            if not isinstance(step, Step):
                raise ConfigError("steps", f"{step!r} is not a Step")
            if step.name in self._steps:
                raise ConfigError("steps", f"two steps have the name {step.name!r}")
            self._steps[step.name] = step

    async def start(self, id: SagaId, data: object = None) -> bool:
        """Store a new saga for `work` to run. Return False, and change nothing, if the id already exists.

        `data` is the input for the steps, and must be JSON-serializable. This call is safe to retry after any error.
        """
        new_state = self._initial_state(id, data)
        stored_state = await self._compare_and_swap(old_state=None, revision=0, new_state=new_state)
        # The `token` of an initial state is a random UUID, so an equal token proves that this call created the saga.
        return stored_state is not None and stored_state.token == new_state.token

    async def run(self, id: SagaId, data: object = None) -> SagaState:
        """Start a saga unless it exists, and return its state when it is completed, compensated or stuck.

        The steps run inside this call, unless another worker owns the saga. If the call is cancelled or fails, `work`
        or another `run` resumes the saga.

        Raises:
            Unavailable, OutcomeUnknown: the cluster did not respond. It is safe to retry.
        """
        callers_scope = current_scope.get()
        async with enforce_deadline():
            # `enforce_deadline` cancels this block at the caller's deadline, but also clears `current_scope`, the
            # context variable that holds that deadline. Restore it, so that the steps can read the time left.
            current_scope.set(callers_scope)
            return await self._run(self._initial_state(id, data), _call_in_loop)

    async def work(self, *, concurrency: int = 16) -> None:
        """Run sagas that have no owner, until cancelled or the client is closed.

        If the cluster cannot be reached, the worker logs that and keeps trying.

        Args:
            concurrency: how many sagas run at a time. Sagas that are waiting to retry a step do not count.
        """
        await self._work(concurrency, _call_in_loop)

    async def state(self, id: SagaId) -> SagaState | None:
        """Return the state and the history of a saga; None if it does not exist."""
        item = await self._client.get(self._state_key(id), serializable=False)
        return None if item is None else saga_state.from_json(item.value)

    async def states(self) -> AsyncGenerator[SagaState]:
        """Yield the states of all sagas, sorted by id as text."""
        async for page in self._state_pages():
            for state in page:
                yield state

    async def _state_pages(self) -> AsyncGenerator[Iterator[SagaState]]:
        async for page in self._client.pages(self._keys.states_prefix, page_size=100, serializable=False):
            yield (saga_state.from_json(item.value) for item in page)

    @cancel_on_caller_deadline
    async def wait(self, id: SagaId, *, timeout: Duration | None = None) -> SagaState:
        """Wait until a saga exists and is completed, compensated or stuck. Raise DeadlineExceeded after `timeout`."""
        if timeout is not None:
            timeout = check_seconds("timeout", timeout, allow_zero=True)
        if timeout == 0:
            if (current := await self.state(id)) is None or current.open:
                raise DeadlineExceeded(f"saga {id!r} has not finished", code="DEADLINE_EXCEEDED")
            return current
        key = self._state_key(id)
        text = f"saga {id!r} did not finish{within(timeout)}"
        wait = TimedWait(self._client, Deadline(timeout), subject=f"saga {id!r}", text=text, code="DEADLINE_EXCEEDED")
        async with (
            wait.limit(check_key=key),
            contextlib.aclosing(follow_in_place(self._client, key, prefix=False)) as changes,
        ):
            wait.contact.note_request()
            # `follow` reports the key's current value, and then each change.
            async for update in changes:
                wait.contact.note_answer()
                if update.changed and not (state := saga_state.from_json(update.changed[0].value)).open:
                    return state
        raise Closed("the client was closed")

    async def stuck(self) -> tuple[SagaState, ...]:
        """Return the stuck sagas, oldest first. The last history entry of each saga gives the reason.

        To be notified when a saga becomes stuck, run `raftkv watch --prefix NAME/.saga/stuck/`.
        """
        # Each stuck saga has a key under `stuck_prefix` that ends with the saga's id.
        index = await self._client.range(self._keys.stuck_prefix, prefix=True, sort="create", serializable=False)
        indexed_states = [await self.state(item.key.removeprefix(self._keys.stuck_prefix).decode()) for item in index]
        return tuple(state for state in indexed_states if state is not None and state.status == "stuck")

    async def resolve(self, id: SagaId, decision: Resolution, *, note: str = "", result: object = None) -> None:
        """Record an operator's decision about a stuck saga, so that workers can resume it.

        Args:
            decision: "retry" runs the action or compensation again. "done" declares that it has taken effect, perhaps
                manually. "compensate" declares that the action has not taken effect, and undoes the earlier steps.
            note: a comment to record in the saga's history.
            result: with "done", the value that later steps see as the action's result.

        Raises:
            ConditionFailed: the saga is not stuck (code NOT_STUCK).
        """
        if decision not in get_args(Resolution):
            raise ConfigError("decision", f"{decision!r} is not one of {', '.join(get_args(Resolution))}")
        item = await self._client.get(self._state_key(id), serializable=False)
        if item is None or (old_state := saga_state.from_json(item.value)).status != "stuck":
            raise ConditionFailed(f"there is no stuck saga {id!r}", code="NOT_STUCK")
        new_state = saga_state.with_history_entry(old_state, "resolved", f"{decision}: {note}" if note else decision)
        our_history_entry = new_state.history[-1]
        if decision == "done":
            new_state = saga_state.after_success(new_state, result)
        elif decision == "compensate":
            if old_state.undoing:
                # The compensation has already begun.
                raise ConfigError("decision", f"saga {id!r} is stuck in a compensation: choose retry or done")
            # `position` is the index of the stuck step, so the compensation starts with the step before it.
            new_state = saga_state.start_compensation(
                new_state, note or old_state.history[-1].detail, old_state.position - 1
            )
        # A "pending" saga waits for a worker to run it.
        stored_state = await self._compare_and_swap(
            old_state, item.mod_revision, new_state if new_state.finished else replace(new_state, status="pending")
        )
        if stored_state is None or our_history_entry not in stored_state.history:
            raise ConditionFailed(f"saga {id!r} was already resolved by another call", code="NOT_STUCK")

    async def delete_finished(self, *, older_than: Duration = 0.0) -> int:
        """Delete the sagas that finished at least `older_than` seconds ago, and return how many were deleted.

        The ids of the deleted sagas can be used again.
        """
        cutoff = time.time() - check_seconds("older_than", older_than, allow_zero=True)
        count = 0
        start = self._keys.states_prefix
        end = prefix_end(self._keys.states_prefix)
        while page := await self._client.range(start, end, limit=DELETE_PAGE_SIZE, serializable=False):
            deletes = tuple(
                Branches(when=(Key(item.key).mod_revision == item.mod_revision,), then=(Delete(item.key),))
                for item in page
                if (state := saga_state.from_json(item.value)).finished and state.history[-1].time <= cutoff
            )
            count += sum(map(bool, (await self._client.commit(Branches(then=deletes), guards=())).results))
            start = page.items[-1].key + b"\0"
        return count

    async def _retention_of(self, state: SagaState) -> RetentionLeases:
        """Return the leases that make the saga of `state` expire after it has finished.

        An operator may resolve a stuck saga through a `Saga` object that has no `keep`. If this object has no `keep`,
        use the `keep` that the worker stored when the saga became stuck.
        """
        if self._retention_leases.keep_s is not None:
            return self._retention_leases
        item = await self._client.get(self._keys.stuck_prefix + state.id.encode(), serializable=False)
        return RetentionLeases(self._client, float(item.value) if item and item.value else None)

    @property
    def _title(self) -> str:
        return f"raftkv saga {self._name!r}"

    @cached_property
    def _trouble(self) -> TroubleLog:
        return TroubleLog(self._title)

    @cached_property
    def _late_saves(self) -> set[asyncio.Task[bool]]:
        """The background tasks that store the results of steps whose worker was cancelled."""
        return set()

    def _state_key(self, id: SagaId) -> bytes:
        return self._keys.states_prefix + id_as_text(id, parameter="id").encode()

    def _check_steps(self) -> None:
        if not self._steps:
            raise ConfigError("steps", "a saga needs at least one step")

    def _initial_state(self, id: SagaId, data: object) -> SagaState:
        self._check_steps()
        return saga_state.initial_state(id_as_text(id, parameter="id"), data, tuple(self._steps))

    @cancel_on_caller_deadline
    async def _compare_and_swap(
        self, old_state: SagaState | None, revision: int, new_state: SagaState
    ) -> SagaState | None:
        """Store `new_state` if the saga is unchanged since `revision`. Return the state that is stored afterwards."""
        key = self._state_key(new_state.id)
        ops = self._keys.index_update_ops(old_state, new_state)
        if old_state is None:
            ops = (*ops, keep_room(self._keys.spare, SPARE_BYTES))

        async def commit(lease: SharedLease) -> TxnResult:
            put = Put(key, saga_state.to_json(new_state), lease=lease.id)
            branches = Branches(when=(Key(key).mod_revision == revision,), then=(put, *ops), otherwise=(Get(key),))
            return await commit_with_retries(self._client, branches, repeater=Repeater(self._client, key))

        result = await ((await self._retention_of(new_state)).write(commit) if new_state.finished else commit(NO_LEASE))
        if result.succeeded:
            return new_state
        (item,) = items_from_gets(result)
        return None if item is None else saga_state.from_json(item.value)

    async def _run(self, new_state: SagaState, call_step: StepCaller) -> SagaState:
        """Implement `run`. `call_step` calls a step's function, either on the event loop or in a thread."""
        while True:
            with contextlib.suppress(LockLost):
                outcome = await self._claim_and_run(new_state.id.encode(), new_state, call_step)
                if isinstance(outcome, SagaState):
                    return outcome
                # Another worker owns the saga. If the saga is still open, wait for that worker to release it.
                # `outcome.record` is the key-value pair with the saga's state, if that exists.
                if outcome.record is not None and not (state := saga_state.from_json(outcome.record.value)).open:
                    return state
                await outcome.wait_for_release(self._client)

    async def _claim_and_run(
        self, id: bytes, new_state: SagaState | None, call_step: StepCaller, sleep: Sleep = asyncio.sleep
    ) -> SagaState | NotOwned:
        """Claim and run a saga, unless another worker owns it. `new_state` is used if the saga does not exist yet."""
        ownership = await try_to_own(
            self._client,
            owner_key=self._keys.owners_prefix + id,
            record_key=self._keys.states_prefix + id,
            ttl_s=self._ttl_s,
            ops=(Delete(self._keys.spare),) if new_state is None else (),
        )
        if isinstance(ownership, NotOwned):
            return ownership
        execution = None
        try:
            execution = Execution(
                ownership, self._keys, self._steps, self._retention_leases, call_step, sleep, self._failures
            )
            state = execution.stored_state or new_state
            if state is None:
                raise LookupError("its state was deleted")
            return await execution.run(state)
        finally:
            if execution is None or (save := execution.late_save) is None:
                self._release(ownership)
            else:
                self._late_saves.add(save)
                save.add_done_callback(self._late_saves.discard)
                save.add_done_callback(lambda _: self._release(ownership))
                self._client.delay_close(save, LATE_SAVE_S)

    def _release(self, ownership: Ownership) -> None:
        if (release := ownership.release_in_background()) is not None:
            self._releases.add(release)
            release.add_done_callback(self._releases.discard)

    @cancel_on_caller_deadline
    async def _work(self, concurrency: int, call_step: StepCaller) -> None:
        check_count("concurrency", concurrency, CONCURRENCY_MAX)
        self._check_steps()
        # The backlog tracks the open sagas that have no owner.
        backlog = Backlog(self._client, self._keys, self._trouble)
        runs = BackgroundTasks(self._title)
        # This future ends `work` when the task of a saga finds the client closed, or fails with an unexpected error.
        ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        tasks = [
            asyncio.create_task(self._dispatch(backlog, asyncio.Semaphore(concurrency), runs, ended, call_step)),
            asyncio.create_task(backlog.keep_up_to_date()),
        ]

        async def stop_all(*, spare_cleanup: bool = False) -> None:
            for task in tasks:
                task.cancel()
            await runs.stop(spare_cleanup=spare_cleanup or notice_shutdown(self._client))
            await asyncio.wait(tasks)

        try:
            finished, _ = await asyncio.wait([*tasks, ended], return_when=asyncio.FIRST_COMPLETED)
        except BaseException:
            await stop_all()
            raise
        try:
            await stop_all()
        except asyncio.CancelledError:
            # A program may close its client and then cancel this call. The steps have been cancelled once already.
            await stop_all(spare_cleanup=True)
            raise
        for future in finished:
            future.result()

    async def _dispatch(
        self,
        backlog: Backlog,
        slots: asyncio.Semaphore,
        runs: BackgroundTasks,
        ended: asyncio.Future[None],
        call_step: StepCaller,
    ) -> None:
        """Start a task for each saga in the backlog.

        Each task holds one of the `slots`, except while it waits to retry a step.
        """
        owned = asyncio.Semaphore(OWNED_MAX)

        async def run(id: bytes) -> None:
            has_slot = True

            async def sleep(seconds: float) -> None:
                nonlocal has_slot
                has_slot = False
                slots.release()
                await asyncio.sleep(seconds)
                await slots.acquire()
                has_slot = True

            try:
                await self._resume(id, backlog, call_step, sleep)
            except Closed, asyncio.CancelledError:
                if not ended.done():
                    ended.set_result(None)
            except Exception as error:  # noqa: BLE001 - `work` raises it
                if not ended.done():
                    ended.set_exception(error)
            finally:
                owned.release()
                if has_slot:
                    slots.release()

        while True:
            await owned.acquire()
            await backlog.wait()
            await slots.acquire()
            if (id := backlog.take()) is None:
                # Other workers claimed the available sagas while this worker waited for a slot.
                slots.release()
                owned.release()
            else:
                runs.start(run(id), context=contextvars.copy_context())

    async def _resume(self, id: bytes, backlog: Backlog, call_step: StepCaller, sleep: Sleep) -> None:
        try:
            await self._claim_and_run(id, None, call_step, sleep)
        except Closed:
            raise
        except (ConfigError, LookupError, TypeError, ValueError) as error:
            # The saga has steps that this worker does not know, or its state is missing or unreadable.
            LOG.warning("leaving saga %r to other workers: %s", id, error)
            backlog.ignore(id)
        except RaftkvError as error:
            self._trouble.add(error, problem=f"{id.decode(errors='backslashreplace')!r} will be resumed later")
            # The task keeps its concurrency slot during this pause, so that an outage slows the worker down.
            await asyncio.sleep(ERROR_PAUSE_S)
            # Make the saga available in the backlog again.
            backlog.refresh(id)
        else:
            self._trouble.note_progress()


async def _call_in_loop(function: Callable[[StepAttempt], object], attempt: StepAttempt) -> object:
    # Under `Saga.run`, this is the caller's task, which may have survived earlier cancellations.
    earlier_cancellations = cancellation_count()
    try:
        # Another worker may resume the saga, so a step must not depend on the locks of this caller.
        with outside_blocks():
            result = function(attempt)
            # Run the step in its own task. A step that cancels its task and catches that leaves the task marked as
            # cancelled. If that were the saga's task, the saga would stop.
            return await asyncio.ensure_future(result) if inspect.isawaitable(result) else result
    except asyncio.CancelledError as error:
        if cancellation_count() > earlier_cancellations:
            raise
        raise RuntimeError("the step awaited something that was cancelled") from error
