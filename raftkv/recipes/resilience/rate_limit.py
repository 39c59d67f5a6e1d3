"""`RateLimit`: a distributed rate limiter, backed by one token bucket in the key `<name>/.rate-limit/bucket`.

    limit = RateLimit(client, "api", 1000)
    if await limit.allow(): ...

Each allowed call spends tokens: one by default, or the number given as its `cost`.

Most decisions are local. A process borrows a *batch* of tokens from the bucket, and allows calls while the batch lasts.
The process denies calls while it knows that the bucket is empty. In all other cases, callers wait for the next
*exchange*, which is one compare-and-swap on the bucket. An exchange puts unused tokens back, and allows or denies each
waiting call. It then borrows a new batch, whose size depends on the recent demand.

The bucket stores the time of its last refill. A process reads its wall clock only once, and then counts time with a
monotonic clock. If the bucket's time is ahead of the process's time, the process adopts the bucket's time. Clock skew
and clock steps can therefore neither refill the bucket repeatedly nor stall the refill.

The key has a lease, so the cluster deletes an idle bucket after it would be full anyway. If the bucket was written by a
process whose clock is ahead, a new process uses the lease's remaining TTL to find out how much time has passed since
that write.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import secrets
import threading
import time
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, NamedTuple

from raftkv.client import (
    AsyncClient,
    ConditionFailed,
    ConfigError,
    Duration,
    InvalidRequest,
    LeaseNotFound,
    OutcomeUnknown,
    Text,
    Unavailable,
)
from raftkv.client.for_recipes import SharedLease, cancel_on_caller_deadline, check_seconds, clock
from raftkv.common.backoff import Backoff
from raftkv.common.randomness import RANDOM
from raftkv.host_process import register_for_fork
from raftkv.recipes.support.background import BackgroundTasks, wait_until_set
from raftkv.recipes.support.failures import TroubleLog
from raftkv.recipes.support.names import Named, check_count, quoted, recipe_key_prefix
from raftkv.recipes.support.shared_leases import RETENTION_SLACK_FRACTION, RetentionLeases
from raftkv.recipes.support.sync_async_checks import check_client
from raftkv.recipes.support.timed_wait import Contact, TimedWait, within
from raftkv.recipes.support.waiting import Deadline

# Floats represent integers of this size exactly.
TOKENS_MAX: Final = 10**15
# A process borrows at most as many tokens at once as the bucket gains in this many seconds. It polls an empty bucket at
# about the same interval.
BATCH_INTERVAL_S: Final = 0.1
# Tokens that a process has borrowed but not spent are returned to the bucket after this time.
RETURN_UNUSED_AFTER_S: Final = 0.25
# A batch of borrowed tokens expires after this long, and so does the cached token count of the bucket.
BATCH_TTL_S: Final = 1.0
# A process borrows at most this many times the tokens that its callers have asked for since it last updated the bucket.
BATCH_GROWTH_MAX: Final = 16
# The key of an idle bucket is kept at least this long. A process reuses one lease for its writes of the key during a
# tenth of this time, so a busy process needs a new lease once a minute.
KEEP_MIN_S: Final = 600
# If a bucket takes this long or longer to fill, its key has no lease and never expires.
KEEP_MAX_S: Final = 10**9
# If the bucket's time is further than this ahead of the process's time, the process uses the remaining TTL of the
# bucket's lease to advance its own time.
CLOCK_AHEAD_S: Final = 0.25
CONFLICT_BACKOFF: Final = Backoff(0.002, 0.02, jitter=1)


@dataclass
class TokenBucket:
    """The state of a rate limit, as stored in one key. It does no I/O and reads no clock.

    A process that needs many tokens borrows a *batch* of them in advance, and is then the batch's *holder*. The batch
    counts against the bucket's capacity, `burst`, until the holder returns the unused tokens or the batch expires.

    The bucket and its batches never hold more than `burst` tokens in total. So in any `t` seconds, all processes
    together spend at most `burst + rate * t` tokens.
    """

    rate: float  # tokens per second
    burst: int  # the capacity, in tokens
    # The tokens that are available now, excluding those that processes have borrowed.
    tokens: float
    # The Unix time of the last refill.
    time: float
    # The size and the expiry time of each batch of borrowed tokens, by the borrower's ID.
    batches: dict[str, tuple[int, float]] = field(default_factory=dict)
    # The lease of the bucket's key lasts at least until this time. The value is 0 if the time is unknown.
    expires: float = 0.0
    # The seconds for which the key must be kept after a write. If processes use different limits, this covers the
    # longest time that any of them needs to fill the bucket.
    keep: float = 0.0

    @classmethod
    def decode(cls, value: bytes) -> TokenBucket:
        """Parse the output of `encode`. Raise ValueError if `value` is malformed."""
        try:
            fields = json.loads(value)
            batches = {
                holder: (int(size), float(expires_at)) for holder, (size, expires_at) in fields["batches"].items()
            }
            rate = float(fields["rate"])
            tokens = float(fields["tokens"])
            time = float(fields["time"])
            expires = float(fields.get("expires", 0))
            keep = float(fields.get("keep", 0))
            return cls(rate, int(fields["burst"]), tokens, time, batches, expires, keep)
        except (KeyError, TypeError, AttributeError, OverflowError) as error:
            raise ValueError(repr(error)) from None

    def encode(self) -> str:
        """Serialize the bucket as JSON."""
        return json.dumps(vars(self), separators=(",", ":"))

    def advance(self, now: float) -> None:
        """Refill the bucket up to the time `now`, and drop the expired batches.

        A batch of lent tokens takes up capacity until it expires, so the refill proceeds in steps, from one expiry to
        the next.
        """
        for expires_at, holder in sorted(
            (expires_at, holder) for holder, (_, expires_at) in self.batches.items() if expires_at <= now
        ):
            self._refill(expires_at)
            del self.batches[holder]
        self._refill(now)

    def _refill(self, until: float) -> None:
        # A process with a larger `burst` may have stored or borrowed more tokens than fit into this process's `burst`.
        # In that situation, older versions of raftkv store negative token counts. Treat those counts as 0.
        capacity = max(0, self.burst - sum(max(0, size) for size, _ in self.batches.values()))
        self.tokens = min(capacity, max(0, self.tokens) + max(0, until - self.time) * self.rate)
        self.time = max(self.time, until)

    def take(self, cost: int) -> bool:
        """Spend `cost` tokens if they are available, and return whether they were spent."""
        if cost > self.tokens:
            return False
        self.tokens -= cost
        return True

    def lend(self, holder: str, requested_tokens: int, seconds: float) -> int:
        """Lend a batch for `seconds`, and return its size. `holder` must not have a batch already."""
        size = min(requested_tokens, int(self.tokens))
        if size:
            self.tokens -= size
            self.batches[holder] = (size, self.time + seconds)
        return size

    def close_batch(self, holder: str, unused_tokens: int) -> None:
        """Close the batch of `holder`, and return its unused tokens to the bucket."""
        size, _ = self.batches.pop(holder, (0, 0.0))
        self.tokens += min(size, unused_tokens)


class _StoredBucket(NamedTuple):
    """The content of the bucket's key."""

    value: bytes
    revision: int
    lease: int = 0


