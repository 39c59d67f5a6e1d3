"""The queue behind locks and elections.

Each lock and each election has a name. A client that wants to hold the name has a key `<name>/<lease in hex>`. The
client with the oldest of these keys holds the name.

    create the key --it is the oldest--> holds
        | there is an older one                             (raftkv's SDK creates the key itself and only waits here)
        v
    wait until the next older key or our own is deleted --> read both keys again, linearizably --> holds

A waiter watches only its own key and the next older one, so a release wakes one waiter. Each key is attached to its
lease and deleted with it. So a dead client does not block the queue, and a waiter whose own lease ends learns that at
once. etcd's client libraries do the same by themselves, with Txn and Watch. Their keys have the same format, so such
clients can share a queue with clients that call Lock or Campaign.

A call that fails or is cancelled *withdraws* the key it created, that is, deletes it. But its client may already have
retried, here or at another node. The retry finds the key and *adopts* it: the retry writes the key again, which raises
the mod_revision. So a call withdraws its key only if the mod_revision has not changed since this node wrote the key.
And before a call reports the name as held, it *claims* the key by writing it once more. No claim is needed if this node
wrote the key last, or if the client created the key itself and no call has written it since.

Invariants: if a call reports a key as held, then at one revision after the call began the key was the oldest of its
name and attached to its lease. No call that has ended deletes a key that another call has reported as held.
See docs/invariants.md, L6 to L9.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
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
from raftkv.server.auth.access import Access, Caller
from raftkv.server.errors import NoLeader, RequestError, RequestTimeout, Stopping
from raftkv.server.limits import Inflight, request_limits
from raftkv.server.node_api import NodeApi
from raftkv.server.services.background_reads import LOOP_KEYS_MAX, BackgroundReads
from raftkv.server.services.quota import Quota
from raftkv.server.watch.buffers import HistoryGone, Listener
from raftkv.server.watch.hub import WatchHub
from raftkv.state.commands import CommandKind
from raftkv.state.keys import prefix_end
from raftkv.state.ranges import RangeTooLong
from raftkv.state.results import Refusal, RefusalCode, Refused
from raftkv.state.validate import check_size, check_txn

LEASE_MAX = (1 << 63) - 1
"""The largest lease id."""

ORPHAN_TTL_S = 60
"""Time to live of the lease that is granted to a call without one. No client keeps it alive. Same as etcd."""

WAITERS_MAX = 10_000
"""How many calls may wait for their turn on one node. They may wait for ever, so the limit for all requests in progress
does not count them."""
WAITER_BYTES_MAX = 16 * 1024 * 1024
"""How many bytes the requests of these calls may have together. A node keeps each request as long as its call lasts."""

RETRY_S = 0.05
"""The pause before another attempt when no leader or no quorum answers."""


class Held(NamedTuple):
    """A key that was the oldest of its name at `revision`."""

    key: bytes
    create_revision: int
    lease: int
    revision: int
    mod_revision: int


@dataclass(slots=True)
class _KeyCalls:
    """This node's calls of `acquire` for one key, and the withdrawals of the key after failed calls."""

    calls: int = 0
    withdrawals: int = 0
    """How many tasks are withdrawing the key."""
    written_revision: int = 0
    """Revision of this node's last write of the key. 0 if the key must not be withdrawn, because a call may have
    reported it as held."""
    creating: set[asyncio.Task[TxnResponse]] = field(default_factory=set)
    """Tasks that are creating or adopting the key."""

    def on_created(self, response: TxnResponse, lease: int) -> None:
        """One of the calls has created the key or adopted it."""
        revision = response.header.revision
        if response.succeeded:
            self.written_revision = revision
            return
        own = response.responses[0].response_range.kvs[0]
        oldest = response.responses[-1].response_range.kvs[0]
        # If the key belongs to this lease, the call has adopted it. The key may be withdrawn only if no other call has
        # reported it as held. That is certain if it is not the oldest key, or if `written_revision` is its last write.
        if own.lease == lease and (oldest.key != own.key or own.mod_revision == self.written_revision):
            self.written_revision = revision


