"""`Queue`: a distributed FIFO queue. Each item goes to one consumer.

An item id is `<priority>/<revision before the put><random suffix>`. The priority is always 0, except in the subclass
`PriorityQueue`. The queue uses these keys:

    <name>/.queue/all/item/<item id>        an item
    <name>/.queue/all/claim/<item id>       its claim, bound to a lease; an item without a claim is *free*
    <name>/.queue/line/<lease id in hex>    a consumer that is waiting in line
    <name>/.queue/spare                     room for a claim under a quota; see `keep_room`
    <name>/.queue/dlq/...                   the dead letters, with keys like those under `all/`

Each claim also rewrites the item, so the item's version counts its deliveries. An item is delayed by a claim whose
lease nobody renews.

Each `put` first reads the cluster's revision linearizably, and includes that revision in the item's key. If put A
completes before put B starts, A's item therefore sorts first among equal priorities. A shared counter would give the
same order, but all producers would contend for it.

`queue_line` describes how consumers wait for an item.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import logging
import secrets
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Final, Self, TypeVar

from raftkv.client import (
    DEFAULT,
    AsyncClient,
    Branches,
    Closed,
    DeadlineExceeded,
    Delete,
    Duration,
    Event,
    Get,
    InvalidRequest,
    Key,
    KeyValue,
    LockLost,
    Op,
    OutcomeUnknown,
    Put,
    RaftkvError,
    RangeResult,
    Text,
    TimeoutArg,
    Unavailable,
)
from raftkv.client.for_recipes import (
    Decoder,
    LeaseScope,
    Role,
    SharedLease,
    cancel_on_caller_deadline,
    check_seconds,
    is_closing,
    keep_while_blocked,
    must_use,
    no_deadline,
    notice_shutdown,
    one_call,
    requests_as,
)
from raftkv.common.prefixes import prefix_end
from raftkv.common.shield import shield
from raftkv.recipes.coordination.queue_line import RELEASE_TIMEOUT_S, ItemWait, request_limit_s
from raftkv.recipes.coordination.recipe_lock import RecipeAcquisition, RecipeLock
from raftkv.recipes.support.failures import TroubleLog
from raftkv.recipes.support.names import WRITE_ATTEMPTS_MAX, Named, check_count, recipe_key_prefix
from raftkv.recipes.support.shared_leases import RetentionLeases, in_background
from raftkv.recipes.support.sync_async_checks import check_client
from raftkv.recipes.support.timed_wait import TimedWait, raise_after
from raftkv.recipes.support.transactions import keep_room, write_timeout
from raftkv.recipes.support.waiting import Deadline

T = TypeVar("T")
LOG: Final = logging.getLogger("raftkv")
PUT_BACK_PAUSE_S: Final = 0.5
# The longest time that `client.close` waits for an interrupted `get` to put its item back.
PUT_BACK_WAIT_S: Final = 5.0
# The initial page size in the search for an unclaimed item.
INITIAL_PAGE_SIZE: Final = 32
# The size of the value of the spare key, which reserves space in a quota for a claim. This size is enough for a claim
# whose `owner` has 200 bytes.
SPARE_BYTES: Final = 256
DELAY_SLACK: Final = 0.02
# `Claim.done` also updates the key that reserves quota for a claim, unless the caller passes more than this many
# operations. The transaction might then exceed the limit on operations.
OPS_WITH_SPARE_MAX: Final = 100
DELIVERIES_MAX: Final = 1_000_000


@dataclass(frozen=True, slots=True)
class Item:
    """An item of a queue."""

    id: bytes
    """Items with smaller ids are handed out first."""
    value: bytes

    @property
    def text(self) -> str:
        """The value as text. Raises UnicodeDecodeError if it is not UTF-8."""
        return self.value.decode()

    def decode(self, codec: Decoder[T]) -> T:
        """Decode the item's value with `codec` and return the result, as in `item.decode(Json(Order))`."""
        return codec.loads(self.value)


