"""One place in the queue for a name. Locks and elections are built on it.

Each contender has a lease and a key bound to it, `<name>/<lease id in hex>`. The oldest key holds the name; every other
contender waits until the key before its own is deleted. The format is that of etcd's recipes, so that `etcdctl lock`,
`etcdctl elect` and the Lock and Election services take part in the same queue.

Taking a free name costs one round trip: the lease is requested together with the transaction that puts the key and
reads the oldest one. If the name is taken, the client calls `raftkv.v1.Lock`, which a node answers when it is our turn.
etcd has only a `Lock` call that deletes the key if the call breaks. So with etcd, the client watches the key before its
own instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, TypeVar

import grpc
import grpc.aio

from raftkv._pb import kv_pb2, lock_pb2, watch_pb2
from raftkv.client.calls.faults import Fault, FaultKind, fault_from_rpc_error
from raftkv.client.calls.learning import learn_from_fault
from raftkv.client.calls.retry import Retry, backoff_s
from raftkv.client.cancelling import being_cancelled
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.login import TokenMetadata
from raftkv.client.connections.routing import Purpose
from raftkv.client.coordination.base_lock import KEY_GONE, Acquisition, LockState
from raftkv.client.coordination.lease import Lease
from raftkv.client.coordination.repeatable import TimeLimit, call_repeatable
from raftkv.client.coordination.watch import WATCH_ID, Watch
from raftkv.client.coordination.watch_stream import WatchStream
from raftkv.client.errors import (
    Compacted,
    DeadlineExceeded,
    LeaseNotFound,
    LockLost,
    LockTimeout,
    OutcomeUnknown,
    RaftkvError,
)
from raftkv.client.keys import Namespace, Text, prefix_end, to_bytes
from raftkv.client.methods import LOCK, RANGE, TXN
from raftkv.client.options import DEFAULT

if TYPE_CHECKING:
    from raftkv.client.calls.context import ClientContext

T = TypeVar("T")
RangeRequest = kv_pb2.RangeRequest
BACKOFF: Final = Retry()
CONFIRMED_LATELY_S: Final = 1.0  # how old the cluster's last word may be that another contender has the name


def oldest_key(prefix: bytes) -> kv_pb2.RangeRequest:
    """The request that reads who holds a name: the oldest key below `prefix`, which is `<name>/`."""
    return RangeRequest(
        key=prefix,
        range_end=prefix_end(prefix),
        sort_order=RangeRequest.ASCEND,
        sort_target=RangeRequest.CREATE,
        limit=1,
    )


class _Refused(Exception):
    """A node refused to wait for our turn, or stopped waiting."""

    def __init__(self, fault: Fault) -> None:
        super().__init__(fault.text)
        self.fault = fault


class Contender(Acquisition):
    """One acquisition of a name: first a place in its queue, then the name itself."""

    def __init__(
        self,
        context: ClientContext,
        name: Text,
        ttl_s: float,
        value: bytes,
        *,
        lock_delay_s: float = 0.0,
        lost_error: type[LockLost] = LockLost,
        lease_id: int = 0,
    ) -> None:
        """
        Args:
            value: what our key holds: the owner of a lock, or the value of a candidate.
            lock_delay_s: extra seconds for which the name stays taken after its holder falls silent. The lease lives
                this much longer on the server than the holder counts on.
            lost_error: the class of the error that says that the name is not held.
            lease_id: the lease of the contender whose place `take_over` takes; 0 for a new place.
        """
        self._context = context
        self._lock_delay_s = lock_delay_s
        self.prefix: Final = context.namespace.prefix + to_bytes(name, "name") + b"/"
        lease = Lease(context, ttl_s, True, DEFAULT, lock_delay_s, id=lease_id)
        super().__init__(lease, value, key=self.prefix + b"%x" % lease.chosen, lost_error=lost_error)

    # --- entering ---------------------------------------------------------------------------------------------------

    async def enter(self, timeout_s: float | None) -> None:
        """Wait for the name and hold it.

        Args:
            timeout_s: None waits for ever; 0 takes the name only if it is free, and does not join the queue.
        Raises:
            LockTimeout: others held the name until the time was over.
            LockLost: the lease ran out while waiting.
            Unavailable: the cluster did not answer within `timeout_s` and the client's own time limit.
        """
        name = self.prefix[:-1].decode("utf-8", "backslashreplace")
        limits = self._context.timeout
        if timeout_s and (limits.total is None or timeout_s < limits.total):
            limits = replace(limits, total=timeout_s)
        limit = TimeLimit(limits)
        until = None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
        try:
            is_first = await self._while_lease_lives(self._join_queue(limit, if_free=timeout_s == 0))
        except OutcomeUnknown as error:  # the caller revokes our lease, so nothing of ours is left
            text = f"{name} was not acquired: the cluster did not answer"
            if limit.passed:
                text += f" within {limit.total_s:g} s"
            raise DeadlineExceeded(text, code=error.code, endpoint=error.endpoint, attempts=error.attempts) from error
        if not is_first:
            if timeout_s == 0:
                raise LockTimeout(f"{name} is not free", code="LOCK_TIMEOUT")
            await self._wait_at_most(until, self._while_lease_lives(self._wait_for_turn()), name, timeout_s)
        self.hold()

    async def take_over(self, fence: int) -> None:
        """Hold the name in place of the process that acquired it with this fencing token.

        Raises:
            LockLost: the name is no longer held with this token.
            Unavailable: the cluster did not answer.
        """
        self.fence = fence
        try:
            await self.lease._grant(TimeLimit(self._context.timeout))
        except LeaseNotFound:
            self._lost_reason = "its lease ran out or was revoked"
            raise self.error() from None
        await self.check_key()
        self.hold()

    async def _wait_at_most(
        self, until: float | None, waiting: Coroutine[Any, Any, None], name: str, timeout_s: float | None
    ) -> None:
        """Await `waiting`, which waits until the name is free.

        Args:
            until: the end of `timeout_s`, in the loop's time; None is without limit.
            name: the name, for messages.
        Raises:
            LockTimeout: the time is over, and another contender has the name.
            DeadlineExceeded: the time is over, and the cluster did not confirm lately that another contender has it.
        """
        if until is None:
            await waiting
            return
        # While a node waits for our turn, it says nothing. So ask the cluster again shortly before the end.
        confirming = asyncio.ensure_future(self._confirm_place(until - CONFIRMED_LATELY_S))
        try:
            async with asyncio.timeout_at(until):
                await waiting
        except TimeoutError as error:
            if isinstance(error, RaftkvError):
                raise
            failure = confirming.exception() if confirming.done() and not confirming.cancelled() else None
            if confirming.done() and failure is None:
                raise LockTimeout(f"{name} was not free within {timeout_s:g} s", code="LOCK_TIMEOUT") from None
            if isinstance(failure, LockLost):
                raise failure from None
            text = f"{name} was not acquired within {timeout_s:g} s, and the cluster does not answer"
            addresses = ", ".join(self._context.pool.addresses)
            raise DeadlineExceeded(f"{text}: {addresses}", code="NO_ANSWER") from failure
        finally:
            confirming.cancel()
            await asyncio.gather(confirming, return_exceptions=True)

    async def _confirm_place(self, at: float) -> None:
        """At this moment of the loop's time, read our key, linearizably. Returns at once if the moment has passed."""
        delay_s = at - asyncio.get_running_loop().time()
        if delay_s > 0:
            await asyncio.sleep(delay_s)
            await self.check_key()

    async def _while_lease_lives(self, entering: Coroutine[Any, Any, T]) -> T:
        """Await `entering`. Raises LockLost as soon as our lease is lost, even if no node can be reached."""
        task = asyncio.ensure_future(entering)

        def cancel() -> None:
            task.cancel()

        remove_callback = self.lease.on_lost(cancel)
        try:
            await asyncio.wait((task,))
        finally:
            remove_callback()
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)  # otherwise, asyncio would log its failure
        if task.cancelled() and self.lease.lost.is_set():
            raise self.error()
        return task.result()

    async def _wait_for_turn(self) -> None:
        while not (await self._wait_on_server() or await self._wait_by_watch()):
            pass

    async def _join_queue(self, limit: TimeLimit, *, if_free: bool = False) -> bool:
        """Request the lease and put our key, both at once. Returns whether our key is the oldest.

        Args:
            limit: for all requests together.
            if_free: put the key only if the queue is empty.
        """
        granting = asyncio.ensure_future(self.lease._grant(limit))
        try:
            await asyncio.sleep(0)  # let the grant go first: requests on one stream stay in order
            try:
                is_first = await self._put_key(limit, if_free)
            except LeaseNotFound:  # the key went another way and arrived first, or the grant failed
                await granting
                is_first = await self._put_key(limit, if_free)
            await granting
        finally:
            if not granting.done() or granting.cancelled() or granting.exception() is not None:
                granting.cancel()
                await asyncio.gather(granting, return_exceptions=True)
        return is_first

    async def _put_key(self, limit: TimeLimit, if_free: bool) -> bool:
        """Put our key. Returns whether it is the oldest, which the same transaction reads."""
        absent = kv_pb2.Compare(  # with `if_free`, no key of the queue exists; otherwise, ours does not exist
            key=self.prefix if if_free else self.key,
            range_end=prefix_end(self.prefix) if if_free else b"",
            target=kv_pb2.Compare.CREATE,
            result=kv_pb2.Compare.EQUAL,
            create_revision=0,
        )
        put = kv_pb2.PutRequest(key=self.key, value=self.value, lease=self.lease.chosen)
        read_oldest = kv_pb2.RequestOp(request_range=oldest_key(self.prefix))
        request = kv_pb2.TxnRequest(
            compare=[absent],
            success=[kv_pb2.RequestOp(request_put=put), read_oldest],
            failure=[kv_pb2.RequestOp(request_range=RangeRequest(key=self.key)), read_oldest],
        )
        response = await call_repeatable(self._context, TXN, request, Purpose.WRITE, limit)  # only we write our key
        if response.succeeded:
            self.fence = response.header.revision
        elif own := response.responses[0].response_range.kvs:
            self.fence = own[0].create_revision  # put by an attempt whose answer was lost
        return self._is_first(response.responses[1].response_range)

    def _is_first(self, oldest: kv_pb2.RangeResponse) -> bool:
        return bool(oldest.kvs) and oldest.kvs[0].key == self.key and oldest.kvs[0].create_revision == self.fence

    async def _check_turn(self) -> tuple[bool, int]:
        """Read the queue, linearizably. Raises LockLost if our key is gone; while it is there, our lease lives.

        Returns:
            Whether our key is the oldest, and the revision that was read.
        """
        read_oldest = kv_pb2.RequestOp(request_range=oldest_key(self.prefix))
        request = kv_pb2.TxnRequest(success=[kv_pb2.RequestOp(request_range=RangeRequest(key=self.key)), read_oldest])
        response = await self._context.call(TXN, request, Purpose.READ, DEFAULT)
        own = response.responses[0].response_range.kvs
        if not own or own[0].create_revision != self.fence:
            self._lost_reason = KEY_GONE
            raise self.error()
        return self._is_first(response.responses[1].response_range), response.header.revision

    async def _wait_on_server(self) -> bool:
        """Let a node wait for our turn and confirm it by a linearizable read. Returns False if no node can do that.

        Raises LockLost if our key is gone.
        """
        pool = self._context.pool
        request = lock_pb2.LockRequest(name=self.prefix[:-1], lease=self.lease.id, fence=self.fence)
        refusals = 0
        while pool.is_raftkv_cluster:
            pool.ensure_open()
            metadata = await pool.login.ensure()
            endpoint = pool.router.pick(Purpose.READ) or await pool.pick_for_stream()
            try:
                if await self._wait_at(endpoint, request, metadata):
                    return True
            except _Refused as refusal:
                fault = refusal.fault
                if fault.code == "LEASE_EXPIRED":
                    self._lost_reason = KEY_GONE
                    raise self.error() from None
                will_log_in = fault.kind is FaultKind.TOKEN and pool.login.on_refused(metadata)
                if (fault.kind.is_final and not will_log_in) or fault.kind is FaultKind.OTHER:
                    return False
                if not fault.kind.needs_other_endpoint or refusals:
                    await asyncio.sleep(max(backoff_s(BACKOFF, refusals, pool.random.random()), fault.retry_after_s))
                refusals += 1
        return False

    async def _wait_at(self, endpoint: Endpoint, request: lock_pb2.LockRequest, metadata: TokenMetadata) -> bool:
        """Let this node wait for our turn. Returns False if the call was abandoned because the node fell silent."""
        pool = self._context.pool
        epoch = endpoint.breaker.connection_epoch
        call = endpoint.open_call(LOCK, request, metadata)
        try:
            response = await call
        except grpc.aio.AioRpcError as error:
            fault = fault_from_rpc_error(error)
            learn_from_fault(pool, endpoint, epoch, fault)
            raise _Refused(fault) from None
        except asyncio.CancelledError:
            if being_cancelled():  # `call.cancelled()` is no help: it is False if the connection broke just then
                raise
            return False
        finally:
            endpoint.close_stream(call)
            endpoint.breaker.release_trial(epoch)
        endpoint.answered(epoch)
        pool.observe(endpoint, response.header)
        return True

    async def _wait_by_watch(self) -> bool:
        """Wait until the key before ours is deleted. Returns whether our key is the oldest after that."""
        before_ours = RangeRequest(
            key=self.prefix,
            range_end=prefix_end(self.prefix),
            sort_order=RangeRequest.DESCEND,
            sort_target=RangeRequest.CREATE,
            limit=1,
            max_create_revision=self.fence - 1,
            keys_only=True,
        )
        response = await self._context.call(RANGE, before_ours, Purpose.READ, DEFAULT)
        if response.kvs:
            await self._wait_until_deleted(response.kvs[0].key, response.header.revision + 1)
        is_first, _ = await self._check_turn()
        return is_first

    async def _wait_until_deleted(self, key: bytes, revision: int) -> bool:
        pool = self._context.pool
        request = watch_pb2.WatchCreateRequest(
            key=key, start_revision=revision, filters=[watch_pb2.WatchCreateRequest.NOPUT], watch_id=WATCH_ID
        )
        watch = Watch(pool, WatchStream(pool, Namespace(b""), request), None, False)
        try:
            await anext(watch)
        except (StopAsyncIteration, Compacted):
            return False  # the client was closed, or the history since `revision` is gone
        finally:
            watch.stop()
        return True

    # --- holding and leaving ----------------------------------------------------------------------------------------

    async def check_key(self) -> int:
        """As `Acquisition.check_key`."""
        _, revision = await self._check_turn()
        return revision

    def _start_key_watch(self) -> None:
        pool = self._context.pool
        if not pool.closed:
            self._stop_key_watch = pool.spawn(self._watch_key(), f"lock {self.lease.id:x}")

    def abandon(self) -> None:
        """As `Acquisition.abandon`, but a lease that ran out is not revoked: that would end the lock delay early."""
        if self._lock_delay_s and self.state is LockState.LOST and not self._lost_reason:
            self.lease.let_run_out()
        else:
            super().abandon()