class KeyGone(Exception):
    """The caller's key no longer exists, or belongs to another lease."""


class LockQueue:
    """The queues of all names, for the calls of one node."""

    def __init__(self, node: NodeApi, access: Access, reads: BackgroundReads, quota: Quota, hub: WatchHub) -> None:
        self._node = node
        self._access = access
        self._reads = reads
        self._quota = quota  # refuses requests if there is no space left or the nodes disagree about the data
        self._hub = hub  # tells waiting calls which keys were deleted
        self._limits = request_limits(node.config)
        self._by_key: dict[bytes, _KeyCalls] = {}
        self._withdrawals: set[asyncio.Task[None]] = set()
        self._ending = False  # whether `end` was called
        self.waiters = Inflight(WAITERS_MAX, WAITER_BYTES_MAX, "lock_waiters")
        """Counts the calls that wait for their turn. The services enter them here."""

    async def acquire(
        self, caller: Caller, name: bytes, lease: int, value: bytes | None, deadline: float | None
    ) -> Held:
        """Create a key for `lease` and wait until it is the oldest of `name`.

        If the call fails or is cancelled, the key it created is deleted, unless another call waits for the same key.
        When the node stops, the key stays, so that a retry at another node keeps its place in the queue.

        Args:
            lease: if 0, the call gets a lease of its own.
            value: the key's new value; None keeps the value of an existing key.
        Raises:
            KeyGone: the key was deleted while the call waited, because its lease has ended.
            Refused: the state machine refuses the lease or the key, for example with LEASE_NOT_FOUND.
            RequestError: the node gave up; `executed` says whether lease or key may have been created.
        """
        # The request is checked before a lease is granted, with the longest possible id in place of a missing one.
        request = _create_txn(name, lease or LEASE_MAX, value)
        check_txn(request, self._limits)
        check_size(request.ByteSize(), self._limits)
        await caller.confirm(partial(caller.check_txn, request), deadline)
        await self._quota.check_space()
        has_written = False  # whether this call has created a lease or written a key
        try:
            if not lease:
                lease = await self._grant_lease(caller, deadline)
                has_written = True
            key = _key_of(name, lease)
            async with self._count_call(key) as key_calls:
                response = await self._create_key(caller, key_calls, _create_txn(name, lease, value), lease, deadline)
                has_written = True
                held = await self._acquire_created(caller, name, key, lease, response, key_calls, deadline)
                key_calls.written_revision = 0  # it is reported as held now, so no call may withdraw it
                return held
        except RequestError as fault:
            if has_written:
                fault.executed = "unknown"
            raise

    async def _acquire_created(
        self,
        caller: Caller,
        name: bytes,
        key: bytes,
        lease: int,
        response: TxnResponse,
        key_calls: _KeyCalls,
        deadline: float | None,
    ) -> Held:
        """Wait until the key, which `response` says was created or adopted, is the oldest of `name`."""
        revision = response.header.revision
        if response.succeeded:
            own = KeyValue(key=key, create_revision=revision, lease=lease)
        else:
            own = response.responses[0].response_range.kvs[0]
        oldest = response.responses[-1].response_range.kvs[0]
        if oldest.create_revision == own.create_revision and own.lease == lease:
            return Held(key, own.create_revision, lease, revision, revision)
        held = await self._wait_until_oldest(caller, name, key, own.create_revision, lease, deadline)
        if held.mod_revision != key_calls.written_revision:
            held = await self._claim(caller, held, deadline)
        return held

    async def await_turn(
        self, caller: Caller, name: bytes, lease: int, create_revision: int, deadline: float | None
    ) -> Held:
        """Wait until a key that the client itself has created is the oldest of `name`. The key stays if the call fails.

        Raises:
            KeyGone: no key with this lease was created at that revision, or it was deleted while the call waited.
            RequestError: the node gave up.
        """
        held = await self._wait_until_oldest(caller, name, _key_of(name, lease), create_revision, lease, deadline)
        # If the key was written again after the client created it, that may have been a call of `acquire`, which would
        # withdraw the key if it failed.
        return held if held.mod_revision == create_revision else await self._claim(caller, held, deadline)

    async def proclaim(
        self, caller: Caller, key: bytes, create_revision: int, lease: int, value: bytes, deadline: float | None
    ) -> int:
        """Change the value of the key that was created at that revision. Returns the revision of the change.

        Raises:
            KeyGone: the key was deleted, and perhaps created again since.
        """
        request = _proclaim_txn(key, create_revision, lease, value)
        check_txn(request, self._limits)
        await self._quota.check_space()
        response = await self._propose(caller, request, deadline)
        if not response.succeeded:
            raise KeyGone
        return response.header.revision

    async def release(
        self, caller: Caller, key: bytes, create_revision: int, deadline: float | None
    ) -> tuple[bool, int]:
        """Delete the key if it was created at `create_revision`. If that is 0, delete the key whenever it was created.

        Returns:
            Whether a key was deleted, and the store's revision after that.
        """
        request = _release_txn(key, create_revision)
        check_txn(request, self._limits)
        self._quota.check_not_corrupt()
        response = await self._propose(caller, request, deadline)
        deleted = response.succeeded and response.responses[0].response_delete_range.deleted > 0
        return deleted, response.header.revision

    async def oldest(
        self, caller: Caller, name: bytes, deadline: float | None, *, keep_trying: bool
    ) -> tuple[KeyValue | None, int]:
        """Read the oldest key of `name`, linearizably; returns it with the store's revision at that time.

        Args:
            keep_trying: while no quorum answers, try again until the deadline.
        """
        request = TxnRequest(success=[_get_oldest(name)])
        check_txn(request, self._limits)
        response = await self._read(request, deadline, keep_trying=keep_trying)
        caller.check_txn(request)
        kvs = response.responses[0].response_range.kvs
        return (kvs[0] if kvs else None), response.header.revision

    @contextlib.contextmanager
    def listen(self, check: Callable[[], None]) -> Iterator[Listener]:
        """A listener for changes of keys. It fails with `Refused` as soon as `check` finds that a right is gone."""

        def recheck() -> None:
            try:
                check()
            except Refused as fault:
                listener.fail(fault)

        with Listener(self._hub) as listener, self._access.rechecking(recheck):
            yield listener

    def end(self) -> None:
        """The node stops: let no call wait any longer. The keys of waiting calls stay, for retries at other nodes."""
        self._ending = True

    def close(self) -> None:
        """Stop withdrawing the keys of failed calls; they are deleted when their leases end."""
        for task in self._withdrawals:
            task.cancel()

    # Creating a key, and withdrawing it after a failure.

    async def _grant_lease(self, caller: Caller, deadline: float | None) -> int:
        while True:
            lease = secrets.randbelow(LEASE_MAX) + 1
            payload = LeaseGrantRequest(ID=lease, TTL=ORPHAN_TTL_S).SerializeToString()
            result = await caller.propose(CommandKind.LEASE_GRANT, payload, deadline)
            if not isinstance(result, Refusal):
                return lease
            if result.code is not RefusalCode.LEASE_EXISTS:
                raise Refused(result)

    @contextlib.asynccontextmanager
    async def _count_call(self, key: bytes) -> AsyncIterator[_KeyCalls]:
        """Count a call for `key` while it runs. If it fails and is the last one, withdraw the key."""
        key_calls = self._by_key.setdefault(key, _KeyCalls())
        key_calls.calls += 1
        try:
            yield key_calls
        except (asyncio.CancelledError, RequestError, Refused) as fault:
            must_withdraw = key_calls.calls == 1 and (key_calls.written_revision or key_calls.creating)
            if must_withdraw and not isinstance(fault, Stopping):
                self._spawn_withdrawal(key, key_calls)
            raise
        finally:
            key_calls.calls -= 1
            self._drop_if_unused(key, key_calls)

    def _drop_if_unused(self, key: bytes, key_calls: _KeyCalls) -> None:
        if not key_calls.calls and not key_calls.withdrawals:
            del self._by_key[key]

    async def _create_key(
        self, caller: Caller, key_calls: _KeyCalls, request: TxnRequest, lease: int, deadline: float | None
    ) -> TxnResponse:
        # The write has a task of its own, which goes on when the caller is cancelled: the command may be in the log
        # already, and the key can only be withdrawn once the result is known.
        async def create() -> TxnResponse:
            response = await self._propose(caller, request, deadline)
            key_calls.on_created(response, lease)
            return response

        task = asyncio.ensure_future(create())
        key_calls.creating.add(task)
        task.add_done_callback(key_calls.creating.discard)
        # asyncio logs an exception that no caller has read, and the caller may have gone.
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        return await asyncio.shield(task)

    def _spawn_withdrawal(self, key: bytes, key_calls: _KeyCalls) -> None:
        key_calls.withdrawals += 1
        task = asyncio.ensure_future(self._withdraw(key, key_calls))
        self._withdrawals.add(task)

        def ended(task: asyncio.Task[None]) -> None:
            self._withdrawals.discard(task)
            key_calls.withdrawals -= 1
            self._drop_if_unused(key, key_calls)

        task.add_done_callback(ended)

    async def _withdraw(self, key: bytes, key_calls: _KeyCalls) -> None:
        while key_calls.creating and not key_calls.calls:
            await asyncio.wait(key_calls.creating)
        # Try until the key is deleted or a new call uses it. This can take a while, because the call may have failed
        # for lack of a leader. Proposing the transaction twice does no harm.
        while (written := key_calls.written_revision) and not key_calls.calls:
            try:
                await self._propose(Caller.of_node(self._node), _withdraw_txn(key, written), None)
            except (Refused, Stopping):
                return  # the key is deleted when its lease ends
            except RequestError:
                await asyncio.sleep(RETRY_S)
            else:
                key_calls.written_revision = 0 if key_calls.written_revision == written else key_calls.written_revision

    async def _claim(self, caller: Caller, held: Held, deadline: float | None) -> Held:
        """Write the key again, so that no call that wrote it earlier withdraws it."""
        response = await self._propose(caller, _claim_txn(held.key, held.create_revision, held.lease), deadline)
        if not response.succeeded:
            raise KeyGone
        revision = response.header.revision
        return held._replace(revision=revision, mod_revision=revision)

    # Waiting and reading.

    async def _wait_until_oldest(
        self, caller: Caller, name: bytes, key: bytes, create_revision: int, lease: int, deadline: float | None
    ) -> Held:
        request = _own_and_older_txn(name, key, create_revision)
        check_txn(request, self._limits)

        def check() -> None:
            caller.check_read(*range_of(name))
            caller.require(caller.rights().write.covers(key))

        await caller.confirm(check, deadline)
        start = self._node.mark()  # what this node had appended to the log when the call began
        has_read = False
        while True:
            if self._ending:
                raise Stopping
            # A stale state is good enough to choose the key to wait for. Only the answer must be linearizable. That
            # takes no round of heartbeats if this node leads and has applied an entry that it appended after the call
            # began. The release that woke this waiter can be such an entry.
            linearizable = self._node.is_after(start)
            if has_read and not linearizable:
                linearizable = True
                response = await self._read(request, deadline, keep_trying=True)
            else:
                self._quota.check_not_corrupt()
                response = await self._read_local(request)
            check()
            has_read = True  # from now on, read linearizably
            own = response.responses[0].response_range.kvs
            older = response.responses[1].response_range.kvs
            exists = bool(own) and own[0].create_revision == create_revision and own[0].lease == lease
            if exists and older:
                revision = response.header.revision
                # Wait until either key is deleted. If the listener missed changes (HistoryGone), read again at once.
                with contextlib.suppress(HistoryGone), self.listen(check) as listener:
                    for awaited in (older[0].key, key):
                        listener.add(awaited, awaited + b"\0", revision + 1, no_put=True)
                    await listener.next()
            elif linearizable:
                if not exists:
                    raise KeyGone
                return Held(key, create_revision, lease, response.header.revision, own[0].mod_revision)

    async def _read(self, request: TxnRequest, deadline: float | None, *, keep_trying: bool) -> TxnResponse:
        """Read at one revision, linearizably."""
        loop = asyncio.get_running_loop()
        while True:
            self._quota.check_not_corrupt()
            if self._ending:
                raise Stopping
            try:
                await self._node.read_barrier(deadline)
                break
            except (RequestTimeout, NoLeader):
                if not keep_trying or (deadline is not None and loop.time() >= deadline):
                    raise
                await asyncio.sleep(RETRY_S)
        return await self._read_local(request)

    async def _read_local(self, request: TxnRequest) -> TxnResponse:
        """Read this node's state at one revision. The request has only ranges. If one is long, a thread reads them."""
        machine = self._node.machine
        response = TxnResponse()
        try:
            for op in request.success:
                response.responses.add(response_range=machine.range(op.request_range, LOOP_KEYS_MAX))
        except RangeTooLong:
            return TxnResponse.FromString(await self._reads.txn(request))
        response.header.revision = machine.revision
        return response

    async def _propose(self, caller: Caller, request: TxnRequest, deadline: float | None) -> TxnResponse:
        result = await caller.propose(CommandKind.TXN, request.SerializeToString(), deadline)
        if isinstance(result, Refusal):
            raise Refused(result)
        assert isinstance(result, TxnResponse)
        return result


