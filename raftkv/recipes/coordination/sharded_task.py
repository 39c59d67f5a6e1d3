"""`ShardedTask`: spreads shards over the live workers, and runs a function for each shard.

Under `<name>/.shards/`, a worker holds the lock `worker/<id>`, whose value lists the shards that it knows, and the lock
`shard/<shard>` for each shard that it owns. All workers follow these keys, and compute the same assignment from them.

A worker queues for the locks of the shards that are assigned to it. The old owner stops its function once it sees that
waiter, and releases the lock when the function has ended. So only the locks decide who owns a shard.

Each join changes the assignment, and workers learn of the join at different times. So while workers are joining, no
worker queues for a shard that has an owner. A shard without an owner is taken at once, unless several workers have just
started and the shard has had no owner yet.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import math
import sys
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextvars import Context
from functools import partial
from typing import Any, Final, Self
from urllib.parse import quote, unquote

from raftkv.client import AsyncClient, Closed, ConfigError, Duration, KeyValue, Lock, LockState, RaftkvError, Text
from raftkv.client.for_recipes import body_of, check_ttl, guard_work_by, to_bytes
from raftkv.common.cancelling import being_cancelled
from raftkv.common.context_variables import copy_user_context
from raftkv.common.randomness import RANDOM
from raftkv.host_process import sigterm
from raftkv.recipes.coordination.following import follow_in_place
from raftkv.recipes.coordination.leader_task import (
    BACKOFF,
    BACKOFF_RESET_S,
    candidate_value,
    lease_of,
    leave_before_death,
)
from raftkv.recipes.coordination.shard_assignment import assign
from raftkv.recipes.support.background import BackgroundTasks, call_in_own_task
from raftkv.recipes.support.failures import LOG, FailureLog, TroubleLog
from raftkv.recipes.support.names import Named, check_count, recipe_key_prefix
from raftkv.recipes.support.sync_async_checks import check_client, check_runs_when_called
from raftkv.recipes.support.worker import TryAgain, Worker

# The number of shards is limited because each shard costs its owner a lease and a watch, and one worker may own them
# all.
SHARDS_MAX: Final = 1024
NAME_BYTES_MAX: Final = 200
# The assignment is computed at most once in this interval, because a worker that joins changes many keys.
GATHER_S: Final = 0.05
# Shards move once no worker has joined for this long.
QUIET_S: Final = 0.3
# If workers keep joining, shards move after this long anyway.
POSTPONE_MAX_S: Final = 3.0
RETRY_S: Final = 1.0
# This pseudo shard name stands for the worker's membership lock, `worker/<id>`, among the locks of its shards.
_MEMBERSHIP: Final = ""
_BEFORE_ID: Final = b" #"


class ShardedTask(Named):
    """Spreads shards evenly over the processes that run this task, and runs `work` for each shard of this process.

    Each shard has at most one owner. It moves only after its `work` has stopped, or after its owner has lost its lease.
    `work` is cancelled when its shard is to move or is lost, and when the task stops. SIGTERM also stops the task,
    provided that the main thread has started the task and the application does not handle the signal.

    Await `run`, or use `async with ShardedTask(...):` to run the task in the background until the block exits. Entering
    the block does not wait for shards. Leaving it stops each call of `work` and hands the shards over.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.ShardedTask`.

    ```python
    import asyncio

    async def poll(shard: int, lock: raftkv.Lock) -> None:
        while True:
            await client.put(f"offsets/{shard}", "17")
            await asyncio.sleep(1)

    async with ShardedTask(client, "feeds", 4, poll):
        await asyncio.sleep(0.5)  # a service stays here
    ```

    Args:
        client: a client of a raftkv or etcd cluster.
        name: processes that use the same name share the shards.
        shards: the number of shards, which are then 0, 1 and so on, or a list of shard names of up to 200 bytes each.
            The limit is 1,024 shards. If processes have different lists, as during a deployment, each takes only shards
            from its own list.
        work: called with a shard and its lock. The lock guards the writes of `work`. If `work` raises or
            returns, the process keeps the shard and calls `work` again after a pause. The pause doubles from 0.1 s to
            5 s, and is reset once a call has lasted 10 s. Exceptions are logged.
        owner: what `owners` and `raftkv locks` show for this process; by default `HOST:PID`.
        ttl: seconds after which an unresponsive process loses its shards.

    The owner's lease expires `ttl` seconds after the process dies or freezes, and is revoked when the client is closed.
    Shards that need not move are not interrupted, and a failover of the cluster moves no shards.

    When processes join, shards move once no process has joined for 0.3 s, or after 3 s if processes keep joining. A
    shard whose owner has left is taken at once, and a process that is alone does not wait.

    If a call of `work` keeps running after its lease has expired, the cluster rejects its guarded writes. After another
    `ttl`, even the same process may start a second, concurrent call for that shard.

    The task logs each shard that it gains or hands over at level INFO. It logs an error if `work` is still running
    `ttl` seconds after it was asked to stop.

    After SIGTERM has stopped the task, the process exits once it has handed its shards over, or after 20 s. Context
    variables are passed to `work` as in `LeaderTask`. Unlike a job, a sharded task keeps no run records.
    """

    def __init__(
        self,
        client: AsyncClient,
        name: Text,
        shards: int | Iterable[str],
        work: Callable[[Any, Lock], Awaitable[object]],
        *,
        owner: Text = b"",
        ttl: Duration = 10.0,
    ) -> None:
        check_client(client, AsyncClient)
        check_runs_when_called("work", work)
        self._client = client
        self._name = name
        self._work = work
        self._prefix = recipe_key_prefix(name, kind="shards")
        self._shards = _check_shards(shards)
        self._is_numbered = isinstance(shards, int)
        self._owner = to_bytes(owner, "owner")
        self._ttl_s = check_ttl(ttl)
        self._worker: _Worker | None = None
        self._background: BackgroundTasks | None = None

    async def __aenter__(self) -> Self:
        if self._background is not None or self._worker is not None:
            raise ConfigError("task", f"{self._name!r} is already running")
        self._background = BackgroundTasks(f"raftkv sharded task {self._name!r}")
        self._background.start(self._run(copy_user_context(), is_background=True))
        return self

    async def __aexit__(self, *_: object) -> None:
        background, self._background = self._background, None
        assert background is not None
        await background.stop()

    async def run(self) -> None:
        """Run `work` for the shards of this process, until cancelled. Outages are logged and waited out.

        Raises:
            PermissionDenied: at the start, the user may not read the task's keys.
            Closed: the client was closed.
        """
        if self._background is not None or self._worker is not None:
            raise ConfigError("task", f"{self._name!r} is already running")
        await self._run(copy_user_context(), is_background=False)

    @property
    def owned(self) -> frozenset[Any]:
        """The shards that this process is guaranteed to own now. Checks the local clock only."""
        claims = worker.claims.copy() if (worker := self._worker) else {}
        return frozenset(self._as_given(shard) for shard, claim in claims.items() if shard and claim.lock.held)

    async def owners(self) -> dict[Any, str]:
        """Return the owning process's `owner` name for each shard that is owned now.

        The task need not be running in this process.
        """
        folder = self._prefix + b"shard/"
        queues = _queues(await self._client.range(folder, prefix=True, serializable=False), folder)
        return {
            self._as_given(shard): queue[0].rsplit(_BEFORE_ID, 1)[0].decode(errors="backslashreplace")
            for shard, queue in queues.items()
        }

    def _as_given(self, shard: str) -> int | str:
        return int(shard) if self._is_numbered and shard.isdecimal() else shard

    async def _run(self, user_context: Context, *, is_background: bool) -> None:
        loop = asyncio.get_running_loop()
        task = asyncio.current_task()
        assert task is not None
        with sigterm.stopping_with(lambda: loop.call_soon_threadsafe(task.cancel)):
            self._worker = _Worker(self, user_context)
            try:
                await self._worker.run(is_background=is_background)
            except Closed:
                if not is_background:
                    raise
            finally:
                self._worker = None


class _Claim:
    """One acquisition of a shard's lock or of the membership lock, and the task that acquires and holds the lock."""

    task: asyncio.Task[None]

    def __init__(self, lock: Lock) -> None:
        self.lock = lock
        self.is_stopping = False
        self.lease_at_stop = 0

    def stop(self) -> None:
        self.lease_at_stop = lease_of(self.lock)
        self.is_stopping = True
        # A lost lock or the program's shutdown may already have cancelled `work`. A second cancellation would interrupt
        # its cleanup.
        if self.lock.state is LockState.WAITING or not self.task.cancelling():
            self.task.cancel()


class _Joins:
    """Decides whether shards may move, from the times at which workers have joined."""

    def __init__(self) -> None:
        self._workers: set[str] = set()
        self._last_join_at = -math.inf
        self._postponed_since: float | None = None
        # This becomes True once the first wait for joining workers has ended.
        self.has_settled = False

    def must_wait(self, workers: Iterable[str], now: float) -> bool:
        """Note the present workers, and return whether moving shards must wait because more workers may be joining."""
        earlier, self._workers = self._workers, set(workers)
        if self._workers - earlier:
            self._last_join_at = now
        since = now if self._postponed_since is None else self._postponed_since
        must_wait = now < min(self._last_join_at + QUIET_S, since + POSTPONE_MAX_S)
        self.has_settled |= self._postponed_since is not None and not must_wait
        self._postponed_since = since if must_wait else None
        return must_wait


class _Worker:
    """A `ShardedTask` while it runs in this process. It follows the task's keys and holds the shards' locks."""

    def __init__(self, task: ShardedTask, user_context: Context) -> None:
        self._task = task
        self._user_context = user_context
        self._id = f"{RANDOM.getrandbits(48):012x}"
        self._title = f"raftkv sharded task {task._name!r}"
        self._tasks = BackgroundTasks(self._title)
        self._failures = FailureLog()
        self._trouble = TroubleLog(self._title, "cannot take or hand over shards")
        self._items: Mapping[bytes, KeyValue] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._joins = _Joins()
        # The shards that have had an owner since this worker started.
        self._seen_in_use: set[str] = set()
        self._is_stopping = False
        self._unfinished: set[asyncio.Task[None]] = set()
        self.claims: dict[str, _Claim] = {}

    async def run(self, *, is_background: bool) -> None:
        worker = Worker(self._trouble.add, has_caller=not is_background)
        try:
            with self._trouble.reporting_outages(self._task._client, self._task._prefix):
                await worker.persist(partial(self._follow_keys, worker))
        finally:
            self._is_stopping = True
            # GeneratorExit means that the event loop is gone, so nothing can be awaited.
            if not isinstance(sys.exception(), GeneratorExit):
                for shard, claim in self.claims.items():
                    self._stop(shard, claim)
                while self._unfinished:
                    # Keep waiting after another cancellation, for example if SIGTERM arrives while the task's
                    # `async with` block is ending.
                    with contextlib.suppress(asyncio.CancelledError):
                        await asyncio.wait(self._unfinished)

    async def _follow_keys(self, worker: Worker) -> None:
        while True:
            async with contextlib.aclosing(follow_in_place(self._task._client, self._task._prefix)) as states:
                async for state in states:
                    # `run` raises only what the first read reveals. Later, the shards' work must go on.
                    worker.has_caller = False
                    worker.note_progress()
                    self._items = state.items
                    self._rebalance_soon()

    def _rebalance_soon(self) -> None:
        self._timer = self._timer or asyncio.get_running_loop().call_later(GATHER_S, self._rebalance)

    def _rebalance(self) -> None:
        self._timer = None
        if self._is_stopping or self._items is None:
            return
        items = self._items.values()
        prefix = self._task._prefix
        lists = {worker: _decode_list(queue[0]) for worker, queue in _queues(items, prefix + b"worker/").items()}
        queues = {
            shard: [worker for worker in map(_worker_in, queue) if worker in lists]
            for shard, queue in _queues(items, prefix + b"shard/").items()
        }
        assigned = assign(lists, {shard: queue[0] for shard, queue in queues.items() if queue})
        assigned[_MEMBERSHIP] = self._id
        if must_wait := self._id in lists and self._joins.must_wait(lists, asyncio.get_running_loop().time()):
            self._rebalance_soon()
        self._seen_in_use.update(queues)
        is_cold_start = not self._joins.has_settled and len(lists) > 1
        for shard in (_MEMBERSHIP, *self._task._shards):
            worker = assigned.get(shard)
            claim = self.claims.get(shard)
            if claim is None:
                is_orphan = not queues.get(shard) and (shard in self._seen_in_use or not is_cold_start)
                if worker == self._id and (shard == _MEMBERSHIP or is_orphan or not must_wait):
                    self._start(shard)
            elif worker != self._id and (not claim.lock.held or worker in queues.get(shard, ())):
                self._stop(shard, claim)

    def _start(self, shard: str) -> None:
        task = self._task
        if shard == _MEMBERSHIP:
            name = f"worker/{self._id}"
            value = json.dumps({"shards": task._shards}, ensure_ascii=False).encode()
        else:
            # Escape the name, so that it is a single segment of the key and does not begin with a dot.
            name = "shard/" + quote(shard, safe="").replace(".", "%2E")
            value = candidate_value(task._owner) + _BEFORE_ID + self._id.encode()
        claim = self.claims[shard] = _Claim(task._client.lock(task._prefix + name.encode(), task._ttl_s, owner=value))
        claim.task = self._tasks.start(self._hold(shard, claim))
        self._unfinished.add(claim.task)
        claim.task.add_done_callback(self._unfinished.remove)
        claim.task.add_done_callback(lambda _: self._forget(shard, claim))

    def _stop(self, shard: str, claim: _Claim) -> None:
        if claim.is_stopping:
            return

        def report() -> None:
            # Report that `work` has not ended only if the lock is still held. A lost lock reports this by itself.
            if claim.lock.held:
                text = "%s: the work on shard %r has not ended %g s after it was asked to stop, and keeps the shard"
                LOG.error(text, self._title, shard, self._task._ttl_s)

        timer = asyncio.get_running_loop().call_later(self._task._ttl_s, report)
        claim.task.add_done_callback(lambda _: timer.cancel())
        claim.stop()

    def _forget(self, shard: str, claim: _Claim) -> None:
        if self.claims.get(shard) is claim:
            del self.claims[shard]
            self._rebalance_soon()

    def _on_lost(self, shard: str, claim: _Claim) -> None:
        """Forget the claim on a lost lock after a delay, even if its call of `work` has not ended by then.

        The other workers may still assign the shard to this worker, so this worker cannot wait forever for the old call
        to end.
        """
        asyncio.get_running_loop().call_later(self._task._ttl_s + RETRY_S, self._forget, shard, claim)

    async def _hold(self, shard: str, claim: _Claim) -> None:
        try:
            async with claim.lock as lock:
                body_of(lock).description = f"{self._title}: the work on shard {shard!r}"
                lock.when_lost(lambda: self._on_lost(shard, claim))
                await (lock.lost.wait() if shard == _MEMBERSHIP else self._own(shard, lock))
        except RaftkvError as error:
            if not (claim.is_stopping or being_cancelled()):
                subject = f"shard {shard!r}" if shard else "its membership"
                self._trouble.add(error, problem=f"has lost or cannot get {subject}")
                await asyncio.sleep(RETRY_S)
        finally:
            await leave_before_death(self._task._client, claim.lease_at_stop)

    async def _own(self, shard: str, lock: Lock) -> None:
        LOG.info("%s: this worker has gained shard %r", self._title, shard)
        try:
            await self._keep_working(shard, lock)
        except asyncio.CancelledError:
            if lock.held:
                LOG.info("%s: this worker hands over shard %r", self._title, shard)
            raise

    async def _keep_working(self, shard: str, lock: Lock) -> None:
        clock = asyncio.get_running_loop().time
        worker = Worker(None, has_caller=False, pauses=BACKOFF)

        async def work() -> None:
            guard_work_by(lock)
            await self._task._work(self._task._as_given(shard), lock)

        async def call_work() -> None:
            if not lock.held:
                return
            began_at = clock()
            try:
                await call_in_own_task(work, self._user_context)
            except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - it is logged
                if isinstance(error, Exception) or not being_cancelled():
                    self._failures.add(error, "%s: the work on shard %r has failed", self._title, shard)
            # `work` may have swallowed the cancellation, so raise it again.
            if being_cancelled():
                raise asyncio.CancelledError
            if clock() - began_at > BACKOFF_RESET_S:
                worker.note_progress()
            raise TryAgain

        await worker.persist(call_work)


def _check_shards(shards: object) -> list[str]:
    if isinstance(shards, int):
        return list(map(str, range(check_count("shards", shards, SHARDS_MAX))))
    if isinstance(shards, str | bytes) or not isinstance(shards, Iterable):
        raise ConfigError("shards", f"must be a number or a list of names, not {type(shards).__name__}")
    names: dict[str, None] = {}
    for name in shards:
        if not isinstance(name, str) or not 1 <= len(to_bytes(name, "shards")) <= NAME_BYTES_MAX:
            raise ConfigError("shards", f"a name must be a str of 1 to {NAME_BYTES_MAX} bytes, not {name!r:.60}")
        if name in names:
            raise ConfigError("shards", f"{name!r} is listed twice")
        if len(names) == SHARDS_MAX:
            raise ConfigError("shards", f"there are more than {SHARDS_MAX} names")
        names[name] = None
    if not names:
        raise ConfigError("shards", "must not be empty")
    return list(names)


def _queues(items: Iterable[KeyValue], folder: bytes) -> dict[str, list[bytes]]:
    """Return the values of the holder and the waiters of each lock in `folder`, all oldest first."""
    queues: dict[str, list[bytes]] = {}
    for item in sorted(items, key=lambda each: each.create_revision):
        if item.lease and item.key.startswith(folder):
            queues.setdefault(unquote(item.key[len(folder) :].partition(b"/")[0]), []).append(item.value)
    return queues


def _worker_in(value: bytes) -> str:
    return value.rpartition(_BEFORE_ID)[2].decode(errors="replace")


@functools.lru_cache(maxsize=16)
def _decode_list(value: bytes) -> frozenset[str]:
    try:
        return frozenset(map(str, json.loads(value)["shards"]))
    except ValueError, TypeError, KeyError, RecursionError:
        # Another client has overwritten the worker's list of shards with an invalid value.
        return frozenset()
