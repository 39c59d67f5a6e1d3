"""A program that increments the counter `stock` under the lock "turns", for tests that stop it in the middle.

    fencing_worker.py ENDPOINTS guarded|unguarded TTL_S [once]

The program reports each step as a line of JSON, with a time of the clock that all processes of a machine share. With
`once`, it takes the lock, reads the counter, checks the lock, and then waits for a line of input before it writes.
Otherwise it takes turns until its input ends.
"""

from __future__ import annotations

import json
import random
import sys
import threading
import time

import raftkv
from raftkv.client.blocking.coordination import BlockingLock

KEY = "stock"


def tell(event: str, **facts: object) -> None:
    print(json.dumps({"event": event, "at": now(), **facts}), flush=True)


def now() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def believes(lock: BlockingLock) -> bool:
    """Return whether `lock.check()` passes. If it does, report that with the time just before the call."""
    began = now()
    try:
        lock.check()
    except raftkv.LockLost:
        return False
    tell("check", fence=lock.fence, began=began)
    return True


def turn(client: raftkv.Client, lock: BlockingLock, guarded: bool, once: bool) -> None:
    """Read the counter, check the lock, and write the counter plus one together with the fence."""
    fence = lock.fence
    guards = [lock.guard()] if guarded else []
    tell("acquired", fence=fence)
    item = client.get(KEY)
    old = json.loads(item.value)["count"] if item is not None else 0
    if not believes(lock):
        return
    if once:
        tell("checked")
        # The test stops and continues the process during this wait.
        sys.stdin.readline()
        tell("check says held" if believes(lock) else "check says lost")
    else:
        time.sleep(random.random() * 0.15)
    value = json.dumps({"count": old + 1, "fence": fence})
    try:
        put = client.put(KEY, value, guards=guards)
    except raftkv.LockLost:
        tell("refused", fence=fence)
    else:
        tell("written", fence=fence, revision=put.revision)
    if not once:
        believes(lock)


def main() -> None:
    endpoints, mode, ttl_s = sys.argv[1:4]
    once = sys.argv[4:] == ["once"]
    ended = threading.Event()
    if not once:

        def listen() -> None:
            sys.stdin.read()
            ended.set()

        threading.Thread(target=listen, daemon=True).start()
    with raftkv.Client(endpoints, timeout=60) as client:
        lock = client.lock("turns", ttl=float(ttl_s))
        while not ended.is_set():
            try:
                lock.acquire(timeout=60)
                turn(client, lock, mode == "guarded", once)
            except raftkv.LockLost:
                tell("lost")
            try:
                lock.release()
            except raftkv.LockLost:
                tell("lost")
            if once:
                break
    tell("ended")


if __name__ == "__main__":
    main()
