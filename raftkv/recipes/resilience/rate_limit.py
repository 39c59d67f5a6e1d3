"""`RateLimit`: a distributed rate limiter, backed by one token bucket in the key `<name>/.rate-limit/bucket`.

    limit = RateLimit(client, "api", 1000)
    if await limit.allow(): ...

Each allowed call spends tokens: one by default, or the number given as its `cost`.

`limit_state` decides the calls, `bucket_store` reads and writes the keys, and `token_bucket` has the arithmetic.
"""

from __future__ import annotations

import asyncio
from typing import Final

from raftkv.client import AsyncClient, Duration, Text
from raftkv.client.for_recipes import cancel_on_caller_deadline, check_seconds, shared_by
from raftkv.recipes.resilience.bucket_store import LimitSettings
from raftkv.recipes.resilience.limit_state import COUNT_TTL_S, LimitStates
from raftkv.recipes.support.names import Named, check_count, recipe_key_prefix
from raftkv.recipes.support.sync_async_checks import check_client
from raftkv.recipes.support.timed_wait import TimedWait, within
from raftkv.recipes.support.waiting import Deadline

# Floats represent integers of this size exactly.
TOKENS_MAX: Final = 10**15


class RateLimit(Named):
    """A token bucket that allows `rate` tokens every `per` seconds across all processes.

    In any `t` seconds, at most `burst + t * rate / per` tokens are spent, even when processes or nodes die. `allow`
    takes tokens only if they are available, and `acquire` waits for them. Objects on one client that have the same name
    and settings act as one object, so you can create one for each request.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.RateLimit`.

    ```python
    limit = RateLimit(client, "api", rate=100, per=60)
    if await limit.allow():
        print("serving the request")
    else:
        print("try again in", limit.retry_after(), "seconds")
    ```

    Args:
        client: a client of a raftkv or etcd cluster.
        name: processes that use the same name share the limit. By default, they must agree on rate and burst.
        rate, per: how quickly the bucket fills.
        burst: the bucket's capacity. Defaults to `rate`.
        timeout: seconds for which `allow` waits for the cluster. If a request takes longer, the cluster counts as
            unreachable until it responds again. Meanwhile, `allow` immediately returns `fail_open`.
        fail_open: whether to allow (True) or deny (False) all calls while the cluster is unreachable or full.
        allow_change: use this process's limit even if the cluster stores a different limit, instead of raising
            ConfigError. The stored limit does not change.

    If the clocks of two processes differ by `d` seconds, the bucket can gain `d` seconds' worth of extra tokens, up to
    one `burst`.

    A busy process prefetches up to 0.1 seconds' worth of tokens. These still count against the bucket's capacity, so
    they never add to a burst, and all processes together prefetch at most half of `burst`. Unused tokens are returned
    after 0.25 seconds, or 0.75 seconds if many processes share a bucket that is at least half full. When the bucket
    first runs empty, `allow` waits for those returns before it denies a call. Nothing is prefetched if the rate is
    below ten tokens per second, or if `burst` is below 4. Processes cannot reach the full rate if `burst` is smaller
    than the number of tokens that the bucket gains during a few round trips to the cluster.

    Processes are not served in any particular order, but each update of the bucket also serves the processes that have
    tried to update it meanwhile. If the cluster answers but a call is still undecided after `timeout` seconds, `allow`
    returns False, even with `fail_open`. A client logs a warning about such denials once a minute.

    With `allow_change`, processes with different limits share one bucket, and together stay within the largest rate and
    burst in use. A change does not refill the bucket. While the bucket is empty, the processes with the higher rate get
    nearly all new tokens. A process with a smaller burst cuts the bucket down to that burst each time it updates the
    bucket.

    The bucket's key expires after ten idle minutes, or once the bucket would be full again if that takes longer. The
    next caller recreates the bucket and stores its own limit, which processes without `allow_change` must then match.
    """

    def __init__(
        self,
        client: AsyncClient,
        name: Text,
        rate: int,
        *,
        per: Duration = 1.0,
        burst: int | None = None,
        timeout: Duration = 2.0,
        fail_open: bool = False,
        allow_change: bool = False,
    ) -> None:
        per = check_seconds("per", per)
        timeout = check_seconds("timeout", timeout)
        check_client(client, AsyncClient)
        self._client = client
        self._name = name
        prefix = recipe_key_prefix(name, kind="rate-limit")
        rate_per_s = check_count("rate", rate, TOKENS_MAX) / per
        self._burst = rate if burst is None else check_count("burst", burst, TOKENS_MAX)
        settings = LimitSettings(prefix, rate_per_s, self._burst, timeout, bool(fail_open), bool(allow_change))
        self._state = shared_by(client, LimitStates).get(client, name, settings)

    async def allow(self, cost: int = 1) -> bool:
        """If `cost` tokens are available, spend them and return True. If not, return False: do not wait for a refill.

        Raises:
            ConfigError: `cost` is more than `burst`, or other processes use a different rate or burst.
        """
        local_decision = self._decide_locally(cost)
        return await self._state.decide_by_exchange(cost) if local_decision is None else local_decision

    @cancel_on_caller_deadline
    async def acquire(self, cost: int = 1, *, timeout: Duration | None = None) -> None:
        """Wait until `cost` tokens are available, and spend them. Callers on one client are served in order.

        Raises:
            DeadlineExceeded: the tokens did not become available within `timeout` seconds. The code is RATE_LIMITED,
                NO_SPACE if the cluster is full, or NO_ANSWER if the cluster has answered no request meanwhile.
            ConfigError: as in `allow`.
        """
        check_count("cost", cost, self._burst)
        if timeout is not None:
            timeout = check_seconds("timeout", timeout, allow_zero=True)
        subject = f"the rate limit {self._name!r}"
        text = f"{subject} did not allow the call{within(timeout)}"
        wait = TimedWait(
            self._client,
            Deadline(timeout),
            subject=subject,
            text=text,
            code="RATE_LIMITED",
            contact=self._state.contact,
        )
        if timeout == 0:
            if not await self.allow(cost):
                raise wait.error()
            return
        await self._state.check_loop()
        async with wait.limit(), self._state.acquire_mutex:
            # Poll, because tokens accrue with time, and no event announces them.
            while not await self.allow(cost):  # noqa: ASYNC110
                await asyncio.sleep(min(max(self.retry_after(cost), 0.001), COUNT_TTL_S))

    def retry_after(self, cost: int = 1) -> float:
        """Return the estimated seconds until `cost` tokens are available, assuming that no other caller takes them."""
        return self._state.retry_after(cost)

    def _decide_locally(self, cost: int) -> bool | None:
        """Return whether to allow a call, or None if the decision needs a request to the cluster. Thread-safe."""
        if type(cost) is not int or not 1 <= cost <= self._burst:
            # `check_count` raises the ConfigError for an invalid cost.
            check_count("cost", cost, self._burst)
        return self._state.decide_locally(cost)
