"""A bulkhead: services share one budget of permits, and none can take more than its share.

    async with Bulkhead(client, "database", 20, service="reports", share=5).permit():
        ...

A caller passes two semaphores with one lease: first that of its service, then the common one. So at most `share`
callers of a service hold or wait for a common permit, and its backlog never stands in front of other services.
"""

from __future__ import annotations

from raftkv.client import AsyncClient, ConfigError, KeyValue, Overloaded
from raftkv.client.keys import Text, to_bytes
from raftkv.recipes.mixups import check_client
from raftkv.recipes.names import check_count, check_same_number, prefix_of
from raftkv.recipes.recipe_lock import RecipeAcquisition, RecipeLock
from raftkv.recipes.semaphore import Semaphore


class Bulkhead:
    """One service's access to a common budget.

    Args:
        client: of raftkv or etcd.
        name: of the budget. A `Semaphore` of this name uses the same permits.
        permits: the budget of all services together, as for a `Semaphore`.
        service: processes that use the same service have one share together.
        share: how many of the permits this service may hold. The shares may add up to more than `permits`.
        max_waiting: how many callers of this service may wait for its share; more get `Overloaded`. None is any number.
        ttl: seconds after which a holder that is not heard from has lost its permit.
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
        ttl: float = 10.0,
    ) -> None:
        check_client(client, AsyncClient)
        if max_waiting is not None and (type(max_waiting) is not int or max_waiting < 0):
            raise ConfigError("max_waiting", f"{max_waiting!r} is not a whole number from 0 on")
        self._client, self._name, self._ttl_s, self._max_waiting = client, name, ttl, max_waiting
        self._service = to_bytes(service, "service")
        if not self._service or b"/" in self._service:
            raise ConfigError("service", f"{service!r} must not be empty, nor have a '/'")
        self._budget = Semaphore(client, name, permits, ttl)
        self._share = _Share(client, name, self._service, check_count("share", share, permits))

    def permit(self, *, owner: Text = b"", timeout: float | None = None) -> RecipeLock:
        """As `Semaphore.permit`. Without an `owner`, the service is stored as the owner."""
        return _Permit(self, owner or self._service, timeout)

    async def holders(self) -> tuple[KeyValue, ...]:
        """As `Semaphore.holders`, for all services."""
        return await self._budget.holders()

    async def _wait_for_turn(self, acquisition: RecipeAcquisition) -> None:
        share = self._share
        if self._max_waiting is not None:
            callers = await acquisition.put_key(share.places, share.places)  # the semaphore finds this key again
            if callers > share.permits + self._max_waiting:
                text = f"{self._service!r} uses its share of {self._name!r}, and max_waiting is {self._max_waiting}"
                raise Overloaded(text, code="BULKHEAD_FULL")
        for semaphore in (share, self._budget):
            await semaphore.permit()._wait_for_turn(acquisition)


class _Share(Semaphore):
    """The semaphore of one service, below `<name>/.bulkhead/<service>/`."""

    def __init__(self, client: AsyncClient, name: Text, service: bytes, share: int) -> None:
        super().__init__(client, name, share)
        self._root = prefix_of(name, "bulkhead") + service + b"/"

    async def agree(self) -> None:
        if not self._agreed:
            await check_same_number(self._client, self._root + b"share", self._permits, "share")
            self._agreed = True


class _Permit(RecipeLock):
    _noun = "bulkhead"  # what error messages call it

    def __init__(self, bulkhead: Bulkhead, owner: Text, timeout: float | None) -> None:
        super().__init__(bulkhead._client, bulkhead._name, bulkhead._ttl_s, owner, timeout)
        self._bulkhead = bulkhead

    async def _wait_for_turn(self, acquisition: RecipeAcquisition) -> None:
        await self._bulkhead._wait_for_turn(acquisition)
