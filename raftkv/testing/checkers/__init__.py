"""Checks a recording of client operations against raftkv's consistency guarantees.

The checkers use only what clients observed, and no server state. They order changes by revision, so they need no
search. A recording (the class `History`) must meet these conditions:

- Keys are initially absent, and the recording contains every write to them.
- All timestamps come from one clock.
- Each put has a unique value. If several calls with unknown outcomes could explain a change, the checkers choose the
  explanation that is most favourable to the cluster.
- A transaction or range is recorded as one operation per key. Atomicity is not checked.

You can record the calls of `Client` and `AsyncClient`, from any number of threads and tasks. To check several
processes, call `history.save(path)` in each, and pass all files to `raftkv chaos check`. Programs in other languages
can write such files too. `Operation` describes the format.
"""

from raftkv.testing.checkers.history import History, Operation
from raftkv.testing.checkers.result import CheckResult, Verdict, Violation
from raftkv.testing.checkers.running import CHECKERS, check

__all__ = ["CHECKERS", "CheckResult", "History", "Operation", "Verdict", "Violation", "check"]
