"""`Ownership`: a worker process's exclusive right to write a *record*, such as the result of a request.

The record is a key that outlives the worker. A separate *owner key* is attached to the worker's lease and holds a
random token. Every write of the record checks that token, so the cluster rejects a worker that has lost ownership.

A worker *claims* a record by creating the owner key. Unlike a lock, an ownership has no wait queue and can reuse an
existing lease, so a claim takes only one round trip.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from raftkv.client import (
    AsyncClient,
    Branches,
    Comparison,
    Delete,
    Get,
    Guard,
    Key,
    KeyValue,
    LeaseNotFound,
    LeaseState,
    LockLost,
    Op,
    OutcomeUnknown,
    Put,
    RaftkvError,
    Unavailable,
)
from raftkv.client.for_recipes import SharedLease, clock
from raftkv.recipes.support.background import wait_until_set
from raftkv.recipes.support.shared_leases import NO_LEASE, RetentionLeases, WorkerLease, in_background, worker_lease
from raftkv.recipes.support.transactions import Repeater, commit_with_retries, items_from_gets
from raftkv.recipes.support.waiting import is_delete, wait_for_event

# The delay before a call that did not reach the cluster is retried.
RETRY_DELAY_S: Final = 0.25


@dataclass(frozen=True, slots=True)
class NotOwned:
    """The result of a failed `try_to_own`."""

    owner_key: bytes
    # The record's key and value, or None if the record does not exist.
    record: KeyValue | None
    # The revision at which the owner key and the record were read.
    revision: int

    async def wait_for_release(self, client: AsyncClient) -> None:
        """Wait until the owner key is deleted. May return early if the watch is interrupted."""
        await wait_for_event(client.watch(self.owner_key, start_revision=self.revision + 1), is_delete)


async def try_to_own(
    client: AsyncClient,
    owner_key: bytes,
    record_key: bytes,
    ttl_s: float,
    *,
    only_if_new: bool = False,
    share_lease: bool = True,
    ops: Sequence[Op] = (),
) -> Ownership | NotOwned:
    """Read a record, and claim it unless another worker owns it.

    Args:
        ttl_s: the TTL of the worker's lease.
        only_if_new: claim the record only if it does not exist yet.
        share_lease: use the same lease as the other ownerships of `client`. Pass False for a long-lived ownership.
        ops: executed together with a successful claim.
    """
    while True:
        # A `WorkerLease` is reference-counted. Once it is `retired`, it is revoked as soon as the count drops to 0.
        lease = worker_lease(client, ttl_s, owner_key) if share_lease else WorkerLease(client, ttl_s)
        # An unshared lease ends with this ownership.
        lease.retired = not share_lease
        # This call also waits until the lease is granted.
        await lease.add_reference(client.namespace + owner_key)
        try:
            return await Ownership(client, lease, owner_key, record_key).try_claim(only_if_new, ops)
        except LeaseNotFound:
            # The lease was revoked without the client noticing. The next iteration gets a new lease.
            continue


class Ownership:
    """The right to write one record, until it is released or the worker's lease expires.

    Attributes:
        token: the random value that this ownership stores in the owner key.
        record: the value of the record; None if it does not exist.
    """

    def __init__(self, client: AsyncClient, lease: WorkerLease, owner_key: bytes, record_key: bytes) -> None:
        self._client = client
        self._worker_lease = lease
        self._owner_key = owner_key
        self._record_key = record_key
        # The `Repeater` keeps a delayed duplicate of our claim from recreating the owner key, which would block the
        # record for as long as the lease lives.
        self._repeater = Repeater(client, owner_key)
        self._record_mod_revision = 0
        # The create revision of the owner key, or 0 until the claim is confirmed.
        self._claim_revision = 0
        self._is_released = False
        self._created_at = clock.now()
        self.token: Final = secrets.token_hex(12)
        self.record: bytes | None = None

    async def try_claim(self, only_if_new: bool, ops: Sequence[Op] = ()) -> Ownership | NotOwned:
        """Read the record, and claim it unless another worker owns it. See `try_to_own` for the arguments."""
        must_be_absent = (self._owner_key, self._record_key) if only_if_new else (self._owner_key,)
        reads = Get(self._owner_key), Get(self._record_key)
        put = Put(self._owner_key, self.token, lease=self._worker_lease.lease.id)
        # With `only_if_new`, a successful claim proves that the record does not exist, so nothing needs to be read.
        then = (put, *ops) if only_if_new else (put, *ops, *reads)
        branches = Branches(when=tuple(Key(key).version == 0 for key in must_be_absent), then=then, otherwise=reads)
        try:
            result = await commit_with_retries(self._client, branches, repeater=self._repeater)
        except BaseException:
            # Our put may be delayed, and create the owner key after `release_in_background` has tried to delete it.
            # Only revoking the lease removes that risk, so retire the lease.
            self._worker_lease.retired = True
            self.release_in_background()
            raise
        if only_if_new and result.succeeded:
            self._claim_revision = result.revision
            return self
        # The result has one item for each `Get`, which is None for a missing key.
        owner, record = items_from_gets(result)
        if owner is None or owner.text != self.token:
            self._mark_released()
            return NotOwned(self._owner_key, record, result.revision)
        self._claim_revision = owner.create_revision
        if record is not None:
            self.record, self._record_mod_revision = record.value, record.mod_revision
        return self

    @property
    def held(self) -> bool:
        """Whether this worker is guaranteed to own the record now. Checks the local clock only."""
        # `remaining` returns the seconds for which the lease is certainly still alive.
        return not self._is_released and self._worker_lease.lease.remaining() > 0

    @property
    def recently_renewed(self) -> bool:
        """Whether the ownership is held, and its lease was renewed within the last half of its TTL."""
        return not self._is_released and self._worker_lease.lease.state is LeaseState.HELD

    @property
    def guard(self) -> Guard:
        """A condition to attach to a write, so that it takes effect only while this worker owns the record."""
        return Guard(self._client.namespace + self._owner_key, self._claim_revision)

    def lost_error(self) -> LockLost:
        """Return the error for a worker that no longer owns the record."""
        return LockLost(f"this worker no longer owns {self._record_key!r}, so nothing was written", code="LOCK_LOST")

    async def write(
        self,
        value: bytes,
        ops: Sequence[Op] = (),
        conditions: Sequence[Comparison | Guard] = (),
        *,
        release: bool = False,
        retention_leases: RetentionLeases | None = None,
        even_if_expired: bool = False,
    ) -> bool:
        """Write the record and execute `ops` in one transaction, at most once.

        If the cluster does not respond, retry for as long as the worker's lease is valid.

        Args:
            value: the new record. Each write of the record must use a different value. If a response is lost, this
                method compares the stored record with `value` to learn whether the write committed.
            conditions: further conditions that must hold for the transaction to take effect.
            release: end the ownership in the same transaction.
            retention_leases: supplies a lease for the record, so that it expires. None keeps the record forever.
            even_if_expired: also write if the lease has expired, unless another worker owns or has changed the record.
        Returns:
            False if one of `conditions` does not hold. In that case, nothing was written.
        Raises:
            LockLost: the ownership was lost. Nothing was written.
            OutcomeUnknown: the cluster did not respond before the worker's lease expired.
        """
        comparisons = (
            Key(self._record_key).mod_revision == self._record_mod_revision,
            *(condition for condition in conditions if isinstance(condition, Comparison)),
        )
        guards = [condition for condition in conditions if isinstance(condition, Guard)]
        extra_ops = (*ops, Delete(self._owner_key)) if release else tuple(ops)
        unowned_until = math.inf if even_if_expired else -math.inf
        if not self._record_mod_revision and retention_leases and retention_leases.keep_s is not None:
            # Once the retention time has passed, a missing record no longer proves that nobody has written it. Our
            # record or a later owner's record may have been written and have expired.
            unowned_until = min(unowned_until, self._created_at + retention_leases.keep_s)

        async def commit(lease: SharedLease) -> int:
            put = Put(self._record_key, value, lease=lease.id)
            return await self._commit(Branches(when=comparisons, then=(put, *extra_ops)), guards, value, unowned_until)

        while True:
            try:
                revision = await (retention_leases.write(commit) if retention_leases else commit(NO_LEASE))
                break
            except (Unavailable, OutcomeUnknown) as error:
                if error.code == "NO_SPACE":
                    # Waiting does not help if the cluster is out of space.
                    raise
                if not self.held:
                    text = f"the cluster did not confirm the write of {self._record_key!r}: {error}"
                    raise OutcomeUnknown(text, code=error.code) from error
                await asyncio.sleep(RETRY_DELAY_S)
        if revision:
            self.record = value
            self._record_mod_revision = revision
            if release:
                self._mark_released()
        return revision != 0

    async def check_permission(self) -> None:
        """Raise AuthError if this worker may not write the record. Change nothing, even if the call is cancelled."""
        # The cluster checks the permissions before the conditions, and these conditions contradict each other.
        never = (Key(self._record_key).version == 0, Key(self._record_key).version == 1)
        await self.write(b"", conditions=never)

    async def _commit(self, branches: Branches, guards: Sequence[Guard], value: bytes, unowned_until: float) -> int:
        """Commit `branches`. Return the revision that wrote `value`, or 0 if a caller-supplied condition failed.

        Until `clock.now()` reaches `unowned_until`, the write is also allowed if our owner key is gone and no other
        worker owns the record.
        """
        for is_owned in (True, False):
            owner_key = Key(self._owner_key)
            when = (owner_key.value == self.token if is_owned else owner_key.version == 0, *branches.when)
            # The commit raises LockLost if one of `guards` fails. Handle that like any failed condition, by reading the
            # owner key and the record below.
            with contextlib.suppress(LockLost):
                result = await self._repeater.commit(replace(branches, when=when), guards)
                if result.succeeded:
                    if not is_owned:
                        self._worker_lease.retired = True
                        self._mark_released()
                    return result.revision
            owner, record = items_from_gets(
                await self._client.commit(Branches(then=(Get(self._owner_key), Get(self._record_key))), guards=())
            )
            revision = record.mod_revision if record is not None else 0
            if record is not None and record.value == value:
                # An earlier attempt committed, but its response was lost.
                return revision
            if revision == self._record_mod_revision and owner is not None and owner.text == self.token:
                return 0
            if revision != self._record_mod_revision or owner is not None or clock.now() >= unowned_until:
                break
        raise self.lost_error()

    def release_in_background(self) -> asyncio.Task[None] | None:
        """Release the ownership in the background. Return the task that does so, if anything is left to do."""
        if not self._is_released:
            self._mark_released()
            if self._worker_lease.lease.remaining():
                task = in_background(self._delete_owner_key())
                # If the program cancels all tasks, including this one, retire the lease. Its revocation then deletes
                # the owner key.
                task.add_done_callback(lambda _: self._worker_lease.retire() if task.cancelled() else None)
                return task
        return None

    def _mark_released(self) -> None:
        if not self._is_released:
            self._is_released = True
            self._worker_lease.drop_reference(self._client.namespace + self._owner_key)

    async def _delete_owner_key(self) -> None:
        lease = self._worker_lease.lease
        # Keep retrying. The owner key would not expire by itself while other ownerships keep the same lease alive.
        while lease.remaining():
            with contextlib.suppress(RaftkvError):
                delete_result = await self._repeater.commit(
                    Branches(when=(Key(self._owner_key).value == self.token,), then=(Delete(self._owner_key),))
                )
                if delete_result.succeeded or self._claim_revision:
                    return
            # Either the delete request failed, or our put was never confirmed and may still create the key. Closing the
            # client ends the lease, and must end this pause too.
            await wait_until_set(lease.lost, RETRY_DELAY_S if self._claim_revision else lease.ttl_s)
