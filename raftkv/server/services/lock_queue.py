"""`LockQueue`, the waiting queue shared by the Lock and Election services.

Every lock or election has a name. A client queues for it by creating the key `<name>/<lease id in hex>`, and the client
with the oldest such key holds the lock. Acquiring a lock takes these steps:

    1. Create the key. If it is the oldest, the lock is held. (raftkv's SDK creates the key itself, with a Txn.)
    2. Otherwise, wait until this key or its *predecessor*, the next older key, is deleted.
    3. Read both keys again, linearizably. If the key exists and has no predecessor, the lock is held.

Because a waiter watches only those two keys, a release wakes only one waiter. Each key is attached to its lease, so a
dead client does not block the queue, and a waiter notices immediately when its own lease expires. etcd's client
libraries implement the same algorithm with Txn and Watch and use the same key format, so they can share a queue with
clients that call Lock or Campaign.

A semaphore has the same kind of queue, in which as many of the oldest keys as there are permits are held.
`lock_waiters` describes how its waiters wake.

A failed Lock or Campaign call has to remove its key, but the client may already have retried with the same key,
possibly on another node. Three operations make this safe:

- *Withdraw*: a call that fails or is cancelled deletes its key, but only if the key's mod_revision is unchanged since
  this node wrote it.
- *Adopt*: a retry that finds the key already present rewrites it. That changes the mod_revision, so the withdrawal by
  the earlier call has no effect.
- *Claim*: before a call reports success, it rewrites the key once more, so that a pending withdrawal by another node
  has no effect. The call skips the claim when no other node can withdraw the key. That is the case if this node wrote
  the key last, or if the client created the key itself with a Txn and the key has not been written since.

A key is *held* while it is the oldest in its queue and is attached to the caller's lease. There are two invariants
(see also the lock guarantees L6 to L9 in docs/internals/invariants.md):

1. A call reports a key as held only if the key really was held at some revision after the call started.
2. A withdrawal never deletes a key that another call has reported as held.

A `Caller` represents the client behind a call: it checks the client's permissions and proposes commands on its behalf.
The state machine rejects a command by returning a `Refusal`, which is then raised as the exception `Refused`.

Every `deadline` is an absolute `loop.time()` value, or None if the client has set none.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from raftkv._pb.common_pb2 import KeyValue
from raftkv._pb.kv_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from raftkv._pb.lease_pb2 import LeaseGrantRequest
from raftkv.common.lock_keys import contender_key, is_contender, oldest_key_request
from raftkv.common.shield import shield
from raftkv.server.auth.access import Access, Caller
from raftkv.server.errors import InvalidField, NoLeader, OutOfService, RequestError, RequestTimeout, Stopping
from raftkv.server.load.limits import request_limits
from raftkv.server.load.pools import CallPool, ReplicatedPool
from raftkv.server.node_api import NodeApi
from raftkv.server.services.background_reads import LOOP_COST_MAX, BackgroundReads
from raftkv.server.services.lock_waiters import LockWaiters
from raftkv.server.services.quota import StorageQuota
from raftkv.server.watch.buffers import HistoryGone, Listener
from raftkv.server.watch.hub import WatchHub
from raftkv.state.commands import CommandKind
from raftkv.state.layout.keys import prefix_end
from raftkv.state.results import LazyResponse, Refusal, RefusalCode, Refused
from raftkv.state.steps import TooMuchWork
from raftkv.state.validate import check_size, check_txn

LEASE_ID_MAX = (1 << 63) - 1

IMPLICIT_LEASE_TTL_S = 60
"""A request without a lease gets one with this TTL, as in etcd. The node never renews that lease."""

WAITERS_MAX = 10_000
"""The maximum number of waiting calls per node. They may wait indefinitely, so they do not count toward the general
limit on in-flight requests."""
WAITER_BYTES_MAX = 16 * 1024 * 1024
"""Waiting calls keep their requests in memory, up to this total size."""

RETRY_S = 0.05
"""The pause before a retry when there is no leader or no quorum."""


class HeldKey(NamedTuple):
    """A key that was held at `revision`, because it was the oldest key in its queue."""

    key: bytes
    create_revision: int
    lease: int
    revision: int
    mod_revision: int


@dataclass(slots=True)
class _KeyCalls:
    """The state shared by this node's concurrent `acquire` calls and withdrawals for one key."""

    call_count: int = 0
    """The number of running `acquire` calls."""
    withdrawal_count: int = 0
    """The number of tasks that are withdrawing (deleting) the key after a failed call."""
    written_revision: int = 0
    """The revision at which this node last wrote the key, or 0 if a failed call must not withdraw (delete) the key.

    A call sets this field to 0 before it reports the key as held.
    """
    create_tasks: set[asyncio.Task[TxnResponse]] = field(default_factory=set)
    """The tasks that are creating the key, or rewriting it because it already exists."""

    def on_created(self, response: TxnResponse, lease: int) -> None:
        """Update `written_revision` from the response to a `_create_txn` transaction."""
        revision = response.header.revision
        if response.succeeded:
            self.written_revision = revision
            return
        own_kv = response.responses[0].response_range.kvs[0]
        oldest_kv = response.responses[-1].response_range.kvs[0]
        # The key already existed. If it is attached to this lease, the transaction has rewritten it. Setting
        # `written_revision` lets a failed call delete the key later, so set it only if no call can have told a client
        # that the key holds the lock.
        #
        # Either of these conditions proves that there was no such report:
        # - The key is not the oldest, so it has never held the lock.
        # - Before the rewrite, the key's mod_revision still equalled `written_revision`. A report by this node would
        #   have reset `written_revision`, and a report by another node would have changed the mod_revision.
        if own_kv.lease == lease and (oldest_kv.key != own_kv.key or own_kv.mod_revision == self.written_revision):
            self.written_revision = revision


