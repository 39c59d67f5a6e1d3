"""`Claim`: how a consumer of a `Queue` takes an item, and finishes it or gives it up. `queue_keys` has the keys."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

from raftkv.client import (
    DEFAULT,
    AsyncClient,
    Branches,
    Closed,
    Compacted,
    Comparison,
    DeadlineExceeded,
    Delete,
    Duration,
    Get,
    InvalidRequest,
    Key,
    KeyValue,
    LockLost,
    Op,
    OutcomeUnknown,
    Put,
    PutResult,
    QuotaExceeded,
    RaftkvError,
    Text,
    TimeoutArg,
    TxnResult,
    Unavailable,
)
from raftkv.client.for_recipes import (
    LeaseScope,
    Role,
    SharedLease,
    is_closing,
    keep_while_blocked,
    no_deadline,
    notice_shutdown,
    requests_as,
    without_quota_wait,
)
from raftkv.common.prefixes import prefix_end
from raftkv.recipes.coordination.job_records import error_text
from raftkv.recipes.coordination.queue_bid import Bid
from raftkv.recipes.coordination.queue_front import Front, Look
from raftkv.recipes.coordination.queue_items import Failure, Item, QueueEmpty, is_refusal
from raftkv.recipes.coordination.queue_line import RELEASE_TIMEOUT_S, ItemWait, request_limit_s
from raftkv.recipes.coordination.queue_records import (
    RELEASED,
    UNREPORTED,
    commit_with_extras,
    decode_failure,
    encode_failure,
    find_room,
    new_failure,
)
from raftkv.recipes.coordination.recipe_lock import RecipeAcquisition, RecipeLock
from raftkv.recipes.support.names import WRITE_ATTEMPTS_MAX, quoted
from raftkv.recipes.support.shared_leases import RetentionLeases, in_background
from raftkv.recipes.support.timed_wait import TimedWait, raise_after
from raftkv.recipes.support.transactions import Repeater, items_from_gets, keep_room, ranges_of, write_timeout

if TYPE_CHECKING:
    from raftkv.recipes.coordination.queue import Queue

T = TypeVar("T")
LOG: Final = logging.getLogger("raftkv")
DELAY_SLACK: Final = 0.02


class _LeaseEnded(Exception):
    """The lease of a claim has ended during the wait for an item, although its consumer still wants one."""


class ClaimAcquisition(RecipeAcquisition):
    """The lease and key of a claim. Releasing it means that the item was not processed."""

    end_claim: Callable[[ClaimAcquisition, bool, TimeoutArg], Awaitable[None]]
    # The consumer's wait for an item, which may have begun under an earlier acquisition.
    wait: TimedWait
    # The exception with which the claim's block has ended.
    error: BaseException | None = None

    async def _give_up(self, timeout: TimeoutArg) -> None:
        await self._end(has_failed=True, timeout=timeout)

    async def release_after_body(self, error: BaseException | None) -> None:
        is_shutdown = isinstance(error, asyncio.CancelledError) and notice_shutdown(self._client)
        # A shutdown, Ctrl-C or `sys.exit` is not the item's fault, so free the item at once and do not treat it as
        # failed.
        if is_shutdown or isinstance(error, (KeyboardInterrupt, SystemExit)):
            self._stop_holding()
            with contextlib.suppress(RaftkvError):
                await self._end(has_failed=False, timeout=RELEASE_TIMEOUT_S)
            return None
        if not isinstance(error, asyncio.CancelledError):
            self.error = error
            return await super().release_after_body(error)
        self._stop_holding()
        return self._after_block_writes(
            lambda: self._client.delay_close(in_background(self._end(False, RELEASE_TIMEOUT_S)), RELEASE_TIMEOUT_S)
        )

    async def _end(self, has_failed: bool, timeout: TimeoutArg) -> None:
        try:
            timeout = await self._wait_for_block_writes(timeout)
            # Ignore a failure to end the claim, because revoking the lease below frees the item too.
            with no_deadline(), requests_as(Role.FOLLOW_UP), contextlib.suppress(RaftkvError):
                await self.end_claim(self, has_failed, timeout)
        except BaseException:
            self._after_block_writes(self.lease.abandon)
            raise
        await self.lease.revoke(timeout=timeout)


class Claim(RecipeLock):
    """A consumer's exclusive right to one item of a queue. `Queue.take` creates it.

    A claim is acquired, released and lost like a lock. If the `async with` body ends without an error, the item is
    removed. After an error, or if the claim is lost, the item is free again, unless the queue delays it or moves it to
    the dead letters, as it does at once after `ItemRefused`. `done` writes a result and removes the item in one
    transaction. Once the claim is lost, the cluster rejects the writes of its block.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.BlockingClaim`.

    ```python
    queue = Queue(client, "images")
    await queue.put("17.png")
    async with queue.take(timeout=10) as job:
        await job.done(raftkv.Put(f"resized/{job.item.text}", "yes"))
    ```
    """

    _noun_in_errors = "queue"
    _busy_in_errors = "is empty: no item is available"
    _timed_out_in_errors = "was empty: no item became available"
    _timeout_class = QueueEmpty
    _retry_delay_s: float | None = None
    # Whether the end of this claim has moved its item to the dead letters, and has logged that.
    _has_given_up = False

    def __init__(
        self, client: AsyncClient, queue: Queue, name: Text, ttl_s: Duration, owner: Text, timeout: Duration | None
    ) -> None:
        super().__init__(client, name, ttl_s, owner, timeout)
        self._queue = queue
        self._retry_delay_s = queue._retry_delay_s
        # The claimed item, or None until an item has been claimed.
        self._item: Item | None = None
        # The key that holds `_item`. The claim has a key of its own.
        self._item_key = b""
        self._deliveries = 0
        # The key of an item that followed ours in the queue when we claimed it, or empty if there was none.
        self._next_item_key = b""

    @property
    def item(self) -> Item:
        """The item that was taken. Raises LockLost if there is none."""
        # This call raises LockLost if the claim was not acquired.
        self._current_acquisition()
        assert self._item is not None, "a held claim must have an item"
        return self._item

    @property
    def value(self) -> Any:
        """The item's value: the stored bytes or, if the queue has a `codec`, the decoded value."""
        return self.item.value

    @property
    def deliveries(self) -> int:
        """The number of times that the item has been taken, including this time."""
        self._current_acquisition()
        return self._deliveries

    def _unacquired_copy(self) -> Self:
        raise TypeError("a claim cannot decorate a function, which would not get the item")

    def _new_acquisition(self) -> RecipeAcquisition:
        acquisition = ClaimAcquisition(self._client, self._ttl_s, self._owner_or_process())
        acquisition.end_claim = self._end_claim
        return acquisition

    async def _acquire_within(self, timeout_s: float | None) -> None:
        """Wait for an item and claim it. A consumer that holds no item yet loses nothing with its lease."""
        wait = self._begin_wait(timeout_s)
        grant = self._grant_lease
        while True:
            with contextlib.suppress(_LeaseEnded):
                return await self._acquire(partial(self._take, wait=wait, grant=grant))
            grant = self._grant_new_lease

    async def _grant_new_lease(self, acquisition: RecipeAcquisition, wait: TimedWait) -> None:
        """Get a lease in the middle of `wait`, whose end is still reported as LockTimeout."""
        try:
            await _answer_in_time(wait, acquisition.grant_lease())
        except OutcomeUnknown as error:
            # The client revokes a lease that may have been granted, so nothing was done.
            raise Unavailable(f"{self._subject}: no new lease was granted: {error}", code=error.code) from error

    async def _take(
        self,
        acquisition: RecipeAcquisition,
        wait: TimedWait,
        grant: Callable[[RecipeAcquisition, TimedWait], Awaitable[None]],
    ) -> None:
        """Get a lease for `acquisition` with `grant`, and claim an item under it."""
        assert isinstance(acquisition, ClaimAcquisition), "`_new_acquisition` has created it"
        acquisition.wait = wait
        is_last_try = wait.deadline.passed
        try:
            with LeaseScope(acquisition):
                await grant(acquisition, wait)
                await self._wait_until_acquired(acquisition)
            acquisition.mark_held()
        except LockLost:
            if is_closing(self._client) and not acquisition.lease.id:
                raise Closed("this client is closed") from None
            is_released = self._acquisition is not acquisition
            text = f"the wait for {self._subject} has ended, because its lease is lost: {acquisition.why_lost}"
            if is_released or is_closing(self._client):
                raise LockLost(text, code="LOCK_LOST") from None
            if is_last_try:
                # The error is no LockTimeout, because it is unknown whether an item is free.
                raise DeadlineExceeded(text, code="NO_ANSWER") from None
            if wait.deadline.passed and wait.contact.is_silent:
                # The last look for an item has already gone unanswered.
                raise wait.error() from None
            raise _LeaseEnded from None

    async def _wait_until_acquired(self, acquisition: RecipeAcquisition) -> None:
        """Wait for a free item and claim it. `acquisition` holds the claim's lease and key."""
        assert isinstance(acquisition, ClaimAcquisition), "`_new_acquisition` has created it"
        wait = acquisition.wait

        def look(front: Front) -> Awaitable[Look]:
            return _answer_in_time(wait, front.look(self._client, DEFAULT))

        async def claim(bid: Bid) -> RecipeAcquisition | None:
            return acquisition if await _answer_in_time(wait, self._claim(acquisition, bid)) else None

        await ItemWait(self._queue, wait, look, claim, self._ttl_s).run()

    async def _claim(self, acquisition: ClaimAcquisition, bid: Bid) -> bool:
        """Try to claim one of the items of `bid`. Return whether the claim has succeeded."""
        acquisition.raise_if_lost()
        part = self._queue._part
        bid.end_before(self._is_used_up)
        first = bid.items[0]
        acquisition.key = part.claim_of(first)
        if self._is_used_up(first) and await self._give_up_abandoned(first, bid.is_free(first)):
            return False
        item, result = bid.settle(await self._commit_claim(acquisition, bid))
        if item is None:
            return await self._resume_own_claim(acquisition, *ranges_of(result))
        rewrite = result.results[0]
        assert isinstance(rewrite, PutResult), "a Put must return a PutResult"
        assert rewrite.previous is not None, "a claimed item must have existed"
        next_key = bid.key_after(item) or next((each.key for found in ranges_of(result) for each in found), b"")
        self._begin_holding(acquisition, rewrite.previous, result.revision, item.version, next_key)
        return True

    async def _resume_own_claim(self, acquisition: ClaimAcquisition, claims: Iterable[KeyValue]) -> bool:
        """Hold the claim among `claims` that has our lease. Return False if there is none.

        If the response to a successful commit is lost, the commit is retried, and the retry finds our own claim.
        """
        claim = next((each for each in claims if each.lease == acquisition.lease.id), None)
        if claim is None:
            return False
        part = self._queue._part
        key = part.items + claim.key.removeprefix(part.claims)
        reads = Branches(then=(Get(key), self._get_item_after(key)))
        stored, following = items_from_gets(await self._client.commit(reads, guards=()))
        if stored is None:
            return False
        next_key = b"" if following is None else following.key
        self._begin_holding(acquisition, stored, claim.create_revision, stored.version - 1, next_key)
        return True

    def _begin_holding(
        self, acquisition: ClaimAcquisition, stored: KeyValue, fence: int, deliveries: int, next_item_key: bytes
    ) -> None:
        part = self._queue._part
        keep_while_blocked(self._client, acquisition.lease)
        acquisition.key, acquisition.fence = part.claim_of(stored), fence
        self._item = self._queue._item(part.id_of(stored), stored.value)
        self._item_key, self._deliveries, self._next_item_key = stored.key, deliveries, next_item_key

    def _get_item_after(self, key: bytes) -> Get:
        return Get(key + b"\0", prefix_end(self._queue._part.items), limit=1, keys_only=True)

    def _claiming(self, acquisition: ClaimAcquisition, bid: Bid, deletions: tuple[Op, ...] = ()) -> Branches:
        """Return the transaction of `bid`, which reads the claims on its items if it takes none."""
        part, lease = self._queue._part, acquisition.lease.id

        def claim(item: KeyValue) -> tuple[Op, ...]:
            return (
                Put(item.key, prev=True, ignore_value=True, ignore_lease=True),
                Put(part.claim_of(item), acquisition.value, lease=lease),
                Delete(part.spare),
                *deletions,
                *(() if bid.key_after(item) else (self._get_item_after(item.key),)),
            )

        start, end = part.claim_of(bid.items[0]), part.claim_of(bid.items[-1]) + b"\0"
        return bid.branches(claim, Key(start, end).lease != lease, otherwise=(Get(start, end, keys_only=True),))

    async def _commit_claim(self, acquisition: ClaimAcquisition, bid: Bid) -> TxnResult:
        """Commit `bid`. Under a full quota, make room at the cost of records or of the default owner."""
        owner = acquisition.value = self._owner_or_process()
        # A late copy of a bid that is not plain could claim a second item once the first is done.
        repeater = None if bid.is_plain else Repeater(self._client, acquisition.key)
        try:
            with without_quota_wait():
                return await acquisition.commit(self._claiming(acquisition, bid), repeater)
        except QuotaExceeded:
            size = len(acquisition.key) + len(owner)
            deletions, is_spare_small = await find_room(self._client, self._queue._part, size)
            # `ItemWait` tries again, unless this is the consumer's only attempt.
            if not (deletions or is_spare_small) and acquisition.wait.deadline.may_wait:
                raise
        # Above its quota, a queue has only the room of the previous claim, whose owner may have had a shorter name.
        if is_spare_small:
            acquisition.value = self._owner
        return await acquisition.commit(self._claiming(acquisition, bid, deletions), repeater)

    def _is_used_up(self, item: KeyValue) -> bool:
        """Return whether a free item has had all its deliveries."""
        return self._is_last_delivery(item.version - 1)

    def _is_last_delivery(self, deliveries: int) -> bool:
        return self._queue._max_deliveries is not None and deliveries >= self._queue._max_deliveries

    async def _give_up_abandoned(self, item: KeyValue, when: tuple[Comparison, ...]) -> bool:
        """Move a free item to the dead letters, because its last consumer has died, was cancelled or lost its claim.

        Return False instead if somebody has edited the item since its last delivery, so that it deserves another one.
        """
        part = self._queue._part
        id = part.id_of(item)
        owner = b""
        # The claim is gone, but the history has it at the revision in which it has rewritten the item.
        with contextlib.suppress(Compacted):
            claim = await self._client.get(part.claims + id, revision=item.mod_revision, serializable=False)
            if claim is None or claim.create_revision != item.mod_revision:
                return False
            owner = claim.value
        reads = Branches(then=(Get(item.key), Get(part.errors + id)))
        stored, record = items_from_gets(await self._client.commit(reads, guards=()))
        if stored is not None:
            deliveries = item.version - 1
            failure = decode_failure(record)
            if failure is None or failure.deliveries != deliveries:
                earlier = f"; an earlier delivery has failed with {failure.error}" if failure else ""
                failure = new_failure(UNREPORTED + earlier, owner, deliveries)
            await self._move_to_dead_letters(id, stored.value, failure, when)
        return True

    async def _move_to_dead_letters(
        self,
        id: bytes,
        data: bytes,
        failure: Failure,
        when: tuple[Comparison, ...],
        claim: ClaimAcquisition | None = None,
        timeout: TimeoutArg = DEFAULT,
    ) -> bool:
        """Move an item to the dead letters and delete its `claim`. Return False instead unless `when` holds."""
        live = self._queue._part
        dead = live.dead
        move: tuple[Op, ...] = (Delete(live.items + id), Delete(live.errors + id), Put(dead.items + id, data))
        room: tuple[Op, ...] = ()
        if claim is not None:
            move, room = (*move, Delete(claim.key)), (self._room_of(claim),)
        record = (Put(dead.errors + id, encode_failure(failure)), live.keep_room())
        with_record = Branches(when, (*move, *record))
        result = await commit_with_extras(self._client, with_record, Branches(when, (*move, *room)), timeout)
        if result.succeeded:
            text = "raftkv queue %r: item %s becomes a dead letter after delivery %d: %r"
            LOG.error(text, self._name, quoted(id), failure.deliveries, failure.error)
        return result.succeeded

    def _room_of(self, acquisition: RecipeAcquisition) -> Branches:
        """Return the operation that puts a spare key of the same size as the claim that is being deleted.

        The spare key reserves space for the next claim; see `keep_room`. If the queue is over its quota, the deleted
        claim's space is all that the spare key can use.
        """
        spare_key = self._queue._part.spare
        return keep_room(spare_key, len(acquisition.key) + len(acquisition.value) - len(spare_key))

    async def _end_claim(self, acquisition: ClaimAcquisition, has_failed: bool, timeout: TimeoutArg) -> None:
        """End the claim on an item that stays unprocessed, because the work has failed or was cancelled."""
        item, part = self._item, self._queue._part
        assert item is not None, "a held claim must have an item"
        # Drop the exception, whose traceback refers to the user's frames.
        error, acquisition.error = acquisition.error, None
        failure = new_failure(RELEASED if error is None else error_text(error), acquisition.value, self._deliveries)
        when = (Key(acquisition.key).create_revision == acquisition.fence,)
        # A dead letter keeps the record of why it has died.
        is_recorded = has_failed and not part.is_dead
        if is_recorded and (is_refusal(error) or self._is_last_delivery(self._deliveries)):
            # The move must not undo an edit or a deletion of the item.
            is_unchanged = Key(self._item_key).mod_revision == acquisition.fence
            self._has_given_up = await self._move_to_dead_letters(
                item.id, item.data, failure, (*when, is_unchanged), acquisition, timeout
            )
            return

        async def write(lease: SharedLease) -> None:
            end = Put(acquisition.key, lease=lease.id) if lease.id else Delete(acquisition.key)
            plain = Branches(when, (end,) if lease.id else (end, self._room_of(acquisition)))
            if is_recorded:
                record = (Put(part.errors + item.id, encode_failure(failure)), part.keep_room())
                await commit_with_extras(self._client, Branches(when, (end, *record)), plain, timeout)
            else:
                await self._client.commit(plain, guards=(), timeout=timeout)

        delay_s = self._retry_delay_s if has_failed else None
        await RetentionLeases(self._client, delay_s or None, DELAY_SLACK).write(write)

    async def done(self, *ops: Op) -> None:
        """Remove the item and execute `ops` in one transaction: `await job.done(Put("result", ...))`.

        Raises:
            LockLost: the claim was lost. Nothing was done, and another consumer may take the item.
            OutcomeUnknown: the transaction may or may not have committed. This happens only if the cluster does not
                respond for a long time.
            Unavailable: nothing was done.
        """
        _check_ops(ops)
        acquisition = self._current_acquisition()
        await self._finish(acquisition, ops)
        self._acquisition = None

    async def _leave(self, acquisition: RecipeAcquisition) -> None:
        """Remove the item. The base class calls this after an `async with` body that raised no error."""
        await self._finish(acquisition, ops=())

    async def _finish(self, acquisition: RecipeAcquisition, ops: tuple[Op, ...]) -> None:
        # Ignore the caller's deadline and the grace period of `close`, because the item would be processed again.
        with no_deadline(), requests_as(Role.FOLLOW_UP):
            await acquisition.finish_with(partial(self._remove, acquisition, ops))

    def _cleanup(self, acquisition: RecipeAcquisition, ops: tuple[Op, ...]) -> Iterator[Op]:
        """Yield the operations that accompany the removal of the item and the caller's `ops`."""
        part = self._queue._part
        if self._deliveries > 1 or part.is_dead:
            yield Delete(part.errors + self._item_key.removeprefix(part.items))
        # An operation from `put_op` reserves the room itself, and a transaction cannot write a key twice.
        if _puts_key(ops, part.spare):
            return
        # The spare key reserves quota for the next claim. Delete it unless another item follows, so that an empty queue
        # leaves no keys behind.
        if self._next_item_key:
            has_next = Key(self._next_item_key).version > 0
            yield Branches(when=(has_next,), then=(self._room_of(acquisition),), otherwise=(Delete(part.spare),))
        else:
            yield Delete(part.spare)

    async def _remove(self, acquisition: RecipeAcquisition, ops: tuple[Op, ...]) -> None:
        try:
            await self._commit_removal(acquisition, (*ops, *self._cleanup(acquisition, ops)))
        except InvalidRequest as error:
            if error.code != "TOO_MANY_OPS":
                raise
            # The cleanup must not use up the cluster's limit on operations, which the caller may need in full.
            await self._commit_removal(acquisition, ops)

    async def _commit_removal(self, acquisition: RecipeAcquisition, ops: tuple[Op, ...]) -> None:
        claim_is_ours = Key(acquisition.key).create_revision == acquisition.fence
        branches = Branches(when=(claim_is_ours,), then=(Delete(self._item_key), Delete(acquisition.key), *ops))
        unknown_outcome: OutcomeUnknown | None = None
        for attempt in range(WRITE_ATTEMPTS_MAX):
            try:
                result = await self._client.commit(branches, guards=(), timeout=write_timeout(self._client, attempt))
            except OutcomeUnknown as error:
                unknown_outcome = error
                continue
            except (Unavailable, InvalidRequest) as error:
                if unknown_outcome is None:
                    raise
                # The outcome is still unknown, because the earlier attempt may yet be executed.
                raise unknown_outcome from error
            if result.succeeded:
                return
            if unknown_outcome is None:
                acquisition.mark_lost("its claim is gone")
                raise acquisition.not_held_error()
            break
        # An earlier attempt with an unknown outcome may have committed. While our lease is valid, no other consumer can
        # remove the item. So if the item is gone, that attempt succeeded.
        assert unknown_outcome is not None, "without an unknown outcome, the loop returns or raises"
        is_lease_valid = acquisition.lease.remaining() > 0
        if is_lease_valid and await self._client.get(self._item_key, serializable=False) is None:
            return
        raise unknown_outcome


def _check_ops(ops: tuple[object, ...]) -> None:
    for op in ops:
        if not isinstance(op, Op):
            hint = "to add an item, pass the result of `put_op`"
            raise TypeError(f"done() takes Put, Delete or Branches, not {type(op).__name__}; {hint}")


def _puts_key(ops: tuple[Op, ...], key: bytes) -> bool:
    """Return whether one of `ops` may put `key`."""
    return any(
        _puts_key((*op.then, *op.otherwise), key) if isinstance(op, Branches) else isinstance(op, Put) and op.key == key
        for op in ops
    )


async def _answer_in_time(wait: TimedWait, request: Awaitable[T]) -> T:
    """Await a request of a waiting claim, and raise the error of `wait` if it takes longer than `request_limit_s`."""
    async with raise_after(request_limit_s(wait.deadline), wait.error):
        with wait.contact.request():
            return await request
