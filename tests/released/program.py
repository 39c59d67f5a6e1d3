"""A user's program, run with the SDK of a release: `program.py VERSION STEP ENDPOINTS [BACKUP]`.

It stores a bit of everything that the release can store. test_stored_data.py reads it with today's SDK.
"""

from __future__ import annotations

import json
import os
import sys
from contextlib import ExitStack
from typing import Any

import raftkv
from raftkv.recipes import blocking as recipes

ROOT_LOGIN: dict[str, Any] = {"user": "root", "password": "root's secret"}
LEASE = 7001
FILLER = 200


def has_services(version: str) -> bool:
    """Whether a version has users, quotas, and the recipes for services."""
    return version != "0.1.0"


def everything(client: raftkv.Client, revision: int = 0) -> list[list[Any]]:
    """All keys at a revision, with all that is stored about them."""
    return [
        [each.key.hex(), each.value.hex(), each.create_revision, each.mod_revision, each.version, each.lease]
        for each in client.scan("", revision=revision)
    ]


def prepare(client: raftkv.Client, version: str) -> None:
    """Do what needs all nodes, and write enough to have the log compacted."""
    for number in range(FILLER):
        client.put(f"filler/{number % 50}", str(number))
    if has_services(version):
        client.auth.add_role("reader")


def store_keys(client: raftkv.Client) -> dict[str, int]:
    client.put(b"binary/\x00\xff", bytes(range(256)))
    client.put("empty", "")
    client.put("large", b"0123456789" * 20_000)
    compacted = client.put("changed", "first").revision
    client.compact(compacted)
    client.put("changed", "second")
    client.txn().then(raftkv.Put("changed", "third"), raftkv.Delete("filler/1", prefix=True)).commit()
    client.grant_lease(3600, id=LEASE)
    client.put("leased", "yes", lease=LEASE)
    return {"compacted": compacted}


def store_recipes(client: raftkv.Client, never_closed: ExitStack) -> None:
    for job in ("first", "second"):
        recipes.Queue(client, "jobs").put(job)
    for job, priority in (("later", 9), ("urgent", 1)):
        recipes.PriorityQueue(client, "alerts").put(job, priority=priority)
    recipes.Counter(client, "visits").add(41)
    recipes.Barrier(client, "gate").close()
    with recipes.Semaphore(client, "database", 3).permit():
        pass
    never_closed.enter_context(client.lock("held", ttl=3600))
    registry = recipes.Registry(client)
    never_closed.enter_context(registry.register("web", "192.0.2.1:80", metadata={"zone": "a"}, ttl=3600))


def store_services(client: raftkv.Client) -> None:
    log = recipes.EventLog(client, "account")
    log.append({"amount": 100}, {"amount": -30})
    log.save_snapshot("balance", recipes.LogState(2, 70))
    log.append({"amount": 5})

    recipes.once(client, key="request", name="payments", fingerprint="cents")(lambda request, cents: "old")("r1", 900)

    def ship(step: recipes.StepAttempt) -> str:
        if step.data == "fragile":
            raise recipes.NeedsPerson("check the parcel")
        return "old"

    saga = recipes.Saga(client, "orders", [recipes.Step(lambda _: "old", name="pay"), recipes.Step(ship)])
    saga.run("finished", "plain")
    saga.run("stuck", "fragile")
    saga.start("pending", "plain")

    assert recipes.RateLimit(client, "mails", 2, per=86400).allow(2)

    client.quotas.set("limited/", max_keys=1)
    client.put("limited/1", "x")
    client.auth.grant_permission("reader", "read", "filler/", prefix=True)
    client.auth.add_user("ada", "ada's secret")
    client.auth.grant_role("ada", "reader")
    client.auth.add_user("root", ROOT_LOGIN["password"])
    client.auth.grant_role("root", "root")
    client.auth.enable()


def main(version: str, step: str, endpoints: str, backup: str = "") -> None:
    client = raftkv.Client(endpoints, timeout=30)
    if step == "prepare":
        prepare(client, version)
        return
    report: dict[str, Any] = store_keys(client)
    never_closed = ExitStack()
    store_recipes(client, never_closed)
    if has_services(version):
        store_services(client)
        client = raftkv.Client(endpoints, timeout=30, **ROOT_LOGIN)
    for endpoint in endpoints.split(","):  # the backup may come from a follower, which must have caught up
        with raftkv.Client(endpoint, timeout=30, **(ROOT_LOGIN if has_services(version) else {})) as single:
            single.get("changed")
    client.maintenance.save_snapshot(backup)
    print(json.dumps(report | {"keys": everything(client), "earlier": everything(client, report["compacted"])}))
    sys.stdout.flush()
    os._exit(0)  # die while holding the lock and the registration


if __name__ == "__main__":
    main(*sys.argv[1:])