class KeyGone(Exception):
    """The caller's key no longer exists, or belongs to another lease."""


class _MovedUp(Exception):
    """Interrupts the wait of a call that has become the first of this node's waiters for a semaphore."""


class LockQueue:
    """Performs the queue operations for all lock and election calls on one node."""

    def __init__(
        self,
        node: NodeApi,
        access: Access,
        reads: BackgroundReads,
        quota: StorageQuota,
        hub: WatchHub,
        leases: ReplicatedPool,
    ) -> None:
        self._node = node
        # `Access` notifies waiting calls when permissions change.
        self._access = access
        # `BackgroundReads` runs large reads in a thread.
        self._reads = reads
        # `StorageQuota` rejects requests while a NOSPACE or CORRUPT alarm is active.
        self._quota = quota
        # The hub notifies waiting calls when keys are deleted.
        self._hub = hub
        # This pool limits the number of leases, including those that `_grant_lease` creates for calls that have no
        # lease.
        self._leases = leases
        self._limits = request_limits(node.config)
        self._calls_by_key: dict[bytes, _KeyCalls] = {}
        self._withdrawal_tasks: set[asyncio.Task[None]] = set()
        self._is_stopping = False
        # The listeners of the calls that are waiting for a key to change.
        self._listeners: dict[Listener, None] = {}
        self.lines = LockWaiters()
        """The calls that wait for each lock, election or semaphore."""
        self.waiters = CallPool("lock_waiters", WAITERS_MAX, WAITER_BYTES_MAX)
        """Counts and limits the waiting calls. The Lock and Election services register their calls here."""

    async def acquire(
        self, caller: Caller, name: bytes, lease: int, value: bytes | None, deadline: float | None
    ) -> HeldKey:
        """Create a key for `lease` in the queue of `name`, and wait until it is the oldest key.

        A failed or cancelled call deletes its key, unless another call waits for the same key.
        When the node stops, the key stays, so that a retry at another node keeps its place in the queue.

        Args:
            lease: the lease id, or 0 to grant a new lease.
            value: the key's new value; None keeps the value of an existing key.
        Raises:
            KeyGone: the key was deleted while the call waited, for example because its lease expired.
            Refused: the state machine refuses the lease or the key, for example with LEASE_NOT_FOUND.
            RequestError: the node abandoned the request. The error's `executed` attribute tells the client whether the
                request took effect. It is "unknown" if a lease or key may have been created.
        """
        # Validate before granting a lease. The placeholder `LEASE_ID_MAX` gives the longest possible key.
        request = _create_txn(name, lease or LEASE_ID_MAX, value)
        check_txn(request, self._limits)
        check_size(request.ByteSize(), self._limits)
        # If the permission check fails, this node catches up with the leader and then checks again.
        await caller.check_with_catch_up(partial(caller.check_txn, request), deadline)
        await self._quota.check_space()
        # `has_written` records whether this call has created a lease or written a key.
        has_written = False
        try:
            if not lease:
                lease = await self._grant_lease(caller, deadline)
                has_written = True
            key = contender_key(name, lease)
            async with self._track_call(key) as key_calls:
                response = await self._create_key(caller, key_calls, _create_txn(name, lease, value), lease, deadline)
                has_written = True
                held_key = await self._finish_acquire(caller, name, key, lease, response, key_calls, deadline)
                # The key is about to be reported as held, so keep failed calls from withdrawing (deleting) it.
                key_calls.written_revision = 0
                return held_key
        except RequestError as error:
            if has_written:
                error.executed = "unknown"
            raise

    async def _finish_acquire(
        self,
        caller: Caller,
        name: bytes,
        key: bytes,
        lease: int,
        response: TxnResponse,
        key_calls: _KeyCalls,
        deadline: float | None,
    ) -> HeldKey:
        """Given the `response` to `_create_txn`, wait until the key is the oldest in its queue.

        If a failed call on another node could still delete the key, rewrite the key to prevent that.
        """
        revision = response.header.revision
        if response.succeeded:
            own_kv = KeyValue(key=key, create_revision=revision, lease=lease)
        else:
            own_kv = response.responses[0].response_range.kvs[0]
        oldest_kv = response.responses[-1].response_range.kvs[0]
        if oldest_kv.create_revision == own_kv.create_revision and own_kv.lease == lease:
            return HeldKey(key, own_kv.create_revision, lease, revision, revision)
        held_key = await self._wait_until_oldest(caller, name, key, own_kv.create_revision, lease, deadline)
        if held_key.mod_revision != key_calls.written_revision:
            # Another node may have written the key last, and could still withdraw (delete) it. Rewriting the key
            # prevents that.
            held_key = await self._claim(caller, held_key, deadline)
        return held_key

    async def wait_for_existing_key(
        self, caller: Caller, name: bytes, lease: int, create_revision: int, deadline: float | None
    ) -> HeldKey:
        """Wait until a key that the client has created is the oldest in its queue. A failure does not delete the key.

        Raises:
            KeyGone: no key with this lease was created at `create_revision`, or it was deleted while the call waited.
            InvalidField: the next older key belongs to a nested lock or may be ordinary data, so the caller must not
                wait for it. The SDK then handles the wait itself.
            RequestError: the node abandoned the request.
        """
        key = contender_key(name, lease)
        held_key = await self._wait_until_oldest(caller, name, key, create_revision, lease, deadline, refuses_data=True)
        # If the key was written after its creation, the writer may be an `acquire` call, which could still delete the
        # key after failing. `_claim` prevents that.
        return held_key if held_key.mod_revision == create_revision else await self._claim(caller, held_key, deadline)

    async def wait_for_permit(
        self, caller: Caller, name: bytes, lease: int, create_revision: int, permits: int, deadline: float | None
    ) -> HeldKey:
        """Wait until fewer than `permits` keys are older than a key that the client has created.

        Raises:
            KeyGone: no key with this lease was created at `create_revision`, or it was deleted while the call waited.
            RequestError: the node abandoned the request.
        """
        key = contender_key(name, lease)
        held_key = await self._wait_until_oldest(caller, name, key, create_revision, lease, deadline, permits=permits)
        response = await self._read_local(_successor_txn(name, create_revision))
        successor_kvs = response.responses[0].response_range.kvs
        if successor_kvs and not self.lines.has(name, permits, successor_kvs[0].create_revision):
            # The next waiter may be a client that watches this key, and moves up only when it changes.
            return await self._claim(caller, held_key, deadline)
        return held_key

    async def proclaim(
        self, caller: Caller, key: bytes, create_revision: int, lease: int, value: bytes, deadline: float | None
    ) -> int:
        """Set the value of `key` if its create_revision matches, and return the revision of the change.

        This implements the Election service's Proclaim, with which a leader publishes a new value.

        Raises:
            KeyGone: the key was deleted, and perhaps created again since.
        """
        request = _proclaim_txn(key, create_revision, lease, value)
        check_txn(request, self._limits)
        check_size(request.ByteSize(), self._limits)
        await self._quota.check_space()
        response = await self._propose(caller, request, deadline)
        if not response.succeeded:
            raise KeyGone
        return response.header.revision

    async def release(
        self, caller: Caller, key: bytes, create_revision: int, deadline: float | None
    ) -> tuple[bool, int]:
        """Delete `key` if its create_revision matches, or unconditionally if `create_revision` is 0.

        Returns:
            Whether a key was deleted, and the store's revision after that.
        """
        request = _release_txn(key, create_revision)
        check_txn(request, self._limits)
        check_size(request.ByteSize(), self._limits)
        self._quota.check_not_corrupt()
        response = await self._propose(caller, request, deadline)
        deleted = response.succeeded and response.responses[0].response_delete_range.deleted > 0
        return deleted, response.header.revision

    async def read_oldest(
        self, caller: Caller, name: bytes, deadline: float | None, *, wait_for_quorum: bool
    ) -> tuple[KeyValue | None, int]:
        """Read the queue of `name` linearizably. Return its oldest key (None if it is empty) and the revision.

        Args:
            wait_for_quorum: whether to retry until the deadline while there is no quorum.
        """
        request = TxnRequest(success=[_get_oldest(name)])
        check_txn(request, self._limits)
        await self._read_barrier(deadline, wait_for_quorum=wait_for_quorum)
        # Check the permission after the read barrier, so that the check uses the same state as the read.
        caller.check_txn(request)
        response = await self._read_local(request)
        # Check the permission again, because it may have been revoked while the read ran in a thread. An Observe stream
        # would otherwise not notice that.
        caller.check_txn(request)
        kvs = response.responses[0].response_range.kvs
        return (kvs[0] if kvs else None), response.header.revision

    @contextlib.contextmanager
    def listen(self, check: Callable[[], None]) -> Iterator[Listener]:
        """Yield a listener for key changes.

        `check` verifies the caller's permissions whenever they may have changed. If it raises `Refused`, the listener
        fails with that error.
        """

        def recheck() -> None:
            try:
                check()
            except Refused as error:
                listener.fail(error)

        with Listener(self._hub) as listener, self._access.on_auth_change(recheck):
            self._check_serving()
            self._listeners[listener] = None
            try:
                yield listener
            finally:
                del self._listeners[listener]

    def end_waiting(self, reason: str) -> None:
        """Make the waiting Lock, Campaign and Observe calls fail, because the node is out of service.

        Their keys stay in the queues, as in a shutdown, so that a retry on another node keeps its place.
        """
        for listener in self._listeners:
            listener.fail(OutOfService(reason))

    def _check_serving(self) -> None:
        if self._is_stopping:
            raise Stopping
        self._node.verdict.check()

    def begin_shutdown(self) -> None:
        """Make waiting calls fail because the node is stopping. Their keys are kept for retries on other nodes."""
        self._is_stopping = True

    def close(self) -> None:
        """Stop trying to delete the keys of failed calls. These keys will be deleted when their leases expire."""
        for task in self._withdrawal_tasks:
            task.cancel()

    # Creating a call's key, and deleting it if the call fails.

    async def _grant_lease(self, caller: Caller, deadline: float | None) -> int:
        while True:
            lease = self._node.environment.random.randint(1, LEASE_ID_MAX)
            self._leases.claim(caller.rate_limit_key, lease, self._node.config.request_timeout_s)
            payload = LeaseGrantRequest(ID=lease, TTL=IMPLICIT_LEASE_TTL_S).SerializeToString()
            result = await caller.propose(CommandKind.LEASE_GRANT, payload, deadline)
            if not isinstance(result, Refusal):
                return lease
            if result.code is not RefusalCode.LEASE_EXISTS:
                raise Refused(result)

    @contextlib.asynccontextmanager
    async def _track_call(self, key: bytes) -> AsyncIterator[_KeyCalls]:
        """Track a running call for `key`. If the call fails and no other call is using the key, delete the key."""
        key_calls = self._calls_by_key.setdefault(key, _KeyCalls())
        key_calls.call_count += 1
        try:
            yield key_calls
        except (asyncio.CancelledError, RequestError, Refused) as error:
            must_withdraw = key_calls.call_count == 1 and (key_calls.written_revision or key_calls.create_tasks)
            if must_withdraw and not isinstance(error, Stopping):
                self._spawn_withdrawal(key, key_calls)
            raise
        finally:
            key_calls.call_count -= 1
            self._drop_if_unused(key, key_calls)

    def _drop_if_unused(self, key: bytes, key_calls: _KeyCalls) -> None:
        if not key_calls.call_count and not key_calls.withdrawal_count:
            del self._calls_by_key[key]

    async def _create_key(
        self, caller: Caller, key_calls: _KeyCalls, request: TxnRequest, lease: int, deadline: float | None
    ) -> TxnResponse:
        # Shield the write from cancellation. The command may already be in the log, and deleting the key of a cancelled
        # call requires the revision from the command's result.
        async def create() -> TxnResponse:
            response = await self._propose(caller, request, deadline)
            key_calls.on_created(response, lease)
            return response

        task = asyncio.ensure_future(create())
        key_calls.create_tasks.add(task)
        task.add_done_callback(key_calls.create_tasks.discard)
        # If the call is cancelled, nothing awaits `task`. Retrieve its exception so that asyncio does not log it.
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        return await shield(task)

    def _spawn_withdrawal(self, key: bytes, key_calls: _KeyCalls) -> None:
        key_calls.withdrawal_count += 1
        task = asyncio.ensure_future(self._withdraw(key, key_calls))
        self._withdrawal_tasks.add(task)

        def on_done(task: asyncio.Task[None]) -> None:
            self._withdrawal_tasks.discard(task)
            key_calls.withdrawal_count -= 1
            self._drop_if_unused(key, key_calls)

        task.add_done_callback(on_done)

    async def _withdraw(self, key: bytes, key_calls: _KeyCalls) -> None:
        while key_calls.create_tasks and not key_calls.call_count:
            await asyncio.wait(key_calls.create_tasks)
        # Retry until the withdrawal (the deletion of a failed call's key) has been applied, or a new call uses the key.
        # That can take a while, because the original call may have failed for lack of a leader. Proposing the
        # withdrawal twice does no harm.
        while (written_revision := key_calls.written_revision) and not key_calls.call_count:
            try:
                await self._propose(
                    Caller.for_node_itself(self._node), _withdraw_txn(key, written_revision), deadline=None
                )
            except Refused, Stopping:
                # Give up. The key will be deleted when its lease expires.
                return
            except RequestError:
                await asyncio.sleep(RETRY_S)
            else:
                # The key needs no further attempt at deletion, unless a new call has written it meanwhile.
                if key_calls.written_revision == written_revision:
                    key_calls.written_revision = 0

    async def _claim(self, caller: Caller, held_key: HeldKey, deadline: float | None) -> HeldKey:
        """Rewrite the key, so that an earlier call that has failed can no longer delete it.

        A failed call deletes its key only if the key's mod_revision is unchanged.
        """
        request = _claim_txn(held_key.key, held_key.create_revision, held_key.lease)
        if request.ByteSize() > self._limits.request_bytes_max:
            response = await self._claim_long_key(caller, held_key, deadline)
        else:
            response = await self._propose(caller, request, deadline)
        if not response.succeeded:
            raise KeyGone
        revision = response.header.revision
        return held_key._replace(revision=revision, mod_revision=revision)

    async def _claim_long_key(self, caller: Caller, held_key: HeldKey, deadline: float | None) -> TxnResponse:
        """Do the same as `_claim`, for a key so long that the usual transaction would exceed the request size limit.

        The command names the key only once: it rewrites the key unconditionally, and this method compares the
        create_revision and the lease afterwards. If the key was deleted and created again meanwhile, the new key gets a
        new mod_revision, but keeps its value and lease.
        """
        put = PutRequest(key=held_key.key, ignore_value=True, ignore_lease=True, prev_kv=True)
        try:
            response = await self._propose(caller, TxnRequest(success=[RequestOp(request_put=put)]), deadline)
        except Refused as error:
            if error.refusal.code is RefusalCode.KEY_NOT_FOUND:
                raise KeyGone from None
            raise
        found = response.responses[0].response_put.prev_kv
        if (found.create_revision, found.lease) != (held_key.create_revision, held_key.lease):
            raise KeyGone
        return response

    # Waiting and reading.

    async def _wait_until_oldest(
        self,
        caller: Caller,
        name: bytes,
        key: bytes,
        create_revision: int,
        lease: int,
        deadline: float | None,
        *,
        refuses_data: bool = False,
        permits: int = 0,
    ) -> HeldKey:
        """Wait until `key` is the oldest in its queue, or among the oldest `permits` keys if that is not 0."""
        holders_max = permits or 1
        request = _own_and_predecessor_txn(name, key, create_revision)
        request.success[1].request_range.limit = holders_max
        check_txn(request, self._limits)

        def check_permissions() -> None:
            caller.check_read(*queue_key_range(name))
            caller.require(caller.rights().write.covers(key))

        await caller.check_with_catch_up(check_permissions, deadline)
        # Remember where the Raft log ends at the start of this call.
        start_mark = self._node.mark_log_end()
        has_read = False
        with self.lines.join(name, permits, create_revision) as waiter:
            while True:
                self._check_serving()
                # The first read may be stale, because it only selects the predecessor to wait for. The read that
                # decides the result must be linearizable. That normally takes a round trip to a quorum.
                #
                # If this node is the leader, it can skip the round trip once it has applied an entry that it appended
                # after `start_mark`. Its state then contains every write committed before this call started.
                # Typically, that entry is the release that woke this waiter.
                linearizable = self._node.has_applied_past(start_mark)
                if has_read and not linearizable:
                    linearizable = True
                    await self._read_barrier(deadline, wait_for_quorum=True)
                else:
                    self._quota.check_not_corrupt()
                response = await self._read_local(request)
                check_permissions()
                # All later reads must be linearizable.
                has_read = True
                revision = response.header.revision
                own_kvs = response.responses[0].response_range.kvs
                older_kvs = response.responses[1].response_range.kvs
                exists = bool(own_kvs) and own_kvs[0].create_revision == create_revision and own_kvs[0].lease == lease
                if not exists or len(older_kvs) < holders_max:
                    if not linearizable:
                        continue
                    if not exists:
                        raise KeyGone
                    return HeldKey(key, create_revision, lease, revision, own_kvs[0].mod_revision)
                predecessor = older_kvs[0]
                if refuses_data and not is_contender(name + b"/", predecessor.key, predecessor.lease):
                    raise InvalidField("name", "an older key below this name is not that of a contender")
                # If the listener missed changes (HistoryGone), read again at once.
                with contextlib.suppress(HistoryGone, _MovedUp), self.listen(check_permissions) as listener:
                    if not permits:
                        # With `refuses_data`, the call must not wait behind a key that has no lease, because nothing
                        # would delete that key. A put can detach the predecessor from its lease. So with that flag, a
                        # put to the predecessor also ends the wait.
                        listener.add(predecessor.key, predecessor.key + b"\0", revision + 1, no_put=not refuses_data)
                    elif waiter.is_first:
                        listener.add(*queue_key_range(name), revision + 1, no_put=True)
                    else:
                        waiter.on_first = partial(listener.fail, _MovedUp())
                    listener.add(key, key + b"\0", revision + 1, no_put=True)
                    try:
                        await listener.next()
                    finally:
                        waiter.on_first = None

    async def _read_barrier(self, deadline: float | None, *, wait_for_quorum: bool) -> None:
        """Wait until a read of the local state is linearizable."""
        loop = asyncio.get_running_loop()
        while True:
            self._quota.check_not_corrupt()
            self._check_serving()
            try:
                await self._node.read_barrier(deadline)  # Raft's ReadIndex
                return
            except RequestTimeout, NoLeader:
                if not wait_for_quorum or (deadline is not None and loop.time() >= deadline):
                    raise
                await asyncio.sleep(RETRY_S)

    async def _read_local(self, request: TxnRequest) -> TxnResponse:
        """Execute the ranges in `request` on the local state at a single revision. Large reads run in a thread."""
        try:
            return self._node.machine.read_txn(request, LOOP_COST_MAX)
        except TooMuchWork:
            return TxnResponse.FromString(bytes(await self._reads.txn(request)))

    async def _propose(self, caller: Caller, request: TxnRequest, deadline: float | None) -> TxnResponse:
        result = await caller.execute(CommandKind.TXN, request.SerializeToString(), deadline)
        if isinstance(result, LazyResponse):
            return TxnResponse.FromString(bytes(await self._reads.finish_write(result)))
        assert isinstance(result, TxnResponse)
        return result


