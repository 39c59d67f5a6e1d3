"""Checks what clients have seen against what raftkv promises.

    history = History()
    with history.call("put", "colour", "green") as call:
        call.answer(client.put("colour", "green"))
    with history.call("get", "colour") as call:
        call.answer(client.get("colour"))
    verdict = check(history)
    assert verdict.ok, str(verdict)

The checkers need nothing from inside the cluster, unlike those of the simulator, which read the log. docs/chaos.md says
what a history must contain.
"""

from raftkv.testing.checkers.history import History, Operation
from raftkv.testing.checkers.result import CheckResult, Verdict, Violation
from raftkv.testing.checkers.running import CHECKERS, check

__all__ = ["CHECKERS", "CheckResult", "History", "Operation", "Verdict", "Violation", "check"]
