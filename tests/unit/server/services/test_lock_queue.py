"""Lock and Campaign calls that end without an answer, and their retries for the same key.

A contender for the name "l" creates the key "l/LEASE", and the oldest key holds the lock. A call that fails or is
cancelled *withdraws* its key, unless the key was written since. A client may retry at the same node or another, and the
retry *adopts* the key by rewriting it. Before a call reports the lock, it *claims* the key with one more write if
another node could still withdraw it. So a held key is never deleted, and an abandoned key blocks nobody.

`served` is one real node. Several `LockQueue` objects on its state stand for several nodes. `served.hold` stops the
node's work until `release`, `pending` counts the commands that then wait, and `failing` makes linearizable reads and,
by default, commands fail. Each waiting call has two watches in `services.watches`. `grant` and `revoke` take lease IDs,
`lock_now` awaits a Lock call, `lock` starts one, and `keys` lists the keys with a prefix.
"""

from __future__ import annotations

import asyncio

import pytest

from raftkv._pb import election_pb2, kv_pb2, lock_pb2
from raftkv.server.auth.access import Access, Caller
from raftkv.server.errors import NoLeader, RequestError, RequestTimeout, Stopping
from raftkv.server.services.lock_queue import HeldKey, LockQueue
from raftkv.server.services.quota import StorageQuota
from raftkv.server.watch.history import LOOP_REVISIONS_MAX
from raftkv.server.watch.hub import WatchHub
from raftkv.state.commands import CommandKind
from raftkv.state.results import Refused
from tests.support.waiting import eventually
from tests.unit.server.lock_calls import elections, grant, keys, lock, lock_now, locks, revoke, waiting
from tests.unit.server.served import Served, failure, trailers

# A call with a value is a campaign.
both = pytest.mark.parametrize("value", [None, b"v"], ids=["Lock", "Campaign"])


def node_of(served: Served, *, deaf: bool = False) -> LockQueue:
    """The lock queue of another node with the same state. If `deaf`, it learns of no changes, as if it were stalled."""
    # Like a follower, the queue must confirm each lock with a linearizable read.
    served.node.has_applied_past = lambda mark: False
    reads = served.services._background_reads
    hub = served.services.watches
    if deaf:
        hub = WatchHub(
            lambda: served.node.machine,
            asyncio.get_running_loop(),
            reads.start_in_thread,
            served.node.exit_fatal,
            LOOP_REVISIONS_MAX,
        )
    quota = StorageQuota(served.node, served.services.inflight)
    return LockQueue(served.node, Access(served.node), reads, quota, hub, served.services._lock_queue._leases)


def start_call(at: LockQueue, lease: int, value: bytes | None, deadline: float | None = None) -> asyncio.Task[HeldKey]:
    """Start a call for the name "l" at this queue."""
    return asyncio.ensure_future(at.acquire(Caller(at._node), b"l", lease, value, deadline))


def transactions(served: Served) -> int:
    """Return how many transactions the log has. Each creation, adoption, claim and withdrawal is one."""
    return [kind for kind, _ in served.proposed].count(CommandKind.TXN)


async def asked(served: Served, count: int) -> None:
    """Wait until this many proposals wait for a leader."""
    await eventually(lambda: served.pending == count)


async def cancel(task: asyncio.Task[HeldKey]) -> None:
    task.cancel()
    await asyncio.wait([task])


async def settled(at: LockQueue) -> None:
    """Wait until no key is left to be deleted."""
    await eventually(lambda: not at._withdrawal_tasks and not at._calls_by_key)


async def queue_of_two(served: Served) -> int:
    """Let lease 1 hold the lock, and grant lease 2. Returns the fence of the holder."""
    await grant(served, 1)
    await grant(served, 2)
    return (await lock_now(served, b"l", 1)).fence


@both
async def test_a_retry_at_the_same_node_while_the_first_call_withdraws_its_key(
    served: Served, value: bytes | None
) -> None:
    at = node_of(served)
    await grant(served, 1)
    # The node commits nothing, as if it had no leader.
    served.hold()
    first = start_call(at, 1, value)
    await asked(served, 1)
    await cancel(first)
    second = start_call(at, 1, value)
    await asked(served, 2)
    served.release()
    held = await second
    await settled(at)
    assert keys(served, b"l/") == [held.key], "what the second call was told it holds has gone"


