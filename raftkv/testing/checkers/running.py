"""Runs all consistency checkers on a recording of client operations."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from raftkv.testing.checkers import coordination, keys
from raftkv.testing.checkers.changes import Evidence
from raftkv.testing.checkers.history import Operation
from raftkv.testing.checkers.result import CheckResult, Verdict, Violation

# Checker name -> (checker function, operation kinds, unit). A checker's result counts the successful operations of
# those kinds. The unit is the noun for that count, as in "120 puts". Three kinds are not requests:
# - "hold" is a period in which a client held a lock.
# - "lease" is a period in which a lease was certainly alive.
# - "event" is a watch event.
_CHECKERS: dict[str, tuple[Callable[[Evidence], Iterable[Violation]], tuple[str, ...], str]] = {
    "linearizable keys": (keys.linearizable_keys, ("get", "put", "delete"), "reads and writes"),
    "exactly-once writes": (keys.exactly_once_writes, ("put",), "puts"),
    "fenced locks": (coordination.fenced_locks, ("hold",), "holders"),
    "complete watches": (coordination.complete_watches, ("event",), "events"),
    "no lease ended early": (coordination.no_lease_ended_early, ("lease",), "leases"),
}
CHECKERS = tuple(_CHECKERS)
"""The names of the checkers."""


def check(history: Iterable[Operation]) -> Verdict:
    """Run all checkers and return their verdict. Takes O(n log n) time for n operations."""
    evidence = Evidence(history)
    return Verdict(
        tuple(
            CheckResult(name, len(evidence.successful(*kinds)), unit, tuple(checker(evidence)))
            for name, (checker, kinds, unit) in _CHECKERS.items()
        )
    )
