"""`raftkv locks`, with contenders that run in this process, on real nodes.

`blocking_client` puts its keys under the prefix `raftkv_namespace`, which the commands must be given.
"""

from __future__ import annotations

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftkv import recipes
from raftkv.recipes import blocking
from tests.support.commands import ask_raftkv
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@pytest.fixture
def locks(endpoints):
    """A function that runs `raftkv locks WORDS`, and returns the parsed list for JSON, or else all output."""

    def run(*words):
        code, out, error = ask_raftkv(",".join(endpoints), "locks", *words)
        assert code == 0, error
        return json.loads(out)["locks"] if "json" in words else out + error

    return run


@pytest.fixture
def join(blocking_client):
    """A function that makes a lock for an owner, and returns once that is in its queue.

    It stays until the test ends.
    """
    tasks = []

    async def hold(lock):
        async with lock:
            await asyncio.Event().wait()

    async def start(lock):
        tasks.append(asyncio.create_task(hold(lock)))

    async def leave():
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    def run(make_lock, owner):
        blocking_client.loop_thread.run(start(make_lock(owner=owner)))
        until(lambda: any(item.value == owner.encode() for item in blocking_client.scan("")), owner)

    yield run
    blocking_client.loop_thread.run(leave())


def test_holders_and_waiters_follow_the_rules_of_each_recipe(blocking_client, join, locks, raftkv_namespace):
    """A lock has one holder, a semaphore of 2 has two, and a read-write lock has the readers before the first writer.

    The locks a and a/b are independent, although the key of a/b is older and lies under the prefix of a.
    """
    client = blocking_client.async_client
    there = raftkv_namespace
    assert locks(there) == "no lock with this prefix is held\n"
    pool = recipes.Semaphore(client, "pool", 2, ttl=60)
    shared = recipes.ReadWriteLock(client, "rw", ttl=60)
    # These are more readers than the dashboard lists.
    readers = [f"r{number}" for number in range(22)]
    for owner in ("first", "second\n\x1b[2J"):
        join(lambda owner: client.lock("deploy", 60, owner=owner), owner)
    for owner in ("s1", "s2", "s3"):
        join(pool.permit, owner)
    for owner in (*readers, "w", "late"):
        join(shared.write if owner == "w" else shared.read, owner)
    for name in ("a/b", "a"):
        join(lambda owner: client.lock(owner, 60, owner=owner), name)
    blocking_client.put("users/0123456789abcdef", "no lock")
    blocking_client.put("session/x", "no lock", ttl=60)

    found = {lock["name"].removeprefix(there): lock for lock in locks(there, "-o", "json")}
    holders = {name: [each["owner"] for each in lock["queue"] if each["holds"]] for name, lock in found.items()}
    assert holders == {"a": ["a"], "a/b": ["a/b"], "deploy": ["first"], "pool": ["s1", "s2"], "rw": readers}
    assert [(each["owner"], each["mode"]) for each in found["rw"]["queue"][-2:]] == [("w", "write"), ("late", "read")]
    assert found["pool"]["kind"] == "semaphore"
    assert found["pool"]["limit"] == 2

    first, _ = found["deploy"]["queue"]
    key = blocking_client.get(f"deploy/{first['lease']}")
    assert first["fence"] == key.create_revision
    assert 0 < first["ttl"] <= 60
    assert [line.split()[:4] for line in locks(f"{there}dep").splitlines()[1:]] == [
        [f"{there}deploy", "lock", "holds", "first"],
        [f"{there}deploy", "lock", "waits", r"second\x0a\x1b[2J"],
    ]
    assert '"Owner" : "first"' in locks(f"{there}dep", "-o", "fields")
    assert "| semaphore of 2 |" in locks(f"{there}pool", "-o", "table")
    # A prefix that selects only a waiter's key lists nothing, because that waiter would seem to hold the lock.
    for part in (f"deploy/{found['deploy']['queue'][1]['lease']}", "rw/.rwlock/w"):
        assert locks(there + part, "-o", "json") == []


