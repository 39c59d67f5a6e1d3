"""Deliberate bugs in the SDK and the recipes, grouped by the rule of the simulation that each one breaks.

Each function patches one bug into raftkv. Many of them restore a fault that a release had.
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv import AsyncClient, Branches, LockLost, QuotaExceeded, Unauthenticated
from raftkv.client.connections.overflow import Overflow
from raftkv.client.coordination import guarded_writes, queue_keys
from raftkv.client.coordination.acquisition import Acquisition
from raftkv.client.coordination.contender import Contender
from raftkv.client.coordination.keepalive import LeaseKeepAlive
from raftkv.client.coordination.open_blocks import OpenBlock
from raftkv.client.coordination.watch_stream import WatchStream
from raftkv.common import lock_keys
from raftkv.recipes import LeaderTask, Semaphore
from raftkv.recipes.caches import base_cache
from raftkv.recipes.coordination import following, leader_task, queue_claim, queue_line, registry
from raftkv.recipes.coordination.scheduled_task import Shift
from raftkv.recipes.support import failures, ownership, shared_leases
from raftkv.recipes.support.failures import TroubleLog
from raftkv.recipes.support.ownership import Ownership
from raftkv.recipes.support.trouble import RULES, Trouble
from raftkv.recipes.workflows.saga import saga
from tests.soak.nested_keys import named_lease_at_any_depth

# Recovery


def waiters_fill_the_connection_to_a_proxy(patch: pytest.MonkeyPatch) -> None:
    """The client ignores a proxy's limit on streams, so waiting calls fill the connection and block other calls."""
    patch.setattr(Overflow, "_streams_max", lambda self, carrier: math.inf)


def _overlook_losses(patch: pytest.MonkeyPatch, *, in_background: bool) -> None:
    """Make one way of running a `LeaderTask` treat a return of its work after a loss as an ordinary return."""
    lead = LeaderTask._lead

    async def lead_and_overlook(self: LeaderTask[Any], leadership: Any, results: list[Any], is_cancelled: Any) -> None:
        try:
            await lead(self, leadership, results, is_cancelled)
        finally:
            if (self._background is not None) == in_background:
                results[:] = [replace(each, is_after_loss=False) for each in results]

    patch.setattr(LeaderTask, "_lead", lead_and_overlook)


def a_background_leader_ends_if_its_work_returns_after_a_loss(patch: pytest.MonkeyPatch) -> None:
    """A background `LeaderTask` ends, instead of campaigning again, if its work returns after a lost leadership."""
    _overlook_losses(patch, in_background=True)


def run_returns_if_its_work_returns_after_a_loss(patch: pytest.MonkeyPatch) -> None:
    """`LeaderTask.run` returns, instead of campaigning again, if its work returns after a lost leadership."""
    _overlook_losses(patch, in_background=False)


def a_lock_waits_for_nested_keys(patch: pytest.MonkeyPatch) -> None:
    """The lock `a` waits for a holder of `a/b`. The SDK never names that holder, so only the wait shows the bug."""
    patch.setattr(Contender, "_may_be_other_key", lambda self, kvs: False)
    patch.setattr(Contender, "_holder_text", lambda self: "")


def a_watch_that_is_stuck_behind_a_proxy_is_never_reopened(patch: pytest.MonkeyPatch) -> None:
    """A silent watch sends its probe but expects no response, so the client never notices that the stream is stuck."""
    probe = WatchStream._probe
    patch.setattr(WatchStream, "_probe", lambda self: probe(self) and False)


def follow_keeps_the_keys_that_were_deleted_before_a_compaction(patch: pytest.MonkeyPatch) -> None:
    """When `follow` reads the keys again after a compaction, it keeps the keys that were deleted meanwhile."""
    state_from_read = following._state_from_read

    def keep_old_keys(items: dict[bytes, Any], read_result: Any) -> Any:
        old = dict(items)
        state = state_from_read(items, read_result)
        items.update({key: old[key] for key in state.deleted})
        return state

    patch.setattr(following, "_state_from_read", keep_old_keys)


def a_worker_forgets_a_saga_that_it_could_not_claim(patch: pytest.MonkeyPatch) -> None:
    """A worker does not put a saga back into its backlog after an error has interrupted the claim or the run."""
    resume = saga.Saga._resume

    async def resume_without_refresh(self: saga.Saga, id: bytes, backlog: saga.Backlog, *arguments: Any) -> None:
        await resume(self, id, SimpleNamespace(ignore=backlog.ignore, refresh=lambda id: None), *arguments)

    patch.setattr(saga.Saga, "_resume", resume_without_refresh)


def a_write_behind_cache_drops_a_denied_write(patch: pytest.MonkeyPatch) -> None:
    """A write-behind cache drops an accepted write if its permission is missing, instead of retrying the write."""
    patch.setattr(base_cache, "TRANSIENT_REJECTIONS", (QuotaExceeded, Unauthenticated))


# Safety


def a_waiting_take_raises_when_its_lease_ends(patch: pytest.MonkeyPatch) -> None:
    """A consumer that waits for an item raises `LockLost` when its lease ends, instead of taking a new lease."""

    async def acquire_within(self: queue_claim.Claim, timeout_s: float | None) -> None:
        try:
            await self._acquire(partial(self._take, wait=self._begin_wait(timeout_s), grant=self._grant_lease))
        except queue_claim._LeaseEnded:
            raise LockLost(" is not held", code="LOCK_LOST") from None

    patch.setattr(queue_claim.Claim, "_acquire_within", acquire_within)