# Helpers that build the keys and transactions of a queue.


def queue_key_range(name: bytes) -> tuple[bytes, bytes]:
    """Return the (key, range_end) that covers the queue of `name`."""
    prefix = name + b"/"
    return prefix, prefix_end(prefix)


def _create_txn(name: bytes, lease: int, value: bytes | None) -> TxnRequest:
    """Build a transaction that creates the key for `lease`, or rewrites it if it exists with that lease.

    The transaction's last response contains the oldest key in the queue. If the key already existed, the first response
    contains the key as it was before the transaction.

    Args:
        value: the key's new value; None keeps the value of an existing key.
    """
    key = contender_key(name, lease)
    put = PutRequest(key=key, value=value or b"", lease=lease)
    # If the key is attached to another lease, it belongs to another client and stays as it is.
    adopt_put = PutRequest(key=key, value=value or b"", ignore_value=value is None, ignore_lease=True)
    adopt_txn = TxnRequest(compare=[_has_lease(key, lease)], success=[RequestOp(request_put=adopt_put)])
    return TxnRequest(
        # This comparison is true if the key does not exist.
        compare=[_created_at(key, revision=0)],
        success=[RequestOp(request_put=put), _get_oldest(name)],
        failure=[_get(key), RequestOp(request_txn=adopt_txn), _get_oldest(name)],
    )


