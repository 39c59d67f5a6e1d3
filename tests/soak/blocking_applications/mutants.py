"""Bugs that a worker plants in its own copy of raftkv, to show that each rule can fail."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any

import raftkv
from raftkv.client.coordination.keepalive import LeaseKeepAlive
from raftkv.recipes import blocking as recipes
from raftkv.recipes.blocking.worker_pool import WorkerPool
from raftkv.recipes.coordination.leader_task import CampaignPolicy
from raftkv.recipes.support.failures import OutageLog

MUTANTS: dict[str, Callable[[], None]] = {}


def mutant(plant: Callable[[], None]) -> None:
    MUTANTS[plant.__name__] = plant


@mutant
def renewals_end_after_a_loss() -> None:
    """Once a lease has expired, the client renews no other. A waiting `take` replaces its lost leases in silence."""
    end = raftkv.Lease.end

    async def hang(*_: object) -> None:
        await asyncio.Event().wait()

    def end_and_hang(lease: raftkv.Lease, reason: str) -> None:
        if reason.startswith("no renewal"):
            LeaseKeepAlive._run_stream = hang
        end(lease, reason)

    raftkv.Lease.end = end_and_hang


@mutant
def no_campaign_after_a_loss() -> None:
    """A process that has led never campaigns again. The standby takes over, so the jobs still run for a while."""
    next_campaign = CampaignPolicy.next_campaign
    CampaignPolicy.next_campaign = lambda policy: 3600 if policy._leading_since else next_campaign(policy)


@mutant
def put_drops_its_guards() -> None:
    put = raftkv.Client.put
    raftkv.Client.put = lambda *arguments, guards=(), **options: put(*arguments, **options)


@mutant
def claims_are_not_stored() -> None:
    """Only the first state of a job reaches the cluster."""
    claim = recipes.JobGroup.claim

    def claim_once(group: recipes.JobGroup, job: str, revision: int, *arguments: Any, **options: Any) -> bool:
        return bool(revision) or claim(group, job, revision, *arguments, **options)

    recipes.JobGroup.claim = claim_once


@mutant
def outages_are_not_logged() -> None:
    OutageLog.add = lambda *_: None


@mutant
def elections_are_logged_as_errors() -> None:
    CampaignPolicy.elected = lambda _: logging.getLogger("raftkv").error("the leadership has changed")


@mutant
def close_revokes_no_leases() -> None:
    LeaseKeepAlive._revoke_all = lambda _: None


@mutant
def pools_keep_their_threads() -> None:
    unclosed: list[WorkerPool] = []
    WorkerPool.close = lambda pool: unclosed.append(pool)
