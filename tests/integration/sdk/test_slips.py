"""What a hasty user writes is harmless, or is named in a warning or an error.

`client` is an async client and `sync` a blocking one. Both are connected to real nodes, with the same key prefix for
each test. `recipes` and `blocking` have the same recipes for these two clients. Any unexpected warning fails a test.
"""

from __future__ import annotations

import ast
import copy
import gc
import inspect
import json
import linecache
import pickle
import re
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path

import pytest

import raftkv
from raftkv import AsyncClient, Client, ConfigError, Key, LeaseLost, LeaseNotFound, LockLost, NotLeading, Put, recipes
from raftkv.client.blocking.twins import Wrapper
from raftkv.recipes import blocking
from tests.support.ports import own_port

pytestmark = pytest.mark.integration


@pytest.fixture
def sync(raftkv_client: Client) -> Client:
    return raftkv_client


def lines_of(caught) -> list[str]:
    """Return the line of source code that each warning points at."""
    return [linecache.getline(each.filename, each.lineno) for each in caught]


@pytest.mark.parametrize("module", [recipes, blocking])
async def test_a_dropped_result_warns_at_its_line(client: AsyncClient, sync: Client, module) -> None:
    """Each call in `slip` does nothing unless its result is entered or acquired, so each of its lines must warn."""

    def slip(client) -> None:
        client.election("e").campaign("me")
        client.lock("l")
        client.adopt_lock("1:0:l/1")
        module.Registry(client, "r").register("billing", "here")
        module.Semaphore(client, "s", 1).permit()
        module.ReadWriteLock(client, "rw").read()
        module.ReadWriteLock(client, "rw").write()
        module.Queue(client, "q").take()

    with pytest.warns(RuntimeWarning, match="its result was dropped") as caught:
        slip(sync if module is blocking else client)
    assert sorted(lines_of(caught)) == sorted(inspect.getsourcelines(slip)[0][1:])


async def test_results_that_are_used_and_idle_locks_are_silent(client: AsyncClient, sync: Client, recwarn) -> None:
    """No warning comes for a result that is stored, asked, called as a decorator, or entered."""

    async def use() -> None:
        idle = [client.lock("l"), sync.lock("l")]
        for each, module in ((client, recipes), (sync, blocking)):
            idle += [each.election("e").campaign(), module.Registry(each, "r").register("billing", "here")]
        idle.extend(map(sync.lock, "ab"))
        sync.election("e").campaign().holder()
        sync.election("e").campaign()(lambda: None)
        for each in (sync.election("e").campaign(), blocking.Registry(sync, "r").register("billing", "here")):
            with each:
                pass
        for each in (client.election("e").campaign(), recipes.Registry(client, "r").register("billing", "here")):
            async with each:
                pass

    await use()
    gc.collect()
    assert not recwarn.list


WRITES_WITH_LEASE = [
    lambda client, id: client.put("k", "v", lease=id),
    lambda client, id: client.put("k", "v", lease=id, if_absent=True),
    lambda client, id: client.put_json("k", 1, lease=id),
    lambda client, id: client.txn().then(Put("k", "v", id)).commit(),
    lambda client, id: client.txn().when(Key("k").lease == id).then(Put("k", "v")).commit(),
    lambda client, id: (blocking if isinstance(client, Client) else recipes).Barrier(client, "b").close(lease=id),
]


@pytest.mark.parametrize("write", WRITES_WITH_LEASE)
async def test_a_write_with_the_id_of_an_ungranted_lease_is_refused(client: AsyncClient, sync, write) -> None:
    """`lease(2)` grants nothing until it is entered, so its `id` is 0, and a key with that lease would never expire."""
    with pytest.raises(ConfigError, match="had not been granted"):
        write(sync, sync.lease(2).id)
    with pytest.raises(ConfigError, match="had not been granted"):
        await write(client, client.lease(2).id)
    # The id is also recognized after it has been sent to another process.
    with pytest.raises(ConfigError, match="had not been granted"):
        write(sync, pickle.loads(pickle.dumps(sync.lease(2).id)))
    assert sync.range("", prefix=True).count == 0


