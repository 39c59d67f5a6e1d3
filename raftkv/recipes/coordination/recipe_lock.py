"""Base classes for the lock-like objects in `raftkv.recipes`, such as semaphore permits and claims on queue items.

These objects share `BaseLock` with `raftkv.Lock`, but put their keys with transactions of their own.
"""

from __future__ import annotations

import abc
import contextlib
import os
import socket
from collections.abc import Awaitable, Callable, Iterator
from typing import Self

from raftkv.client import (
    DEFAULT,
    AsyncClient,
    Branches,
    DeadlineExceeded,
    Duration,
    Event,
    Get,
    Key,
    LeaseLost,
    LeaseNotFound,
    LockLost,
    LockTimeout,
    OutcomeUnknown,
    Put,
    RangeResult,
    Text,
    TxnResult,
    Watch,
)
from raftkv.client.for_recipes import (
    KEY_GONE,
    Acquisition,
    BaseLock,
    Default,
    LeaseScope,
    Loss,
    LossCause,
    Place,
    WaitEnd,
    WaitingLines,
    check_seconds,
    to_bytes,
    wait_on_server,
)
from raftkv.recipes.support.names import WRITE_ATTEMPTS_MAX
from raftkv.recipes.support.sync_async_checks import check_client
from raftkv.recipes.support.timed_wait import TimedWait, raise_after, within
from raftkv.recipes.support.transactions import Repeater, write_timeout
from raftkv.recipes.support.waiting import Deadline, is_delete, wait_for_event


class _WouldWait(Exception):
    """The lock is taken, and the caller has asked not to wait."""


