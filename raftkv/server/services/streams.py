"""Tracks a node's streaming calls, and terminates them when the node can no longer serve them.

As in etcd, a stream fails with `NoLeader` after three consecutive periodic checks have found no leader. This applies
only if the client requires a leader (clientv3's `WithRequireLeader`). A stream fails with `Stopping` when the node
shuts down, and with `OutOfService` when it may no longer serve data. A handler that reads requests receives these
errors from `Stream.read`. A handler that only sends responses gets them from whatever it is awaiting at that moment.

etcd's clientv3 abandons a watch on the first `NoLeader`, so a normal election must not cause that error. When a leader
dies, its clients reopen their streams on a follower. An etcd follower accepts these streams, because it needs an
election timeout to notice that the leader is dead. A raftkv follower notices within milliseconds. To behave like etcd,
it still accepts new streams for at least 1 s (etcd's default election timeout) after losing its leader.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator

from raftkv.rpc.buffers import Payload
from raftkv.rpc.methods import Context
from raftkv.server.errors import NoLeader, OutOfService, RequestError, Stopping
from raftkv.server.health.verdict import BEHIND, DISK_STALLED, HealthVerdict, Needs
from raftkv.server.node_api import NodeApi

CHECKS_WITHOUT_LEADER_MAX = 3
"""Streams that require a leader fail after this many consecutive checks have found no leader."""
CHECK_INTERVAL_S_MIN = 1.0
"""The minimum interval between two checks for a leader. etcd checks once per election timeout, which is 1 s by default.
raftkv's election timeout is shorter, but clients expect etcd's timing.
"""
STALL_S_MAX = 30.0
"""How long the Go client's Watch and Observe streams stay open on a follower that makes no progress (is *stuck*).

Moving the client to another node sooner risks more than it gains, because a watch on rarely changed keys is cancelled
if it resumes at a compacted revision.
"""


class Interrupt:
    """Lets one task raise an exception inside another task's `async with interrupt.interruptible()` block."""

    def __init__(self) -> None:
        self.error: RequestError | None = None  # the exception to raise
        # The timeout with which `set` cancels the active `interruptible` block.
        self._timeout: asyncio.Timeout | None = None

    def set(self, error: RequestError) -> None:
        """Raise `error` in the active `interruptible` block and in all later ones.

        Only the first call has an effect.
        """
        if self.error is None:
            self.error = error
            if self._timeout is not None:
                # A deadline in the past fires immediately.
                self._timeout.reschedule(0.0)

    @contextlib.asynccontextmanager
    async def interruptible(self) -> AsyncIterator[None]:
        """Run a block that `set` can interrupt. Only one such block may be active at a time."""
        if self.error is not None:
            raise self.error
        try:
            async with asyncio.timeout(None) as self._timeout:
                yield
        except TimeoutError:
            if self.error is None:
                raise
            raise self.error from None
        finally:
            self._timeout = None


class Stream:
    """A handler's interface to a bidirectional call. One task may read while another writes."""

    def __init__(self, context: Context, interrupt: Interrupt) -> None:
        self.context = context
        self._interrupt = interrupt

    async def read(self) -> bytes | None:
        """Return the next request, or None if the client has half-closed the stream.

        Raises:
            NoLeader: the client requires a leader, and there has been none for a while.
            Stopping: the node is shutting down. The handler should finish the requests it has read, and then return.
        """
        async with self._interrupt.interruptible():
            return await self.context.read()

    async def read_until_declined(self, try_handle: Callable[[bytes], bool]) -> bytes | None:
        """Pass each arriving request to the callback `try_handle`. Return the first unhandled request.

        `try_handle` returns whether it has handled the request, and must not raise. Errors and the end of the stream
        are reported as in `read`.
        """
        async with self._interrupt.interruptible():
            return await self.context.read_until_declined(try_handle)

    async def wait_end(self) -> None:
        """Wait until the call terminates. This always raises one of the errors listed for `read` and `write`."""
        async with self._interrupt.interruptible():
            await self.context.wait_end()

    @property
    def blocked(self) -> bool:
        """Whether responses are backed up. The cause is a slow client or a full socket buffer."""
        return self.context.blocked

    def send(self, *responses: Payload) -> None:
        """Send responses in one write, without waiting. The stream must not be `blocked`."""
        self.context.send(*responses)

    async def write(self, *responses: Payload) -> None:
        """Send responses in one write, and wait while the stream is blocked.

        Raises:
            ClientGone: the client has cancelled the call or disconnected.
        """
        await self.context.write(*responses)

    def write_nowait(self, *responses: Payload) -> bool:
        """Send responses in one write, without waiting, and return whether the stream is now blocked.

        If the stream is blocked, the caller must await `drain`. Together, the two methods do the same as `write`.
        """
        return self.context.write_nowait(*responses)

    async def drain(self) -> None:
        """Wait while flow control blocks the stream. Call this after `write_nowait` has returned True."""
        await self.context.drain()