@pytest.mark.parametrize("write", WRITES_WITH_LEASE)
def test_a_plain_zero_means_no_lease(sync, write) -> None:
    sync.put("without a lease", "v")
    write(sync, sync.get("without a lease").lease)
    assert [item.lease for item in sync.range("", prefix=True)] == [0, 0]


def test_the_id_of_an_ungranted_lease_is_otherwise_a_plain_zero(sync) -> None:
    lease = sync.lease(2)
    assert not lease.id
    assert f"{lease.id} {lease.id!r} {lease.id:x} {json.dumps(lease.id)}" == "0 0 0 0"
    assert pickle.loads(pickle.dumps(lease.id)) == copy.deepcopy(lease.id) == 0
    sync.put_json("k", {"lease": lease.id}, lease=0)
    assert sync.get("k").json() == {"lease": 0}
    with pytest.raises(LeaseLost, match="has not been granted"):
        lease.check()
    with pytest.raises(ConfigError, match=r"call its `grant\(\)`"):
        sync.put("k", "v", lease=lease)


def test_a_lease_stands_for_its_id(sync) -> None:
    lease = sync.grant_lease(60)
    sync.put("k", "v", lease=lease)
    assert sync.txn().when(Key("k").lease == lease).commit().succeeded
    assert sync.lease_info(lease).id == sync.keep_alive(lease).grant().id == lease.id
    sync.revoke_lease(lease)
    with pytest.raises(LeaseNotFound):
        sync.lease_info(lease)


GUARDED_WRITES = [
    lambda client, guards: client.put("k", "v", guards=guards),
    lambda client, guards: client.put("k", "v", ttl=60, guards=guards),
    lambda client, guards: client.put("k", "v", prev=True, guards=guards),
    lambda client, guards: client.delete("k", guards=guards),
    lambda client, guards: client.txn(guards=guards).then(Put("k", "v")).commit(),
    lambda client, guards: blocking.Counter(client, "c").add(guards=guards),
    lambda client, guards: blocking.Counter(client, "c").set(1, guards=guards),
    lambda client, guards: blocking.EventLog(client, "log").append(1, guards=guards),
]
"""Every kind of write that takes guards."""


@pytest.mark.parametrize("write", GUARDED_WRITES)
def test_guards_take_the_lock_itself_and_fail_closed(sync, write) -> None:
    """`guards` accepts a lock, its guard and a scheduled run in several forms, and none passes without the lock."""
    lock = sync.lock("l", ttl=600)
    with pytest.raises(LockLost):
        write(sync, [lock])
    run = recipes.ScheduledRun(datetime.now(UTC), lock.acquire().guard())

    def forms() -> list[object]:
        return [[lock], lock, lock.guard, run.guard, [run], run, [run.guard()], iter([lock])]

    for guards in forms():
        write(sync, guards)
    for wrong in ("l", ["l"], [None], lock.fence, [sync.lease(2)]):
        with pytest.raises(TypeError, match="guards takes locks"):
            write(sync, wrong)
    # The lock's key is deleted, and the holder is not told. The guard's key already has the client's prefix.
    sync.with_options(namespace="").delete(run.guard.key)
    for guards in forms():
        with pytest.raises(LockLost):
            write(sync, guards)
    lock.abandon()


def test_guards_from_an_iterator_survive_a_retry(sync) -> None:
    """The counter's first commit loses a race, and the guard is stale. The second commit must still carry it.

    The patch causes the conflict, and drops the guard from the first commit so that a second one follows.
    """
    with sync.lock("l") as lock:
        guard = lock.guard()
    calls = []
    commit = sync.async_client.commit

    async def conflict_once(branches, *, guards=(), **options):
        calls.append(list(guards))
        if len(calls) == 1:
            await sync.async_client.put(branches.then[0].key, "5")
        return await commit(branches, guards=() if len(calls) == 1 else calls[-1], **options)

    sync.async_client.commit = conflict_once
    with pytest.raises(LockLost):
        blocking.Counter(sync, "c").add(guards=iter([guard]))


