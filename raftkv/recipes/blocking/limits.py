"""Rate limits, bulkheads and shared breakers for threads."""

from __future__ import annotations

from contextlib import AbstractContextManager

from raftkv.client import Client, KeyValue
from raftkv.client.keys import Text
from raftkv.recipes import bulkhead, rate_limit, shared_breaker
from raftkv.recipes.blocking.coordination import BlockingHolding
from raftkv.recipes.blocking.entering import entered
from raftkv.recipes.circuit_breaker import CircuitBreaker
from raftkv.recipes.mixups import check_client


class RateLimit:
    """As `raftkv.recipes.RateLimit`. A decision that needs no exchange is taken in the caller's thread."""

    def __init__(
        self,
        client: Client,
        name: Text,
        rate: int,
        *,
        per: float = 1.0,
        burst: int | None = None,
        timeout: float = 2.0,
        fail_open: bool = False,
    ) -> None:
        check_client(client, Client)
        self._call = client._call
        self._twin = rate_limit.RateLimit(
            client._twin, name, rate, per=per, burst=burst, timeout=timeout, fail_open=fail_open
        )

    def allow(self, cost: int = 1) -> bool:
        """As `RateLimit.allow`."""
        answer = self._twin._decide(cost)
        return self._call(self._twin.allow(cost)) if answer is None else answer

    def acquire(self, cost: int = 1, *, timeout: float | None = None) -> None:
        """As `RateLimit.acquire`."""
        self._call(self._twin.acquire(cost, timeout=timeout))

    def retry_after(self, cost: int = 1) -> float:
        """As `RateLimit.retry_after`."""
        return self._twin.retry_after(cost)


class Bulkhead:
    """As `raftkv.recipes.Bulkhead`."""

    def __init__(
        self,
        client: Client,
        name: Text,
        permits: int,
        *,
        service: Text,
        share: int,
        max_waiting: int | None = None,
        ttl: float = 10.0,
    ) -> None:
        check_client(client, Client)
        self._client = client
        self._twin = bulkhead.Bulkhead(
            client._twin, name, permits, service=service, share=share, max_waiting=max_waiting, ttl=ttl
        )

    def permit(self, *, owner: Text = b"", timeout: float | None = None) -> BlockingHolding:
        """As `Bulkhead.permit`."""
        return BlockingHolding(self._client, self._twin.permit(owner=owner, timeout=timeout))

    def holders(self) -> tuple[KeyValue, ...]:
        """As `Bulkhead.holders`."""
        return self._client._call(self._twin.holders())


def share_breaker(client: Client, breaker: CircuitBreaker) -> AbstractContextManager[CircuitBreaker]:
    """As `raftkv.recipes.share_breaker`."""
    check_client(client, Client)
    return entered(client, shared_breaker.share_breaker(client._twin, breaker))
