"""`ReadWriteLock`: a lock for many readers or one writer. It is granted in arrival order, so no caller starves.

Each reader puts a key `<name>/.rwlock/read/<lease id in hex>`; the key of a writer has `write` in place of `read`.

- A reader holds the lock when no writer's key is older than its own. Until then, it watches the last writer that
  arrived before it. All readers between two writers therefore wake up and hold the lock together.
- A writer holds the lock when no key at all is older than its own. Until then, it watches the key just ahead of it.
"""

from __future__ import annotations

import math

from raftkv.client import AsyncClient, Duration, Text
from raftkv.client.for_recipes import Place, must_use
from raftkv.recipes.coordination.recipe_lock import RecipeAcquisition, RecipeLock
from raftkv.recipes.support.names import Named, recipe_key_prefix
from raftkv.recipes.support.sync_async_checks import check_client
from raftkv.recipes.support.waiting import is_delete


class ReadWriteLock(Named):
    """A distributed lock that is held either by any number of readers or by one writer.

    The lock is granted in the order of arrival, so neither readers nor writers starve. It is not reentrant: a reader
    that asks for a second read lock waits for itself if a writer has arrived in between.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.ReadWriteLock`.

    ```python
    catalog = ReadWriteLock(client, "catalog")
    async with catalog.write():
        await client.put("products/tea", "900")
    async with catalog.read():
        print(await client.get("products/tea"))
    ```

    Args:
        client: a raftkv or etcd client.
        name: processes that use the same name share the lock.
        ttl: seconds after which an unresponsive holder loses the lock.
    """

    def __init__(self, client: AsyncClient, name: Text, ttl: Duration = 10.0) -> None:
        check_client(client, AsyncClient)
        self._client = client
        self._name = name
        self._key_prefix = recipe_key_prefix(name, kind="rwlock")
        self._ttl_s = ttl

    def read(self, *, owner: Text = b"", timeout: Duration | None = None) -> ReadLock:
        """Return the lock for a reader. Takes the arguments of `write`."""
        return must_use(ReadLock(self._client, self._key_prefix, self._name, self._ttl_s, owner, timeout))

    def write(self, *, owner: Text = b"", timeout: Duration | None = None) -> WriteLock:
        """Return the lock for a writer: `async with lock.write() as held:`, or `await lock.write().acquire()`.

        Args:
            owner: stored as the key's value, to show who holds the lock. The default is HOST:PID.
            timeout: seconds to wait for the lock. None waits forever.
        """
        return must_use(WriteLock(self._client, self._key_prefix, self._name, self._ttl_s, owner, timeout))


class _ReadOrWriteLock(RecipeLock):
    """The base class of `ReadLock` and `WriteLock`.

    `RecipeLock.acquire` creates a new `RecipeAcquisition`, which holds our lease and our key, and passes it to
    `_wait_until_acquired`. Two of the acquisition's methods do most of the work:

    - `put_key_and_count(prefix, count_prefix)` puts our key under `prefix`, and returns the number of keys that are
      then under `count_prefix`.
    - `read_keys_up_to_ours(prefix, limit)` returns the keys under `prefix` that are not newer than ours, newest first.
    """

    _noun_in_errors = "read-write lock"

    def __init__(
        self, client: AsyncClient, key_prefix: bytes, name: Text, ttl_s: Duration, owner: Text, timeout: Duration | None
    ) -> None:
        super().__init__(client, name, ttl_s, owner, timeout)
        # The prefix of the keys of all readers and writers.
        self._key_prefix = key_prefix


class ReadLock(_ReadOrWriteLock):
    """The lock of one reader. `ReadWriteLock.read` creates it.

    Several readers can hold their locks together, but never together with a writer. The lock is acquired, released and
    lost like a `raftkv.Lock`.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.BlockingHolding`.

    ```python
    import asyncio

    catalog = ReadWriteLock(client, "catalog")

    async def show() -> None:
        async with catalog.read():
            print(await client.get("products/tea"))

    await asyncio.gather(show(), show())  # both may read at once
    ```
    """

    def _place(self) -> Place:
        return self._place_at(self._key_prefix, math.inf)

    async def _wait_until_acquired(self, acquisition: RecipeAcquisition) -> None:
        writers_prefix = self._key_prefix + b"write/"
        writer_count = await acquisition.put_key_and_count(self._key_prefix + b"read/", count_prefix=writers_prefix)
        if writer_count == 0:
            return
        while (writer_keys := await acquisition.read_keys_up_to_ours(writers_prefix, limit=1)).items:
            await acquisition.wait_for_key_event(
                writer_keys.items[0].key, is_delete, after_revision=writer_keys.revision
            )
        # No writer can get ahead of us now, but our key may have been deleted.
        await acquisition.verify_key_exists()


class WriteLock(_ReadOrWriteLock):
    """The lock of one writer, which excludes all readers and other writers. `ReadWriteLock.write` creates it.

    It is acquired, released and lost like a `raftkv.Lock`. Its fencing token (`fence`) is larger than that of every
    earlier holder.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.BlockingHolding`.

    ```python
    async with ReadWriteLock(client, "catalog").write():
        await client.put("products/tea", "900")
    ```
    """

    def _place(self) -> Place:
        return self._place_at(self._key_prefix)

    async def _wait_until_acquired(self, acquisition: RecipeAcquisition) -> None:
        key_count = await acquisition.put_key_and_count(self._key_prefix + b"write/", count_prefix=self._key_prefix)
        if key_count == 1:
            # Our key is the only key, so we hold the lock.
            return
        while True:
            # Read our key and its predecessor.
            queue_keys = await acquisition.read_keys_up_to_ours(self._key_prefix, limit=2)
            # This call raises LockLost if our key is gone.
            acquisition.check_own_key_in(queue_keys)
            if len(queue_keys) == 1:
                return
            predecessor = queue_keys.items[1]
            await acquisition.wait_for_key_event(predecessor.key, is_delete, after_revision=queue_keys.revision)