@pytest.mark.parametrize("form", ["lock", "list", "iterator", "guard that is added later"])
async def test_a_transaction_keeps_the_guards_of_the_hold_in_which_it_began(client, sync, form) -> None:
    """Two transactions are built while a lock is held, and the lock is then released and taken again.

    Every commit must fail, because the guard is that of the first hold. In the last form, `guards` is an empty list to
    which the guard is appended after the transactions were built.
    """
    lock = await client.lock("l").acquire()
    later = []
    forms = {"lock": lambda: lock, "list": lambda: [lock], "iterator": lambda: iter([lock.guard()])}
    ours, theirs = (each.txn(guards=forms.get(form, lambda: later)()).then(Put("k", "v")) for each in (client, sync))
    later.append(lock.guard())
    await lock.release()
    async with lock:
        for _ in range(2):
            with pytest.raises(LockLost):
                await ours.commit()
            with pytest.raises(LockLost):
                theirs.commit()


def test_an_election_guards_only_while_it_leads(sync) -> None:
    election = sync.election("e")
    for _ in range(2):
        with pytest.raises(NotLeading):
            sync.put("k", "v", guards=[election])
        with election.campaign("me") as leadership:
            sync.put("k", "v", guards=[election, leadership])
            assert election.guard() == leadership.guard()
            # Another `Election` object has not campaigned, so it has no guard.
            with pytest.raises(NotLeading):
                sync.put("k", "v", guards=[sync.election("e")])


async def test_a_deposed_leader_does_not_borrow_the_guard_of_its_successor(client: AsyncClient) -> None:
    """Two campaigns of one `Election` overlap. Until the deposed one has resigned, the election guards nothing."""
    election = client.election("e")
    deposed = await election.campaign("a").acquire()
    await client.revoke_lease(deposed._acquisition.lease)
    async with election.campaign("b"):
        with pytest.raises(NotLeading):
            await client.put("k", "v", guards=election)
        await deposed.resign()
        await client.put("k", "v", guards=election)


def test_an_attempt_requires_a_lock_itself(sync) -> None:
    """`Attempt.require` accepts a lock in place of its guard, and an attempt can serve as a guard."""
    with sync.lock("l") as lock:
        attempt = recipes.Attempt("id", lock.guard())
        attempt.require(lock)
        assert attempt._conditions == [lock.guard()]
        sync.put("k", "v", guards=[attempt])