class Queue(Named):
    """A first-in, first-out work queue that gives each item to one consumer. A consumer chooses its guarantee:

    - At least once: `take` claims an item, and removes it only if the `async with` body succeeds. If the body raises or
      the process dies, the item is delivered again.
    - Exactly once, for results that are stored in the cluster: `job.done(...)` writes the results and removes the
      claimed item in one transaction.
    - At most once: `get` removes an item immediately.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.Queue`.

    ```python
    queue = Queue(client, "mails", retry_delay=30, max_deliveries=5)
    await queue.put("ada@example.org")
    async with queue.take(timeout=10) as job:
        print("sending to", job.item.text)
    assert await queue.size() == 0
    ```

    Args:
        client: a client of a raftkv or etcd cluster.
        name: processes that use the same name share the queue.
        retry_delay: after a consumer has failed or released its claim, the item waits this many seconds while later
            items are handed out. During that time, the cluster still accepts writes that are guarded by the failed
            claim. Ctrl-C and `sys.exit` free the item at once, and a dead consumer's item is free after the claim's
            `ttl`.
        max_deliveries: an item that was taken this many times without success moves to `dead_letters`. A delivery that
            ends in a crash or a cancellation counts too. None means no limit.

    If the queue's prefix has a quota, the queue reserves one key and 300 bytes of the quota for a claim. When the quota
    is full, consumers take turns to use this reserve, so an item that waits for its `retry_delay` blocks the other
    items. Each idle consumer also uses one key of the quota. The reserve is lost if a consumer dies while the prefix is
    over its quota, or if other writers fill the quota. Consumers then log a warning and wait. To unblock them, raise
    the quota, or remove items with `get`.
    """

    # The queue's keys start with `<name>/.queue/`.
    _key_kind = "queue"

    def __init__(
        self, client: AsyncClient, name: Text, *, retry_delay: Duration = 0.0, max_deliveries: int | None = None
    ) -> None:
        check_client(client, AsyncClient)
        self._client = client
        self._name = name
        self._retry_delay_s = check_seconds("retry_delay", retry_delay, allow_zero=True)
        self._max_deliveries = max_deliveries
        if max_deliveries is not None:
            check_count("max_deliveries", max_deliveries, DELIVERIES_MAX)
        self._key_prefix = recipe_key_prefix(name, kind=self._key_kind)
        self._spare_key = self._key_prefix + b"spare"
        self._use_keys(b"all/", b"line")

    @cached_property
    def _trouble(self) -> TroubleLog:
        return TroubleLog(f"raftkv queue {self._name!r}", "takes no items for now")

    def _use_keys(self, part: bytes, line: bytes) -> None:
        # This prefix covers both items and claims, so that one watch sees both.
        self._watch_prefix = self._key_prefix + part
        self._items_prefix = self._watch_prefix + b"item/"
        self._claims_prefix = self._watch_prefix + b"claim/"
        self._line_lock_name = self._key_prefix + line

    @property
    def dead_letters(self) -> Self:
        """The queue of the items that have reached `max_deliveries`. They keep their ids, and stay until taken."""
        queue = copy.copy(self)
        queue._max_deliveries = None
        # "dlq/" has the same length as "all/", so that moving an item to the dead letters needs no additional quota.
        queue._use_keys(b"dlq/", b"dlq-line")
        return queue

    async def put(self, value: Text, *, delay: Duration = 0.0, timeout: TimeoutArg = DEFAULT) -> bytes:
        """Add an item. Return its id.

        Args:
            delay: hand out the item only after this many seconds, or up to 4% later. A delay is timed by a lease, which
                has a minimum TTL and expires about half a second late, so the shortest delay is about 2.5 seconds.

        Raises:
            OutcomeUnknown: the item may have been added. A retry could duplicate it.
            Unavailable, InvalidRequest: the item was not added.
        """
        return await self._put(b"0", value, delay, timeout)

    async def _put(self, priority: bytes, value: Text, delay: Duration, timeout: TimeoutArg) -> bytes:
        delay_s = check_seconds("delay", delay, allow_zero=True)
        with one_call(self._client):
            read_result = await self._client.range(
                self._items_prefix, count_only=True, serializable=False, timeout=timeout
            )
            id = b"%s/%016x%s" % (priority, read_result.revision, secrets.token_hex(8).encode())
            ops = (Put(self._items_prefix + id, value), keep_room(self._spare_key, SPARE_BYTES))

            async def write(lease: SharedLease) -> None:
                delaying = (Put(self._claims_prefix + id, lease=lease.id),) if lease.id else ()
                await self._client.commit(Branches(then=(*ops, *delaying)), guards=(), timeout=timeout)

            await RetentionLeases(self._client, delay_s or None, DELAY_SLACK).write(write)
        return id

    async def size(self, *, timeout: TimeoutArg = DEFAULT) -> int:
        """Return how many items there are, including those that are claimed or delayed."""
        read_result = await self._client.range(
            self._items_prefix, prefix=True, count_only=True, serializable=False, timeout=timeout
        )
        return read_result.count

    @cancel_on_caller_deadline
    async def get(self, *, timeout: Duration | None = None) -> Item:
        """Remove the first item and return it.

        If this call is interrupted after it removed an item, the item is put back in its old position. The item is lost
        if the client ends before the item is back. It may also be lost if the cluster's response does not arrive.
        `take` never loses items.

        Args:
            timeout: seconds to wait for an item. None waits forever, and 0 only takes an item that is free now. The
                call may take a second longer, and always waits for the answer to a removal that it has sent.

        Raises:
            DeadlineExceeded: no item became available in time (code QUEUE_EMPTY). Nothing was removed.
            OutcomeUnknown: an item may have been removed and lost.
            Unavailable: the cluster was unreachable. Nothing was removed.
        """
        if timeout is not None:
            timeout = check_seconds("timeout", timeout, allow_zero=True)

        removal: asyncio.Task[Item | None] | None = None

        async def remove(item: KeyValue) -> Item | None:
            # After the delete, the response holds the only copy of the item. Shield the request, so that the response
            # arrives and the item can be put back even if `get` is cancelled.
            nonlocal removal
            removal = asyncio.create_task(self._remove_if_free(item), name="raftkv queue get")
            return await shield(removal)

        try:
            return await self._obtain(remove, Deadline(timeout))
        except asyncio.CancelledError:
            if removal is not None:
                self._put_back(removal)
            raise

    async def _remove_if_free(self, item: KeyValue) -> Item | None:
        """Remove and return an item. Return None if another consumer has claimed or removed it."""
        exists = Key(item.key).create_revision == item.create_revision
        is_free = Key(self._claim_of(item.key)).create_revision == 0
        ops = (Get(item.key), Delete(item.key), Delete(self._spare_key))
        result = await self._client.commit(Branches(when=(exists, is_free), then=ops), guards=())
        if not result.succeeded:
            return None
        read_result = result.results[0]
        assert isinstance(read_result, RangeResult), "a Get must return a RangeResult"
        return self._item(read_result.items[0])

    def _put_back(self, removal: Item | asyncio.Task[Item | None]) -> None:
        """Undo an interrupted `get` in the background. `removal` is the removed item or the task that removes it."""

        async def restore() -> None:
            try:
                item = removal if isinstance(removal, Item) else await removal
                while item is not None:
                    # Do not retry after an unknown outcome: a second put could deliver the item twice.
                    with contextlib.suppress(Unavailable):
                        await self._client.put(self._items_prefix + item.id, item.value, guards=())
                        return
                    await asyncio.sleep(PUT_BACK_PAUSE_S)
            except RaftkvError as error:
                LOG.warning("raftkv queue %r: an interrupted get() may have lost an item: %s", self._name, error)

        self._client.delay_close(in_background(restore()), PUT_BACK_WAIT_S)

    def take(self, *, ttl: Duration = 10.0, owner: Text = b"", timeout: Duration | None = None) -> Claim:
        """Claim the first free item. Use the result in `async with`, or call its `acquire` and then its `done`.

        Args:
            ttl: seconds after which the item of an unresponsive consumer becomes available again.
            owner: stored as the value of the claim's key, to show who has the item.
            timeout: seconds to wait for an item before LockTimeout is raised; None waits forever. A last look for an
                item may take a second longer. If the claim's lease ends during the wait, the claim gets a new one.
        """
        return must_use(Claim(self._client, self, self._name, ttl, owner, timeout))

    def _item(self, found: KeyValue) -> Item:
        """Return the item that is stored in this key."""
        return Item(found.key.removeprefix(self._items_prefix), found.value)

    async def _has_claims(self) -> bool:
        found = await self._client.range(self._claims_prefix, prefix=True, keys_only=True, limit=1, serializable=False)
        return bool(found.items)

    def _claim_of(self, key: bytes) -> bytes:
        """Return the key of the claim on an item."""
        return self._claims_prefix + key.removeprefix(self._items_prefix)

    async def _obtain(
        self,
        attempt: Callable[[KeyValue], Awaitable[T | None]],
        deadline: Deadline,
    ) -> T:
        """Wait for a free item as `get` does, call `attempt` with it, and return the result of `attempt`.

        Args:
            attempt: tries to take the item. If it returns None, another consumer was faster, and the wait continues.
            deadline: the timeout of the wait.
        """
        subject = f"an item from queue {self._name!r}"
        text = f"timed out waiting for {subject}"
        wait = TimedWait(self._client, deadline, subject=subject, text=text, code="QUEUE_EMPTY")

        def look() -> Awaitable[tuple[KeyValue | None, int]]:
            limits_s = filter(None, (request_limit_s(deadline), self._client.default_timeout.total))
            return self._first_free_item(min(limits_s, default=None))

        return await ItemWait(self, wait, look, attempt).run()

    def _may_free_item(self, event: Event) -> bool:
        """Return whether there may be a free item after this event: an item was put, or a claim deleted."""
        if event.kind == "put":
            # Only the first put of an item leaves it free. Each later put is made together with a claim.
            return event.item.version == 1 and event.key.startswith(self._items_prefix)
        return event.key.startswith(self._claims_prefix)

    async def _first_free_item(self, timeout: TimeoutArg = DEFAULT) -> tuple[KeyValue | None, int]:
        """Return the first item without a claim, and the revision of the read. The item comes without its value."""
        limit = INITIAL_PAGE_SIZE
        while True:
            get_claims = Get(self._claims_prefix, prefix=True, keys_only=True)
            get_items = Get(self._items_prefix, prefix=True, keys_only=True, limit=limit)
            result = await self._client.commit(Branches(then=(get_claims, get_items)), guards=(), timeout=timeout)
            claims_result, items_result = result.results
            assert isinstance(claims_result, RangeResult), "a Get must return a RangeResult"
            assert isinstance(items_result, RangeResult), "a Get must return a RangeResult"
            claim_keys = {claim.key for claim in claims_result}
            free_item = next((item for item in items_result if self._claim_of(item.key) not in claim_keys), None)
            if free_item is not None or not items_result.more:
                return free_item, result.revision
            limit = max(limit * 2, len(claim_keys) + 1)


