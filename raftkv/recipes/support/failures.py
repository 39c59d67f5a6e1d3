"""Logs the exceptions of the user's code that no caller receives.

They are errors, which are printed even if logging is not configured. Those that a failover explains are warnings.
"""

from __future__ import annotations

import logging
import math
import time
from typing import Final

from raftkv.client import Closed, LeaseLost, LockLost, OutcomeUnknown, Unavailable

LOG: Final = logging.getLogger("raftkv")
REPEAT_AFTER_S: Final = 60.0
# The codes of an `Unavailable` that says that a wait was in vain, although the cluster has answered.
WAIT_CODES: Final = ("LOCK_TIMEOUT", "QUEUE_EMPTY", "BARRIER_CLOSED", "CONTENDED", "RATE_LIMITED")


def is_outage(error: BaseException) -> bool:
    """Return whether `error` says that the cluster did not answer, which may be over at the next attempt."""
    return isinstance(error, (Unavailable, OutcomeUnknown)) and error.code not in WAIT_CODES


def _is_failover(error: BaseException) -> bool:
    return is_outage(error) or isinstance(error, (LockLost, LeaseLost, Closed))


class FailureLog:
    """The failures of one object. Each class of exception is an error once a minute, and a warning in between."""

    def __init__(self) -> None:
        self._logged_at: dict[tuple[object, type[BaseException]], float] = {}

    def add(self, error: BaseException, text: str, *arguments: object, source: object = None) -> None:
        """Log `text % arguments` and `error`. Failures of different `source`s do not count as repeats."""
        kind = (source or text, type(error))
        now = time.monotonic()
        if _is_failover(error) or now < self._logged_at.get(kind, -math.inf) + REPEAT_AFTER_S:
            LOG.warning("%s: %r", text % arguments, error)
        else:
            self._logged_at[kind] = now
            LOG.error("%s: %r", text % arguments, error, exc_info=error)
