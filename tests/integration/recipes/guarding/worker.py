"""Worker processes that the tests kill: `worker.py FUNCTION ENDPOINTS NAMESPACE FOLDER`."""

from __future__ import annotations

import os
import select
import sys
import time
from pathlib import Path

from raftkv import BreakerConfig, Client
from raftkv.recipes.blocking.cache import Cache
from raftkv.recipes.blocking.limits import Bulkhead, RateLimit, share_breaker
from raftkv.recipes.resilience.circuit_breaker import CircuitBreaker

RATE, BURST = 200, 100


def wait_for_death() -> None:
    print("ready", flush=True)
    sys.stdin.read()


def write_source(client: Client, folder: Path) -> None:
    """Write "new" to the source of the cache "files", and hang before the change is announced."""

    def store(key: str, value: object) -> None:
        (folder / key).write_text(str(value))
        wait_for_death()

    Cache(client, "files", str, store=store, writer_ttl=2).put("k", "new")


def hold_permit(client: Client, folder: Path) -> None:
    with Bulkhead(client, "db", 2, service="web", share=1, ttl=2).permit():
        wait_for_death()


def open_breaker(client: Client, folder: Path) -> None:
    with share_breaker(client, CircuitBreaker("pay", BreakerConfig(reset_s=3))) as breaker:
        breaker.trip()
        wait_for_death()


def spend(client: Client, folder: Path) -> None:
    """Spend tokens as fast as the limit allows, and log when each allowed call began and ended."""
    limit = RateLimit(client, "api", RATE, burst=BURST)
    with (folder / f"{os.getpid()}.spent").open("w", buffering=1) as log:
        print("ready", flush=True)
        while True:
            began = time.monotonic()
            if limit.allow():
                log.write(f"{began} {time.monotonic()}\n")
            elif select.select([sys.stdin], [], [], 0.002)[0]:
                return


if __name__ == "__main__":
    with Client(sys.argv[2], namespace=sys.argv[3], timeout=30) as made:
        globals()[sys.argv[1]](made, Path(sys.argv[4]))