# This value stands for a bucket whose key does not exist.
_NO_BUCKET: Final = _StoredBucket(value=b"", revision=0)


class RateLimit(Named):
    """A token bucket that allows `rate` tokens every `per` seconds across all processes.

    In any `t` seconds, at most `burst + t * rate / per` tokens are spent, even when processes or nodes die. `allow`
    takes tokens only if they are available, and `acquire` waits for them. Create one instance per process, and reuse
    it.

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
        timeout: seconds allowed for an update of the bucket. After a timeout, the cluster counts as unreachable until
            it responds again. Meanwhile, `allow` immediately returns `fail_open`.
        fail_open: whether to allow (True) or deny (False) all calls while the cluster is unreachable or full.
        allow_change: use this process's limit even if the cluster stores a different limit, instead of raising
            ConfigError. The stored limit does not change.

    If the clocks of two processes differ by `d` seconds, the bucket can gain `d` seconds' worth of extra tokens, up to
    one `burst`.

    A busy process prefetches up to 0.1 seconds' worth of tokens. These still count against the bucket's capacity, so
    they never add to a burst. Unused tokens are returned after 0.25 seconds. Nothing is prefetched if the rate is below
    ten tokens per second, or if `burst` is below 4. Processes cannot reach the full rate if `burst` is smaller than the
    number of tokens that the bucket gains during a few round trips to the cluster.

    Processes are not served in any particular order. If other processes keep updating the bucket first, `allow` returns
    False after `timeout` seconds.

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
        self._key = recipe_key_prefix(name, kind="rate-limit") + b"bucket"
        self._rate = check_count("rate", rate, TOKENS_MAX) / per  # tokens per second
        self._burst = rate if burst is None else check_count("burst", burst, TOKENS_MAX)
        # Update a small bucket more often, so that it does not fill up and discard tokens between the updates.
        self._batch_interval_s = min(BATCH_INTERVAL_S, self._burst / self._rate / 4)
        self._allows_change = allow_change
        self._keep_s = 0.0
        self._keep_at_least(max(KEEP_MIN_S, self._burst / self._rate + BATCH_TTL_S))
        self._timeout_s = timeout
        self._fail_open = fail_open
        # This process refills the bucket according to its own time, which is `clock.now() + _clock_offset_s`.
        self._clock_offset_s = time.time() - clock.now()
        # The content of the bucket's key when this process last saw it.
        self._cached_bucket = _NO_BUCKET
        # The cost of each waiting call, and the future that receives its decision.
        self._waiters: list[tuple[int, asyncio.Future[bool]]] = []
        # This event wakes `_exchange_loop` when a caller starts waiting.
        self._waiter_arrived = asyncio.Event()
        # This mutex makes the callers of `acquire` wait in order.
        self._acquire_mutex = asyncio.Lock()
        self._tasks = BackgroundTasks(f"raftkv rate limit {name!r}")
        # The latest task that has run `_exchange_loop`.
        self._exchange_task: asyncio.Task[None] | None = None
        # This is also True while the cluster is full, because the bucket cannot be updated then either.
        self._is_unreachable = False
        self._contact = Contact()
        self._trouble = TroubleLog(f"raftkv rate limit {name!r}", f"{'allows' if fail_open else 'denies'} all calls")
        # This lock protects the fields below, which the wrapper in `raftkv.recipes.blocking` uses from other threads.
        self._lock = threading.Lock()
        # The tokens that this process has borrowed from the bucket and not spent yet.
        self._batch_tokens = 0
        # The tokens that callers have asked for since this process last updated the bucket.
        self._demand = 0
        # The tokens that were left in the bucket after this process last updated it.
        self._bucket_tokens = 0.0
        # The time at which the last update of the bucket was sent. `_batch_tokens` and `_bucket_tokens` expire
        # `BATCH_TTL_S` later. -inf marks both as expired.
        self._last_exchange_sent_at = -math.inf
        # The time at which the last update of the bucket completed. The demand per second is measured from this time.
        # Measuring from the send time would underestimate the demand after a slow update. The process would then borrow
        # fewer tokens at once, and need more updates.
        self._last_response_at = -math.inf
        # A bucket that had too few tokens is not polled again before this time.
        self._next_poll_at = -math.inf
        register_for_fork(self)

    async def allow(self, cost: int = 1) -> bool:
        """If `cost` tokens are available, spend them and return True. If not, return False: do not wait for a refill.

        Raises:
            ConfigError: `cost` is more than `burst`, or other processes use a different rate or burst.
        """
        local_decision = self._decide_locally(cost)
        return await self._decide_by_exchange(cost) if local_decision is None else local_decision

    @cancel_on_caller_deadline
    async def acquire(self, cost: int = 1, *, timeout: Duration | None = None) -> None:
        """Wait until `cost` tokens are available, and spend them. Callers in one process are served in order.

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
            self._client, Deadline(timeout), subject=subject, text=text, code="RATE_LIMITED", contact=self._contact
        )
        if timeout == 0:
            if not await self.allow(cost):
                raise wait.error()
            return
        async with wait.limit(), self._acquire_mutex:
            # Poll, because tokens accrue with time, and no event announces them.
            while not await self.allow(cost):  # noqa: ASYNC110
                await asyncio.sleep(min(max(self.retry_after(cost), 0.001), BATCH_TTL_S))

    def retry_after(self, cost: int = 1) -> float:
        """Return the estimated seconds until `cost` tokens are available, assuming that no other caller takes them."""
        if self._is_unreachable:
            return BATCH_TTL_S
        return max(0.0, self._available_at(cost) - clock.now())

    def _keep_at_least(self, keep_s: float) -> None:
        if keep_s > self._keep_s:
            self._keep_s = keep_s
            self._leases = RetentionLeases(self._client, keep_s if keep_s < KEEP_MAX_S else None)

    def _after_fork(self) -> None:
        self._lock = threading.Lock()
        # Drop the borrowed tokens. Otherwise, both the parent and the child would spend them.
        self._batch_tokens, self._last_exchange_sent_at = 0, -math.inf

    def _available_at(self, cost: int) -> float:
        """Estimate the `clock.now()` time from which `cost` tokens are available. -inf means that they already are."""
        missing_tokens = cost - self._batch_tokens - self._bucket_tokens
        return (
            -math.inf
            if missing_tokens <= 0
            else max(self._next_poll_at, self._last_exchange_sent_at + missing_tokens / self._rate)
        )

    def _decide_locally(self, cost: int) -> bool | None:
        """Return whether to allow a call, or None if the decision needs a request to the cluster. Thread-safe."""
        if type(cost) is not int or not 1 <= cost <= self._burst:
            # `check_count` raises the ConfigError for an invalid cost.
            check_count("cost", cost, self._burst)
        with self._lock:
            self._demand += cost
            now = clock.now()
            # Expire the borrowed tokens slightly early, because this machine's clock may run slow by the fraction
            # `RATE_ERROR`.
            if now - self._last_exchange_sent_at >= BATCH_TTL_S * (1 - clock.RATE_ERROR):
                return None
            if cost <= self._batch_tokens:
                self._batch_tokens -= cost
                return True
            return False if now < self._available_at(cost) else None

    @cancel_on_caller_deadline
    async def _decide_by_exchange(self, cost: int) -> bool:
        self._ensure_exchanging()
        if self._is_unreachable:
            # Yield, so that a caller's tight loop cannot starve the `_exchange_loop` task.
            await asyncio.sleep(0)
            return self._fail_open
        waiter: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._waiters.append((cost, waiter))
        self._waiter_arrived.set()
        return await waiter

    def _ensure_exchanging(self) -> None:
        if self._exchange_task is None or self._exchange_task.done():
            self._exchange_task = self._tasks.start(self._exchange_loop())
            self._exchange_task.add_done_callback(self._on_exchange_done)

    def _on_exchange_done(self, _: asyncio.Task[None]) -> None:
        """Start another exchange if the program has cancelled the last one, but not all callers that waited for it."""
        self._waiters = [(cost, waiter) for cost, waiter in self._waiters if not waiter.done()]
        if self._waiters:
            self._ensure_exchanging()

    async def _exchange_loop(self) -> None:
        """Keep updating the bucket while callers wait, this process has borrowed tokens, or the
        cluster is unreachable.
        """
        # This ID marks the tokens that this process borrows from the bucket. It is generated here so that forked
        # processes get distinct IDs.
        holder_id = secrets.token_hex(6)
        try:
            while True:
                has_batch = await self._try_exchange(holder_id)
                self._resolve_new_waiters()
                if not self._waiters:
                    if not has_batch and not self._is_unreachable:
                        return
                    self._waiter_arrived.clear()
                    await wait_until_set(self._waiter_arrived, timeout_s=RETURN_UNUSED_AFTER_S)
        except Exception as error:  # noqa: BLE001 - propagated to the waiting callers
            for _, waiter in self._waiters:
                if not waiter.done():
                    waiter.set_exception(error)
        finally:
            self._is_unreachable = False

    def _resolve_new_waiters(self) -> None:
        """Allow or deny the calls that arrived during the last update of the bucket, if no further update is needed."""
        for cost, waiter in self._waiters:
            if not waiter.done():
                decision = self._fail_open if self._is_unreachable else self._decide_locally(cost)
                if decision is not None:
                    waiter.set_result(decision)
        self._waiters = [(cost, waiter) for cost, waiter in self._waiters if not waiter.done()]

    async def _try_exchange(self, holder_id: str) -> bool:
        """Update the bucket, retrying after conflicts, and return whether this process now holds borrowed tokens.

        A failed update may lose tokens, but never creates any.
        """
        with self._lock:
            unused_tokens = self._batch_tokens
            demand = self._demand
            elapsed_s = clock.now() - self._last_response_at
            self._batch_tokens, self._demand, self._last_exchange_sent_at = 0, 0, -math.inf
        # From the recent demand, estimate how many tokens callers will want in the next `2 * _batch_interval_s`
        # seconds.
        expected_demand = demand * min(BATCH_GROWTH_MAX, 2 * self._batch_interval_s / max(elapsed_s, 1e-6))
        requested_tokens = int(min(expected_demand, self._rate * self._batch_interval_s)) if self._waiters else 0
        retry_deadline = clock.now() + self._timeout_s
        conflicts = 0
        while True:
            # A recreated bucket starts full. So its key must not expire before the bucket would have refilled under the
            # limit of every process that uses it.
            stored = self._decode_bucket(clock.now())
            self._keep_at_least(max(stored.keep, stored.burst / max(stored.rate, self._rate) + BATCH_TTL_S))
            try:
                exchange = partial(self._exchange, holder_id, unused_tokens, requested_tokens)
                with self._contact.request():
                    batch_size = await self._leases.write(exchange, self._timeout_s)
            except ConditionFailed as conflict:
                self._is_unreachable = False
                item = conflict.current
                self._cached_bucket = _StoredBucket(item.value, item.mod_revision, item.lease) if item else _NO_BUCKET
                if clock.now() > retry_deadline:
                    # Heavy contention means overload, not an outage: deny even with `fail_open`.
                    self._resolve_waiters([(waiter, False) for _, waiter in self._waiters])
                    return False
                if conflicts % 2:
                    # Pause only after every second conflict. The attempt after a pause usually fails, because
                    # `_cached_bucket` has gone stale. That failure refreshes `_cached_bucket`, so the attempt that
                    # follows it without a pause can succeed.
                    await asyncio.sleep(CONFLICT_BACKOFF.pause_s(conflicts // 2))
                conflicts += 1
            except (Unavailable, OutcomeUnknown) as error:
                self._trouble.add(error, is_repeat=self._is_unreachable)
                self._is_unreachable = True
                return False
            else:
                self._is_unreachable = False
                self._trouble.note_progress()
                return batch_size > 0

    async def _exchange(self, holder_id: str, unused_tokens: int, requested_tokens: int, lease: SharedLease) -> int:
        """Perform one compare-and-swap on the bucket, and return how many tokens this process has borrowed with it."""
        stored = self._decode_bucket(clock.now())
        bucket = replace(stored, rate=self._rate, burst=self._burst, keep=self._keep_s)
        if (
            bucket.expires
            and self._cached_bucket.lease
            and bucket.time > clock.now() + self._clock_offset_s + CLOCK_AHEAD_S
        ):
            await self._set_clock_by_lease(bucket.expires)
        now = clock.now()
        self._clock_offset_s = max(self._clock_offset_s, bucket.time - now)
        bucket.advance(now + self._clock_offset_s)  # refills the bucket
        # Return the unused tokens of this process's previous batch.
        bucket.close_batch(holder_id, unused_tokens)
        decisions = [(waiter, bucket.take(cost)) for cost, waiter in self._waiters if not waiter.done()]
        # Borrow nothing if a caller was denied, so that the bucket can fill up enough for that caller's cost.
        size = bucket.lend(holder_id, requested_tokens, BATCH_TTL_S) if all(allowed for _, allowed in decisions) else 0
        lease_ttl_s = (self._leases.keep_s or 0) * (1 + RETENTION_SLACK_FRACTION)
        expires = lease.requested_at + self._clock_offset_s + lease_ttl_s if lease.id else 0.0
        bucket.expires = max(expires, bucket.expires) if lease.id == self._cached_bucket.lease else expires
        # The first `encode` produces text, and the second produces bytes.
        value = replace(bucket, rate=stored.rate, burst=stored.burst).encode().encode()
        put_result = await self._client.put(
            self._key,
            value,
            lease=lease.id,
            if_revision=self._cached_bucket.revision,
            guards=(),
            timeout=self._timeout_s,
        )
        self._cached_bucket = _StoredBucket(value, put_result.revision, lease.id)
        with self._lock:
            self._batch_tokens, self._bucket_tokens, self._last_exchange_sent_at = size, bucket.tokens, now
            self._last_response_at = clock.now()
            # The jitter keeps any one process from always polling first.
            self._next_poll_at = self._last_response_at + self._batch_interval_s * RANDOM.uniform(0.5, 1.0)
        self._resolve_waiters(decisions)
        return size

    async def _set_clock_by_lease(self, expires: float) -> None:
        """Advance this process's time to a lower bound of the time on the last writer's clock.

        The bound is `expires` minus the remaining TTL of the bucket's lease. It is safe because a lease never counts
        down too fast.
        """
        with contextlib.suppress(LeaseNotFound, InvalidRequest):
            remaining_s = (
                await self._client.lease_info(self._cached_bucket.lease, timeout=self._timeout_s)
            ).remaining_s
            # Round the remaining time up, because etcd rounds it down to whole seconds.
            remaining_s += 1.0 if remaining_s.is_integer() else 0.001
            self._clock_offset_s = max(self._clock_offset_s, expires - remaining_s - clock.now())

    @staticmethod
    def _resolve_waiters(decisions: list[tuple[asyncio.Future[bool], bool]]) -> None:
        for waiter, allowed in decisions:
            if not waiter.done():
                waiter.set_result(allowed)

    def _decode_bucket(self, now: float) -> TokenBucket:
        value, revision, _ = self._cached_bucket
        if not revision:
            return TokenBucket(self._rate, self._burst, tokens=self._burst, time=now + self._clock_offset_s)
        try:
            bucket = TokenBucket.decode(value)
            if self._allows_change or (math.isclose(bucket.rate, self._rate) and bucket.burst == self._burst):
                return bucket
            problem = f"other processes use {bucket.rate:g} tokens per second with a burst of {bucket.burst}"
            hint = ", or pass allow_change=True to use this process's limit"
        except ValueError:
            problem = "the stored value is not a token bucket"
            hint = ""
        # Forget the cached bucket. If the key still exists, the next compare-and-swap fails and returns the current
        # value.
        self._cached_bucket = _NO_BUCKET
        raise ConfigError("rate", f"{problem}; use another name, or delete {quoted(self._key)}{hint}")