def consumers_behind_a_dead_one_report_an_empty_queue(patch: pytest.MonkeyPatch) -> None:
    """A consumer that times out behind a dead consumer reports an empty queue, without a last look at the items.

    The dead consumer also blocks the line for a lock's default TTL, instead of the queue's TTL.
    """

    async def give_up(self: queue_line.ItemWait[Any]) -> None:
        raise self._wait.error()

    patch.setattr(queue_line.ItemWait, "_look_once_more", give_up)
    patch.setattr(queue_line.ItemWait, "_line_lock", lambda self: self._queue._client.lock(self._queue._part.line))


def a_put_forgets_its_guards(patch: pytest.MonkeyPatch) -> None:
    """`put` drops the guards that it is given, so the former holder of a lock can still write."""
    put = AsyncClient.put

    def put_unguarded(self: AsyncClient, *arguments: Any, **options: Any) -> Any:
        return put(self, *arguments, **(options | {"guards": ()} if "guards" in options else options))

    patch.setattr(AsyncClient, "put", put_unguarded)


def blocks_guard_nothing(patch: pytest.MonkeyPatch) -> None:
    """A write that omits `guards` is not guarded by its block, so the former holder of a lock can still write."""
    patch.setattr(guarded_writes, "guarding_locks", lambda client: [])


def a_lost_block_stops_guarding_its_tasks(patch: pytest.MonkeyPatch) -> None:
    """Once a block has ended, the tasks that it has started can write, even if it has lost its lock."""
    end = OpenBlock.end

    def end_everywhere(self: OpenBlock) -> None:
        self.forget()
        end(self)

    patch.setattr(OpenBlock, "end", end_everywhere)


def a_released_block_still_guards_its_tasks(patch: pytest.MonkeyPatch) -> None:
    """A block goes on guarding the tasks that it has started after a release, so their writes are rejected."""
    patch.setattr(Acquisition, "guards_block", True)


def nested_keys_contend(patch: pytest.MonkeyPatch) -> None:
    """The keys of the lock or election `a/b` count as contenders for `a`, in the SDK and in the nodes."""
    for module in (lock_keys, queue_keys):
        patch.setattr(module, "named_lease", named_lease_at_any_depth)


def a_semaphore_has_one_permit_too_many(patch: pytest.MonkeyPatch) -> None:
    """A semaphore admits one holder more than it has permits."""
    patch.setattr(Semaphore, "permits", property(lambda self: self._permits + 1))


def done_writes_the_result_before_it_removes_the_item(patch: pytest.MonkeyPatch) -> None:
    """`done` writes the result and removes the item in two transactions, so a fault between them repeats the work."""
    done = queue_claim.Claim.done

    async def write_then_remove(self: queue_claim.Claim, *ops: Any) -> None:
        await self._client.commit(Branches(then=ops))
        await done(self)

    patch.setattr(queue_claim.Claim, "done", write_then_remove)


def a_new_leader_repeats_the_last_scheduled_run(patch: pytest.MonkeyPatch) -> None:
    """The leader notes a scheduled run only in its memory, so the next leader starts that run again."""

    async def claim_in_memory(self: Shift, time: Any) -> None:
        self._ledger = replace(self._ledger, done=time)

    patch.setattr(Shift, "_claim", claim_in_memory)


def a_former_owner_of_a_saga_still_writes(patch: pytest.MonkeyPatch) -> None:
    """A saga's writes do not check its owner, so a worker that has lost the saga can still write."""

    async def commit(self: Ownership, branches: Branches, *_: Any) -> int:
        return (await self._client.commit(Branches(then=branches.then))).revision

    patch.setattr(Ownership, "_commit", commit)


# Truthful logs


class SilentTroubleLog(TroubleLog):
    def add(self, error: BaseException, **_: Any) -> None:
        pass


def a_saga_worker_logs_no_outage(patch: pytest.MonkeyPatch) -> None:
    """A saga worker does not log that it cannot reach the cluster."""
    patch.setattr(saga, "TroubleLog", SilentTroubleLog)


def a_lost_registration_logs_no_error(patch: pytest.MonkeyPatch) -> None:
    """The registry does not log that it cannot register an instance again."""
    patch.setattr(registry, "TroubleLog", SilentTroubleLog)


def a_full_cluster_is_called_an_outage(patch: pytest.MonkeyPatch) -> None:
    """The recipes log that they cannot reach a cluster that has the NOSPACE alarm."""
    patch.setitem(RULES, Trouble.NO_SPACE, RULES[Trouble.OUTAGE])


def lasting_trouble_is_logged_only_once(patch: pytest.MonkeyPatch) -> None:
    """The recipes log an error when trouble begins, and never repeat it."""
    patch.setattr(failures, "REPEAT_AFTER_S", 1e9)


def an_orderly_exit_is_logged_as_a_loss(patch: pytest.MonkeyPatch) -> None:
    """A `LeaderTask` does not notice that its client is closing, and logs the end of its lease as a lost leadership."""
    patch.setattr(leader_task, "is_closing", lambda client: False)


# No leftovers


def the_release_of_a_saga_outlives_its_client(patch: pytest.MonkeyPatch) -> None:
    """Closing the client does not end the pause between two attempts to release a saga, so a task is left behind."""
    patch.setattr(ownership, "wait_until_set", lambda event, timeout_s: asyncio.sleep(timeout_s))


def close_revokes_no_lease(patch: pytest.MonkeyPatch) -> None:
    """Closing the client leaves its leases to expire, instead of revoking them."""
    patch.setattr(LeaseKeepAlive, "on_close_started", lambda self: None)


def nobody_retrieves_the_error_of_a_release(patch: pytest.MonkeyPatch) -> None:
    """A queue does not retrieve the error of a release in the background, so asyncio logs "never retrieved"."""
    patch.setattr(queue_line, "in_background", shared_leases._background.start)
