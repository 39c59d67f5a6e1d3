"""A rate limit for many processes: one token bucket in the key `<name>/.rate-limit/bucket`.

    limit = RateLimit(client, "api", 1000)
    if await limit.allow(): ...

Most decisions need no call. A process says yes from its batch of tokens (see `token_bucket`), and says no while it
knows the bucket to be empty. All other callers wait for the next *exchange*: one compare-and-swap that gives back the
old batch, decides for these callers, and takes a new batch that suits the recent demand.

A process reads its wall clock once. From then on its time runs with the monotonic clock, and is set forward whenever
the bucket's time is ahead. So clocks that differ or step cannot refill the bucket again and again, nor stop it.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import secrets
import threading
import time
from typing import Final

from raftkv.client import (
    AsyncClient,
    ConditionFailed,
    ConfigError,
    DeadlineExceeded,
    OutcomeUnknown,
    Retry,
    Unavailable,
    clock,
)
from raftkv.client.calls.retry import backoff_s
from raftkv.client.keys import Text
from raftkv.client.options import check_seconds
from raftkv.recipes.background import Background, wait_at_most
from raftkv.recipes.forks import tell_of_forks
from raftkv.recipes.mixups import check_client
from raftkv.recipes.names import check_count, prefix_of
from raftkv.recipes.token_bucket import TokenBucket
from raftkv.recipes.waiting import time_limit

LOG: Final = logging.getLogger("raftkv")
TOKENS_MAX: Final = 10**15  # a float counts exactly up to here
BATCH_S: Final = 0.1  # a batch has at most the tokens of this time; an empty bucket is left alone about as long
RETURN_S: Final = 0.25  # after this time, the rest of a batch is given back
EXPIRY_S: Final = 1.0  # a batch, and what a process knows of the bucket, are used for at most this long
GROWTH: Final = 16  # a batch is at most this many times the demand since the last exchange
CONFLICT_BACKOFF: Final = Retry(backoff_initial_s=0.002, backoff_max_s=0.02)


class RateLimit:
    """Allows `rate` tokens in `per` seconds to all processes together. Make one in each process, and keep it.

    Args:
        client: of raftkv or etcd.
        name: processes that use the same name share the limit. They must agree on the rate and the burst.
        rate, per: how quickly the bucket fills.
        burst: how many tokens it holds; None is `rate`.
        timeout: seconds that an exchange with the cluster may take. After that, `fail_open` is the answer, at once,
            until the cluster answers again.
        fail_open: allow everything without the cluster, instead of nothing.
    """

    def __init__(
        self,
        client: AsyncClient,
        name: Text,
        rate: int,
        *,
        per: float = 1.0,
        burst: int | None = None,
        timeout: float = 2.0,
        fail_open: bool = False,
    ) -> None:
        check_seconds("per", per)
        check_seconds("timeout", timeout)
        check_client(client, AsyncClient)
        self._client = client
        self._name = name
        self._key = prefix_of(name, "rate-limit") + b"bucket"
        self._rate = check_count("rate", rate, TOKENS_MAX) / per
        self._burst = rate if burst is None else check_count("burst", burst, TOKENS_MAX)
        self._batch_s = min(BATCH_S, self._burst / self._rate / 4)  # a small bucket must not overflow meanwhile
        self._timeout_s = timeout
        self._fail_open = fail_open
        self._offset_s = time.time() - clock.now()  # from `clock.now` to the bucket's time
        self._stored = (b"", 0)  # the key's value and revision, as last seen
        self._waiting: list[tuple[int, asyncio.Future[bool]]] = []  # cost and answer, for the next exchange
        self._wake = asyncio.Event()
        self._turn = asyncio.Lock()  # callers of `acquire` wait in order
        self._tasks = Background(f"raftkv rate limit {name!r}")
        self._is_exchanging = False  # whether the task runs
        self._is_cut_off = False
        self._lock = threading.Lock()  # for the rest: the blocking twin decides in the threads of its callers
        self._batch = 0  # tokens left of it
        self._demand = 0  # tokens asked for since the last exchange
        self._seen_tokens = 0.0  # in the bucket, after the last exchange
        self._seen_at = -math.inf  # when that exchange was sent
        # Demand is measured from the answer on. Otherwise slow exchanges would shrink the batches, and cause more.
        self._answered_at = -math.inf
        self._quiet_until = -math.inf  # until then, the refill alone is no reason for an exchange
        tell_of_forks(self)

    async def allow(self, cost: int = 1) -> bool:
        """Spend `cost` tokens if they are there. This never waits for tokens.

        Raises:
            ConfigError: `cost` is more than `burst`, or other processes use another rate or burst.
        """
        answer = self._decide(cost)
        return await self._ask(cost) if answer is None else answer

    async def acquire(self, cost: int = 1, *, timeout: float | None = None) -> None:
        """Wait until `cost` tokens are there, and spend them. Callers in one process are served in order.

        Raises:
            DeadlineExceeded: they were not there within `timeout` seconds.
            ConfigError: as `allow`.
        """
        check_count("cost", cost, self._burst)
        if timeout is not None:
            check_seconds("timeout", timeout)
        text = f"the rate limit {self._name!r} did not allow the call"
        async with time_limit(timeout, DeadlineExceeded, text, "RATE_LIMITED"), self._turn:
            while not await self.allow(cost):  # noqa: ASYNC110 - tokens come with time, not with an event
                await asyncio.sleep(min(max(self.retry_after(cost), 0.001), EXPIRY_S))

    def retry_after(self, cost: int = 1) -> float:
        """After a refusal: seconds until `cost` tokens may be there, unless other callers take them."""
        if self._is_cut_off:
            return EXPIRY_S
        return max(0.0, self._available_at(cost) - clock.now())

    def _after_fork(self) -> None:
        self._lock = threading.Lock()
        self._batch, self._seen_at = 0, -math.inf  # parent and child would both spend the batch

    def _available_at(self, cost: int) -> float:
        missing = cost - self._batch - self._seen_tokens
        return -math.inf if missing <= 0 else max(self._quiet_until, self._seen_at + missing / self._rate)

    def _decide(self, cost: int) -> bool | None:
        """The answer, if this process can give it alone. Any thread may call this."""
        if type(cost) is not int or not 1 <= cost <= self._burst:
            check_count("cost", cost, self._burst)
        with self._lock:
            self._demand += cost
            now = clock.now()
            if now - self._seen_at >= EXPIRY_S * (1 - clock.RATE_ERROR):
                return None
            if cost <= self._batch:
                self._batch -= cost
                return True
            return False if now < self._available_at(cost) else None

    async def _ask(self, cost: int) -> bool:
        if not self._is_exchanging:
            self._is_exchanging = True
            self._tasks.start(self._run())
        if self._is_cut_off:
            await asyncio.sleep(0)  # a caller's tight loop must let the task find the cluster again
            return self._fail_open
        answer: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._waiting.append((cost, answer))
        self._wake.set()
        return await answer

    async def _run(self) -> None:
        """Make exchanges until the cluster answers, no caller waits, and no batch is left to give back."""
        holder = secrets.token_hex(6)  # not in the constructor: the object may be made before a fork
        try:
            while True:
                has_batch = await self._try_exchange(holder)
                self._answer_latecomers()
                if not self._waiting:
                    if not has_batch and not self._is_cut_off:
                        return
                    self._wake.clear()
                    await wait_at_most(self._wake, RETURN_S)
        except Exception as error:  # noqa: BLE001 - the callers get it
            for _, answer in self._waiting:
                if not answer.done():
                    answer.set_exception(error)
        finally:
            self._is_exchanging = self._is_cut_off = False
            while self._waiting:
                self._waiting.pop()[1].cancel()

    def _answer_latecomers(self) -> None:
        """Answer the callers that came during an exchange, as far as that needs no other one."""
        for cost, answer in self._waiting:
            if not answer.done():
                decision = self._fail_open if self._is_cut_off else self._decide(cost)
                if decision is not None:
                    answer.set_result(decision)
        self._waiting = [(cost, answer) for cost, answer in self._waiting if not answer.done()]

    async def _try_exchange(self, holder: str) -> bool:
        """Returns whether this process has a batch now. A failed exchange may lose tokens, but never adds any."""
        with self._lock:
            unused, demand, elapsed_s = self._batch, self._demand, clock.now() - self._answered_at
            self._batch, self._demand, self._seen_at = 0, 0, -math.inf
        expected = demand * min(GROWTH, 2 * self._batch_s / max(elapsed_s, 1e-6))
        wanted = int(min(expected, self._rate * self._batch_s)) if self._waiting else 0
        end = clock.now() + self._timeout_s
        conflicts = 0
        while True:
            try:
                size = await self._exchange(holder, unused, wanted)
            except ConditionFailed as conflict:
                self._is_cut_off = False
                found = conflict.current
                self._stored = (b"", 0) if found is None else (found.value, found.mod_revision)
                if clock.now() > end:  # so many processes compete that the limit matters: refuse, even with `fail_open`
                    self._answer([(answer, False) for _, answer in self._waiting])
                    return False
                if conflicts % 2:  # the attempt after a pause mostly just learns the present value
                    await asyncio.sleep(backoff_s(CONFLICT_BACKOFF, conflicts // 2, random.random()))
                conflicts += 1
            except (Unavailable, OutcomeUnknown) as error:
                if not self._is_cut_off:
                    LOG.warning("raftkv rate limit %r has no answer from the cluster: %s", self._name, error)
                self._is_cut_off = True
                return False
            else:
                self._is_cut_off = False
                return size > 0

    async def _exchange(self, holder: str, unused: int, wanted: int) -> int:
        """One compare-and-swap. Returns the size of the new batch."""
        now = clock.now()
        bucket = self._bucket(now)
        self._offset_s = max(self._offset_s, bucket.time - now)
        bucket.advance(now + self._offset_s)
        bucket.settle(holder, unused)
        decisions = [(answer, bucket.take(cost)) for cost, answer in self._waiting if not answer.done()]
        # If a large cost was refused, a batch would keep the bucket from filling up for it.
        size = bucket.lend(holder, wanted, EXPIRY_S) if all(allowed for _, allowed in decisions) else 0
        value = bucket.encode().encode()
        put = await self._client.put(self._key, value, if_revision=self._stored[1], timeout=self._timeout_s)
        self._stored = (value, put.revision)
        with self._lock:
            self._batch, self._seen_tokens, self._seen_at = size, bucket.tokens, now
            self._answered_at = clock.now()
            self._quiet_until = self._answered_at + self._batch_s * random.uniform(0.5, 1.0)  # none is always first
        self._answer(decisions)
        return size

    @staticmethod
    def _answer(decisions: list[tuple[asyncio.Future[bool], bool]]) -> None:
        for answer, allowed in decisions:
            if not answer.done():
                answer.set_result(allowed)

    def _bucket(self, now: float) -> TokenBucket:
        value, revision = self._stored
        if not revision:
            return TokenBucket(self._rate, self._burst, self._burst, now + self._offset_s)
        try:
            bucket = TokenBucket.decode(value)
            if math.isclose(bucket.rate, self._rate) and bucket.burst == self._burst:
                return bucket
            problem = f"others use {bucket.rate:g} a second with a burst of {bucket.burst}"
        except ValueError:
            problem = "the stored value is no token bucket"
        self._stored = (b"", 0)  # so that the next call looks again
        raise ConfigError("rate", f"{problem}; use another name, or delete {self._key!r}")