@both
async def test_a_retry_at_another_node_while_the_first_call_withdraws_its_key(
    served: Served, value: bytes | None
) -> None:
    one = node_of(served)
    other = node_of(served)
    await grant(served, 1)
    served.hold()
    first = start_call(one, 1, value)
    await asked(served, 1)
    await cancel(first)
    second = start_call(other, 1, value)
    await asked(served, 2)
    served.release()
    held = await second
    await settled(one)
    assert keys(served, b"l/") == [held.key]


@both
async def test_a_slow_node_notices_late_that_its_client_has_gone(served: Served, value: bytes | None) -> None:
    """A call is cancelled at a stalled node after its retry at another node has got the lock. The key must stay."""
    slow = node_of(served, deaf=True)
    other = node_of(served)
    fence = await queue_of_two(served)
    first = start_call(slow, 2, value)
    await eventually(lambda: len(keys(served, b"l/")) == 2)
    second = start_call(other, 2, value)
    await eventually(lambda: len(served.services.watches) == 2)
    await other.release(Caller(other._node), b"l/1", fence, None)
    held = await second
    await cancel(first)
    await settled(slow)
    assert keys(served, b"l/") == [held.key]


@both
async def test_a_failed_call_that_adopted_a_key_leaves_it_to_its_holder_at_another_node(
    served: Served, value: bytes | None
) -> None:
    """A stalled node has written the key last, so the holder must claim the key before that node withdraws it."""
    slow = node_of(served, deaf=True)
    other = node_of(served)
    fence = await queue_of_two(served)
    first = start_call(other, 2, value)
    await eventually(lambda: len(served.services.watches) == 2)
    # This call adopts the key, with the third transaction, and waits.
    second = start_call(slow, 2, value)
    await eventually(lambda: transactions(served) == 3)
    await other.release(Caller(other._node), b"l/1", fence, None)
    held = await first
    await cancel(second)
    await settled(slow)
    assert keys(served, b"l/") == [held.key]
    assert held.create_revision < held.mod_revision, "it had to be claimed"


async def test_a_failed_call_that_adopted_a_key_leaves_it_to_a_client_that_waits_for_its_turn(served: Served) -> None:
    slow = node_of(served, deaf=True)
    other = node_of(served)
    await queue_of_two(served)
    # The client creates its key itself, as the SDK does. The stalled node then adopts it.
    await served.propose(CommandKind.PUT, kv_pb2.PutRequest(key=b"l/2", lease=2))
    created = served.node.machine.revision
    adopting = start_call(slow, 2, None)
    await eventually(lambda: transactions(served) == 2)
    waiter = asyncio.ensure_future(other.wait_for_existing_key(Caller(other._node), b"l", 2, created, None))
    await eventually(lambda: len(served.services.watches) == 2)
    await revoke(served, 1)
    held = await waiter
    await cancel(adopting)
    await settled(slow)
    assert keys(served, b"l/") == [held.key]


@both
async def test_after_failed_calls_at_two_nodes_no_key_is_left(served: Served, value: bytes | None) -> None:
    one = node_of(served)
    other = node_of(served)
    await queue_of_two(served)
    first = start_call(one, 2, value)
    await eventually(lambda: len(served.services.watches) == 2)
    second = start_call(other, 2, value)
    await eventually(lambda: len(served.services.watches) == 4)
    await cancel(first)
    await settled(one)
    assert len(keys(served, b"l/")) == 2, "the second still waits for it"
    await cancel(second)
    await settled(other)
    assert keys(served, b"l/") == [b"l/1"]


@both
async def test_after_two_failed_calls_at_one_node_no_key_is_left(served: Served, value: bytes | None) -> None:
    at = node_of(served)
    await grant(served, 1)
    served.hold()
    for number in (1, 2):
        call = start_call(at, 1, value)
        await asked(served, number)
        await cancel(call)
    served.release()
    await settled(at)
    assert keys(served, b"l/") == []


