"""`Semaphore`: a distributed counting semaphore. Permits are granted in request order.

Each process takes a *place* in a queue, by putting the key `<name>/.semaphore/place/<lease id in hex>`. The processes
with the oldest keys hold the permits. On raftkv, a waiter asks a node to answer when its turn has come. On etcd, it
waits with watches. When a holder leaves, only two such waiters wake, however long the queue is:

1. The first waiter watches all keys, so it sees the deletion. It takes the permit and rewrites its own key.
2. The second waiter watches only the first waiter's key, sees the rewrite, and becomes the first waiter.

If a waiter dies, its key is deleted with its lease, and the next waiter moves up.
"""

from __future__ import annotations

from collections.abc import Callable

from raftkv.client import AsyncClient, Branches, Duration, Key, KeyValue, Put, Text
from raftkv.client.for_recipes import PERMITS_MAX, Place, must_use
from raftkv.recipes.coordination.recipe_lock import RecipeAcquisition, RecipeLock
from raftkv.recipes.support.names import Named, check_count, recipe_key_prefix, store_or_check_setting
from raftkv.recipes.support.sync_async_checks import check_client
from raftkv.recipes.support.waiting import is_any_event, is_delete


class Semaphore(Named):
    """A distributed semaphore, of which at most `permits` callers hold a permit at a time.

    Permits are granted in the order of the requests. Each permit is acquired, released and lost like a lock, so the
    permit of a dead process becomes free after `ttl`.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.Semaphore`.

    ```python
    database = Semaphore(client, "database", permits=5)
    async with database.permit(timeout=10):
        print("at most 5 callers are here at a time")
    ```

    Args:
        client: a raftkv or etcd client.
        name: processes that use the same name share the semaphore.
        permits: how many processes may hold a permit, 1 to 10,000. The first process to request a permit stores this
            number in the cluster. A process with a different number gets a ConfigError when it asks for a permit.
        ttl: seconds after which an unresponsive holder loses its permit.
        allow_change: use this process's limit even if the cluster stores a different limit, instead of raising
            ConfigError. The stored limit does not change.

    Without contention, a permit costs a lease and a transaction, and its release revokes the lease. Waiting costs one
    more request on raftkv. On etcd, a waiter reads up to `permits` + 2 keys each time it checks.

    With `allow_change`, processes can use different numbers of permits. On etcd, a waiter with the lower number may
    then wait until the holder directly ahead of it releases its permit, even if other permits are free. The waiters
    behind it may be delayed too. `raftkv locks` and the dashboard use the stored number to tell holders from waiters,
    whereas `holders` uses this object's number.
    """

    # This default applies to objects from older pickles, which lack the attribute.
    _allows_change = False
    # The name of the argument that sets the number of permits, and of the key that stores that number.
    _setting = "permits"

    def __init__(
        self, client: AsyncClient, name: Text, permits: int, ttl: Duration = 10.0, *, allow_change: bool = False
    ) -> None:
        check_client(client, AsyncClient)
        self._client = client
        self._name = name
        self._key_prefix = recipe_key_prefix(name, kind="semaphore")  # `<name>/.semaphore/`
        self._permits = check_count("permits", permits, PERMITS_MAX)
        self._ttl_s = ttl
        self._allows_change = allow_change
        self._is_count_verified = False

    def permit(self, *, owner: Text = b"", timeout: Duration | None = None) -> Permit:
        """Return one permit: `async with semaphore.permit() as permit:`, or `await semaphore.permit().acquire()`.

        Args:
            owner: stored as the key's value, to show who holds the permit. The default is HOST:PID.
            timeout: seconds to wait for a permit. None waits forever.
        """
        return must_use(Permit(self._client, self, self._name, self._ttl_s, owner, timeout))

    @property
    def permits(self) -> int:
        """The number of permits."""
        return self._permits

    @property
    def _places(self) -> bytes:
        """The prefix of the keys of holders and waiters."""
        return self._key_prefix + b"place/"

    async def _agree(self, *, before_retry: Callable[[], None] | None = None) -> None:
        """Store the number of permits, unless the cluster already has a number.

        If the stored number differs and `allow_change` is not set, raise ConfigError. `before_retry` is called after an
        attempt with an unknown outcome, and can end the retries by raising an error.
        """
        if not self._is_count_verified:
            key = self._key_prefix + self._setting.encode()
            await store_or_check_setting(
                self._client,
                key,
                self._permits,
                self._setting,
                allow_change=self._allows_change,
                before_retry=before_retry,
            )
            self._is_count_verified = True

    async def holders(self) -> tuple[KeyValue, ...]:
        """Return the keys of the current holders, the oldest first. The value of each key is the holder's `owner`."""
        read_result = await self._client.range(
            self._places, prefix=True, sort="create", limit=self._permits, serializable=False
        )
        return read_result.items


class Permit(RecipeLock):
    """One permit of a semaphore. `Semaphore.permit` creates it.

    It is acquired, released and lost like a `raftkv.Lock`. Its fencing token (`fence`) is larger than that of every
    permit requested earlier.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.BlockingHolding`.

    ```python
    async with Semaphore(client, "database", 5).permit() as permit:
        await client.put("status", "busy", guards=[permit])
    ```
    """

    _noun_in_errors = "semaphore"
    _guards_block = False

    def __init__(
        self,
        client: AsyncClient,
        semaphore: Semaphore,
        name: Text,
        ttl_s: Duration,
        owner: Text,
        timeout: Duration | None,
    ) -> None:
        super().__init__(client, name, ttl_s, owner, timeout)
        self._semaphore = semaphore

    def _place(self) -> Place:
        return self._place_at(self._semaphore._places, self._semaphore.permits)

    async def _wait_until_acquired(self, acquisition: RecipeAcquisition) -> None:
        """Join the queue, and wait for a permit. `acquisition` holds our lease and our key."""
        semaphore = self._semaphore
        await semaphore._agree(before_retry=acquisition.raise_if_lost)
        queue_prefix = semaphore._places
        permits = semaphore.permits
        # Put our key under `queue_prefix`, and count all keys there, including ours.
        queue_length = await acquisition.put_key_and_count(queue_prefix, count_prefix=queue_prefix)
        if queue_length <= permits or await acquisition.wait_on_server(queue_prefix, permits):
            return
        while True:
            # The keys come newest first. The limit leaves room for our key, one earlier waiter, and all holders.
            queue_keys = await acquisition.read_keys_up_to_ours(queue_prefix, limit=permits + 2)
            # This call raises LockLost if our key is gone.
            acquisition.check_own_key_in(queue_keys)
            if len(queue_keys) <= permits:
                break
            if len(queue_keys) == permits + 1:
                # We are the first waiter. Wait until any holder leaves.
                await acquisition.wait_for_key_event(
                    queue_prefix, is_delete, after_revision=queue_keys.revision, prefix=True
                )
            else:
                # Wait until the waiter before us leaves, or takes a permit and rewrites its key.
                predecessor = queue_keys.items[1]
                await acquisition.wait_for_key_event(predecessor.key, is_any_event, after_revision=queue_keys.revision)
        # `fence` is the create revision of our key.
        is_ours = Key(acquisition.key).create_revision == acquisition.fence
        # This put leaves the value as it is, but wakes the next waiter.
        put = Put(acquisition.key, acquisition.value, ignore_lease=True)
        result = await acquisition.commit(Branches(when=(is_ours,), then=(put,)))
        if not result.succeeded:
            raise acquisition.not_held_error()