class _LeaseEnded(Exception):
    """The lease of a claim has ended during the wait for an item, although its consumer still wants one."""


class _ClaimAcquisition(RecipeAcquisition):
    """The lease and key of a claim. Releasing it means that the item was not processed."""

    end_claim: Callable[[_ClaimAcquisition, bool, TimeoutArg], Awaitable[None]]
    # The consumer's wait for an item, which may have begun under an earlier acquisition.
    wait: TimedWait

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
    the dead letters. `done` writes a result and removes the item in one transaction. Once the claim is lost, the
    cluster rejects the writes of its block.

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

    def __init__(
        self, client: AsyncClient, queue: Queue, name: Text, ttl_s: Duration, owner: Text, timeout: Duration | None
    ) -> None:
        super().__init__(client, name, ttl_s, owner, timeout)
        self._queue = queue
        # The claimed item, or None until an item has been claimed.
        self._item: Item | None = None
        # The key that holds `_item`. The claim has a key of its own.
        self._item_key = b""
        self._deliveries = 0
        # The key of the item that followed ours in the queue when we claimed it, or empty if there was none.
        self._next_item_key = b""

    @property
    def item(self) -> Item:
        """The item that was taken. Raises LockLost if there is none."""
        # This call raises LockLost if the claim was not acquired.
        self._current_acquisition()
        assert self._item is not None, "a held claim must have an item"
        return self._item

    @property
    def value(self) -> bytes:
        """The item's value."""
        return self.item.value

    @property
    def deliveries(self) -> int:
        """The number of times that the item has been taken, including this time."""
        self._current_acquisition()
        return self._deliveries

    def _unacquired_copy(self) -> Self:
        raise TypeError("a claim cannot decorate a function, which would not get the item")

    def _new_acquisition(self) -> RecipeAcquisition:
        acquisition = _ClaimAcquisition(self._client, self._ttl_s, self._owner)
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
        assert isinstance(acquisition, _ClaimAcquisition), "`_new_acquisition` has created it"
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
        assert isinstance(acquisition, _ClaimAcquisition), "`_new_acquisition` has created it"
        wait = acquisition.wait

        def look() -> Awaitable[tuple[KeyValue | None, int]]:
            return _answer_in_time(wait, self._queue._first_free_item())

        async def claim(item: KeyValue) -> RecipeAcquisition | None:
            return acquisition if await _answer_in_time(wait, self._claim(acquisition, item)) else None

        await ItemWait(self._queue, wait, look, claim, self._ttl_s).run()

    async def _claim(self, acquisition: RecipeAcquisition, item: KeyValue) -> bool:
        acquisition.raise_if_lost()
        queue = self._queue
        acquisition.key = queue._claim_of(item.key)
        # Every claim rewrites the item. Comparing its mod revision therefore keeps a delayed duplicate of our request
        # from succeeding after another consumer's claim has ended.
        exists = Key(item.key).mod_revision == item.mod_revision
        is_free = Key(acquisition.key).create_revision == 0
        if self._is_last_delivery(item.version - 1):
            # The item has reached `max_deliveries` but is still queued, because its last consumer died, was cancelled
            # or lost its claim.
            if (stored := await self._client.get(item.key, serializable=False)) is not None:
                await acquisition.commit(Branches(when=(exists, is_free), then=self._move_to_dead_letters(stored)))
            return False
        get_next = Get(item.key + b"\0", prefix_end(queue._items_prefix), limit=1, keys_only=True)
        reads = (get_next, Get(acquisition.key), Get(item.key))
        writes = (
            Put(acquisition.key, acquisition.value, lease=acquisition.lease.id),
            Put(item.key, ignore_value=True, ignore_lease=True),
            Delete(queue._spare_key),
        )
        result = await acquisition.commit(Branches(when=(exists, is_free), then=(*writes, *reads), otherwise=reads))
        next_result, claim, item_result = result.results[-3:]
        assert isinstance(next_result, RangeResult), "a Get must return a RangeResult"
        assert isinstance(claim, RangeResult), "a Get must return a RangeResult"
        assert isinstance(item_result, RangeResult), "a Get must return a RangeResult"
        # Check the claim's lease instead of `result.succeeded`. If the response to a successful commit is lost, the
        # commit is retried. The retry then finds our own claim, and reports failure.
        if not claim.items or claim.items[0].lease != acquisition.lease.id or not item_result.items:
            return False
        keep_while_blocked(self._client, acquisition.lease)
        # Store the create revision of the claim's key in `acquisition.fence`.
        acquisition.record_fencing_token(claim)
        self._item = self._queue._item(item_result.items[0])
        self._item_key, self._deliveries = item.key, item_result.items[0].version - 1
        self._next_item_key = next_result.items[0].key if next_result else b""
        return True

    def _is_last_delivery(self, deliveries: int) -> bool:
        return self._queue._max_deliveries is not None and deliveries >= self._queue._max_deliveries

    def _move_to_dead_letters(self, stored: KeyValue | Item) -> tuple[Op, ...]:
        queue = self._queue
        item = stored if isinstance(stored, Item) else queue._item(stored)
        LOG.warning("raftkv queue %r: item %r has failed too often, and becomes a dead letter", self._name, item.id)
        return Delete(queue._items_prefix + item.id), Put(queue.dead_letters._items_prefix + item.id, item.value)

    def _room_of(self, acquisition: RecipeAcquisition) -> Branches:
        """Return the operation that puts a spare key of the same size as the claim that is being deleted.

        The spare key reserves space for the next claim; see `keep_room`. If the queue is over its quota, the deleted
        claim's space is all that the spare key can use.
        """
        spare_key = self._queue._spare_key
        return keep_room(spare_key, len(acquisition.key) + len(acquisition.value) - len(spare_key))

    async def _end_claim(self, acquisition: RecipeAcquisition, has_failed: bool, timeout: TimeoutArg) -> None:
        """End the claim on an item that stays unprocessed, because the work has failed or was cancelled."""
        assert self._item is not None, "a held claim must have an item"
        is_last = has_failed and self._is_last_delivery(self._deliveries)
        moves = self._move_to_dead_letters(self._item) if is_last else ()

        async def write(lease: SharedLease) -> None:
            claim_is_ours = Key(acquisition.key).create_revision == acquisition.fence
            ops: tuple[Op, ...] = (Delete(acquisition.key), self._room_of(acquisition), *moves)
            ops = (Put(acquisition.key, lease=lease.id),) if lease.id else ops
            await self._client.commit(Branches(when=(claim_is_ours,), then=ops), guards=(), timeout=timeout)

        delay_s = None if is_last or not has_failed else self._queue._retry_delay_s or None
        await RetentionLeases(self._client, delay_s, DELAY_SLACK).write(write)

    async def done(self, *ops: Op) -> None:
        """Remove the item and execute `ops` in one transaction: `await job.done(Put("result", ...))`.

        Raises:
            LockLost: the claim was lost. Nothing was done, and another consumer may take the item.
            OutcomeUnknown: the transaction may or may not have committed. This happens only if the cluster does not
                respond for a long time.
            Unavailable: nothing was done.
        """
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

    async def _remove(self, acquisition: RecipeAcquisition, ops: tuple[Op, ...]) -> None:
        claim_is_ours = Key(acquisition.key).create_revision == acquisition.fence
        # The spare key reserves quota for the next claim. Delete it unless another item follows, so that an empty queue
        # leaves no keys behind.
        spare: Op = Delete(self._queue._spare_key)
        if self._next_item_key:
            has_next = Key(self._next_item_key).version > 0
            spare = Branches(when=(has_next,), then=(self._room_of(acquisition),), otherwise=(spare,))
        ops = (*ops, spare) if len(ops) <= OPS_WITH_SPARE_MAX else ops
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


async def _answer_in_time(wait: TimedWait, request: Awaitable[T]) -> T:
    """Await a request of a waiting claim, and raise the error of `wait` if it takes longer than `request_limit_s`."""
    async with raise_after(request_limit_s(wait.deadline), wait.error):
        with wait.contact.request():
            return await request
