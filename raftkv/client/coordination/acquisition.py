"""`Acquisition`: one holding of anything that is held under a lease, such as a lock, a leadership or a permit.

In this file, all of them are called locks.

Acquiring a lock moves it from IDLE to WAITING. The lock becomes HELD when a linearizable read shows that we own it.
If the renewals of its lease fail, the lock becomes AT_RISK and then LOST (see `LockState`).

An `Acquisition` is a lease and a key attached to it. It is lost when the lease expires or is revoked, or when the key
is deleted. A `BaseLock` is the user-facing object, which creates a new `Acquisition` each time it is acquired.

An acquisition goes through these phases:

    ACQUIRING --mark_held--> HOLDING --somebody else deletes the key--> TAKEN_AWAY --release--> LOST_AT_RELEASE

    HOLDING --its own client deletes the key or revokes the lease--> GIVEN_AWAY --release--> RELEASED
    GIVEN_AWAY --a grace period passes, or `check` fails--> HOLDING
    ACQUIRING, HOLDING, TAKEN_AWAY --abandon unless lost, let_run_out--> RELEASED
    ACQUIRING --release--> RELEASED
    HOLDING --release--> RELEASED --somebody else had revoked the lease--> LOST_AT_RELEASE

    any phase with a loss --a call of the `BaseLock` reports the loss--> LOSS_RAISED

A loss is not a phase, because a lease expires by the clock, without any code running. `Acquisition.state` therefore
combines the phase with `Acquisition.loss`. The state is WAITING in ACQUIRING and RELEASED. In the other phases it is
LOST if there is a loss, and otherwise that of the lease. The phase stays HOLDING if the lease is lost, and after
`mark_lost`.
"""

from __future__ import annotations

import abc
import asyncio
import enum
from collections.abc import Callable
from typing import Final, Literal

from raftkv.client import callbacks
from raftkv.client.calls.holds import Hold, Holds
from raftkv.client.coordination.block_writes import BlockWrites, DelayedReleases
from raftkv.client.coordination.keepalive import REVOKED_REASON
from raftkv.client.coordination.lease import Lease, LeaseState, duty_of, log_unconfirmed_release
from raftkv.client.coordination.loss import KEY_GONE, KEY_GONE_REASON, OWN_DOING, Loss, LossCause
from raftkv.client.coordination.open_blocks import outside_blocks
from raftkv.client.coordination.repeatable import TimeoutBudget
from raftkv.client.coordination.revocation_duty import DutyState
from raftkv.client.deadline_scope import cleanup_limit_s
from raftkv.client.errors import Closed, DeadlineExceeded, LockLost, RaftkvError
from raftkv.client.options import DEFAULT, TimeoutArg, timeout_from
from raftkv.client.txn import Guard

# The longest delay before a holder starts to watch its own key. A lock that is released before the watch starts avoids
# the cost of that watch.
WATCH_DELAY_MAX_S: Final = 2.0
# The longest delay before a failed watch on the lock's key is retried.
WATCH_RETRY_MAX_S: Final = 2.0


class LockState(enum.Enum):
    """The state of a lock, from its holder's point of view."""

    IDLE = "idle"
    """Never acquired, or released."""
    WAITING = "waiting"
    """Being acquired: another holder has it, or the cluster has not responded yet."""
    HELD = "held"
    AT_RISK = "at risk"
    """No renewal has been confirmed for half of the ttl, but the lock is still guaranteed to be held."""
    LOST = "lost"
    """The lease expired or the key is gone. The lock can be acquired again, which gives a new fencing token."""


class _Phase(enum.Enum):
    """The phase of one acquisition of a lock. The module's docstring shows the transitions."""

    ACQUIRING = enum.auto()
    HOLDING = enum.auto()
    """The lock was acquired and has not been released. It may have been lost since."""
    TAKEN_AWAY = enum.auto()
    """The watch has seen another client delete the lock's key. The loss is recorded once its cause is known."""
    GIVEN_AWAY = enum.auto()
    """The holder's own client has just removed the lock. The lock is lost, but its block may still end normally."""
    RELEASED = enum.auto()
    """The program has released the lock, or has stopped waiting for it. The lease may not be revoked yet."""
    LOST_AT_RELEASE = enum.auto()
    """`release` has found that somebody else had already deleted the lock's key or revoked its lease."""
    LOSS_RAISED = enum.auto()
    """A call such as `BaseLock.release` has raised LockLost, so the end of the block does not raise it again."""


