"""Checks a recorded history of client operations against raftkv's consistency guarantees.

    history = History()
    with history.call("put", "colour", "green") as call:
        call.answer(client.put("colour", "green"))  # records the result
    with history.call("get", "colour") as call:
        call.answer(client.get("colour"))
    verdict = check(history)
    assert verdict.ok, str(verdict)

The checkers use only what clients observed, and no server state. See docs/build/chaos.md for what a history must
contain.
"""

from raftkv.testing.checkers.history import History, Operation
from raftkv.testing.checkers.result import CheckResult, Verdict, Violation
from raftkv.testing.checkers.running import CHECKERS, check

__all__ = ["CHECKERS", "CheckResult", "History", "Operation", "Verdict", "Violation", "check"]
