"""Bugs that a worker plants in its own copy of raftkv, to show that each rule can fail.

A worker gets the name of a mutant on its command line. The patch lasts until the worker's process ends.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any

import raftkv
from raftkv.client.coordination import guarded_writes, queue_keys
from raftkv.client.coordination.acquisition import Acquisition
from raftkv.client.coordination.contender import Contender
from raftkv.client.coordination.keepalive import LeaseKeepAlive
from raftkv.client.coordination.open_blocks import OpenBlock
from raftkv.common import lock_keys
from raftkv.common.backoff import Backoff
from raftkv.recipes import blocking as recipes
from raftkv.recipes.blocking.worker_pool import WorkerPool
from raftkv.recipes.coordination.leader_task import CampaignPolicy
from raftkv.recipes.support.failures import TroubleLog
from tests.soak.nested_keys import named_lease_at_any_depth

MUTANTS: dict[str, Callable[[], None]] = {}


def mutant(plant: Callable[[], None]) -> None:
    """Register a function that plants a bug, under the function's name."""
    MUTANTS[plant.__name__] = plant


@mutant
def renewals_end_after_a_loss() -> None:
    """Once a lease has expired, the client renews no other lease.

    A waiting `take` replaces its lost leases without an error, so only the expiring leases show the bug.
    """
    end = raftkv.Lease._end

    async def hang(*_: object) -> None:
        await asyncio.Event().wait()

    def end_and_hang(lease: raftkv.Lease, reason: str) -> None:
        if reason.startswith("no renewal"):
            LeaseKeepAlive._run_stream = hang
        end(lease, reason)

    raftkv.Lease._end = end_and_hang


@mutant
def no_campaign_after_a_loss() -> None:
    """A process that has led waits an hour before it campaigns again.

    The standby takes over, so the jobs still run for a while.
    """
    end_campaign = CampaignPolicy.end_campaign

    def pause_for_an_hour_after_leading(policy):
        if policy._leading_since:
            policy.worker._pauses = Backoff(3600, 3600)
        end_campaign(policy)

    CampaignPolicy.end_campaign = pause_for_an_hour_after_leading


@mutant
def put_drops_its_guards() -> None:
    """`put` drops the guards that it is given, so the former holder of a lock can still write."""
    put = raftkv.Client.put

    def put_unguarded(*arguments: Any, **options: Any) -> raftkv.PutResult:
        return put(*arguments, **(options | {"guards": ()} if "guards" in options else options))

    raftkv.Client.put = put_unguarded


@mutant
def blocks_guard_nothing() -> None:
    """A write that omits `guards` is not guarded by its block, so the former holder of a lock can still write."""
    guarded_writes.guarding_locks = lambda _: []


@mutant
def lost_blocks_stop_guarding() -> None:
    """Once a block has ended, the threads that have its context can write, even if it has lost its lock."""
    end = OpenBlock.end

    def end_everywhere(block: OpenBlock) -> None:
        block.forget()
        end(block)

    OpenBlock.end = end_everywhere


@mutant
def released_blocks_still_guard() -> None:
    """A block goes on guarding the threads that have its context after a release, so their writes are rejected."""
    Acquisition.guards_block = True


@mutant
def nested_keys_contend() -> None:
    """The SDK counts the keys of the lock or election `a/b` as contenders for `a`."""
    lock_keys.named_lease = queue_keys.named_lease = named_lease_at_any_depth


@mutant
def locks_wait_for_nested_keys() -> None:
    """The lock `a` waits for a holder of `a/b`. The SDK never names that holder, so only the wait shows the bug."""
    Contender._may_be_other_key = lambda *_: False


@mutant
def claims_are_not_stored() -> None:
    """Only the first claim of a job reaches the cluster. Later claims report success without a write."""
    claim = recipes.JobGroup.claim

    def claim_once(group: recipes.JobGroup, job: str, revision: int, *arguments: Any, **options: Any) -> bool:
        return bool(revision) or claim(group, job, revision, *arguments, **options)

    recipes.JobGroup.claim = claim_once


@mutant
def outages_are_not_logged() -> None:
    """The recipes do not log that they cannot reach the cluster."""
    TroubleLog.add = lambda *_, **__: None


@mutant
def elections_are_logged_as_errors() -> None:
    """A `LeaderTask` logs an error when it is elected, although nothing has failed."""
    CampaignPolicy.elected = lambda _: logging.getLogger("raftkv").error("the leadership has changed")


@mutant
def close_revokes_no_leases() -> None:
    """Closing the client leaves its leases to expire, instead of revoking them."""
    LeaseKeepAlive.on_close_started = lambda _: None


@mutant
def pools_keep_their_threads() -> None:
    """Closing a pool of worker threads does not end the threads."""
    unclosed: list[WorkerPool] = []
    WorkerPool.close = lambda pool: unclosed.append(pool)