@both
async def test_a_cancelled_call_does_not_withdraw_a_key_that_another_call_holds(
    served: Served, value: bytes | None
) -> None:
    at = node_of(served)
    await queue_of_two(served)
    first = start_call(at, 2, value)
    await eventually(lambda: len(served.services.watches) == 2)
    second = start_call(at, 2, value)
    await eventually(lambda: len(served.services.watches) == 4)
    await revoke(served, 1)
    held = await first
    await cancel(second)
    await settled(at)
    assert keys(served, b"l/") == [held.key]

    # The lock is re-entrant. A further call is cancelled after it has proposed to rewrite the held key.
    served.hold()
    again = start_call(at, 2, value)
    await asked(served, 1)
    await cancel(again)
    served.release()
    await settled(at)
    assert keys(served, b"l/") == [held.key]


async def test_a_free_lock_is_one_write_and_so_is_a_second_call_for_it(served: Served) -> None:
    at = node_of(served)
    await grant(served, 1)
    first = await at.acquire(Caller(at._node), b"l", 1, None, None)
    assert transactions(served) == 1
    second = await at.acquire(Caller(at._node), b"l", 1, None, None)
    assert transactions(served) == 2
    assert second.key == first.key
    assert second.create_revision == first.create_revision
    assert second.revision == first.revision + 1


async def test_a_key_of_another_lease_is_left_as_it_is(served: Served) -> None:
    """The key "l/1" exists but is not attached to lease 1, so the campaign fails without writing it."""
    await grant(served, 1)
    await served.propose(CommandKind.PUT, kv_pb2.PutRequest(key=b"l/1", value=b"?"))
    error = await failure(elections(served).Campaign(election_pb2.CampaignRequest(name=b"l", lease=1, value=b"!")))
    assert error.details() == "election: not leader"
    (kv,) = served.node.machine.range(kv_pb2.RangeRequest(key=b"l/1")).kvs
    assert (kv.value, kv.version, kv.lease) == (b"?", 1, 0)


# Whether a failed call says that it may have changed something.


@both
@pytest.mark.parametrize("fault", [RequestTimeout(executed="no"), NoLeader()], ids=["timeout", "no leader"])
async def test_a_waiter_that_fails_says_that_it_may_have_created_its_key_and_withdraws_it(
    served: Served, value: bytes | None, fault: RequestError, monkeypatch: pytest.MonkeyPatch
) -> None:
    at = node_of(served)
    await queue_of_two(served)
    # The deadline is over from the start, but it applies only to the read that needs a quorum.
    propose = served.node.propose
    monkeypatch.setattr(served.node, "propose", lambda kind, payload, _: propose(kind, payload, None))
    waiter = start_call(at, 2, value, asyncio.get_running_loop().time())
    await eventually(lambda: len(served.services.watches) == 2)
    with served.failing(fault, commands=False):
        await revoke(served, 1)
        with pytest.raises(type(fault)) as raised:
            await waiter
    assert raised.value.executed == "unknown"
    await settled(at)
    assert keys(served, b"l/") == []


