"""`Worker`: the one loop with which the recipes pause after trouble and try again. `trouble` has its rules.

The loops of `Ownership`, `Ids` and a queue's consumers are separate, because their rules for repeating a write protect
data.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from raftkv.client import RaftkvError
from raftkv.common.backoff import Backoff
from raftkv.recipes.support.trouble import ends_work

PAUSES: Final = Backoff(0.1, 2.0, jitter=0.5)


class TryAgain(Exception):
    """Raised by an attempt that has dealt with its own trouble, and wants only a pause and another attempt."""


class Worker:
    """Repeats the attempts of one piece of work until an attempt succeeds, or until trouble ends the work.

    Args:
        log: called with each error after which the work pauses. None suits work that only accompanies other work, which
            meets the same trouble and logs it.
        has_caller: whether somebody receives an error that ends the work.
        pauses: the pauses between the attempts.
    Attributes:
        failures: the number of attempts that have failed since the work last made progress.
    """

    def __init__(
        self, log: Callable[[Exception], object] | None, *, has_caller: bool, pauses: Backoff | None = None
    ) -> None:
        self._log = log
        self._pauses = pauses or PAUSES
        self.has_caller = has_caller
        self.failures = 0

    async def persist[T](
        self, attempt: Callable[[], Awaitable[T]], *, before_pause: Callable[[], object] | None = None
    ) -> T:
        """Await `attempt()` until it returns, and return its result. Raise the error that ends the work.

        The attempts run in the caller's task. An attempt must be safe to repeat after `OutcomeUnknown`.

        Args:
            before_pause: may raise an error to end the work, for example if its lock is lost.
        """
        self.failures = 0
        while True:
            try:
                return await attempt()
            except (RaftkvError, TryAgain) as error:
                if not self.survives(error):
                    raise
            if before_pause is not None:
                before_pause()
            await self.pause()

    def survives(self, error: Exception) -> bool:
        """Return whether the work goes on after `error`, and if so, log the error.

        A generator cannot be an attempt of `persist`, so it calls this method and `pause` itself.
        """
        if isinstance(error, TryAgain):
            return True
        if ends_work(error, has_caller=self.has_caller):
            return False
        if self._log is not None:
            self._log(error)
        return True

    def next_pause_s(self) -> float:
        """Count a failed attempt, and return the seconds until the next attempt is due."""
        self.failures += 1
        return self._pauses.pause_s(self.failures - 1)

    async def pause(self) -> None:
        """Count a failed attempt, and wait until the next attempt is due."""
        await asyncio.sleep(self.next_pause_s())

    def note_progress(self) -> None:
        """Make the next pause the shortest again. An attempt that runs for long calls this once it works."""
        self.failures = 0