# The keys of a name, and the transactions on them.


def _key_of(name: bytes, lease: int) -> bytes:
    return b"%s/%x" % (name, lease)


def range_of(name: bytes) -> tuple[bytes, bytes]:
    """(key, range_end) of all keys of a name."""
    prefix = name + b"/"
    return prefix, prefix_end(prefix)


def _create_txn(name: bytes, lease: int, value: bytes | None) -> TxnRequest:
    """Create the key, or adopt it if it exists.

    The last response has the oldest key of the name. If the key existed, the first response has the key as it was
    before the adoption.

    Args:
        value: the key's new value; None keeps the value of an existing key.
    """
    key = _key_of(name, lease)
    put = PutRequest(key=key, value=value or b"", lease=lease)
    # If the key is attached to another lease, it belongs to another client and stays as it is.
    adopt = PutRequest(key=key, value=value or b"", ignore_value=value is None, ignore_lease=True)
    adopted = TxnRequest(compare=[_has_lease(key, lease)], success=[RequestOp(request_put=adopt)])
    return TxnRequest(
        compare=[_created_at(key, 0)],  # true if the key does not exist
        success=[RequestOp(request_put=put), _get_oldest(name)],
        failure=[_get(key), RequestOp(request_txn=adopted), _get_oldest(name)],
    )


