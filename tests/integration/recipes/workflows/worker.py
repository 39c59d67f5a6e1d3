"""A worker process for test_kills.py: `worker.py ENDPOINTS NAMESPACE`. It uses the blocking recipes.

All workers send the requests 0, 1, 2 and so on. After each, a worker prints the request's number, its answer and a new
ID as a line of JSON.
"""

from __future__ import annotations

import contextlib
import json
import sys
import threading

from raftkv import Client, LockLost, OutcomeUnknown, Put, Unavailable
from raftkv.recipes.blocking import EventLog, Ids, Saga, Step, StepAttempt, StepRefused, current_attempt, once

client = Client(sys.argv[1], namespace=sys.argv[2])
ids, log = Ids(client, ttl=2), EventLog(client, "log")


def do(step: StepAttempt) -> None:
    log.append_with(step, f"do {step.data}")


def undo(step: StepAttempt) -> None:
    log.append_with(step, f"undo {step.data}")


def decide(step: StepAttempt) -> None:
    if step.data % 2:
        raise StepRefused("odd")


saga = Saga(client, "saga", [Step(do, undo, external=False), Step(decide, external=False)], ttl=2)


@once(client, key="number", ttl=2)
def request(number: int) -> int:
    answer = ids.next()
    current_attempt().write(Put(f"answers/{number}", str(answer)))
    saga.start(number, number)
    saga.wait(number)
    return answer


threading.Thread(target=saga.work, daemon=True).start()
number = 0
while True:
    with contextlib.suppress(LockLost, OutcomeUnknown, Unavailable):
        print(json.dumps([number, request(number), ids.next()]), flush=True)
        number += 1
