"""A double barrier makes a fixed number of processes, called *parties*, begin together and end together.

To enter, each party puts a key `<name>/.double-barrier/party/<lease id in hex>`. The last party to arrive also puts
`<name>/.double-barrier/ready`, which the other parties wait for.

To leave, each party deletes its own key and waits until the oldest key is deleted. The party with the oldest key is the
exception: that party keeps watching the newest remaining key, and deletes its own key only when no other key is left.
So only the last deletion wakes all parties, and the number of wake-ups is linear in the party count, not quadratic.

The barrier can be reused, and each use is a *round*. The first party of the next round deletes the `ready` key, in the
same transaction that puts its own key.

If a party dies, its key is deleted with its lease. Then another process can take the dead party's place.
"""

from __future__ import annotations

from typing import Final, Literal

from raftkv.client import AsyncClient, Branches, ConditionFailed, Delete, Duration, Get, Key, Put, RangeResult, Text
from raftkv.recipes.coordination.recipe_lock import RecipeAcquisition, RecipeLock
from raftkv.recipes.support.names import check_count, recipe_key_prefix, store_or_check_setting
from raftkv.recipes.support.waiting import is_delete, is_put, wait_for_event

PARTIES_MAX: Final = 10_000


class DoubleBarrier(RecipeLock):
    """Makes a fixed number of processes, called *parties*, begin a piece of work together and end it together.

    The `async with` block begins when all parties have arrived, and ends when all have finished. `acquire` and `leave`
    do the same without a block. Each party holds a lease. If a party notices inside the block that it has lost its
    lease, the body is cancelled and the block raises `LockLost`.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.DoubleBarrier`.

    ```python
    import asyncio

    async def take_part() -> None:  # usually in separate processes
        async with DoubleBarrier(client, "round-1", parties=2, timeout=60):
            print("both parties have arrived")

    await asyncio.gather(take_part(), take_part())
    ```

    Args:
        client: a raftkv or etcd client.
        name: processes that use the same name share the barrier.
        parties: how many processes meet, 1 to 10,000. The first process that enters stores this number in the cluster.
            A process with a different number gets a ConfigError when it enters. To change the number, delete the key
            `<name>/.double-barrier/parties` while the barrier is not in use.
        ttl: seconds after which an unresponsive party is removed.
        owner: identifies this process. It is stored as the value of the party's key. The default is HOST:PID.
        timeout: seconds to wait when entering. None waits forever.

    Entering raises `LockTimeout` if the other parties do not arrive in time, and `ConditionFailed` (code BARRIER_FULL)
    if there are enough parties already. If the body raises an error, the party leaves immediately, without waiting for
    the others.
    """

    _noun_in_errors = "double barrier"
    _guards_block = False

    def __init__(
        self,
        client: AsyncClient,
        name: Text,
        parties: int,
        ttl: Duration = 10.0,
        *,
        owner: Text = b"",
        timeout: Duration | None = None,
    ) -> None:
        super().__init__(client, name, ttl, owner, timeout)
        key_prefix = recipe_key_prefix(name, kind="double-barrier")
        self._parties = check_count("parties", parties, PARTIES_MAX)
        # The key that stores the party count, on which all parties must agree.
        self._parties_key = key_prefix + b"parties"
        self._ready_key = key_prefix + b"ready"
        self._party_prefix = key_prefix + b"party/"
        # The create revision of the `ready` key of our round.
        self._ready_revision = 0

    async def _wait_until_acquired(self, acquisition: RecipeAcquisition) -> None:
        """Put our key, and wait until all parties have arrived. `acquisition` holds this party's lease and key."""
        # Store the party count if it is not stored yet. Raise ConfigError if the stored count differs from ours.
        await store_or_check_setting(
            self._client, self._parties_key, self._parties, parameter="parties", before_retry=acquisition.raise_if_lost
        )
        count = await self._put_own_key(acquisition)
        if count > self._parties:
            error = ConditionFailed(
                f"double barrier {self._name!r} already has {self._parties} parties", code="BARRIER_FULL"
            )
            error.key = acquisition.key
            raise error
        if count == self._parties:
            # Check that our key still exists (`fence` is its create revision). If the key has expired, a new round may
            # have begun, and putting `ready` would start that round too early.
            our_key_exists = Key(acquisition.key).create_revision == acquisition.fence
            await acquisition.commit(Branches(when=(our_key_exists,), then=(Put(self._ready_key, acquisition.key),)))
        ready_result = await self._client.range(self._ready_key, keys_only=True, serializable=False)
        while not ready_result.items:
            await acquisition.wait_for_key_event(self._ready_key, is_put, after_revision=ready_result.revision)
            ready_result = await self._client.range(self._ready_key, keys_only=True, serializable=False)
        self._ready_revision = ready_result.items[0].create_revision
        # This call raises LockLost if our key is gone.
        await acquisition.verify_key_exists()

    async def _put_own_key(self, acquisition: RecipeAcquisition) -> int:
        """Put our key, and return the number of parties including us. The first party deletes the old `ready` key."""
        acquisition.key = self._party_prefix + b"%x" % acquisition.lease.id
        put = Put(acquisition.key, acquisition.value, lease=acquisition.lease.id)
        reads = (Get(acquisition.key, keys_only=True), Get(self._party_prefix, prefix=True, count_only=True))
        # This condition holds if no party has a key yet.
        is_first = Key(self._party_prefix, prefix=True).create_revision == 0
        result = await acquisition.commit(
            Branches(when=(is_first,), then=(Delete(self._ready_key), put, *reads), otherwise=(put, *reads))
        )
        own_key_result, count_result = result.results[-2:]
        assert isinstance(own_key_result, RangeResult), "a Get must return a RangeResult"
        assert isinstance(count_result, RangeResult), "a Get must return a RangeResult"
        # Record the create revision of our key.
        acquisition.record_fencing_token(own_key_result)
        return count_result.count

    async def leave(self) -> None:
        """Leave the barrier, and wait until all other parties have left.

        Raises:
            LockLost: the lease was lost before or while waiting.
            Unavailable: the cluster was unreachable.
        """
        # This call raises LockLost if this party has not entered the barrier.
        acquisition = self._current_acquisition()
        self._acquisition = None
        try:
            _check_place(acquisition)
            await self._leave(acquisition)
        except BaseException:
            # Give up our place in the background.
            self._abandon(acquisition)
            raise

    async def _leave(self, acquisition: RecipeAcquisition) -> None:
        while True:
            oldest = await self._read_party("create")
            newest = await self._read_party("-create")
            if not oldest.items or not newest.items:
                # Our own key is gone.
                break
            if oldest.items[0].key != acquisition.key or newest.items[0].key == acquisition.key:
                # Our key is not the oldest, or it is the only key left.
                break
            await acquisition.wait_for_key_event(newest.items[0].key, is_delete, after_revision=newest.revision)
        _check_place(acquisition)
        # Releasing revokes our lease, which deletes our key.
        await acquisition.release()
        while (oldest := await self._read_party("create")).items:
            # `oldest` might belong to the next round, which we must not wait for. If our `ready` key still exists,
            # the next round has not begun.
            ready = await self._client.get(self._ready_key, serializable=False)
            if ready is None or ready.create_revision != self._ready_revision:
                return
            await wait_for_event(self._client.watch(oldest.items[0].key, start_revision=oldest.revision + 1), is_delete)

    async def _read_party(self, sort: Literal["create", "-create"]) -> RangeResult:
        """Read the oldest ("create") or newest ("-create") party key. The result's `revision` is that of the read."""
        return await self._client.range(
            self._party_prefix, prefix=True, sort=sort, limit=1, keys_only=True, serializable=False
        )


def _check_place(acquisition: RecipeAcquisition) -> None:
    """Raise LockLost unless our place in the barrier is still held, or our own client has just given it up."""
    if acquisition.must_report_loss or not acquisition.is_lost:
        acquisition.check()
