"""Revokes leases in the background, and keeps trying until the cluster answers.

Every lock, and everything else that is held under a lease, is released by revoking that lease. Each acquisition has a
lease with a new random id, so a revocation cannot affect a later acquisition, however late it is executed.

The client cannot assume that a lease has expired after one TTL. A lease does not expire while its cluster is stalled, a
new leader may extend it, and its grant may still be waiting in a frozen node. So the client retries for up to one TTL
after the cluster's first response to the revocation.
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
from raftkv.client.connections.participants import Participant
from raftkv.client.errors import LeaseNotFound, OutcomeUnknown, RaftkvError, Unavailable
from raftkv.common.backoff import Backoff
from raftkv.host_process import real_time

if TYPE_CHECKING:
    from raftkv.client.connections.pool import Pool

# The most unfinished revocations to keep. Beyond this number, the client stops retrying the lease that expires soonest.
PENDING_MAX: Final = 10_000
# The most revocations that are retried at once. While the cluster does not respond, only one is retried at a time.
BATCH_MAX: Final = 32
# The most leases that one log message names.
NAMES_MAX: Final = 10
PAUSE_S: Final = 0.5
# The pauses before a revocation is repeated although the cluster has responded to it. That happens if the cluster has
# rejected the revocation, or if a delayed grant may still create the lease.
RECHECK: Final = Backoff(0.5, 30.0)


@dataclass(slots=True, eq=False)
class _Pending:
    """An unfinished revocation of a lease that may still exist. All times come from `clock.now()`."""

    send: Callable[[], Awaitable[object]]
    ttl_s: float
    grants: int
    is_grant_in_doubt: bool
    expires_at: float
    name: str
    # The time at which the next attempt is due. It is infinite during an attempt.
    due_at: float = math.inf
    answers: int = 0


class Revoker(Participant):
    """Revokes the leases of one client and its clones in the background, and retries the revocations that fail."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._pending: dict[_Pending, None] = {}
        self._is_retrying = False
        pool.participants.join(self)

    @property
    def is_busy(self) -> bool:
        """Whether any revocation is unfinished, not counting leases that would have expired in a healthy cluster."""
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
        """Start revoking a lease in the background. Closing the client briefly waits for the revocation.

        Args:
            send: makes one attempt, with a short timeout.
            ttl_s: the lease's TTL in the cluster.
            grants: the number of this client's grant requests that may be executed, each of which could create the
                lease. With 0, the revocation is tried only once.
            is_grant_in_doubt: a delayed grant may still create the lease, so keep trying even after LeaseNotFound.
            name: the lease's name in the error that is logged if the client ends before the lease is revoked. It is
                empty if the program has never held the lease.
        """
        pending = _Pending(send, ttl_s, grants, is_grant_in_doubt, clock.now() + ttl_s, name)
        if grants:
            self._pending[pending] = None
            if len(self._pending) > PENDING_MAX:
                del self._pending[min(self._pending, key=lambda each: each.expires_at)]
        self._pool.tasks.spawn_awaited_by_close(partial(self._try_first, pending), "revoke")
        if self._pool.tasks.is_closed and not self._pool.tasks.is_stopping:
            self._report_unfinished()

    def on_close_started(self) -> None:
        """Try the failed revocations once more, if any node is connected."""

        async def try_all() -> None:
            began_at = clock.now()
            for each in self._pending:
                each.due_at = min(each.due_at, began_at)
            while await self._try_due(began_at, BATCH_MAX):
                pass

        if self._is_retrying and self._pool.view.any_ready():
            self._pool.tasks.spawn_awaited_by_close(try_all, "last revocations")

    def on_closed(self) -> None:
        """Log the unconfirmed revocations, which will not be tried again."""
        self._report_unfinished()

    def on_stopped(self) -> None:
        """Log the unconfirmed revocations, which may never be tried again."""
        self._report_unfinished()

    def _report_unfinished(self) -> None:
        """Log an error that names the leases whose revocation is unconfirmed. Each lease is reported only once.

        Call this when the client may never retry the revocations.
        """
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

    async def _try_due(self, now: float, count_max: int) -> bool:
        """Retry up to `count_max` due revocations, most overdue first. Return whether the cluster responded to any."""
        due = heapq.nsmallest(
            count_max, (each for each in self._pending if each.due_at <= now), key=lambda each: each.due_at
        )
        return any(await asyncio.gather(*map(self._try, due)))

    async def _try(self, pending: _Pending) -> bool:
        """Send one revocation, and schedule the next attempt if needed. Return whether the cluster responded."""
        pending.due_at = math.inf
        try:
            await pending.send()
        except Unavailable, OutcomeUnknown:
            pending.due_at = clock.now() + PAUSE_S
            return False
        except asyncio.CancelledError:
            # Keep the revocation due, because the client may restart its tasks after the program has cancelled them.
            pending.due_at = clock.now()
            raise
        except LeaseNotFound:
            is_done = not pending.is_grant_in_doubt
        except RaftkvError:
            # Retry a rejected revocation too. For example, a missing permission may be restored.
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
