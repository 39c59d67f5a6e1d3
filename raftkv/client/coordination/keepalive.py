"""Keeps all leases of one client alive, over one stream.

Each lease is renewed every third of its ttl. If a node does not confirm a renewal within a sixth of the ttl, the client
opens a stream to another node and sends all unconfirmed renewals again. It no longer reads the old stream, so a late
answer there cannot be taken for an answer to a new renewal.

If the user may not renew one of the leases, the node ends the whole stream and does not say which lease it means. The
unconfirmed leases are then *suspect*, and renewals are sent one by one, so that the other leases stay alive.

Invariant: at most one renewal of a lease is under way on a stream, so an answer belongs to the last renewal sent.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import grpc
import grpc.aio

from raftkv._pb import lease_pb2
from raftkv.client import clock
from raftkv.client.calls.faults import Fault, FaultKind, fault_from_rpc_error
from raftkv.client.calls.learning import learn_from_fault
from raftkv.client.cancelling import being_cancelled
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.login import TokenMetadata
from raftkv.client.errors import AuthError, Closed, RaftkvError
from raftkv.client.methods import LEASE_KEEP_ALIVE

if TYPE_CHECKING:
    from raftkv.client.connections.pool import Pool
    from raftkv.client.coordination.lease import Lease

RENEW_SHARE: Final = 1 / 3  # of the ttl, between two renewals
CONFIRM_SHARE: Final = 1 / 6  # of the ttl, for the answer
CHECK_S: Final = 0.5  # longest sleep before the clock is read again, so that a loss is noticed soon after a suspend
CLIENT_CLOSED: Final = "the client was closed"
REVOKED: Final = "its lease was revoked"
PAUSE_S: Final = 0.1  # between the end of a stream and the next one
LOGIN_PAUSE_S: Final = 1.0  # after the cluster has refused the password

_Stream = grpc.aio.StreamStreamCall[lease_pb2.LeaseKeepAliveRequest, lease_pb2.LeaseKeepAliveResponse]


class _Silent(Exception):
    """A renewal was not confirmed in time."""


@dataclass(slots=True, eq=False)
class _TrackedLease:
    """A lease, and when it was and will be renewed. All times are those of `clock.now()`."""

    lease: Lease
    due: float  # when to renew it next
    sent: float = 0.0  # when the renewal that is under way was sent; 0: none is
    first_deadline: float = 0.0  # the deadline while the lease is undecided; see `deadline`
    is_suspect: bool = False  # its last renewal may be the one that a node denied

    @property
    def deadline(self) -> float:
        """When the lease is lost unless a renewal is confirmed.

        A lease is undecided if the answer to its grant took longer than the ttl. Then only the first renewal shows
        whether the lease is alive.
        """
        return self.first_deadline if self.lease.undecided else self.lease.deadline


class LeaseKeepAlive:
    """Renews the leases of one client and its clones, and marks a lease lost when it runs out."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._kept_alive: dict[int, _TrackedLease] = {}  # by lease id
        self._not_kept_alive: dict[int, _TrackedLease] = {}  # never renewed, only marked lost at their deadlines
        self._changed = asyncio.Event()  # wakes the writer
        self._next_check = math.inf  # when the writer wakes if nothing changes
        self._running = False
        self._pause_s = PAUSE_S  # before the next stream
        self._one_by_one = False  # whether a lease is suspect
        self.failure = ""  # why no node confirms renewals now; "" if one does, or if that is not known
        self._granting: set[Lease] = set()  # leases that were requested and not granted yet
        self.closing = False  # whether the client is being closed; it requests no more leases then
        pool.on_close.append(self._give_back_all)

    def add(self, lease: Lease) -> None:
        """Keep `lease` alive from now on."""
        due = lease.confirmed + lease.ttl_s * RENEW_SHARE
        self._kept_alive[lease.id] = _TrackedLease(lease, due, first_deadline=clock.now() + lease.ttl_s)
        if due < self._next_check:
            self._changed.set()
        self._run()

    def track(self, lease: Lease) -> None:
        """Mark `lease` lost when it runs out, without keeping it alive."""
        self._not_kept_alive[lease.id] = _TrackedLease(lease, math.inf)
        self._run()

    def _run(self) -> None:
        if not self._running:
            self._running = True
            self._pool.spawn(self._keep_alive(), "leases")
            self._pool.spawn(self._watch_deadlines(), "lease deadlines")

    @contextlib.contextmanager
    def granting(self, lease: Lease) -> Iterator[None]:
        """For the block that requests `lease`. Raises Closed if the client is being closed."""
        if self.closing:
            raise Closed("this client is closed")
        self._granting.add(lease)
        try:
            yield
        finally:
            self._granting.discard(lease)

    def _give_back_all(self) -> None:
        """Revoke the leases that the client still keeps alive, in the background, because it is being closed."""
        self.closing = True
        for lease in (*self._granting, *(tracked.lease for tracked in self._kept_alive.values())):
            lease.give_back(CLIENT_CLOSED)

    def remove(self, lease: Lease) -> None:
        """Forget `lease`: neither renew it nor mark it lost."""
        self._kept_alive.pop(lease.id, None)
        self._not_kept_alive.pop(lease.id, None)

    async def _watch_deadlines(self) -> None:
        """Mark leases lost at their deadlines, even if no node can be reached."""
        try:
            while True:
                now = clock.now()
                for tracked in self._all():
                    if now >= tracked.deadline:
                        reason = tracked.lease.why_lost
                        self.remove(tracked.lease)
                        tracked.lease.end(reason or f"no renewal was confirmed within {tracked.lease.ttl_s:g} s")
                next_s = min((tracked.deadline for tracked in self._all()), default=now + CHECK_S) - now
                await asyncio.sleep(min(max(next_s, 0.0), CHECK_S))
        finally:
            for tracked in self._all():
                tracked.lease.end(CLIENT_CLOSED)
            self._kept_alive.clear()
            self._not_kept_alive.clear()

    def _all(self) -> list[_TrackedLease]:
        return [*self._kept_alive.values(), *self._not_kept_alive.values()]

    async def _keep_alive(self) -> None:
        refused_by: tuple[Endpoint, ...] = ()
        while True:
            while not self._kept_alive:
                self._next_check = math.inf
                self._changed.clear()
                await self._changed.wait()
            try:
                metadata = await self._pool.login.ensure()
                endpoint = await self._pool.pick_for_stream(refused_by)
            except AuthError as error:
                self.failure = error.message
                await asyncio.sleep(LOGIN_PAUSE_S)
                continue
            except RaftkvError:
                await asyncio.sleep(PAUSE_S)
                continue
            self._pause_s = PAUSE_S
            refused_by = () if await self._renew_at(endpoint, metadata) else (endpoint,)
            await asyncio.sleep(self._pause_s)

    async def _renew_at(self, endpoint: Endpoint, metadata: TokenMetadata) -> bool:
        """Renew leases over a stream to this node until the stream ends or no lease is left.

        Returns False if the call failed with a gRPC error, so that another node should be tried.
        """
        error: BaseException | None = None
        epoch = endpoint.breaker.connection_epoch  # see `breaker.py`
        call: _Stream = endpoint.open_stream(LEASE_KEEP_ALIVE, (("hasleader", "true"), *metadata))
        for tracked in self._kept_alive.values():
            tracked.sent = 0.0
        try:
            async with asyncio.TaskGroup() as group:
                reader = group.create_task(self._read(endpoint, call, epoch))
                await self._write(call)
                reader.cancel()
        except* _Silent:
            self.failure = f"{endpoint.address} did not answer"
            self._pool.on_no_answer(endpoint, epoch, silent=True)  # silent: the connection did not break
        except* grpc.aio.AioRpcError as errors:
            error = errors.exceptions[0]
            assert isinstance(error, grpc.aio.AioRpcError)
            fault = fault_from_rpc_error(error)
            self.failure = f"{endpoint.address}: {fault.text or fault.code}"
            learn_from_fault(self._pool, endpoint, epoch, fault)
            self._on_fault(fault, metadata)
        except* (EOFError, asyncio.InvalidStateError):
            # The node ended the stream, or the pool abandoned it. A write then raises InvalidStateError.
            self.failure = f"the connection to {endpoint.address} ended"
        finally:
            endpoint.close_stream(call)
            endpoint.breaker.release_trial(epoch)  # if the stream was a trial of a half-open breaker, allow another
        if being_cancelled():
            raise asyncio.CancelledError  # the task group may have swallowed the cancellation
        return error is None

    def _on_fault(self, fault: Fault, metadata: TokenMetadata) -> None:
        """Prepare the next stream, after one that began with `metadata` has ended with an error."""
        self._pause_s = max(PAUSE_S, fault.retry_after_s)
        if fault.kind is FaultKind.TOKEN:
            self._pool.login.on_refused(metadata)
            self._pool.login.start_if_due()
        elif fault.kind is FaultKind.DENIED:
            unconfirmed = [tracked for tracked in self._kept_alive.values() if tracked.sent]
            for tracked in unconfirmed:
                tracked.is_suspect = True
            if len(unconfirmed) == 1:  # try it again later, and behind the others: the permission may come back
                (denied,) = unconfirmed
                denied.due = clock.now() + denied.lease.ttl_s * CONFIRM_SHARE
                self._kept_alive[denied.lease.id] = self._kept_alive.pop(denied.lease.id)
                self._pause_s = 0.0

    async def _write(self, call: _Stream) -> None:
        while self._kept_alive:
            now = clock.now()
            next_at = now + CHECK_S
            self._changed.clear()
            leases = list(self._kept_alive.values())
            self._one_by_one = any(tracked.is_suspect for tracked in leases)
            must_wait = self._one_by_one and any(tracked.sent for tracked in leases)
            for tracked in leases:
                ttl_s = tracked.lease.ttl_s
                if tracked.sent:
                    if now >= tracked.sent + ttl_s * CONFIRM_SHARE:
                        raise _Silent
                    next_at = min(next_at, tracked.sent + ttl_s * CONFIRM_SHARE)
                elif now >= tracked.due:
                    if must_wait:
                        continue
                    must_wait = self._one_by_one
                    tracked.sent = now
                    next_at = min(next_at, now + ttl_s * CONFIRM_SHARE)
                    await _renew(call, tracked.lease.id, ttl_s * CONFIRM_SHARE)
                else:
                    next_at = min(next_at, tracked.due)
            self._next_check = next_at
            try:
                async with asyncio.timeout(max(0.0, next_at - clock.now())):
                    await self._changed.wait()
            except TimeoutError:
                pass

    async def _read(self, endpoint: Endpoint, call: _Stream, epoch: int) -> None:
        while True:
            try:
                response = await call.read()
            except asyncio.CancelledError:
                if being_cancelled():
                    raise
                raise EOFError from None  # the pool abandoned the stream: the node fell silent or stops serving
            if not isinstance(response, lease_pb2.LeaseKeepAliveResponse):
                raise EOFError
            endpoint.answered(epoch)
            self._pool.observe(endpoint, response.header)
            if self._one_by_one:
                self._changed.set()
            tracked = self._kept_alive.get(response.ID)
            if tracked is None or not tracked.sent:
                continue
            sent, tracked.sent = tracked.sent, 0.0
            if response.TTL <= 0 and response.ttl_ms <= 0:
                self.remove(tracked.lease)
                tracked.lease.end(REVOKED)
                continue
            tracked.is_suspect = False
            if not self._one_by_one:
                self.failure = ""
            tracked.lease.renewed(sent, response.ttl_ms / 1000 if response.ttl_ms else float(response.TTL))
            tracked.due = sent + tracked.lease.ttl_s * RENEW_SHARE


async def _renew(call: _Stream, lease: int, timeout_s: float) -> None:
    """Send one keepalive.

    The write needs a time limit: in grpc.aio, a write waits for ever if the call ends before its metadata was sent.

    Raises:
        _Silent: the keepalive was not sent in time.
        EOFError: the call was abandoned.
    """
    try:
        async with asyncio.timeout(timeout_s):
            await call.write(lease_pb2.LeaseKeepAliveRequest(ID=lease))
    except TimeoutError:
        raise _Silent from None
    except asyncio.CancelledError:
        if being_cancelled():
            raise
        raise EOFError from None