async def test_a_failure_after_the_grant_of_a_lease_says_that_something_may_have_changed(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    propose = served.node.propose

    async def once(kind: CommandKind, payload: bytes, deadline: float | None) -> object:
        """Let every transaction time out unexecuted, but let the grant of a lease succeed."""
        if kind is CommandKind.TXN:
            raise RequestTimeout(executed="no")
        return await propose(kind, payload, deadline)

    monkeypatch.setattr(served.node, "propose", once)
    await grant(served, 1)
    error = await failure(lock_now(served, b"l", 1))
    assert trailers(error)["raftkv-executed"] == "no", "nothing was made for this one"
    # For a call without a lease, the node has already granted one when the transaction fails.
    error = await failure(lock_now(served, b"l", 0))
    assert trailers(error)["raftkv-executed"] == "unknown"
    assert len(served.node.machine.leases) == 2


async def test_a_node_that_stops_leaves_the_keys_of_waiting_calls(served: Served) -> None:
    await queue_of_two(served)
    waiter = lock(served, b"l", 2)
    await waiting(served, b"l", 2)
    served.services.end_streams()
    error = await failure(waiter)
    assert trailers(error)["raftkv-error"] == "STOPPING"
    assert trailers(error)["raftkv-executed"] == "unknown"
    assert keys(served, b"l/") == [b"l/1", b"l/2"]
    at = node_of(served)
    at.begin_shutdown()
    with pytest.raises(Stopping):
        await at.wait_for_existing_key(Caller(at._node), b"l", 2, 3, None)


async def test_the_leader_of_an_election_is_read_within_the_time_limit_of_reads(served: Served) -> None:
    """A Leader call without a deadline is not retried after a timeout, because it counts as in flight meanwhile."""
    with served.failing(RequestTimeout(executed="no")):
        error = await failure(asyncio.wait_for(leader_of(served), 20))
    assert trailers(error)["raftkv-error"] == "TIMEOUT"
    assert served.services.inflight.requests == 0


@pytest.mark.parametrize("is_allowed_first", [False, True])
async def test_the_leader_is_read_only_with_a_permission_that_lasts_through_the_read(
    served: Served, monkeypatch: pytest.MonkeyPatch, is_allowed_first: bool
) -> None:
    """A large queue is read in a thread, and permissions may change meanwhile."""
    at = node_of(served)
    is_allowed = is_allowed_first
    read_local = at._read_local

    async def read_while_permissions_change(request: kv_pb2.TxnRequest) -> kv_pb2.TxnResponse:
        nonlocal is_allowed
        is_allowed = not is_allowed
        return await read_local(request)

    monkeypatch.setattr(at, "_read_local", read_while_permissions_change)
    monkeypatch.setattr(Caller, "check_txn", lambda self, request: self.require(is_allowed))
    with pytest.raises(Refused, match="PERMISSION_DENIED"):
        await at.read_oldest(Caller(at._node), b"e", None, wait_for_quorum=False)


async def leader_of(served: Served) -> election_pb2.LeaderResponse:
    return await elections(served).Leader(election_pb2.LeaderRequest(name=b"e"))


# Bad input and limits.


async def test_an_invalid_call_without_a_lease_grants_none(served: Served) -> None:
    long = b"n" * served.node.config.max_key_bytes
    for call in (
        locks(served).Lock(lock_pb2.LockRequest(name=long)),
        elections(served).Campaign(election_pb2.CampaignRequest(name=long)),
    ):
        error = await failure(call)
        assert trailers(error)["raftkv-error"] == "KEY_TOO_LARGE"
    assert served.proposed == []


async def test_long_names_are_refused_by_every_method(served: Served) -> None:
    long = b"n" * served.node.config.max_key_bytes
    await grant(served, 1)
    for call in (
        locks(served).Lock(lock_pb2.LockRequest(name=long, lease=1)),
        locks(served).Lock(lock_pb2.LockRequest(name=long, lease=1, fence=5)),
        elections(served).Campaign(election_pb2.CampaignRequest(name=long, lease=1)),
        elections(served).Leader(election_pb2.LeaderRequest(name=long)),
        anext(aiter(elections(served).Observe(election_pb2.LeaderRequest(name=long)))),
    ):
        assert trailers(await failure(call))["raftkv-error"] == "KEY_TOO_LARGE"


async def test_a_name_is_in_the_request_more_than_once(served: Served) -> None:
    """The node's transaction repeats the name, so a name of 1 MB exceeds the limit of 1.5 MiB."""
    await grant(served, 1)
    error = await failure(locks(served).Lock(lock_pb2.LockRequest(name=b"n" * 1_000_000, lease=1)))
    assert error.details() == "etcdserver: request is too large"
    assert (await lock_now(served, b"n" * 150_000, 1)).key == b"n" * 150_000 + b"/1"


async def test_an_empty_name_is_a_name(served: Served) -> None:
    """As in etcd, the empty name is valid."""
    assert (await lock_now(served, b"", await grant(served, 1))).key == b"/1"
    request = election_pb2.CampaignRequest(name=b"", lease=1, value=b"v")
    assert (await elections(served).Campaign(request)).leader.key == b"/1"


@pytest.mark.parametrize(
    ("request_", "field"),
    [
        (lock_pb2.LockRequest(name=b"l", lease=1, fence=-5), "fence"),
        (lock_pb2.LockRequest(name=b"l", lease=0, fence=5), "lease"),
        (lock_pb2.UnlockRequest(key=b"l/1", fence=-5), "fence"),
    ],
)
async def test_tokens_below_zero_are_refused_by_name(
    served: Served, request_: lock_pb2.LockRequest | lock_pb2.UnlockRequest, field: str
) -> None:
    """The error names the field: a negative fence, or the lease if a call has a fence but no lease."""
    await lock_now(served, b"l", await grant(served, 1))
    method = "Lock" if isinstance(request_, lock_pb2.LockRequest) else "Unlock"
    error = await failure(served.raw(f"/raftkv.v1.Lock/{method}", request_.SerializeToString()))
    assert (trailers(error)["raftkv-error"], trailers(error)["raftkv-field"]) == ("INVALID_FIELD", field)
    assert keys(served, b"l/") == [b"l/1"]


async def test_a_negative_lease_is_not_found(served: Served) -> None:
    """The error is etcd's."""
    for call in (
        locks(served).Lock(lock_pb2.LockRequest(name=b"l", lease=-5)),
        elections(served).Campaign(election_pb2.CampaignRequest(name=b"l", lease=-5)),
    ):
        assert (await failure(call)).details() == "etcdserver: requested lease not found"


async def test_waiters_and_observers_are_bounded_in_bytes_and_number(served: Served) -> None:
    services = served.services
    services.waiters.bytes.limit = 100
    error = await failure(lock_now(served, b"n" * 100, await grant(served, 1)))
    assert trailers(error)["raftkv-limit"] == "lock_waiters_bytes_max"
    await lock_now(served, b"n" * 50, 1)
    services.observers.calls.limit = 1
    observer = elections(served).Observe(election_pb2.LeaderRequest(name=b"e"))
    await eventually(lambda: services.observers.calls.total == 1)
    error = await failure(anext(aiter(elections(served).Observe(election_pb2.LeaderRequest(name=b"e")))))
    assert trailers(error)["raftkv-limit"] == "election_observers_max"
    observer.cancel()
    await eventually(lambda: services.observers.calls.total == 0)
    services.observers.bytes.limit = 10
    error = await failure(anext(aiter(elections(served).Observe(election_pb2.LeaderRequest(name=b"e" * 20)))))
    assert trailers(error)["raftkv-limit"] == "election_observers_bytes_max"
    assert services.waiters.calls.total == 0
    assert services.waiters.bytes.total == 0
    assert services.observers.bytes.total == 0


async def test_an_unlock_says_whether_it_released_anything(served: Served) -> None:
    held = await lock_now(served, b"l", await grant(served, 1))
    unlock = locks(served).Unlock
    assert not (await unlock(lock_pb2.UnlockRequest(key=held.key, fence=held.fence + 1))).released
    assert (await unlock(lock_pb2.UnlockRequest(key=held.key, fence=held.fence))).released
    assert not (await unlock(lock_pb2.UnlockRequest(key=held.key, fence=held.fence))).released
    await lock_now(served, b"l", 1)
    assert (await unlock(lock_pb2.UnlockRequest(key=held.key))).released
    assert not (await unlock(lock_pb2.UnlockRequest(key=held.key))).released


async def test_a_leader_key_of_an_earlier_leadership_is_not_valid_later(served: Served) -> None:
    """The same lease has resigned and campaigned again, so its key is the same but was created later."""
    await grant(served, 1)
    request = election_pb2.CampaignRequest(name=b"e", lease=1, value=b"one")
    earlier = (await elections(served).Campaign(request)).leader
    await elections(served).Resign(election_pb2.ResignRequest(leader=earlier))
    later = (await elections(served).Campaign(request)).leader
    assert later.key == earlier.key
    for rev in (earlier.rev, later.rev + 1, 0, -5):
        stale = election_pb2.LeaderKey(name=b"e", key=later.key, rev=rev, lease=1)
        error = await failure(elections(served).Proclaim(election_pb2.ProclaimRequest(leader=stale, value=b"two")))
        assert error.details() == "election: not leader"
        await elections(served).Resign(election_pb2.ResignRequest(leader=stale))
    told = await leader_of(served)
    assert (told.kv.create_revision, told.kv.value) == (later.rev, b"one")