class RecipeAcquisition(Acquisition):
    """One acquisition of a recipe's lock: a lease and a key. `RecipeLock._wait_until_acquired` chooses the key.

    "Our lease" and "our key" are those of this acquisition. `ttl_s` is the lease's TTL, and `value` is the key's value.

    The service registry also uses this class, to hold the key of a registered instance.
    """

    def __init__(self, client: AsyncClient, ttl_s: float, value: bytes) -> None:
        super().__init__(client.lease(ttl_s), value, namespace=client.namespace)
        self._client = client
        # The open watches of `wait_for_key_event`.
        self._watches: set[Watch] = set()
        self.may_wait = True

    # --- acquiring --------------------------------------------------------------------------------------------------

    async def grant_lease(self) -> None:
        """Get the lease from the cluster. All other methods need the lease, so call this one first."""
        try:
            await self.lease.grant()
        except LeaseLost as error:
            # A close or a release during the grant must raise the same error as one that comes later in the wait.
            raise LockLost(f"the wait has ended, because its {error}", code="LOCK_LOST") from None
        self.lease.on_lost(self._stop_watches)

    def _stop_watches(self) -> None:
        for watch in tuple(self._watches):
            watch.stop()

    async def put_key_and_count(self, prefix: bytes, count_prefix: bytes) -> int:
        """Put our key, which is `prefix` plus the lease id. Return the new number of keys under `count_prefix`."""
        self.key = prefix + b"%x" % self.lease.id
        get_own_key = Get(self.key, keys_only=True)
        count_keys = Get(count_prefix, prefix=True, count_only=True)
        put = Put(self.key, self.value, lease=self.lease.id)
        result = await self.commit(
            Branches(
                # On a retry, our key may already exist.
                when=(Key(self.key).create_revision == 0,),
                then=(put, get_own_key, count_keys),
                otherwise=(get_own_key, count_keys),
            )
        )
        own_key_result, count_result = result.results[-2:]
        assert isinstance(own_key_result, RangeResult), "a Get must return a RangeResult"
        assert isinstance(count_result, RangeResult), "a Get must return a RangeResult"
        self.record_fencing_token(own_key_result)
        return count_result.count

    def record_fencing_token(self, own_key_result: RangeResult) -> None:
        """Set our fencing token (`fence`) to the create revision of our key.

        `own_key_result` must be a read of our key, made in the same transaction as the put.
        """
        if not own_key_result.items:
            raise self._record_loss(KEY_GONE)
        self.fence = own_key_result.items[0].create_revision

    async def commit(self, branches: Branches, repeater: Repeater | None = None) -> TxnResult:
        """Commit an idempotent transaction, and retry it while its outcome is unknown.

        Pass a `repeater`, unless it is harmless if the cluster executes an earlier attempt late. Raises OutcomeUnknown
        after `WRITE_ATTEMPTS_MAX` attempts, and LockLost if our lease is lost.
        """
        attempt = 0
        while True:
            try:
                if repeater is not None:
                    return await repeater.commit(branches)
                return await self._client.commit(branches, guards=(), timeout=write_timeout(self._client, attempt))
            except OutcomeUnknown:
                self.raise_if_lost()
                attempt += 1
                if attempt == WRITE_ATTEMPTS_MAX:
                    raise
            except LeaseNotFound:
                raise self._record_loss(Loss(LossCause.LEASE_GONE, "its lease is gone")) from None

    async def read_keys_up_to_ours(self, prefix: bytes, limit: int) -> RangeResult:
        """Read up to `limit` keys of the holders and waiters under `prefix`, newest first.

        Skip keys that were created after our key.
        """
        return await self._client.range(
            prefix,
            prefix=True,
            max_create_revision=self.fence,
            sort="-create",
            limit=limit,
            keys_only=True,
            serializable=False,
        )

    def check_own_key_in(self, found: RangeResult) -> None:
        """Raise LockLost unless our key is the first item of `found`. The items must be sorted newest first.

        Passing this check proves that our key and its lease still existed at the time of the read.
        """
        if not found.items or found.items[0].key != self.key or found.items[0].create_revision != self.fence:
            raise self._record_loss(self._found_loss or KEY_GONE)

    async def verify_key_exists(self) -> int:
        """Raise LockLost unless our key still exists. Return the revision that was read."""
        own_key_result = await self._client.range(self.key, keys_only=True, serializable=False)
        self.check_own_key_in(own_key_result)
        return own_key_result.revision

    async def wait_on_server(self, prefix: bytes, permits: int) -> bool:
        """Let a node wait until our key is among the oldest `permits` keys under `prefix`.

        Return False if the caller must wait with watches instead, as on etcd. Raise LockLost if our key or our lease is
        lost.
        """
        pool = self.context.pool
        if not (self.may_wait and pool.view.is_raftkv):
            return False
        prefix = self._namespace + prefix
        with LeaseScope(self):
            async with pool.shared(WaitingLines).turn(prefix, self.fence, permits):
                end = await wait_on_server(self.context, prefix[:-1], self.lease.id, self.fence, permits)
        if end is WaitEnd.KEY_GONE:
            raise self._record_loss(KEY_GONE)
        return end is WaitEnd.ACQUIRED

    async def wait_for_key_event(
        self, key: bytes, wanted: Callable[[Event], bool], *, after_revision: int, prefix: bool = False
    ) -> None:
        """Wait for an event on `key` that satisfies `wanted`. Return early if the history was compacted.

        Raises LockLost if our lease is lost.
        """
        self.raise_if_lost()
        if not self.may_wait:
            raise _WouldWait
        watch = self._client.watch(key, prefix=prefix, start_revision=after_revision + 1)
        self._watches.add(watch)
        try:
            await wait_for_event(watch, wanted)
        finally:
            self._watches.discard(watch)
        self.raise_if_lost()

    # --- holding ----------------------------------------------------------------------------------------------------

    async def finish_with(self, delete_key: Callable[[], Awaitable[None]]) -> None:
        """Release the lock by awaiting `delete_key`, whose deletion of our key does not count as a loss.

        If `delete_key` fails, the lock stays held. Otherwise the lease is revoked in the background.
        """
        try:
            await self.settle_block_writes(DEFAULT)
            self.check()
            with self._key_unwatched():
                await delete_key()
            self._stop_holding()
            self.lease.abandon()
        finally:
            self.block_writes.resume()

    @contextlib.contextmanager
    def _key_unwatched(self) -> Iterator[None]:
        self._stop_key_watch()
        self._holds.remove(self._hold)
        try:
            yield
        except BaseException:
            if self.is_held:
                # Watch the key again, because it may still exist.
                self._holds.add(self._hold)
                self._start_key_watch()
            raise

    async def _wait_until_deleted(self, key: bytes, revision: int) -> bool:
        """Return True once `key` is deleted at `revision` or later.

        Return False if the watch stops or its history is compacted, in which case a deletion may have been missed.
        """
        return await wait_for_event(self._client.watch(key, start_revision=revision), is_delete)


