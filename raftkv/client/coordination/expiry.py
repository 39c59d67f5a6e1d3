"""`ExpiryLeases` provides leases for keys with a TTL. Keys share them, so that not every write needs a new lease."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, TypeAlias, TypeVar

from raftkv.client import clock
from raftkv.client.connections.grace import Role, requests_as
from raftkv.client.coordination.lease import LeaseGrant
from raftkv.client.errors import DeadlineExceeded, LeaseNotFound, OutcomeUnknown, PermissionDenied, Unavailable

T = TypeVar("T")
Grant: TypeAlias = Callable[[float], Awaitable[LeaseGrant]]
# The most keys that may share one lease. All keys of a lease expire in one revision, which delays all other writes.
KEYS_MAX: Final = 1_000


class SharedLease(NamedTuple):
    """A lease that several expiring keys share. It is never renewed."""

    id: int
    # The `clock.now()` time just before the grant was requested.
    requested_at: float


class ExpiryLeases:
    """Provides leases that last at least another `ttl_s` seconds, and at most `slack_s` longer.

    Keys that are written within `slack_s` of each other share a lease.
    """

    def __init__(self, ttl_s: float, slack_s: float) -> None:
        self._ttl_s = ttl_s
        self._slack_s = slack_s
        self._grant_task: asyncio.Task[SharedLease] | None = None
        # A key that is attached to the current lease after this time would expire too early.
        self._usable_until = 0.0
        self._key_count = 0

    async def write(
        self, grant: Grant, write: Callable[[SharedLease], Awaitable[T]], timeout_s: float | None = None
    ) -> T:
        """Call `write` with the current shared lease, and return its result.

        If a new lease is needed, first call `grant` with the TTL of that lease.

        A lease may have been revoked, or may hold keys that the user has lost the right to write. The cluster then
        rejects the write, which is tried once more with a new lease.

        `timeout_s` limits the wait for a grant that another caller has started.
        """
        task, lease = await self._lease(grant, timeout_s)
        try:
            return await write(lease)
        except LeaseNotFound, PermissionDenied:
            if self._grant_task is task:
                self._grant_task = None
        _, lease = await self._lease(grant, timeout_s)
        return await write(lease)

    async def _lease(self, grant: Grant, timeout_s: float | None) -> tuple[asyncio.Task[SharedLease], SharedLease]:
        clock_now = asyncio.get_running_loop().time
        # Wait slightly longer than `timeout_s`, so that the grant's own timeout expires first. The grant's error names
        # the cause of the failure.
        deadline = None if timeout_s is None else clock_now() + timeout_s + 0.05
        while True:
            previous = self._grant_task
            task = self._current(grant)
            if not task.done():
                await asyncio.wait([task], timeout=None if deadline is None else deadline - clock_now())
            if not task.done():
                raise DeadlineExceeded(f"no lease was granted within {timeout_s:g} s", code="DEADLINE_EXCEEDED")
            # If another caller started the grant, it ran with that caller's timeout, which may be shorter than ours.
            # Retry a failed grant in that case, if we have time left.
            may_retry = task is previous and deadline is not None and clock_now() < deadline - 0.1
            if not (may_retry and isinstance(task.exception(), Unavailable)):
                return task, task.result()

    def _current(self, grant: Grant) -> asyncio.Task[SharedLease]:
        task = self._grant_task
        now = clock.now()
        has_failed = task is not None and task.done() and (task.cancelled() or task.exception() is not None)
        if task is None or has_failed or now > self._usable_until or self._key_count >= KEYS_MAX:
            self._usable_until = now + self._slack_s
            self._key_count = 0
            task = asyncio.create_task(self._grant(grant, now), name="raftkv lease", context=contextvars.Context())
            # Retrieve the task's exception, or asyncio would log it if all callers have stopped waiting.
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
            self._grant_task = task
        self._key_count += 1
        return task

    async def _grant(self, grant: Grant, now: float) -> SharedLease:
        try:
            # The grant is part of a write, which the grace period of `close` must let finish.
            with requests_as(Role.FOLLOW_UP):
                return SharedLease((await grant(self._ttl_s + self._slack_s)).id, now)
        except OutcomeUnknown as error:
            # Only the outcome of the grant is unknown. The caller's write was certainly not executed, so raise
            # Unavailable.
            raise Unavailable(f"no lease was granted in time: {error.message}", code=error.code) from error
