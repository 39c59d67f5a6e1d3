"""A bulkhead: services share one budget of permits, and none can take more than its share.

A caller acquires two semaphores. The first belongs to the caller's service and has `share` permits. The second is the
budget, which all services use. At most `share` callers of a service can therefore queue for the budget, so one
service's backlog cannot delay the other services.

Each semaphore is a queue of keys, one for each holder or waiter. A caller's two keys are attached to the same lease.
"""

from __future__ import annotations

from raftkv.client import AsyncClient, ConfigError, Duration, KeyValue, Overloaded, Text
from raftkv.client.for_recipes import Place, must_use, to_bytes
from raftkv.recipes.coordination.recipe_lock import RecipeAcquisition, RecipeLock
from raftkv.recipes.coordination.semaphore import Semaphore
from raftkv.recipes.support.names import Named, check_count, recipe_key_prefix
from raftkv.recipes.support.sync_async_checks import check_client


class Bulkhead(Named):
    """A budget of permits that several services share, and of which each service may hold only its share.

    One service's backlog therefore cannot use up a common resource, such as the connections of a database. Each permit
    is acquired, released and lost like a lock.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.Bulkhead`.

    ```python
    database = Bulkhead(client, "postgres", 20, service="reports", share=5)
    async with database.permit(timeout=10):
        print("at most 5 of the 20 permits are used for reports")
    ```

    Args:
        client: a client of a raftkv or etcd cluster.
        name: the name of the budget. A `Semaphore` with this name draws on the same permits.
        permits: the budget of all services together, as for a `Semaphore`.
        service: the name of this service. All of its processes count against the same share.
        share: how many of the permits this service may hold. The shares may add up to more than `permits`.
        max_waiting: how many callers of this service may wait. Further callers get `Overloaded`. None means no limit.
        ttl: seconds after which an unresponsive holder loses its permit.
        allow_change: use this process's limit even if the cluster stores a different limit, instead of raising
            ConfigError. The stored limit does not change.
    """

    def __init__(
        self,
        client: AsyncClient,
        name: Text,
        permits: int,
        *,
        service: Text,
        share: int,
        max_waiting: int | None = None,
        ttl: Duration = 10.0,
        allow_change: bool = False,
    ) -> None:
        check_client(client, AsyncClient)
        if max_waiting is not None and (type(max_waiting) is not int or max_waiting < 0):
            raise ConfigError("max_waiting", f"{max_waiting!r} is not a non-negative integer")
        self._client = client
        self._name = name
        self._ttl_s = ttl
        self._max_waiting = max_waiting
        self._service = to_bytes(service, "service")
        if not self._service or b"/" in self._service:
            raise ConfigError("service", f"{service!r} must not be empty or contain '/'")
        self._budget = Semaphore(client, name, permits, ttl, allow_change=allow_change)
        self._share = _Share(client, name, self._service, check_count("share", share, maximum=permits), allow_change)

    def permit(self, *, owner: Text = b"", timeout: Duration | None = None) -> RecipeLock:
        """Return a lock that stands for one permit. Acquire it with `async with` or `acquire()`.

        Args:
            owner: stored to show who holds the permit. Defaults to the name of the service.
            timeout: seconds to wait for a permit. None waits forever.
        """
        return must_use(_Permit(self, owner or self._service, timeout))

    async def holders(self) -> tuple[KeyValue, ...]:
        """Return the keys of the holders from all services, oldest first. Each value is the holder's `owner`."""
        return await self._budget.holders()

    async def _wait_until_acquired(self, acquisition: RecipeAcquisition) -> None:
        """Acquire the service's semaphore and then the budget. Both keys are attached to the lease of `acquisition`."""
        service_semaphore = self._share
        if self._max_waiting is not None:
            # Join the queue of the service's semaphore early, to count its callers. When the loop below acquires that
            # semaphore, it keeps the key that is put here, and with it our place in the queue.
            queue_prefix = service_semaphore._places
            caller_count = await acquisition.put_key_and_count(queue_prefix, count_prefix=queue_prefix)
            if caller_count > service_semaphore.permits + self._max_waiting:
                text = f"{self._service!r} has used up its share of {self._name!r} (max_waiting is {self._max_waiting})"
                raise Overloaded(text, code="BULKHEAD_FULL")
        for semaphore in (service_semaphore, self._budget):
            await semaphore.permit()._wait_until_acquired(acquisition)


class _Share(Semaphore):
    """The semaphore of one service, stored under `<name>/.bulkhead/<service>/`."""

    _setting = "share"

    def __init__(self, client: AsyncClient, name: Text, service: bytes, share: int, allow_change: bool) -> None:
        super().__init__(client, name, share, allow_change=allow_change)
        self._key_prefix = recipe_key_prefix(name, kind="bulkhead") + service + b"/"


class _Permit(RecipeLock):
    """One permit of a bulkhead, with the interface of a lock."""

    _noun_in_errors = "bulkhead"
    _guards_block = False

    def __init__(self, bulkhead: Bulkhead, owner: Text, timeout: Duration | None) -> None:
        super().__init__(bulkhead._client, bulkhead._name, bulkhead._ttl_s, owner, timeout)
        self._bulkhead = bulkhead

    def _place(self) -> Place | None:
        share = self._bulkhead._share
        may_wait = self._bulkhead._max_waiting != 0
        return self._place_at(share._places, share.permits) if may_wait else None

    async def _wait_until_acquired(self, acquisition: RecipeAcquisition) -> None:
        await self._bulkhead._wait_until_acquired(acquisition)
