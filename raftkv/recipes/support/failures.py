"""Logs the failures that no caller receives: exceptions of the user's code, and outages that keep a worker idle.

They are logged as errors, which are printed even if logging is not configured. A failure that a failover can explain is
logged as a warning.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable
from typing import Final

from raftkv.client import AsyncClient, Closed, LeaseLost, LockLost, OutcomeUnknown, RaftkvError, Unavailable

LOG: Final = logging.getLogger("raftkv")
REPEAT_AFTER_S: Final = 60.0
# An `Unavailable` with one of these codes is no outage. The cluster has responded, but what the caller waited for did
# not happen in time.
WAIT_CODES: Final = ("LOCK_TIMEOUT", "QUEUE_EMPTY", "BARRIER_CLOSED", "CONTENDED", "RATE_LIMITED")
# `log_outages` checks the cluster at this interval, or after a short pause if a check has failed.
CHECK_INTERVAL_S: Final = 10.0
CHECK_AGAIN_S: Final = 1.0
CHECK_TIMEOUT_S: Final = 5.0


def is_outage(error: BaseException) -> bool:
    """Return whether `error` means that the cluster did not respond, so that a later attempt may succeed."""
    return isinstance(error, (Unavailable, OutcomeUnknown)) and error.code not in WAIT_CODES


def _is_failover(error: BaseException) -> bool:
    return is_outage(error) or isinstance(error, (LockLost, LeaseLost, Closed))


class FailureLog:
    """Logs the failures of one object, and limits how many of them are logged as errors.

    Each class of exception is logged as an error at most once a minute, and as a warning in between.
    """

    def __init__(self) -> None:
        self._logged_at: dict[tuple[object, type[BaseException]], float] = {}

    def add(self, error: BaseException, text: str, *arguments: object, source: object = None) -> None:
        """Log `text % arguments` and `error`. A failure counts as a repeat only if it has the same `source`.

        Without a `source`, failures are compared by their `text`.
        """
        kind = (source or text, type(error))
        now = time.monotonic()
        if _is_failover(error) or now < self._logged_at.get(kind, -math.inf) + REPEAT_AFTER_S:
            LOG.warning("%s: %r", text % arguments, error)
        else:
            self._logged_at[kind] = now
            LOG.error("%s: %r", text % arguments, error, exc_info=error)


class OutageLog:
    """Logs that the worker with the given `title` cannot reach the cluster.

    A lasting outage is logged as an error once a minute. Each message has the form `TITLE: PROBLEM: ERROR`.
    """

    def __init__(
        self,
        title: str,
        clock: Callable[[], float],
        problem: str = "cannot reach the cluster, and runs nothing meanwhile",
    ) -> None:
        self._text = f"{title}: {problem}"
        self._clock = clock
        self._failed_at = -math.inf
        self._reported_at = -math.inf

    def add(self, error: BaseException, *, is_repeat: bool = False) -> None:
        """Note that a request has failed with `error`, and log that unless it was logged recently.

        Args:
            is_repeat: the caller knows that its previous attempt has failed too, however long ago that was.
        """
        now = self._clock()
        # The first failure after a minute without failures is only a warning, because its cause may be just a failover.
        if not is_repeat and now - self._failed_at > REPEAT_AFTER_S:
            LOG.warning("%s: %s", self._text, error)
        elif now - self._reported_at > REPEAT_AFTER_S:
            self._reported_at = now
            LOG.error("%s: %s", self._text, error)
        self._failed_at = now


async def log_outages(client: AsyncClient, title: str, key: bytes) -> None:
    """Keep reading `key` until cancelled, and log when the cluster does not answer the worker with this `title`."""
    outages = OutageLog(title, asyncio.get_running_loop().time)
    while True:
        pause_s = CHECK_INTERVAL_S
        try:
            await client.get(key, serializable=False, timeout=CHECK_TIMEOUT_S)
        except RaftkvError as error:
            # Any other error also reaches the worker itself if it keeps the worker from working.
            if is_outage(error):
                outages.add(error)
                pause_s = CHECK_AGAIN_S
        await asyncio.sleep(pause_s)