class Streams:
    """The open streams of one node."""

    def __init__(self, node: NodeApi) -> None:
        self._node = node
        self._loop = asyncio.get_running_loop()
        # The interrupts of the streams that never finish by themselves, and so must be ended at shutdown.
        self._interrupt_on_stop: dict[Interrupt, None] = {}
        # The interrupts of the streams that require a leader.
        self._interrupt_without_leader: dict[Interrupt, None] = {}
        # Maps the interrupt of each open stream to the `needs` and `ends_if_cut_off` arguments of its `open` call.
        self._open: dict[Interrupt, tuple[Needs, bool]] = {}
        # The interrupts of the streams that were opened with `ends_after_stall`.
        self._interrupt_after_stall: dict[Interrupt, None] = {}
        # This timer exists while the node makes no progress (`HealthVerdict.stuck`), and fires after `STALL_S_MAX`.
        self._stall_timer: asyncio.TimerHandle | None = None
        # True if `_stall_timer` has fired, which means that the node has made no progress for `STALL_S_MAX`.
        self._is_stall_long = False
        # True if the disk has stalled at some time since the node stopped making progress (`HealthVerdict.stuck`).
        self._has_disk_stalled = False
        # The number of consecutive checks that have found no leader.
        self._checks_without_leader = 0
        self._check_scheduled = False
        self._stopping = False

    @contextlib.contextmanager
    def open(
        self,
        *,
        requires_leader: bool,
        endless: bool,
        needs: Needs = Needs.DATA,
        ends_if_cut_off: bool = False,
        ends_after_stall: bool = False,
    ) -> Iterator[Interrupt]:
        """Register a stream for the duration of the block, and yield the `Interrupt` that can terminate it.

        The stream's handler must do its waiting inside `Interrupt.interruptible`.

        Args:
            requires_leader: the client would rather fail than wait for a leader.
            endless: the stream never finishes by itself, so it must be interrupted at shutdown.
            needs: what the stream requires of the node's health. The stream is rejected or interrupted if the node
                offers less.
            ends_if_cut_off: interrupt the stream if the node cannot reach its leader, because the client would not
                leave the node by itself.
            ends_after_stall: interrupt the stream once the node has made no progress for `STALL_S_MAX`, because the
                client would wait for events forever.
        Raises:
            NoLeader: the client requires a leader, and there has been none for a whole check interval.
            Stopping: the node is shutting down, or out of service.
        """
        if self._stopping:
            raise Stopping
        self._node.verdict.check(needs)
        if requires_leader and self._node.leaderless_s >= self._check_interval_s():
            raise NoLeader
        interrupt = Interrupt()
        if ends_after_stall:
            if self._is_stall_long:
                raise OutOfService(self._node.verdict.stuck)
            self._interrupt_after_stall[interrupt] = None
        if endless:
            self._interrupt_on_stop[interrupt] = None
        self._open[interrupt] = needs, ends_if_cut_off
        if requires_leader:
            self._interrupt_without_leader[interrupt] = None
            self._schedule_check()
        try:
            yield interrupt
        finally:
            self._interrupt_on_stop.pop(interrupt, None)
            self._interrupt_without_leader.pop(interrupt, None)
            self._interrupt_after_stall.pop(interrupt, None)
            del self._open[interrupt]

    def enforce(self, verdict: HealthVerdict) -> None:
        """Interrupt the streams that the node may no longer serve, given its new health status `verdict`.

        Also start or cancel the timer that ends further streams once the node has made no progress for `STALL_S_MAX`.
        """
        if verdict.stuck and self._stall_timer is None:
            self._stall_timer = self._loop.call_later(STALL_S_MAX, self._end_stalled_streams)
        elif not verdict.stuck and self._stall_timer is not None:
            self._stall_timer.cancel()
            self._stall_timer = None
            self._is_stall_long = False
        # A node whose disk hangs during an election can seem to be cut off from the new leader. Remember the disk
        # stall, so that streams with `ends_after_stall` wait for the timer and do not end at once.
        self._has_disk_stalled = bool(verdict.stuck) and (self._has_disk_stalled or DISK_STALLED in verdict.reasons)
        if reason := verdict.out_of_service or verdict.stuck:
            for interrupt, (needs, ends_if_cut_off) in self._open.items():
                waits = reason == BEHIND or (self._has_disk_stalled and interrupt in self._interrupt_after_stall)
                if needs > verdict.offers or (ends_if_cut_off and not waits):
                    interrupt.set(OutOfService(reason))

    def begin_shutdown(self) -> None:
        """Interrupt all endless streams and reject new streams, because the node is shutting down."""
        self._stopping = True
        for interrupt in self._interrupt_on_stop:
            interrupt.set(Stopping())

    def _end_stalled_streams(self) -> None:
        self._is_stall_long = True
        for interrupt in self._interrupt_after_stall:
            interrupt.set(OutOfService(self._node.verdict.stuck))

    def _schedule_check(self) -> None:
        # A single timer checks for a leader on behalf of all streams, because thousands of them may require one.
        if not self._check_scheduled:
            self._check_scheduled = True
            self._loop.call_later(self._check_interval_s(), self._check_leader)

    def _check_interval_s(self) -> float:
        return max(self._node.config.election_ms / 1000, CHECK_INTERVAL_S_MIN)

    def _check_leader(self) -> None:
        self._check_scheduled = False
        self._checks_without_leader = 0 if self._node.leader else self._checks_without_leader + 1
        if self._checks_without_leader >= CHECKS_WITHOUT_LEADER_MAX:
            for interrupt in self._interrupt_without_leader:
                interrupt.set(NoLeader())
        # While there is no leader, keep checking even without streams, so that the count is right for new streams.
        if self._interrupt_without_leader or (self._checks_without_leader and not self._stopping):
            self._schedule_check()