class RecipeLock(BaseLock[RecipeAcquisition]):
    """Base of the recipes' locks. Each call of `acquire` creates a new `RecipeAcquisition`."""

    # These two texts appear in the message of LockTimeout. `_busy_in_errors` is used if the caller does not wait.
    # Otherwise `_timed_out_in_errors` is used, followed by words such as "within 5 s".
    _busy_in_errors = "is not free"
    _timed_out_in_errors = "was not free"
    # The error of a wait that has timed out although the cluster answers.
    _timeout_class: type[LockTimeout] = LockTimeout

    def __init__(self, client: AsyncClient, name: Text, ttl_s: Duration, owner: Text, timeout: Duration | None) -> None:
        check_client(client, AsyncClient)
        # All users of one `name` share the lock. `ttl_s` is our lease's TTL, and `owner` becomes the value of our key.
        super().__init__(name, ttl_s, owner)
        self._client = client
        self._timeout_s = _check_timeout(timeout)

    @abc.abstractmethod
    async def _wait_until_acquired(self, acquisition: RecipeAcquisition) -> None:
        """Put our key, and wait until it is our turn to hold the lock.

        The lease is granted before this call. Raises LockLost if the lease is lost.
        """

    async def acquire(self, *, timeout: Duration | Default | None = DEFAULT) -> Self:
        """Wait for the lock, and hold it until `release`.

        Args:
            timeout: seconds to wait. None waits forever, and 0 only takes a free lock. The default is the timeout with
                which the lock was made.

        Raises:
            LockTimeout: the lock was not free in time. This caller's place in the queue is given up.
            LockLost: the lease expired during the wait. A queue's claim gets a new lease instead.
            Unavailable: the cluster did not respond in time.
        """
        timeout_s = self._timeout_s if isinstance(timeout, Default) else _check_timeout(timeout)
        await self._acquire_within(timeout_s)
        return self

    async def _acquire_within(self, timeout_s: float | None) -> None:
        await self._acquire(lambda acquisition: self._enter(acquisition, timeout_s))

    def _place_at(self, prefix: bytes, holders_max: float = 1) -> Place:
        return Place(self._client.endpoints, self._client.namespace + prefix, holders_max)

    def _waits_forever(self, timeout: Duration | Default | None) -> bool:
        return (self._timeout_s if timeout is DEFAULT else timeout) is None

    def _new_acquisition(self) -> RecipeAcquisition:
        return RecipeAcquisition(self._client, self._ttl_s, self._owner_or_process())

    def _owner_or_process(self) -> bytes:
        return self._owner or f"{socket.gethostname()}:{os.getpid()}".encode()

    async def _enter(self, acquisition: RecipeAcquisition, timeout_s: float | None) -> None:
        """Get a lease, put our key, and wait until the lock is held."""
        wait = self._begin_wait(timeout_s)
        acquisition.may_wait = wait.deadline.may_wait
        await self._grant_lease(acquisition, wait)
        try:
            async with wait.limit(check_key=to_bytes(self._name, "name") + b"/."):
                await self._wait_until_acquired(acquisition)
        except _WouldWait:
            raise wait.plain_error() from None
        # Allow waits from now on, even with a timeout of 0, because a party also waits when it leaves a double barrier.
        acquisition.may_wait = True
        # This call also starts monitoring the lease and the key.
        acquisition.mark_held()

    @property
    def _subject(self) -> str:
        """The name for this lock in messages, such as "semaphore 'database'"."""
        return f"{self._noun_in_errors} {self._name!r}"

    def _begin_wait(self, timeout_s: float | None) -> TimedWait:
        state = self._timed_out_in_errors if timeout_s else self._busy_in_errors
        text = f"{self._subject} {state}{within(timeout_s)}"
        return TimedWait(
            self._client,
            Deadline(timeout_s),
            subject=self._subject,
            text=text,
            code="LOCK_TIMEOUT",
            error_class=LockTimeout,
            plain_class=self._timeout_class,
        )

    async def _grant_lease(self, acquisition: RecipeAcquisition, wait: TimedWait) -> None:
        """Get the lease of `acquisition` at the start of `wait`. With a timeout of 0, the client's timeout applies."""
        timeout_s = wait.deadline.timeout_s
        # The error is no LockTimeout, because it is unknown whether the lock is free.
        text = f"{self._subject} was not acquired{within(timeout_s)}: the cluster did not answer"
        async with raise_after(timeout_s or None, lambda: DeadlineExceeded(text, code="NO_ANSWER")):
            await acquisition.grant_lease()
        wait.contact.note_answer()


def _check_timeout(timeout: Duration | None) -> float | None:
    return None if timeout is None else check_seconds("timeout", timeout, allow_zero=True)
