"""Revokes leases in the background, and keeps trying until the cluster answers.

Every lock, and everything else that is held under a lease, is given up by revoking that lease. Each acquisition has a
lease with a new random id, so a revocation cannot end a later hold, however late it is executed.

The TTL does not tell when to give up. A lease does not expire while its cluster is stalled, a new leader may extend it,
and its grant may still be waiting in a frozen node. So the TTL is counted from the cluster's first answer.
"""

from __future__ import annotations

import asyncio
import heapq
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from raftkv.client import clock
from raftkv.client.callbacks import LOG
from raftkv.client.errors import LeaseNotFound, OutcomeUnknown, RaftkvError, Unavailable
from raftkv.common.backoff import Backoff
from raftkv.host_process import real_time

if TYPE_CHECKING:
    from raftkv.client.connections.pool import Pool

PENDING_MAX: Final = 10_000  # beyond this, the lease that is next to expire is left to do so
BATCH_MAX: Final = 32  # retries in flight; only one while the cluster does not answer
NAMES_MAX: Final = 10  # in one message
PAUSE_S: Final = 0.5
RECHECK: Final = Backoff(0.5, 30.0)  # after a refusal, or while a grant may still be executed


@dataclass(slots=True, eq=False)
class _Pending:
    """A lease that may still exist. All times come from `clock.now()`."""

    send: Callable[[], Awaitable[object]]
    ttl_s: float
    grants: int
    is_grant_in_doubt: bool
    expires_at: float
    name: str
    due_at: float = math.inf  # of the next attempt; infinite during an attempt
    answers: int = 0


class Revoker:
    """The unfinished revocations of one client and its clones."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._pending: dict[_Pending, None] = {}
        self._is_retrying = False
        pool.close_start_callbacks.append(self._try_before_close)
        pool.tasks.close_callbacks.append(self._report_unfinished)
        pool.shutdown.stop_callbacks.append(self._report_unfinished)

    @property
    def is_busy(self) -> bool:
        """Whether a revocation is unfinished, and its lease would not have expired in a healthy cluster."""
        now = clock.now()
        return any(now < each.expires_at for each in self._pending)

    def revoke(
        self,
        send: Callable[[], Awaitable[object]],
        ttl_s: float,
        *,
        grants: int = 1,
        is_grant_in_doubt: bool = False,
        name: str = "",
    ) -> None:
        """Revoke a lease. A closing client briefly waits for that.

        Args:
            send: makes one attempt, with a short timeout.
            ttl_s: the lease's TTL in the cluster.
            grants: how often the lease may come to exist. With 0, there is only one attempt.
            is_grant_in_doubt: a grant may still be executed, so it proves nothing that the lease does not exist now.
            name: what to report if the client ends first; empty if the program has never had the lease.
        """
        pending = _Pending(send, ttl_s, grants, is_grant_in_doubt, clock.now() + ttl_s, name)
        if grants:
            self._pending[pending] = None
            if len(self._pending) > PENDING_MAX:
                del self._pending[min(self._pending, key=lambda each: each.expires_at)]
        self._pool.tasks.spawn_awaited_by_close(partial(self._try_first, pending), "revoke")
        if self._pool.tasks.is_closed and not self._pool.tasks.is_stopping:
            self._report_unfinished()

    def _report_unfinished(self) -> None:
        """Name the leases that stay behind, each once. Call this when the client may never try again."""
        if left := [each for each in self._pending if each.name]:
            names = ", ".join(each.name for each in left[:NAMES_MAX]) + ", ..." * (len(left) > NAMES_MAX)
            text = "raftkv client: the release of %s was not confirmed, so others may have to wait for up to %g s"
            LOG.error(text, names, max(each.ttl_s for each in left))
            for each in left:
                each.name = ""

    async def _try_first(self, pending: _Pending) -> None:
        await self._try(pending)
        if pending in self._pending and not self._is_retrying and not self._pool.closed:
            self._is_retrying = True
            self._pool.tasks.spawn(self._retry, "revocations", restarts=True)

    async def _retry(self) -> None:
        is_answering = False
        while self._pending:
            if not is_answering:
                await real_time.sleep(PAUSE_S)
            is_answering = await self._try_due(clock.now(), BATCH_MAX if is_answering else 1)
        self._is_retrying = False

    def _try_before_close(self) -> None:
        async def try_all() -> None:
            began_at = clock.now()
            for each in self._pending:
                each.due_at = min(each.due_at, began_at)
            while await self._try_due(began_at, BATCH_MAX):
                pass

        if self._is_retrying and self._pool.view.any_ready():
            self._pool.tasks.spawn_awaited_by_close(try_all, "last revocations")

    async def _try_due(self, now: float, count_max: int) -> bool:
        """Try the revocations that have been due the longest. Return whether the cluster has answered any."""
        due = heapq.nsmallest(
            count_max, (each for each in self._pending if each.due_at <= now), key=lambda each: each.due_at
        )
        return any(await asyncio.gather(*map(self._try, due)))

    async def _try(self, pending: _Pending) -> bool:
        """Make one attempt, and plan the next if one is needed. Return whether the cluster has answered."""
        pending.due_at = math.inf
        try:
            await pending.send()
        except (Unavailable, OutcomeUnknown):
            pending.due_at = clock.now() + PAUSE_S
            return False
        except asyncio.CancelledError:  # the client's tasks may start again
            pending.due_at = clock.now()
            raise
        except LeaseNotFound:
            is_done = not pending.is_grant_in_doubt
        except RaftkvError:  # a permission, for example, may be restored
            is_done = False
        else:
            pending.grants -= 1
            is_done = pending.grants <= 0 or not pending.is_grant_in_doubt
        now = clock.now()
        if not pending.answers:
            pending.expires_at = now + pending.ttl_s
        if is_done or now >= pending.expires_at:
            self._pending.pop(pending, None)
        pending.due_at = min(now + RECHECK.pause_s(pending.answers), pending.expires_at)
        pending.answers += 1
        return True