def _claim_txn(key: bytes, create_revision: int, lease: int) -> TxnRequest:
    """Build a transaction that rewrites the key unchanged. The create_revision and lease must still match."""
    put = PutRequest(key=key, ignore_value=True, ignore_lease=True)
    return TxnRequest(
        compare=[_created_at(key, create_revision), _has_lease(key, lease)], success=[RequestOp(request_put=put)]
    )


def _proclaim_txn(key: bytes, create_revision: int, lease: int, value: bytes) -> TxnRequest:
    put = PutRequest(key=key, value=value, lease=lease, ignore_lease=not lease)
    return TxnRequest(compare=[_created_at(key, create_revision)], success=[RequestOp(request_put=put)])


def _release_txn(key: bytes, create_revision: int) -> TxnRequest:
    return TxnRequest(compare=[_created_at(key, create_revision)] if create_revision else [], success=[_delete(key)])


def _withdraw_txn(key: bytes, mod_revision: int) -> TxnRequest:
    """Build a transaction that deletes the key unless it was written after `mod_revision`."""
    unchanged = Compare(target=Compare.MOD, result=Compare.EQUAL, key=key, mod_revision=mod_revision)
    return TxnRequest(compare=[unchanged], success=[_delete(key)])


def _own_and_predecessor_txn(name: bytes, key: bytes, create_revision: int) -> TxnRequest:
    """Build a transaction that reads the key and its predecessor."""
    get_predecessor = _get_oldest(name)
    get_predecessor.request_range.sort_order = RangeRequest.DESCEND
    get_predecessor.request_range.max_create_revision = create_revision - 1
    get_predecessor.request_range.keys_only = True
    return TxnRequest(success=[_get(key), get_predecessor])


def _successor_txn(name: bytes, create_revision: int) -> TxnRequest:
    """Build a transaction that reads the oldest key that was created after `create_revision`."""
    get_successor = _get_oldest(name)
    get_successor.request_range.min_create_revision = create_revision + 1
    get_successor.request_range.keys_only = True
    return TxnRequest(success=[get_successor])


def _get_oldest(name: bytes) -> RequestOp:
    return RequestOp(request_range=oldest_key_request(name + b"/"))


def _get(key: bytes) -> RequestOp:
    return RequestOp(request_range=RangeRequest(key=key))


def _delete(key: bytes) -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=key))


def _created_at(key: bytes, revision: int) -> Compare:
    return Compare(target=Compare.CREATE, result=Compare.EQUAL, key=key, create_revision=revision)


def _has_lease(key: bytes, lease: int) -> Compare:
    return Compare(target=Compare.LEASE, result=Compare.EQUAL, key=key, lease=lease)
