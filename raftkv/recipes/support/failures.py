"""Logs the failures that no caller receives: exceptions of the user's code, and trouble that keeps a worker idle.

They are logged as errors, which are printed even if logging is not configured. A failure that a failover can explain is
logged as a warning.
"""

from __future__ import annotations

import logging
import math
import time
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Final

from raftkv.client import AsyncClient, Text
from raftkv.client.for_recipes import shared_by
from raftkv.recipes.support.outage_checks import OutageChecks
from raftkv.recipes.support.trouble import RULES, Severity, Trouble, classify

LOG: Final = logging.getLogger("raftkv")
REPEAT_AFTER_S: Final = 60.0
# Trouble is logged only when an attempt fails, and with the default timeout, attempts are up to this far apart. A
# repeat is due this much earlier, so that no minute of lasting trouble is without an error.
ATTEMPT_GAP_S: Final = 10.0
# Trouble counts as lasting if it still occurs this long after it was first seen.
LASTING_S: Final = 4.0


class FailureLog:
    """Logs the failures of one object, and limits how many of them are logged as errors.

    Each class of exception is logged as an error with its traceback at most once a minute. In between, it is logged at
    `repeat_level` without a traceback.
    """

    # A pickle of an earlier version lacks this attribute.
    _repeat_level = logging.WARNING

    def __init__(self, repeat_level: int = logging.WARNING) -> None:
        self._repeat_level = repeat_level
        self._logged_at: dict[tuple[object, type[BaseException]], float] = {}

    def add(self, error: BaseException, text: str, *arguments: object, source: object = None) -> None:
        """Log `text % arguments` and `error`. A failure counts as a repeat only if it has the same `source`.

        Without a `source`, failures are compared by their `text`.
        """
        kind = (source or text, type(error))
        now = time.monotonic()
        is_failover = classify(error) in (Trouble.OUTAGE, Trouble.LOST, Trouble.CLOSED)
        if is_failover or now < self._logged_at.get(kind, -math.inf) + REPEAT_AFTER_S:
            LOG.log(logging.WARNING if is_failover else self._repeat_level, "%s: %r", text % arguments, error)
        else:
            self._logged_at[kind] = now
            LOG.error("%s: %r", text % arguments, error, exc_info=error)


@dataclass(slots=True)
class _Spell:
    """The first and the latest time at which one kind of trouble was seen since the work last made progress."""

    began_at: float
    seen_at: float


class TroubleLog:
    """Logs why the recipe with the given `title` cannot work, at the level that `trouble.RULES` gives.

    Each message has the form `TITLE: PROBLEM, because CAUSE: ERROR`. Lasting trouble is logged in every minute.
    """

    def __init__(self, title: str, problem: str = "runs nothing for now") -> None:
        self._title = title
        self._problem = problem
        self._spells: dict[Trouble, _Spell] = {}
        self._logged_at: dict[tuple[object, int], float] = {}

    def add(self, error: BaseException, *, problem: str | None = None, is_repeat: bool = False) -> None:
        """Note that an attempt has failed with `error`, and log that unless it was logged recently.

        Args:
            problem: replaces the log's usual problem in this message.
            is_repeat: the caller knows that its previous attempt has failed too, however long ago that was.
        """
        now = time.monotonic()
        trouble = classify(error)
        rule = RULES[trouble]
        spell = self._spells.get(trouble)
        if spell is None or (now - spell.seen_at > REPEAT_AFTER_S and not is_repeat):
            spell = self._spells[trouble] = _Spell(now, now)
        spell.seen_at = now
        is_lasting = rule.severity is Severity.ERROR_IF_LASTING and now - spell.began_at >= LASTING_S
        level = logging.ERROR if is_lasting or rule.severity is Severity.ERROR else logging.WARNING
        is_bug = trouble is Trouble.BUG
        kind = (type(error) if is_bug else trouble, level)
        is_due = now >= self._logged_at.get(kind, -math.inf) + REPEAT_AFTER_S - ATTEMPT_GAP_S
        # Trouble that never becomes an error consists of single events, such as the loss of one shard among many.
        if rule.severity is Severity.WARNING or is_due:
            self._logged_at[kind] = now
            text = f"{self._title}: {problem or self._problem}, because {rule.cause}"
            LOG.log(level, "%s: %r" if is_bug else "%s: %s", text, error, exc_info=error if is_bug else None)

    def note_progress(self) -> None:
        """Note that the work has succeeded, so that its next failure does not count as lasting trouble."""
        self._spells.clear()

    def reporting_outages(self, client: AsyncClient, key: Text) -> AbstractContextManager[None]:
        """Return a block during which this log also gets the outages that `OutageChecks` finds by reading `key`.

        A watch and a call without a timeout wait out any outage, so they raise no error that `add` could log.
        """
        return shared_by(client, OutageChecks).listening(client, key, self.add)