def test_nothing_tells_a_blocking_caller_to_await() -> None:
    """No message of the SDK, and no docstring of a blocking class, advises `await`, `async with` or `async for`."""
    package = Path(raftkv.__file__).parent
    found = set()
    for path in [*package.glob("client/**/*.py"), *package.glob("recipes/**/*.py")]:
        nodes = list(ast.walk(ast.parse(path.read_text())))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        texts = [node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
        found |= {text for text in texts if re.search(r"(?<!\w)(await|async with|async for)\b", str(text))}
    # The one exception is shown only for a lease that can be awaited.
    assert found == {"await it"}

    classes = [getattr(module, name) for module in (raftkv, blocking) for name in module.__all__]
    for each in classes:
        if isinstance(each, type) and issubclass(each, Wrapper):
            for member in (each, *(getattr(each, name) for name in dir(each) if not name.startswith("_"))):
                assert not re.search(r"\bawait \w+[.(]|async (with|for)", inspect.getdoc(member) or ""), member


def test_a_counter_takes_a_whole_float_and_refuses_a_fraction(sync) -> None:
    counter = blocking.Counter(sync, "c")
    counter.set(Decimal("1.0"))
    counter.add(6 / 3)
    with pytest.raises(ConfigError, match=r"amount: 1\.5 is not a whole number"):
        counter.add(1.5)
    with pytest.raises(ConfigError, match=r"value: 0\.25 is not a whole number"):
        counter.set(Decimal("0.25"))
    assert counter.value() == 3


def test_an_async_callback_is_reported(sync, caplog) -> None:
    async def callback() -> None: ...

    # The end of the block ends the lease, which calls the callback.
    with sync.lease(60) as lease:
        lease.on_lost(callback)
    assert "it is an `async def`, so it has not run" in caplog.text


def test_near_misses_of_a_type_work(sync) -> None:
    """A timedelta stands for seconds, a string for a list, a transaction for its branches, and a member for its ID."""
    second = timedelta(seconds=1)
    assert raftkv.Retry(backoff_initial_s=second, backoff_max_s=second) == raftkv.Retry(backoff_initial_s=1.0)
    assert raftkv.BreakerConfig(reset_s=second).reset_s == 1
    sync.watch("k", filters="noput").close()
    assert sync.commit(sync.txn().then(Put("k"))).succeeded
    assert sync.commit(raftkv.Branches(then=[Put("k")])).succeeded
    # The request reaches the node, which refuses to promote a voter.
    with pytest.raises(raftkv.RaftkvError, match="learner"):
        sync.cluster.promote(sync.cluster.members()[0])


@pytest.mark.parametrize("kind", [Client, AsyncClient])
@pytest.mark.parametrize(("field", "value"), [("retry", 3), ("retry", raftkv.Retry), ("retry", [1]), ("breaker", None)])
def test_a_wrong_policy_is_refused_with_an_example_of_a_right_one(kind, field, value) -> None:
    with pytest.raises(raftkv.ConfigError, match=rf"{field}: must be a `raftkv\.\w+`, such as `raftkv\.\w+\("):
        kind(f"127.0.0.1:{own_port()}", **{field: value})


def test_a_view_refuses_a_number_as_its_retry() -> None:
    with Client(f"127.0.0.1:{own_port()}") as client, pytest.raises(raftkv.ConfigError, match="attempts_max=3"):
        client.with_options(retry=3)


def test_a_subclass_of_a_task_is_not_taken_for_a_slip(sync) -> None:
    """The call of `super().__init__` is a bare statement, like the slips above, but it must cause no warning."""

    class Task(blocking.LeaderTask):
        def __init__(self) -> None:
            super().__init__(sync, "t", print)

    assert not Task().leading


@pytest.mark.parametrize("ttl", [None, 60])
def test_update_writes_only_while_its_guards_hold(sync: Client, ttl) -> None:
    with sync.lock("l") as lock:
        guard = lock.guard()
        assert sync.update("k", lambda old: "1", ttl=ttl, guards=[lock]).text == "1"
    with pytest.raises(LockLost):
        sync.update("k", lambda old: "2", ttl=ttl, guards=guard)
    assert sync.get("k").text == "1"


@pytest.mark.parametrize("options", [{}, {"if_absent": True}])
def test_a_wrong_lease_argument_is_named(sync: Client, options) -> None:
    # No lease has the ID 5, so the user has probably meant a TTL.
    with pytest.raises(LeaseNotFound, match="pass ttl=5") as raised:
        sync.put("k", "v", lease=5, **options)
    assert raised.value.message == "etcdserver: requested lease not found"
    for wrong, text in (("5", "lease must be .* not str"), (sync.lock("l"), "pass it in `guards`")):
        with pytest.raises(TypeError, match=text):
            sync.put("k", "v", lease=wrong, **options)


def test_wrong_options_name_what_is_valid(sync: Client) -> None:
    with pytest.raises(ConfigError, match="from 0 on"):
        sync.lock("l", timeout=-1).acquire()
    with pytest.raises(ConfigError, match=r"tls: .*raftkv\.TLS"):
        Client(sync.endpoints, tls=True)
