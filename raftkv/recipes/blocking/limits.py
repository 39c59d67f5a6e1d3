"""Blocking wrappers for rate limits, bulkheads and shared circuit breakers.

The asyncio versions in `raftkv.recipes` have the same names, and document all arguments and errors.
"""

from __future__ import annotations

from contextlib import AbstractContextManager

from raftkv.client import Client, Duration, KeyValue, Text
from raftkv.client.blocking.twins import Wrapper
from raftkv.recipes.blocking.context_adapter import BlockingContext
from raftkv.recipes.blocking.coordination import BlockingHolding
from raftkv.recipes.coordination import bulkhead
from raftkv.recipes.resilience import rate_limit, shared_breaker
from raftkv.recipes.resilience.circuit_breaker import CircuitBreaker
from raftkv.recipes.support.sync_async_checks import check_client


class RateLimit(Wrapper):
    """Allows `rate` tokens every `per` seconds across all processes. See `raftkv.recipes.RateLimit`.

    `allow` runs in the calling thread. It uses the client's event-loop thread only if it must contact the cluster.

    Args:
        name: processes that use the same name share the limit.
        burst: the capacity of the token bucket. Defaults to `rate`.
        timeout: seconds without a response after which the cluster counts as unreachable.
        fail_open: whether to allow (True) or deny (False) all calls while the cluster is unreachable.
    """

    def __init__(
        self,
        client: Client,
        name: Text,
        rate: int,
        *,
        per: Duration = 1.0,
        burst: int | None = None,
        timeout: Duration = 2.0,
        fail_open: bool = False,
    ) -> None:
        check_client(client, Client)
        self._loop_thread = client.loop_thread
        self._wrapped = rate_limit.RateLimit(
            client.async_client, name, rate, per=per, burst=burst, timeout=timeout, fail_open=fail_open
        )

    def allow(self, cost: int = 1) -> bool:
        """Spend `cost` tokens if they are available, and return whether they were spent."""
        local_decision = self._wrapped._decide_locally(cost)  # None if the cluster must be asked
        return self._loop_thread.run(self._wrapped.allow(cost)) if local_decision is None else local_decision

    def acquire(self, cost: int = 1, *, timeout: Duration | None = None) -> None:
        """Wait until `cost` tokens are available, and spend them."""
        self._loop_thread.run(self._wrapped.acquire(cost, timeout=timeout))

    def retry_after(self, cost: int = 1) -> float:
        """Return the estimated seconds until `cost` tokens are available."""
        return self._wrapped.retry_after(cost)


class Bulkhead(Wrapper):
    """One service's access to a common budget of permits. See `raftkv.recipes.Bulkhead`.

    Args:
        name: the name of the budget.
        permits: the size of the budget.
        service: the name of this service.
        share: how many of the permits all processes of this service may hold together.
        max_waiting: how many callers of this service may wait for a permit. None means no limit.
        ttl: seconds after which an unresponsive holder loses its permit.
    """

    def __init__(
        self,
        client: Client,
        name: Text,
        permits: int,
        *,
        service: Text,
        share: int,
        max_waiting: int | None = None,
        ttl: Duration = 10.0,
    ) -> None:
        check_client(client, Client)
        self._client = client
        self._wrapped = bulkhead.Bulkhead(
            client.async_client, name, permits, service=service, share=share, max_waiting=max_waiting, ttl=ttl
        )

    def permit(self, *, owner: Text = b"", timeout: Duration | None = None) -> BlockingHolding:
        """Return a permit, to be acquired and released like a lock. `owner` identifies its holder."""
        return BlockingHolding(self._client, self._wrapped.permit(owner=owner, timeout=timeout))

    def holders(self) -> tuple[KeyValue, ...]:
        """Return one key-value pair per held permit, across all services, oldest first. Its value is the `owner`."""
        return self._client.loop_thread.run(self._wrapped.holders())


def share_breaker(client: Client, breaker: CircuitBreaker) -> AbstractContextManager[CircuitBreaker]:
    """Share `breaker` with other processes for the duration of a `with` block.

    When a shared breaker opens in one process, all shared breakers of the same name open too.
    """
    check_client(client, Client)
    return BlockingContext(
        client, shared_breaker.share_breaker(client.async_client, breaker), f"share_breaker({breaker.name})"
    )