@pytest.mark.parametrize("kind", [blocking.Queue, blocking.PriorityQueue])
def test_claims_are_listed_but_delays_are_not(blocking_client, locks, raftkv_namespace, kind):
    """A delay has the key of a claim, both after `put(delay=...)` and after a failure."""
    queue = kind(blocking_client, "mails", retry_delay=600)
    dying = kind(blocking_client, "mails", max_deliveries=1)
    queue.put("later", delay=600)
    for each in (queue, dying):
        each.put("fails")
        with pytest.raises(ValueError), each.take(ttl=60):
            raise ValueError
    assert locks(raftkv_namespace, "-o", "json") == []

    queue.put("busy")
    with queue.take(owner="web-1", ttl=60) as job, queue.dead_letters.take(owner="web-2", ttl=60) as letter:
        found = locks(raftkv_namespace, "-o", "json")
        assert [(lock["name"], lock["kind"], lock["queue"][0]["owner"]) for lock in found] == [
            (f"{raftkv_namespace}mails: {job.item.id.decode()}", "claim", "web-1"),
            (f"{raftkv_namespace}mails: dead letters: {letter.item.id.decode()}", "claim", "web-2"),
        ]
        (holder,) = found[0]["queue"]
        assert holder["holds"]
        assert holder["fence"] == job.fence
        assert 0 < holder["ttl"] <= 60


@pytest.mark.parametrize("kind", [blocking.Queue, blocking.PriorityQueue])
def test_an_idle_consumer_is_listed_under_the_name_of_its_queue(blocking_client, locks, raftkv_namespace, kind):
    queue = kind(blocking_client, "mails")
    with ThreadPoolExecutor() as threads:
        consumer = threads.submit(queue.get, timeout=60)
        (lock,) = until(lambda: locks(raftkv_namespace, "-o", "json"))
        queue.put("a")
        assert consumer.result().text == "a"
    assert (lock["name"], lock["kind"]) == (f"{raftkv_namespace}mails", "queue")
    assert [each["holds"] for each in lock["queue"]] == [False]


def test_the_attempt_that_has_the_turn_of_an_event_log_is_its_holder(blocking_client, locks, raftkv_namespace):
    @blocking.once(blocking_client, key="id", name="record", fingerprint=False)
    def record(id):
        blocking.EventLog(blocking_client, "orders").append_with(blocking.current_attempt(), id)
        return locks(raftkv_namespace, "-o", "json")

    (lock,) = record("a")
    assert (lock["name"], lock["kind"]) == (f"{raftkv_namespace}orders: turn to append", "lock")
    assert [each["holds"] for each in lock["queue"]] == [True]


def test_lock_list_takes_the_lock_named_list(endpoints, terminal, locks):
    """`raftkv lock list` is probably a mistake. It takes that lock all the same, and points to `raftkv locks`."""
    holder = terminal.start("lock", "list", "--endpoints", ",".join(endpoints))
    assert holder.stdout.readline().startswith("list/")
    assert "`raftkv locks --endpoints " in holder.stderr.readline()
    assert [lock["name"] for lock in locks("list", "-o", "json")] == ["list"]
    holder.terminate()
    assert holder.wait(60) == 0


def test_a_wait_longer_than_timeout_names_the_option_wait(endpoints, terminal, blocking_client, raftkv_namespace):
    """--timeout does not limit the wait for a lock. The waiter says so, and runs its command once the lock is free."""
    with blocking_client.lock("report"):
        name = f"{raftkv_namespace}report"
        waiter = terminal.start(
            "lock", name, "--endpoints", ",".join(endpoints), "--timeout", "2s", "--", "echo", "ran"
        )
        assert "use --wait to limit the wait" in waiter.stderr.readline()
    assert waiter.stdout.read() == "ran\n"
    assert waiter.wait(60) == 0