def _claim_txn(key: bytes, create_revision: int, lease: int) -> TxnRequest:
    """Write the key again with the same value, if neither its create_revision nor its lease has changed."""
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
    """Delete the key, if it was not written after `mod_revision`."""
    unchanged = Compare(target=Compare.MOD, result=Compare.EQUAL, key=key, mod_revision=mod_revision)
    return TxnRequest(compare=[unchanged], success=[_delete(key)])


def _own_and_older_txn(name: bytes, key: bytes, create_revision: int) -> TxnRequest:
    """Read the key, and the next older one of its name."""
    older = _get_oldest(name)
    older.request_range.sort_order = RangeRequest.DESCEND
    older.request_range.max_create_revision = create_revision - 1
    older.request_range.keys_only = True
    return TxnRequest(success=[_get(key), older])


def _get_oldest(name: bytes) -> RequestOp:
    key, range_end = range_of(name)
    return RequestOp(
        request_range=RangeRequest(
            key=key, range_end=range_end, sort_target=RangeRequest.CREATE, sort_order=RangeRequest.ASCEND, limit=1
        )
    )


def _get(key: bytes) -> RequestOp:
    return RequestOp(request_range=RangeRequest(key=key))


def _delete(key: bytes) -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=key))


def _created_at(key: bytes, revision: int) -> Compare:
    return Compare(target=Compare.CREATE, result=Compare.EQUAL, key=key, create_revision=revision)


def _has_lease(key: bytes, lease: int) -> Compare:
    return Compare(target=Compare.LEASE, result=Compare.EQUAL, key=key, lease=lease)
