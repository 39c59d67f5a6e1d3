"""One worker at a time owns a record: the answer to a request, the state of a saga, or a worker number.

The *owner key* is bound to the worker's lease and holds a random token. The *record* outlives the worker. Each write of
the record checks the token, so the cluster refuses a worker that has lost its ownership. Unlike a lock, an ownership
has no queue and no lease of its own, so it takes one round trip to get one.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from raftkv.client import (
    AsyncClient,
    Delete,
    Get,
    Guard,
    Key,
    KeyValue,
    LeaseNotFound,
    LockLost,
    OutcomeUnknown,
    Put,
    RaftkvError,
    Unavailable,
)
from raftkv.client.txn import Branches, Comparison, Op
from raftkv.recipes.shared_leases import Expiry, WorkerLease, in_background, worker_lease
from raftkv.recipes.transactions import commit_repeatable, items_read
from raftkv.recipes.waiting import is_delete, wait_for_event

PAUSE_S: Final = 0.25  # before a call is repeated that did not reach the cluster


@dataclass(frozen=True, slots=True)
class NotOwned:
    """What `try_to_own` has found instead of a free record."""

    key: bytes
    record: KeyValue | None
    revision: int

    async def wait(self, client: AsyncClient) -> None:
        """Return when the owner has left, or may have left."""
        await wait_for_event(client.watch(self.key, start_revision=self.revision + 1), is_delete)


async def try_to_own(
    client: AsyncClient, key: bytes, record_key: bytes, ttl_s: float, *, only_new: bool = False, shared: bool = True
) -> Ownership | NotOwned:
    """Become the owner of a record unless it has one, and read the record.

    Args:
        key: the owner key.
        only_new: do not become the owner of a record that exists.
        shared: False takes a lease for this ownership alone, which is right for one that lasts long.
    """
    while True:
        worker = worker_lease(client, ttl_s) if shared else WorkerLease(client, ttl_s)
        worker.retired = not shared
        await worker.join()
        try:
            return await Ownership(client, worker, key, record_key).take(only_new)
        except LeaseNotFound:
            continue  # the lease was revoked before the client has noticed; `take` has retired it


class Ownership:
    """The right to write one record, until it is released or the worker's lease ends.

    Attributes:
        record: the value of the record; None if it does not exist.
    """

    def __init__(self, client: AsyncClient, worker: WorkerLease, key: bytes, record_key: bytes) -> None:
        self._client = client
        self._worker = worker
        self._key = key
        self._record_key = record_key
        self._record_revision = 0
        self._fence = 0
        self._ended = False
        self.token: Final = secrets.token_hex(12)
        self.record: bytes | None = None

    async def take(self, only_new: bool) -> Ownership | NotOwned:
        """See `try_to_own`."""
        absent = (self._key, self._record_key) if only_new else (self._key,)
        reads = Get(self._key), Get(self._record_key)
        put = Put(self._key, self.token, lease=self._worker.lease.id)
        branches = Branches(tuple(Key(key).version == 0 for key in absent), (put, *reads), reads)
        try:
            result = await commit_repeatable(self._client, branches)
        except BaseException:
            # The request may still arrive, even after the deletion. Only the end of the lease rules that out.
            self._worker.retired = True
            self.abandon()
            raise
        owner, record = items_read(result)
        if owner is None or owner.text != self.token:
            self._end()
            return NotOwned(self._key, record, result.revision)
        self._fence = owner.create_revision
        if record is not None:
            self.record, self._record_revision = record.value, record.mod_revision
        return self

    @property
    def held(self) -> bool:
        """Whether this worker certainly owns the record now. Reads the clock; never waits."""
        return not self._ended and self._worker.lease.remaining() > 0

    @property
    def guard(self) -> Guard:
        """For writes that may take effect only while this worker owns the record."""
        return Guard(self._client.namespace + self._key, self._fence)

    def lost(self) -> LockLost:
        """The error for a worker that no longer owns the record."""
        return LockLost(f"this worker no longer owns {self._record_key!r}: nothing was written", code="LOCK_LOST")

    async def write(
        self,
        value: bytes,
        ops: Sequence[Op] = (),
        conditions: Sequence[Comparison | Guard] = (),
        *,
        release: bool = False,
        expiry: Expiry | None = None,
    ) -> bool:
        """Write the record and carry out `ops`, in one transaction and at most once. Tries while the lease lives.

        Args:
            value: must differ from what other writes store, because it shows the outcome after a lost answer.
            release: end the ownership in the same transaction.
            expiry: when the record is deleted; None is never.
        Returns:
            False if one of `conditions` does not hold. Nothing was written then.
        Raises:
            LockLost: the ownership was lost. Nothing was written.
            OutcomeUnknown: the cluster did not answer before the lease ended.
        """
        when = (
            Key(self._key).value == self.token,
            Key(self._record_key).mod_revision == self._record_revision,
            *(each for each in conditions if isinstance(each, Comparison)),
        )
        guards = [each for each in conditions if isinstance(each, Guard)]
        then = (*ops, Delete(self._key)) if release else tuple(ops)
        lease_replaced = False
        while True:
            try:
                put = Put(self._record_key, value, lease=await expiry.lease() if expiry else 0)
                revision = await self._commit(Branches(when, (put, *then)), guards, value)
                break
            except LeaseNotFound:
                if expiry is None or lease_replaced:
                    raise  # it is a lease in `ops`
                expiry.reset()
                lease_replaced = True
            except (Unavailable, OutcomeUnknown) as error:
                if error.code == "NO_SPACE":
                    raise  # waiting does not help
                if not self.held:
                    text = f"the cluster did not confirm the write of {self._record_key!r}: {error}"
                    raise OutcomeUnknown(text, code=error.code) from error
                await asyncio.sleep(PAUSE_S)
        if revision:
            self.record, self._record_revision = value, revision
            if release:
                self._end()
        return revision != 0

    async def _commit(self, branches: Branches, guards: Sequence[Guard], value: bytes) -> int:
        """The revision in which the record got `value`; 0 if a condition of the caller does not hold."""
        with contextlib.suppress(LockLost):
            result = await self._client.commit(branches, guards=guards)
            if result.succeeded:
                return result.revision
        owner, record = items_read(await self._client.commit(Branches((), (Get(self._key), Get(self._record_key)))))
        revision = record.mod_revision if record is not None else 0
        if record is not None and record.value == value:
            return revision  # by an earlier attempt, whose answer was lost
        if owner is None or owner.text != self.token or revision != self._record_revision:
            raise self.lost()
        return 0

    def abandon(self) -> None:
        """End the ownership in the background. Does nothing if it has ended."""
        if not self._ended:
            self._end()
            if self._worker.lease.remaining():
                in_background(self._delete_key())

    def _end(self) -> None:
        if not self._ended:
            self._ended = True
            self._worker.leave()

    async def _delete_key(self) -> None:
        # Others keep the lease alive, so a key that was left behind would never expire.
        while self._worker.lease.remaining():
            with contextlib.suppress(RaftkvError):
                deleted = await self._client.commit(
                    Branches((Key(self._key).value == self.token,), (Delete(self._key),))
                )
                if deleted.succeeded or self._fence:  # without a fence, the key's put may still be under way
                    return
            await asyncio.sleep(PAUSE_S if self._fence else self._worker.lease.ttl_s)
