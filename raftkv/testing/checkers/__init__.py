"""Checks a recorded history of client operations against raftkv's consistency guarantees.

    history = History()
    with history.call("put", "colour", "green") as call:
        call.answer(client.put("colour", "green"))  # records the result
    with history.call("get", "colour") as call:
        call.answer(client.get("colour"))
    verdict = check(history)
    assert verdict.ok, str(verdict)

The checkers use only what clients observed, and no server state. They order changes by revision, so they need no
search. A history must meet these conditions:

- Keys are initially absent, and the history contains every write to them.
- All timestamps come from one clock.
- Each put has a unique value. If several calls with unknown outcomes could explain a change, the checkers assume the
  harmless case.
- A transaction or range is recorded as one operation per key. Atomicity is not checked.
"""

from raftkv.testing.checkers.history import History, Operation
from raftkv.testing.checkers.result import CheckResult, Verdict, Violation
from raftkv.testing.checkers.running import CHECKERS, check

__all__ = ["CHECKERS", "CheckResult", "History", "Operation", "Verdict", "Violation", "check"]