_NOT_ACQUIRED: Final = (_Phase.ACQUIRING, _Phase.RELEASED)


class _LossEvent(asyncio.Event):
    """The event `lost` of a lock. It records whether the program has seen the loss."""

    was_seen = False

    @property
    def is_announced(self) -> bool:
        """Whether the event is set. Unlike `is_set`, this does not count as seeing the loss."""
        return super().is_set()

    def is_set(self) -> bool:
        self.was_seen |= self.is_announced
        return self.is_announced

    async def wait(self) -> Literal[True]:
        await super().wait()
        self.was_seen = True
        return True


class Acquisition(abc.ABC):
    """One acquisition of a lock: a lease and a key bound to it. After a release, it is never used again.

    Attributes:
        context: the client's settings, and its `pool` of connections to the nodes.
        fence: the create revision of the key, which is the fencing token; 0 while there is no key.
        lost: set when the lock is lost while it is held. A release does not set this event.
        block_writes: the writes that the lock guards because they are made inside its block.
    """

    def __init__(
        self,
        lease: Lease,
        value: bytes,
        *,
        key: bytes = b"",
        namespace: bytes = b"",
        lost_error_class: type[LockLost] = LockLost,
    ) -> None:
        """
        Args:
            value: the value of the key, for information only.
            key: the key that represents the lock, or b"" if it is chosen later.
            namespace: the prefix to put before `key` to get the key on the server; b"" if `key` is already complete.
            lost_error_class: the exception class to raise when the lock is not held.
        """
        self.lease: Final = lease
        self._duty: Final = duty_of(lease)
        self.context: Final = self._duty.context
        self.value = value
        self.key = key
        self.fence = 0
        self._phase = _Phase.ACQUIRING
        self.lost: Final = _LossEvent()
        self.block_writes: Final = BlockWrites()
        self._duty.block_writes = self.block_writes
        self._namespace = namespace
        self._lost_error_class = lost_error_class
        # A loss that the lock has detected itself, such as a deleted key. The property `loss` also covers the loss of
        # the lease.
        self._found_loss: Loss | None = None
        self._hold = Hold()
        # The `loop.time()` at which the lock will have been held for a third of its ttl.
        self._first_third_ends_at = 0.0
        self._lost_callbacks: Final = callbacks.Callbacks()
        self._interrupt_block: Callable[[], None] = _do_nothing
        self._remove_lease_callback: Callable[[], object] = _do_nothing
        self._stop_key_watch: Callable[[], object] = _do_nothing

    # --- for subclasses ---------------------------------------------------------------------------------------------

    @abc.abstractmethod
    async def verify_key_exists(self) -> int:
        """Verify with a linearizable read that we still own the key. Return the read's revision, or raise LockLost."""

    @abc.abstractmethod
    async def _wait_until_deleted(self, key: bytes, revision: int) -> bool:
        """Wait until `key` is deleted at `revision` or later.

        Return True if the deletion was seen. Return False if the wait ended early and the key may still exist.
        """

    def _record_loss(self, loss: Loss) -> LockLost:
        """Record that a request has found the lock lost, and return the exception to raise.

        This does not yet set `lost` or call the `when_lost` callbacks.
        """
        self._found_loss = loss
        return self.not_held_error()

    # --- state ------------------------------------------------------------------------------------------------------

    @property
    def state(self) -> LockState:
        """The current state. Does not block."""
        if self._phase in _NOT_ACQUIRED:
            return LockState.WAITING
        lease_state = self.lease.state
        if self._found_loss is not None or lease_state is LeaseState.LOST:
            return LockState.LOST
        return LockState.HELD if lease_state is LeaseState.HELD else LockState.AT_RISK

    @property
    def is_held(self) -> bool:
        """Whether the lock has been acquired, is not known to be lost, and has a lease that has not expired."""
        return self.state in (LockState.HELD, LockState.AT_RISK)

    @property
    def is_lost(self) -> bool:
        """Whether the lock has been acquired, and was lost before any release."""
        return self.state is LockState.LOST

    @property
    def loss(self) -> Loss | None:
        """How the lock was lost, or None if no loss is known.

        A loss that the lock has detected itself, such as a deleted key, takes precedence over the loss of its lease.
        """
        if self._found_loss is None and self.lease.state is LeaseState.LOST:
            return Loss(LossCause.LEASE_LOST, self.lease.why_lost)
        return self._found_loss

    @property
    def why_lost(self) -> str:
        """Why the lock is lost; empty if it is not lost."""
        loss = self.loss
        return "" if loss is None else loss.text

    @property
    def full_key(self) -> bytes:
        """The lock's key on the server, which includes the client's namespace."""
        return self._namespace + self.key

    @property
    def key_text(self) -> str:
        """The lock's key, for messages."""
        return self.key.decode("utf-8", "backslashreplace")

    @property
    def must_report_loss(self) -> bool:
        """Whether the lock is lost, so that its release or the end of its block raises LockLost."""
        return self.is_lost and self._phase is not _Phase.GIVEN_AWAY

    @property
    def is_known_lost(self) -> bool:
        """Whether the lock is lost, or the cluster has rejected a write because of its guard.

        A removal by the lock's own client counts only if it may have stopped the work, and was not just its last step.
        """
        return self.must_report_loss or self._hold.was_refused or (self.is_lost and self.lost.was_seen)

    @property
    def guards_block(self) -> bool:
        """Whether the writes of the lock's block still depend on it. Only a release without a loss ends that."""
        return (
            self._phase is not _Phase.RELEASED
            or self._found_loss is not None
            or self._hold.was_refused
            or self.block_writes.is_paused
        )

    def note_refusal(self) -> None:
        """Record that the cluster has rejected a write because of this lock's guard."""
        self._hold.was_refused = True

    @property
    def was_lost_at_release(self) -> bool:
        """Whether `release` has found the lock already lost, and `BaseLock` has not yet raised that loss."""
        return self._phase is _Phase.LOST_AT_RELEASE

    @property
    def was_loss_raised(self) -> bool:
        """Whether a call has already raised an error for the loss of this lock; see `note_loss_raised`."""
        return self._phase is _Phase.LOSS_RAISED

    def note_loss_raised(self) -> None:
        """Record that a call raises an error for this lost lock, so that the end of the block raises no other."""
        self._phase = _Phase.LOSS_RAISED

    def not_held_error(self) -> LockLost:
        """Return an exception that explains why the lock is not held."""
        reason = self.why_lost or (KEY_GONE_REASON if self._hold.was_refused else "not acquired")
        error = self._lost_error_class(f"{self.key_text} is not held: {reason}", code="LOCK_LOST")
        error.key = self.key
        return error

    def check(self) -> None:
        """Raise LockLost unless the lock is certainly held. Does not block."""
        if not self.is_held:
            # The program still needs the lock that its own client has removed, so its block must not end normally.
            if self._phase is _Phase.GIVEN_AWAY:
                self._phase = _Phase.HOLDING
            raise self.not_held_error()

    def raise_if_lost(self) -> None:
        """Raise LockLost if the lease or the key is known to be lost.

        Unlike `check`, this does not raise merely because the lock is still being acquired.
        """
        if self.loss is not None:
            raise self.not_held_error()

    def guard(self) -> Guard:
        """Return a guard. A write that lists it in `guards` succeeds only while this lock is held."""
        self.check()
        return Guard(self.full_key, self.fence)

    # --- holding ----------------------------------------------------------------------------------------------------

    def mark_held(self) -> None:
        """Mark the lock as held and start monitoring it. Raise LockLost if it is already lost."""
        self.raise_if_lost()
        key = self.full_key
        self._duty.report_as(key.decode("utf-8", "backslashreplace"))
        self._phase = _Phase.HOLDING
        self._remove_lease_callback = self.lease.on_lost(self._announce_loss)
        self._hold = Hold(key, self.lease.id, on_removed=self._on_given_away)
        self._holds.add(self._hold)
        loop = asyncio.get_running_loop()
        third_s = self.lease.ttl_s / 3
        self._first_third_ends_at = loop.time() + third_s
        self._stop_key_watch = loop.call_later(min(third_s, WATCH_DELAY_MAX_S), self._start_key_watch).cancel

    @property
    def _holds(self) -> Holds:
        return self.context.pool.shared(Holds)

    def _start_key_watch(self) -> None:
        tasks = self.context.pool.tasks
        self._stop_key_watch = tasks.spawn(self._watch_key, f"lock {self.lease.id:x}", restarts=True)

    async def _watch_key(self) -> None:
        """Mark the lock lost when its key is deleted."""
        revision = self.fence
        while not self.lost.is_announced:
            try:
                if not await self._wait_until_deleted(self.key, revision + 1):
                    revision = await self.verify_key_exists()
                    continue
            except LockLost:
                # `verify_key_exists` has found that the key is gone. The code below handles that like any deletion.
                pass
            except Closed:
                # Closing the client also ends the lease, and the lease's callback marks the lock lost.
                return
            except RaftkvError:
                # The watch failed, but the lease still protects the lock. Retry after a delay.
                await asyncio.sleep(min(WATCH_RETRY_MAX_S, self.lease.ttl_s / 10))
                continue
            if self._hold.removals:
                self._on_given_away()
                return
            if self._phase is _Phase.HOLDING:
                self._phase = _Phase.TAKEN_AWAY
            # `_why_key_is_gone` asks the cluster whether the lease still exists.
            reason = await self.lease._why_key_is_gone()
            # If the lease has reported a loss meanwhile, `why_lost` must return the lease's reason.
            self._found_loss = None if self.lease.lost.is_set() else Loss(LossCause.KEY_GONE, reason)
            self._announce_loss()

    def _on_given_away(self) -> None:
        """Mark the lock lost, because its own client has deleted its key or revoked its lease.

        A program may do that as its last step under the lock. So its block gets a grace period to end without an error.
        """
        if self._phase is not _Phase.HOLDING or self.lease.state is LeaseState.LOST or self.lost.is_announced:
            return
        self._phase = _Phase.GIVEN_AWAY
        self._found_loss = OWN_DOING
        loop = asyncio.get_running_loop()
        grace_s = min(self.lease.ttl_s / 3, WATCH_DELAY_MAX_S)
        loop.call_at(max(self._first_third_ends_at, loop.time() + grace_s), self._end_grace)
        self._announce_loss()

    def _end_grace(self) -> None:
        if self._phase is _Phase.GIVEN_AWAY:
            self._phase = _Phase.HOLDING
        self._interrupt_block()

    def mark_lost(self, reason: str) -> None:
        """Mark the lock lost because its key is gone, and call the callbacks that were passed to `when_lost`."""
        if self._found_loss is None and not (self.lost.is_announced or self.lease.lost.is_set()):
            self._found_loss = Loss(LossCause.KEY_GONE, reason)
        self._announce_loss()

    def _announce_loss(self) -> None:
        """Set `lost`, stop watching the key, and call the `when_lost` callbacks, unless `lost` is already set."""
        if self.lost.is_announced:
            return
        self.lost.set()
        self._stop_key_watch()
        self._holds.remove(self._hold)
        if self._phase is not _Phase.GIVEN_AWAY:
            self._interrupt_block()
        # A write inside the block may have found the loss. A task that a callback starts is no part of that block.
        with outside_blocks():
            self._lost_callbacks.fire()
        if self._found_loss is not None:
            # Revoke the lease in the background, because it is useless without the key.
            self.lease.abandon()

    def when_lost(self, callback: Callable[[], None]) -> None:
        """Call `callback` in the event loop when the lock is lost; immediately if it is lost already."""
        if self.lost.is_announced:
            callbacks.call_and_log_errors(callback)
        else:
            self._lost_callbacks.add(callback)

    def interrupt_with(self, callback: Callable[[], None]) -> None:
        """Call `callback` when the lock's block must stop because of a loss; immediately if it must already."""
        if self.lost.is_announced:
            callback()
        else:
            self._interrupt_block = callback

    async def release(self, timeout: TimeoutArg = DEFAULT) -> None:
        """Release the lock by revoking its lease. That deletes our key, but never the key of a later holder.

        Raises LockLost, and leaves the state LOST, if it turns out that somebody had taken the lock away.
        """
        try:
            try:
                timeout = await self.settle_block_writes(timeout)
            except BaseException:
                self.abandon()
                raise
            await self._release(timeout)
        finally:
            self.block_writes.resume()

    async def settle_block_writes(self, timeout: TimeoutArg) -> TimeoutArg:
        """Hold back the block's new writes, and wait for those in flight. Return the rest of `timeout`.

        The caller must call `block_writes.resume`, even if this method fails.
        """
        if not self.block_writes.is_expected:
            return timeout
        grace = self.context.pool.grace
        # The grace period of `close` must not end between the last write and the release.
        grace.begin_follow_up(call := object())
        try:
            await self.block_writes.pause()
            return await self._wait_for_block_writes(timeout)
        finally:
            grace.end(call)

    async def _wait_for_block_writes(self, timeout: TimeoutArg) -> TimeoutArg:
        """Wait for the block's writes in flight, and return the rest of `timeout`. Do not yield if there are none."""
        if self.block_writes.is_idle:
            return timeout
        budget = TimeoutBudget(timeout_from(timeout, self.context.timeout))
        try:
            async with asyncio.timeout(budget.total_s):
                await self.block_writes.wait_until_idle()
        except TimeoutError:
            text = f"a write in the block of {self.key_text} got no answer within {budget.total_s:g} s"
            raise DeadlineExceeded(text, code="NO_ANSWER") from None
        return budget.remaining()

    async def _release(self, timeout: TimeoutArg) -> None:
        if self._phase is _Phase.TAKEN_AWAY:
            self._phase = _Phase.LOST_AT_RELEASE
            self.mark_lost(KEY_GONE_REASON)
            raise self.not_held_error()
        if self._phase is _Phase.ACQUIRING:
            # The lock has not been acquired yet, so there is nothing for `_give_up` to release. Revoking the lease
            # makes the waiting `acquire` fail.
            self._stop_holding()
            await self.lease.revoke(timeout=timeout)
            return
        was_held = self.is_held
        # Keep a loss that has come during the wait for the block's writes, so that the block's tasks stay guarded.
        self._found_loss = self.loss
        self._stop_holding()
        await self._give_up(timeout)
        # If the lease was already gone before its deadline, somebody else has revoked it. If it was found gone only
        # after its deadline, it may simply have expired during the release.
        if was_held and self._duty.found_gone_at < self.lease.deadline and not self._hold.removals:
            self._found_loss = Loss(LossCause.LEASE_GONE, REVOKED_REASON)
            self._phase = _Phase.LOST_AT_RELEASE
            self.lost.set()
            raise self.not_held_error()

    async def _give_up(self, timeout: TimeoutArg) -> None:
        await self.lease.revoke(timeout=timeout)

    async def release_after_body(self, error: BaseException | None) -> None:
        """Release the lock after the body of an `async with` has ended. `error` is what the body raised, if anything.

        A failed release is only logged, because the client finishes it in the background.
        """
        if isinstance(error, (asyncio.CancelledError, GeneratorExit)):
            await self.abandon_at_block_end()
            return
        # Wait for the release even after KeyboardInterrupt or SystemExit. The event loop may be about to stop, so a
        # background release might never run.
        total_s = self.context.timeout.total
        limit_s = min(total_s or self.lease.ttl_s, cleanup_limit_s())
        try:
            await self.release(DEFAULT if limit_s == total_s else limit_s)
        except LockLost:
            # The caller learns of the loss from `was_lost_at_release`.
            pass
        except RaftkvError as failure:
            log_unconfirmed_release(self.key_text, failure)

    def abandon(self) -> None:
        """Release the lock in the background. A lost lock keeps the state LOST."""
        if self.state is LockState.LOST:
            self.lease.abandon()
        else:
            self._stop_holding()
            self._after_block_writes(self.lease.abandon)

    def _after_block_writes(self, begin_release: Callable[[], None]) -> None:
        """Call `begin_release` as soon as no write of the block is in flight. The lease is renewed until then."""
        if self.block_writes.is_idle:
            begin_release()
        else:
            self.context.pool.shared(DelayedReleases).add(self.full_key, self.block_writes, begin_release)

    def begin_block(self) -> None:
        """Record that the end of an `async with` block will release the lock.

        Until then, the client keeps renewing and monitoring the lease even if the program has cancelled all tasks.
        """
        self._duty.is_in_block = True

    def hold_outside_block(self) -> None:
        """Undo `begin_block`, because no `async with` block is going to release the lock. The lock stays held."""
        self._duty.is_in_block = False

    async def abandon_at_block_end(self) -> None:
        """Release the lock in the background, like `abandon`.

        If the program has cancelled all tasks, also wait for the release, because the event loop may be about to end.
        """
        self.abandon()
        await self.context.pool.shutdown.settle()

    def let_run_out(self) -> None:
        """Stop holding the lock without releasing it, leaving its lease to expire."""
        self._stop_holding()
        self.lease.let_run_out()

    def _stop_holding(self) -> None:
        # Before the lease's grant has been sent, `Lease.abandon` and `Lease.revoke` do nothing. Mark the lease lost
        # here, because the acquisition would otherwise continue and succeed.
        if self._phase is _Phase.ACQUIRING and self._duty.state is DutyState.NONE:
            self.lease._end("it was revoked")
        if self._phase is _Phase.TAKEN_AWAY:
            self._found_loss = KEY_GONE
        self._phase = _Phase.RELEASED
        self._interrupt_block = self._hold.on_removed = _do_nothing
        self._holds.remove(self._hold)
        self._lost_callbacks.clear()
        self._remove_lease_callback()
        self._stop_key_watch()


def _do_nothing() -> None:
    return
