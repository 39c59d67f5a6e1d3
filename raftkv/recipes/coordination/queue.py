"""`Queue`: a distributed FIFO queue. Each item goes to one consumer.

The modules beside this one hold its parts:

    queue_keys      the keys, and the ids that order the items
    queue_line      how consumers wait for an item
    queue_front     how the consumers of a client find free items, and choose among them
    queue_bid       the transaction that takes the first of several items
    queue_claim     how a consumer takes an item, and finishes it or gives it up
    queue_records   the records of failures
    queue_worker    the loop of `work`
    queue_listing   the counts and pages
    queue_repairs   retries and removals
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import inspect
import logging
from collections.abc import Awaitable, Callable
from functools import cached_property, partial
from typing import Any, Final, Self, get_args

from raftkv.client import (
    DEFAULT,
    AsyncClient,
    Branches,
    ConfigError,
    Delete,
    DeleteResult,
    Duration,
    Event,
    KeyValue,
    Op,
    Put,
    RaftkvError,
    Text,
    TimeoutArg,
    Unavailable,
)
from raftkv.client.for_recipes import (
    Bundle,
    SharedLease,
    cancel_on_caller_deadline,
    check_seconds,
    must_use,
    one_call,
    shared_by,
    to_bytes,
)
from raftkv.common.shield import shield
from raftkv.recipes.coordination import queue_listing
from raftkv.recipes.coordination.queue_bid import Bid
from raftkv.recipes.coordination.queue_claim import DELAY_SLACK, Claim
from raftkv.recipes.coordination.queue_front import Front, Look
from raftkv.recipes.coordination.queue_items import EncodedItem, Item, ItemInfo, ItemState, QueueCounts
from raftkv.recipes.coordination.queue_keys import DEAD, LIVE, Part, RisingSuffixes, new_id
from raftkv.recipes.coordination.queue_line import ItemWait, request_limit_s
from raftkv.recipes.coordination.queue_repairs import Repairs
from raftkv.recipes.coordination.queue_worker import QueueWorker, check_has_run, claim_in_work, stop_workers
from raftkv.recipes.support.background import call_in_own_task
from raftkv.recipes.support.codec import Codec, encode
from raftkv.recipes.support.failures import TroubleLog
from raftkv.recipes.support.names import Named, check_count, quoted, recipe_key_prefix
from raftkv.recipes.support.shared_leases import RetentionLeases, in_background
from raftkv.recipes.support.sync_async_checks import check_client, check_runs_when_called
from raftkv.recipes.support.timed_wait import TimedWait
from raftkv.recipes.support.waiting import Deadline

LOG: Final = logging.getLogger("raftkv")
PUT_BACK_PAUSE_S: Final = 0.5
# The longest time that `client.close` waits for an interrupted `get` to put its item back.
PUT_BACK_WAIT_S: Final = 5.0
DELIVERIES_MAX: Final = 1_000_000
PAGE_SIZE_MAX: Final = 1000
PLAIN_PRIORITY: Final = b"0"
STATES: Final = get_args(ItemState.__value__)


class Queue(Named):
    """A first-in, first-out work queue that gives each item to one consumer. A consumer chooses its guarantee:

    - At least once: `work` and `take` claim an item, and remove it only if your code succeeds. If your code raises or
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
            `ttl`. By default the item does not wait, except for 5 seconds under `work` without `max_deliveries`.
        max_deliveries: an item that was taken this many times without success moves to `dead_letters`. A delivery that
            ends in a crash or a cancellation counts too. None means no limit.
        codec: encodes the values that you put, and decodes the `value` of each item, for example `Json(Mail)`. Without
            a codec, you put text or bytes, and get bytes.

    If the queue's prefix has a quota, the queue reserves one key and 300 bytes of the quota for a claim. When the quota
    is full, consumers take turns to use this reserve, so an item that waits for its `retry_delay` blocks the other
    items. Each idle consumer also uses one key of the quota. The reserve is lost if a consumer dies while the prefix is
    over its quota, or if other writers fill the quota. Consumers then log a warning and wait. To unblock them, raise
    the quota, or remove items. The record of an item's last failure uses one key too. It is left out if it does not
    fit, and deleted if a claim needs its room.
    """

    # The queue's keys start with `<name>/.queue/`.
    _key_kind = "queue"
    # A pickle of an earlier version lacks the following attributes.
    _codec: Codec | None = None
    # The function that decodes an item, if the queue has a codec.
    _loads: Callable[[bytes], Any] | None = None
    # The queue whose `dead_letters` this object is.
    _parent: Queue | None = None
    _is_stopped = False

    def __init__(
        self,
        client: AsyncClient,
        name: Text,
        *,
        retry_delay: Duration | None = None,
        max_deliveries: int | None = None,
        codec: Codec | None = None,
    ) -> None:
        check_client(client, AsyncClient)
        self._client = client
        self._name = name
        self._retry_delay_s = (
            None if retry_delay is None else check_seconds("retry_delay", retry_delay, allow_zero=True)
        )
        self._max_deliveries = max_deliveries
        if max_deliveries is not None:
            check_count("max_deliveries", max_deliveries, DELIVERIES_MAX)
        if codec is not None:
            if not (hasattr(codec, "dumps") and hasattr(codec, "loads")):
                raise ConfigError("codec", f"{codec!r} needs `dumps` and `loads`; for a type T, pass raftkv.Json(T)")
            self._codec, self._loads = codec, codec.loads
        self._key_prefix = recipe_key_prefix(name, kind=self._key_kind)
        # This prefix covers both items and claims, so that one watch sees both.
        self._watch_prefix = self._key_prefix + LIVE

    @cached_property
    def _trouble(self) -> TroubleLog:
        return TroubleLog(f"raftkv queue {self._name!r}", "takes no items for now")

    @property
    def _part(self) -> Part:
        return Part(self._key_prefix, self._watch_prefix.removeprefix(self._key_prefix))

    @property
    def _original(self) -> Queue:
        return self._parent or self

    @property
    def _repairs(self) -> Repairs:
        return Repairs(self._client, self._part.live, f"queue {quoted(to_bytes(self._name, 'name'))}")

    @property
    def dead_letters(self) -> Self:
        """The queue of the items that were given up. They keep their ids, and stay until taken, retried or removed."""
        queue = copy.copy(self)
        queue._max_deliveries = None
        queue._parent = self._original
        queue._watch_prefix = self._key_prefix + DEAD
        return queue

    async def put(self, value: Any, *, delay: Duration = 0.0, timeout: TimeoutArg = DEFAULT) -> bytes:
        """Add an item. Return its id.

        Args:
            value: text or bytes, or whatever the queue's `codec` encodes.
            delay: hand out the item only after this many seconds, or up to 4% later. A delay is timed by a lease, which
                has a minimum TTL and expires about half a second late, so the shortest delay is about 2.5 seconds.

        Raises:
            OutcomeUnknown: the item may have been added. A retry could duplicate it.
            Unavailable, InvalidRequest: the item was not added.
        """
        return await self._put(PLAIN_PRIORITY, self._encode(value), delay, timeout)

    async def put_op(self, value: Any, *, timeout: TimeoutArg = DEFAULT) -> Branches:
        """Return an operation that adds an item, for a transaction, `job.done` or `attempt.write`.

        This call only reads the item's place in the queue, so the items keep the order of the calls, unless those
        are concurrent. Commit the operation only once.
        """
        return await self._put_op(PLAIN_PRIORITY, self._encode(value), timeout)

    def _encode(self, value: Any) -> bytes:
        return to_bytes(value, "value") if self._codec is None else encode(self._codec, value, "the item")

    async def _read_revision(self, timeout: TimeoutArg) -> int:
        found = await self._client.range(self._part.items, count_only=True, serializable=False, timeout=timeout)
        return found.revision

    async def _put(self, priority: bytes, data: bytes, delay: Duration, timeout: TimeoutArg) -> bytes:
        delay_s = check_seconds("delay", delay, allow_zero=True)
        part = self._part
        with one_call(self._client):
            id = new_id(priority, await self._read_revision(timeout))
            ops = (Put(part.items + id, data), part.keep_room())

            async def write(lease: SharedLease) -> None:
                delaying = (Put(part.claims + id, lease=lease.id),) if lease.id else ()
                await self._client.commit(Branches(then=(*ops, *delaying)), guards=(), timeout=timeout)

            await RetentionLeases(self._client, delay_s or None, DELAY_SLACK).write(write)
        return id

    async def _put_op(self, priority: bytes, data: bytes, timeout: TimeoutArg) -> Branches:
        part = self._part
        id = new_id(priority, await self._read_revision(timeout), shared_by(self._client, RisingSuffixes).next())
        return Bundle(then=(Put(part.items + id, data), part.keep_room()), namespace=self._client.namespace)

    async def size(self, *, timeout: TimeoutArg = DEFAULT) -> int:
        """Return how many items there are, including those that are claimed or delayed."""
        read_result = await self._client.range(
            self._part.items, prefix=True, count_only=True, serializable=False, timeout=timeout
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

        async def remove(bid: Bid) -> Item | None:
            # After the delete, the response holds the only copy of the item. Shield the request, so that the response
            # arrives and the item can be put back even if `get` is cancelled.
            nonlocal removal
            removal = asyncio.create_task(self._remove_first_free(bid), name="raftkv queue get")
            return await shield(removal)

        try:
            return await self._obtain(remove, Deadline(timeout))
        except asyncio.CancelledError:
            if removal is not None:
                self._put_back(removal)
            raise

    async def _remove_first_free(self, bid: Bid) -> Item | None:
        """Remove and return an item of `bid`. Return None if other consumers have claimed or removed them all."""
        part = self._part

        def removal(item: KeyValue) -> tuple[Op, ...]:
            record = (Delete(part.errors + part.id_of(item)),) if item.version > 1 or part.is_dead else ()
            return Delete(item.key, prev=True), Delete(part.spare), *record

        item, result = bid.settle(await self._client.commit(bid.branches(removal), guards=()))
        if item is None:
            return None
        deleted = result.results[0]
        assert isinstance(deleted, DeleteResult), "a Delete must return a DeleteResult"
        return self._item(part.id_of(item), deleted.previous[0].value)

    def _put_back(self, removal: Item | asyncio.Task[Item | None]) -> None:
        """Undo an interrupted `get` in the background. `removal` is the removed item or the task that removes it."""

        async def restore() -> None:
            try:
                item = removal if isinstance(removal, Item) else await removal
                while item is not None:
                    # Do not retry after an unknown outcome: a second put could deliver the item twice.
                    with contextlib.suppress(Unavailable):
                        await self._client.put(self._part.items + item.id, item.data, guards=())
                        return
                    await asyncio.sleep(PUT_BACK_PAUSE_S)
            except RaftkvError as error:
                LOG.warning("raftkv queue %r: an interrupted get() may have lost an item: %s", self._name, error)

        self._client.delay_close(in_background(restore()), PUT_BACK_WAIT_S)

    def take(self, *, ttl: Duration = 10.0, owner: Text = b"", timeout: Duration | None = None) -> Claim:
        """Claim the first free item. Use the result in `async with`, or call its `acquire` and then its `done`.

        Args:
            ttl: seconds after which the item of an unresponsive consumer becomes available again.
            owner: shows who has the item; by default `HOST:PID`.
            timeout: seconds to wait for an item before QueueEmpty is raised; None waits forever. A last look for an
                item may take a second longer. If the claim's lease ends during the wait, the claim gets a new one.
        """
        return must_use(Claim(self._client, self, self._name, ttl, owner, timeout))

    async def work(self, function: Callable[[Any], object], *, ttl: Duration = 10.0, owner: Text = b"") -> None:
        """Await `function` with the value of each item, one item at a time, until `stop` or the client's `close`.

        The item is removed if `function` returns. If `function` raises or the item cannot be decoded, the failure is
        logged and recorded, and the item is delivered again. `ItemRefused` makes it a dead letter at once. `function`
        runs in the block of the item's claim, which `current_claim` returns, and is cancelled if that claim is lost or
        this call is cancelled. If the cluster is unreachable or full, the worker logs that and keeps trying.

        SIGTERM acts like `stop`, provided that the main thread runs the worker and the application does not handle the
        signal. The process is ended if it has not exited 20 s after this call has returned, or at a second SIGTERM.

        Args:
            ttl, owner: as in `take`.

        Raises:
            AuthError: the cluster denies access to the queue.
        """
        check_runs_when_called("function", function)

        async def call(claim: Claim) -> None:
            claim_in_work.set(claim)
            result = function(claim.value)
            check_has_run(await result if inspect.isawaitable(result) else result)

        await QueueWorker(self, lambda claim: call_in_own_task(partial(call, claim)), ttl, owner).run()

    def stop(self) -> None:
        """Make `work` return after its current item, or at once if it is idle. Later calls of `work` return at once.

        This affects only the workers of this object. Callable from any thread, and from a signal handler.
        """
        self._original._is_stopped = True
        stop_workers(self._original)

    async def counts(self) -> QueueCounts:
        """Return how many items are waiting, claimed, delayed and dead."""
        return await queue_listing.count_items(self._client, self._part.live)

    async def items(
        self, state: ItemState | None = None, *, after: Text = b"", limit: int = 100, values: bool = True
    ) -> tuple[ItemInfo, ...]:
        """Return a page of items in the queue's order, with their deliveries and their last failures.

        Args:
            state: "waiting", "claimed", "delayed" or "dead". None lists the items that `size` counts.
            after: the id of the last item of the previous page. The page after the last one is empty.
            limit: the most items to return, up to 1,000.
            values: whether to read the items' values. Without them, each item's `data` is empty.
        """
        if state is not None and state not in STATES:
            raise ConfigError("state", f"{state!r} is not one of {', '.join(STATES)}")
        check_count("limit", limit, PAGE_SIZE_MAX)
        part = self._part if state is None else self._part.dead if state == "dead" else self._part.live
        page = await queue_listing.read_page(self._client, part, state, to_bytes(after, "after"), limit, values=values)
        return await queue_listing.describe(self._client, page, self._item)

    async def info(self, id: Text) -> ItemInfo | None:
        """Return the item or the dead letter with this id, as `items` does, or None if it does not exist."""
        stored, _ = await queue_listing.read_item(self._client, self._part.live, to_bytes(id, "id"))
        return None if stored is None else (await queue_listing.describe(self._client, [stored], self._item))[0]

    async def retry(self, id: Text, *, value: Any = DEFAULT, if_data: Text | None = None, force: bool = False) -> bytes:
        """Move a dead letter or any other item to the end of the queue, in one transaction. Return its new id.

        The item keeps its priority, and its deliveries are counted anew. A delay ends.

        Args:
            value: replaces the item's value.
            if_data: retry the item only if its stored bytes are still these.
            force: also retry an item that is claimed. Its consumer loses the claim.

        Raises:
            ConditionFailed: the item does not exist (code NO_SUCH_ITEM), is claimed (code ITEM_CLAIMED), or does not
                match `if_data` (code ITEM_CHANGED).
        """
        data = None if value is DEFAULT else self._encode(value)
        return await self._repairs.retry(to_bytes(id, "id"), data, if_data=if_data, force=force)

    async def remove(self, id: Text, *, force: bool = False) -> None:
        """Remove a dead letter or any other item. `force` and the errors are those of `retry`."""
        await self._repairs.remove(to_bytes(id, "id"), force=force)

    async def retry_dead(self, *, revision: int = 0) -> int:
        """Retry all dead letters that are not claimed, in their order. Return their number.

        Args:
            revision: retry only the items that were dead at this revision, such as `counts().revision`. 0 is now.
        """
        return await self._repairs.retry_dead(revision)

    async def remove_dead(self, *, revision: int = 0) -> int:
        """Remove all dead letters that are not claimed. Return their number. `revision` is as in `retry_dead`."""
        return await self._repairs.remove_dead(revision)

    def _item(self, id: bytes, data: bytes) -> Item:
        return Item(id, data) if self._loads is None else EncodedItem(id, data, self._loads)

    async def _has_claims(self) -> bool:
        found = await self._client.range(self._part.claims, prefix=True, keys_only=True, limit=1, serializable=False)
        return bool(found.items)

    async def _obtain(self, attempt: Callable[[Bid], Awaitable[Item | None]], deadline: Deadline) -> Item:
        """Wait for a free item as `get` does, and return the item that `attempt` has removed."""
        subject = f"an item from queue {self._name!r}"
        text = f"timed out waiting for {subject}"
        wait = TimedWait(self._client, deadline, subject=subject, text=text, code="QUEUE_EMPTY")

        def look(front: Front) -> Awaitable[Look]:
            limits_s = filter(None, (request_limit_s(deadline), self._client.default_timeout.total))
            return front.look(self._client, min(limits_s, default=None))

        return await ItemWait(self, wait, look, attempt).run()

    def _may_free_item(self, event: Event) -> bool:
        """Return whether there may be a free item after this event: an item was put, or a claim deleted."""
        if event.kind == "put":
            # Only the first put of an item leaves it free. Each later put is made together with a claim.
            return event.item.version == 1 and event.key.startswith(self._part.items)
        return event.key.startswith(self._part.claims)
