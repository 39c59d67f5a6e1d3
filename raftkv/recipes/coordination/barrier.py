"""A distributed barrier. Processes wait while it is closed, and all continue when it opens.

The barrier is closed while the key `<name>/.barrier/closed` exists. After `close(lease=...)`, the barrier opens by
itself when the lease expires, for example because the lease's owner has died. Without a lease, the barrier stays closed
until `open`.
"""

from __future__ import annotations

from raftkv.client import (
    DEFAULT,
    AsyncClient,
    Closed,
    ConditionFailed,
    DeadlineExceeded,
    Duration,
    LeaseArg,
    Text,
    TimeoutArg,
)
from raftkv.client.for_recipes import cancel_on_caller_deadline, check_seconds, is_closing, to_bytes
from raftkv.recipes.support.names import Named, recipe_key_prefix
from raftkv.recipes.support.sync_async_checks import check_client
from raftkv.recipes.support.timed_wait import TimedWait, within
from raftkv.recipes.support.waiting import Deadline, is_delete, wait_for_event


class Barrier(Named):
    """A barrier at which processes wait while it is closed. All of them continue when it opens.

    The barrier stays closed until `open` is called. If it was closed with a lease, it also opens when the lease
    expires.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.Barrier`.

    ```python
    barrier = Barrier(client, "migration")
    await barrier.close()
    assert await barrier.is_closed()
    await barrier.open()  # after the migration

    await barrier.wait(timeout=60)  # in the other processes
    ```

    Args:
        client: a client of a raftkv or etcd cluster.
        name: text or bytes. Processes that use the same name share the barrier.
    """

    def __init__(self, client: AsyncClient, name: Text) -> None:
        check_client(client, AsyncClient)
        self._client = client
        self._name = name
        self._key = recipe_key_prefix(name, kind="barrier") + b"closed"

    async def close(self, *, owner: Text = b"", lease: LeaseArg = 0, timeout: TimeoutArg = DEFAULT) -> bool:
        """Close the barrier. Return whether it was open before.

        Args:
            owner: stored as the key's value, to show who closed the barrier.
            lease: the id of a lease; the barrier opens when the lease expires. 0 means no lease.
            timeout: as in `AsyncClient.put`. `DEFAULT` means the client's own setting.

        Raises:
            LeaseNotFound, OutcomeUnknown, Unavailable: as in `AsyncClient.put`.
        """
        try:
            value = to_bytes(owner, "owner")
            await self._client.put(self._key, value, lease=lease, if_absent=True, guards=(), timeout=timeout)
        except ConditionFailed as error:
            if error.code != "CONDITION_FAILED":
                # Only the code CONDITION_FAILED means that the barrier is already closed. Raise any other failure, such
                # as the subclass LeaseNotFound.
                raise
            return False
        return True

    async def open(self, *, timeout: TimeoutArg = DEFAULT) -> bool:
        """Open the barrier, so that all waiting processes continue. Return whether it was closed before.

        Raises:
            OutcomeUnknown, Unavailable: as in `AsyncClient.delete`.
        """
        return (await self._client.delete(self._key, guards=(), timeout=timeout)).deleted > 0

    async def is_closed(self, *, timeout: TimeoutArg = DEFAULT) -> bool:
        """Return whether the barrier is closed now."""
        return await self._client.get(self._key, serializable=False, timeout=timeout) is not None

    @cancel_on_caller_deadline
    async def wait(self, *, timeout: Duration | None = None) -> None:
        """Wait until the barrier is open. Even a brief opening ends the wait.

        Args:
            timeout: seconds to wait. None waits forever, and 0 only checks.

        Raises:
            DeadlineExceeded: the barrier stayed closed until the timeout.
            Unavailable: the cluster was unreachable.
        """
        if timeout is not None:
            timeout = check_seconds("timeout", timeout, allow_zero=True)
        if timeout == 0:
            if await self.is_closed():
                raise DeadlineExceeded(f"barrier {self._name!r} is closed", code="BARRIER_CLOSED")
            return
        subject = f"barrier {self._name!r}"
        text = f"{subject} was not opened{within(timeout)}"
        wait = TimedWait(self._client, Deadline(timeout), subject=subject, text=text, code="BARRIER_CLOSED")
        async with wait.limit(check_key=self._key):
            with wait.contact.request():
                read_result = await self._client.range(self._key, keys_only=True, serializable=False)
            while read_result.items:
                closed_at_revision = read_result.items[0].create_revision
                await wait_for_event(self._client.watch(self._key, start_revision=read_result.revision + 1), is_delete)
                # Closing the client may have revoked the barrier's lease, and that must not count as opening the
                # barrier.
                if is_closing(self._client):
                    raise Closed("this client is closed")
                # The wait can also end without a deletion, for example after a compaction. So read the key again.
                read_result = await self._client.range(self._key, keys_only=True, serializable=False)
                if read_result.items and read_result.items[0].create_revision != closed_at_revision:
                    # The barrier was opened and then closed again.
                    return
