"""`LimitState` decides the calls of all `RateLimit` objects that have the same client, name and settings.

Most decisions are local. A process borrows a *batch* of tokens from the bucket, and allows calls while the batch lasts.
It denies calls while it knows that the bucket is empty. In all other cases, callers wait for the next *exchange*, which
puts unused tokens back, allows or denies each waiting call, and borrows a batch whose size depends on the demand.

An exchange tries a compare-and-swap on the bucket. Only one process can win that in each round trip, so a loser leaves
a *ticket*, and each winner carries out all tickets that it has seen. The loser then finds its answer in the bucket:

    attempt 1   loses, because the process had not seen the latest bucket; it sees that bucket now
    attempt 2   loses to another process, and leaves the ticket
    attempt 3   loses to a process that may have looked before the ticket was there
    attempt 4   wins, or loses to a process that has seen the ticket and has carried it out

The number of attempts therefore does not grow with the number of processes, as long as one write has room for all
tickets. A process that expects a conflict leaves its ticket with the first attempt. This is the *helping* of Herlihy's
wait-free universal construction.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
import secrets
import threading
import weakref
from typing import Final, NamedTuple

from raftkv.client import AsyncClient, OutcomeUnknown, Text, Unavailable
from raftkv.client.for_recipes import cancel_on_caller_deadline, clock
from raftkv.common.backoff import Backoff
from raftkv.common.randomness import RANDOM
from raftkv.host_process import register_for_fork
from raftkv.recipes.resilience.bucket_store import BucketStore, LimitSettings, NoRoomForTickets
from raftkv.recipes.resilience.token_bucket import Ticket, TokenBucket
from raftkv.recipes.support.background import BackgroundTasks, wait_until_set
from raftkv.recipes.support.failures import LOG, REPEAT_AFTER_S, TroubleLog
from raftkv.recipes.support.timed_wait import Contact

# A process borrows at most as many tokens at once as the bucket gains in this many seconds. It polls an empty bucket at
# about the same interval.
BATCH_INTERVAL_S: Final = 0.1
# A process borrows at most this many times the tokens that its callers have asked for since it last updated the bucket.
BATCH_GROWTH_MAX: Final = 16
# Tokens that a process has borrowed but not spent are returned to the bucket after this time.
HOLD_S: Final = 0.25
# While processes get in each other's way and tokens are plentiful, they keep their batches longer, and so write less.
LONG_HOLD_S: Final = 0.75
# Those longer batches together take about this share of the capacity at most.
LONG_HOLD_FRACTION: Final = 0.25
# A batch expires this long after it should have been returned.
RETURN_MARGIN_S: Final = 0.75
# A process expects a return to show in the bucket within this time.
RETURN_DELAY_S: Final = 0.2
# If no caller waits for a ticket, its process makes sure after this time that the ticket is gone.
TICKET_CHECK_S: Final = 1.0
# The token count that a process has seen in the bucket is used for this long.
COUNT_TTL_S: Final = 1.0
# A process remembers conflicts and shortages for this long. An unused state lasts as long.
MEMORY_S: Final = 5.0
# A waiting call outlasts its request by this long, so that the log gets the request's error, which names the cause.
TIMEOUT_SLACK_S: Final = 0.05
# An exchange pauses only after this many attempts. It needs more if the winners do not carry out its ticket.
PROMPT_ATTEMPTS: Final = 4
CONFLICT_BACKOFF: Final = Backoff(0.002, 0.1, jitter=1)
# Without a ticket, a call must win the race itself within its timeout, so its pauses are shorter.
TICKETLESS_BACKOFF: Final = Backoff(0.002, 0.02, jitter=1)


class _Waiter(NamedTuple):
    """A call that waits for an exchange."""

    cost: int
    began_at: float
    decision: asyncio.Future[bool]


class _Offer(NamedTuple):
    """What one attempt of an exchange asks for."""

    ticket: Ticket
    # The calls whose costs the ticket covers.
    waiters: list[_Waiter]
    # The `clock.now()` time of the attempt. No process can have lent the ticket's batch earlier.
    made_at: float


class _Shortage(NamedTuple):
    """A period in which the bucket was short of tokens again and again. The times are `clock.now()` times."""

    # The batches that were out at the start of the period are due back by this time.
    returns_due_at: float
    seen_at: float


class LimitStates:
    """The states of the rate limits of one client and its clones. Thread-safe.

    A state lasts while a `RateLimit` refers to it, and for `MEMORY_S` after its last exchange.
    """

    def __init__(self, _pool: object) -> None:
        self._states = weakref.WeakValueDictionary[tuple[bytes, LimitSettings], LimitState]()
        self._logged_at = -math.inf
        self._lock = threading.Lock()
        self._client_id = secrets.token_hex(6)
        register_for_fork(self)

    def _after_fork(self) -> None:
        self._lock = threading.Lock()
        self._client_id = secrets.token_hex(6)

    def client_id(self) -> str:
        """Return the ID of this client in this process."""
        return self._client_id

    def get(self, client: AsyncClient, name: Text, settings: LimitSettings) -> LimitState:
        """Return the state for these settings in the namespace of `client`, and create it if there is none."""
        key = client.namespace, settings
        with self._lock:
            if (state := self._states.get(key)) is None:
                state = self._states[key] = LimitState(client, name, settings, self)
        return state

    def log_contention(self, title: str, timeout_s: float) -> None:
        """Log that a call was denied for lack of time, unless a limit of this client has logged that recently."""
        if clock.now() >= self._logged_at + REPEAT_AFTER_S:
            self._logged_at = clock.now()
            text = "%s: denies calls that may be within the limit, because it could not update its bucket within %g s: "
            LOG.warning(text + "contention with other processes is too high, or the cluster is slow", title, timeout_s)


class LimitState:
    """The borrowed tokens and the waiting calls of one rate limit in one process.

    Attributes:
        contact: whether the cluster answers the exchanges.
        acquire_mutex: makes the callers of `RateLimit.acquire` wait in order.
    """

    def __init__(self, client: AsyncClient, name: Text, settings: LimitSettings, states: LimitStates) -> None:
        self._client = client
        self._settings = settings
        self._states = states
        self._store = BucketStore(client, settings, states.client_id)
        self._title = f"raftkv rate limit {name!r}"
        # Update a small bucket more often, so that it does not fill up and discard tokens between the updates.
        self._batch_interval_s = min(BATCH_INTERVAL_S, settings.burst / settings.rate / 4)
        self._tasks = BackgroundTasks(self._title)
        # This is also True while the cluster is full, because the bucket cannot be updated then either.
        self._is_unreachable = False
        self.contact: Final = Contact()
        self._trouble = TroubleLog(self._title, f"{'allows' if settings.fail_open else 'denies'} all calls")
        # The time at which an exchange last met another process's exchange.
        self._crowded_at = -math.inf
        self._shortage = _Shortage(-math.inf, -math.inf)
        # Calls that wait for other processes to return tokens get their next exchange at this time.
        self._recheck_at = -math.inf
        # This timer refers to the state, and so keeps it for the next short-lived `RateLimit`.
        self._keep_timer: asyncio.TimerHandle | None = None
        # The tokens that callers have asked for since this process last updated the bucket.
        self._demand = 0
        # The tokens that this process expects in the bucket, as of `_counted_at`.
        self._bucket_tokens = 0.0
        self._counted_at = -math.inf
        # The time at which the last update of the bucket completed. The demand per second is measured from this time.
        # Measuring from the send time would underestimate the demand after a slow update. The process would then borrow
        # fewer tokens at once, and need more updates.
        self._last_response_at = -math.inf
        # A bucket that had too few tokens is not polled again before this time.
        self._next_poll_at = -math.inf
        self._start_empty()
        register_for_fork(self)

    def _start_empty(self) -> None:
        """Set the fields that a forked child must not inherit. For example, both would spend the borrowed tokens."""
        self._waiters: list[_Waiter] = []
        # This event wakes `_exchange_loop` when a caller starts waiting.
        self._waiter_arrived = asyncio.Event()
        self.acquire_mutex = asyncio.Lock()
        # The latest task that has run `_exchange_loop`.
        self._exchange_task: asyncio.Task[None] | None = None
        # The latest batch, and how many of its tokens this process has given up. Closing it twice does no harm.
        self._batch_id, self._unused_tokens = "", 0
        # This lock protects what `decide_locally` uses, which blocking callers run in their own threads.
        self._lock = threading.Lock()
        # The tokens that this process has borrowed and not spent yet, and the time until which it may spend them.
        self._batch_tokens, self._batch_expires_at = 0, -math.inf
        self._counted_at = -math.inf

    _after_fork = _start_empty

    def decide_locally(self, cost: int) -> bool | None:
        """Return whether to allow a call, or None if the decision needs a request to the cluster. Thread-safe."""
        with self._lock:
            self._demand += cost
            now = clock.now()
            if cost <= self._batch_tokens and now < self._batch_expires_at:
                self._batch_tokens -= cost
                return True
            return False if now < min(self._available_at(cost), self._counted_at + COUNT_TTL_S) else None

    @cancel_on_caller_deadline
    async def decide_by_exchange(self, cost: int) -> bool:
        """Return whether to allow a call that `decide_locally` could not decide."""
        await self.check_loop()
        self._ensure_exchanging()
        if self._is_unreachable:
            # Yield, so that a caller's tight loop cannot starve the `_exchange_loop` task.
            await asyncio.sleep(0)
            return self._settings.fail_open
        loop = asyncio.get_running_loop()
        waiter = _Waiter(cost, clock.now(), loop.create_future())
        self._waiters.append(waiter)
        self._waiter_arrived.set()
        timer = loop.call_later(self._settings.timeout_s + TIMEOUT_SLACK_S, self._time_out, waiter)
        try:
            return await waiter.decision
        finally:
            timer.cancel()

    async def check_loop(self) -> None:
        """Raise the client's error if the exchanges run in another event loop, which could not wake this caller."""
        task = self._exchange_task
        if task is not None and not task.done() and task.get_loop() is not asyncio.get_running_loop():
            await self._client.connect(timeout=self._settings.timeout_s)

    def retry_after(self, cost: int) -> float:
        """Return the estimated seconds until `cost` tokens are available."""
        return COUNT_TTL_S if self._is_unreachable else max(0.0, self._available_at(cost) - clock.now())

    def _available_at(self, cost: int) -> float:
        """Estimate the `clock.now()` time from which `cost` tokens are available. -inf means that they already are."""
        missing_tokens = cost - self._batch_tokens - self._bucket_tokens
        if missing_tokens <= 0:
            return -math.inf
        return max(self._next_poll_at, self._counted_at + missing_tokens / self._settings.rate)

    def _time_out(self, waiter: _Waiter) -> None:
        if waiter.decision.done():
            return
        # Contention means overload, not an outage. So while the cluster answers, deny even with `fail_open`.
        is_silent = clock.now() - self.contact.answered_at >= self._settings.timeout_s / 2
        is_allowed = self._settings.fail_open and is_silent
        if not is_allowed:
            self._states.log_contention(self._title, self._settings.timeout_s)
        waiter.decision.set_result(is_allowed)

    def _undecided(self) -> list[_Waiter]:
        self._waiters = [waiter for waiter in self._waiters if not waiter.decision.done()]
        return self._waiters

    def _ensure_exchanging(self) -> None:
        if self._exchange_task is None or self._exchange_task.done():
            self._exchange_task = self._tasks.start(self._exchange_loop())
            self._exchange_task.add_done_callback(self._on_exchange_done, context=contextvars.Context())

    def _on_exchange_done(self, task: asyncio.Task[None]) -> None:
        """Start another exchange if the program has cancelled the last one, but not all callers that waited for it."""
        if self._undecided():
            self._ensure_exchanging()
        if self._keep_timer is not None:
            self._keep_timer.cancel()
        self._keep_timer = task.get_loop().call_later(MEMORY_S, self._stop_keeping)

    def _stop_keeping(self) -> None:
        self._keep_timer = None

    async def _exchange_loop(self) -> None:
        """Keep updating the bucket while callers wait, this process has a batch or ticket, or the cluster is away."""
        try:
            while True:
                hold_s = await self._try_exchange()
                self._resolve_new_waiters()
                if self._undecided():
                    if (pause_s := self._recheck_at - clock.now()) > 0:
                        await asyncio.sleep(pause_s)
                elif hold_s:
                    self._waiter_arrived.clear()
                    await wait_until_set(self._waiter_arrived, timeout_s=hold_s)
                else:
                    return
        except Exception as error:  # noqa: BLE001 - propagated to the waiting callers
            for waiter in self._undecided():
                waiter.decision.set_exception(error)
        finally:
            self._is_unreachable = False

    def _resolve_new_waiters(self) -> None:
        """Allow or deny the calls that arrived during the last update of the bucket, if no further update is needed."""
        for waiter in self._undecided():
            decision = self._settings.fail_open if self._is_unreachable else self.decide_locally(waiter.cost)
            if decision is not None:
                waiter.decision.set_result(decision)

    async def _try_exchange(self) -> float:
        """Make an exchange. Return the seconds until the next one is due even without callers, or 0 if none is.

        A failed exchange may lose tokens, but never creates any.
        """
        with self._lock:
            self._unused_tokens += self._batch_tokens
            demand, self._demand = self._demand, 0
            self._batch_tokens, self._counted_at = 0, -math.inf
        try:
            hold_s = await self._exchange(demand)
        except (Unavailable, OutcomeUnknown) as error:
            self._trouble.add(error, is_repeat=self._is_unreachable)
            self._is_unreachable = True
            return HOLD_S
        self._trouble.note_progress()
        return hold_s or (TICKET_CHECK_S if self._store.has_own_ticket else 0)

    async def _exchange(self, demand: int) -> float:
        """Repeat the compare-and-swap until it succeeds or is no longer needed. Return how long to hold the batch."""
        store, elapsed_s = self._store, clock.now() - self._last_response_at
        # The offer whose ticket this process has left for the others.
        left: _Offer | None = None
        attempt = 0
        while True:
            now = clock.now()
            bucket = await store.load()
            if left is not None and (size := store.batch_size(left.ticket.id)) is not None:
                return self._accept(left, size, bucket, now)
            if left is not None and left.ticket.id not in store.ticket_ids:
                left = None
            others = store.due_tickets(bucket)
            if attempt > 1 or (attempt and others):
                self._crowded_at = now

            bucket.close_batch(self._batch_id, self._unused_tokens)
            paid = bucket.pay(others)
            allowed, unpaid = _take_for(self._undecided(), bucket)
            offer = _Offer(self._ticket(bucket, allowed, 0 if unpaid else demand, elapsed_s), allowed, now)
            # A denial needs no write, but it needs a bucket that was read just now, and no ticket that may yet be paid.
            if attempt and not allowed and not (left and unpaid):
                self._refuse(unpaid, bucket, now)
                unpaid = []
                if left or not (store.batch_size(self._batch_id) or store.has_own_ticket):
                    return 0
            # Lend nothing if a call has gone without, so that the bucket can fill up enough for that call's cost.
            if not unpaid:
                bucket.lend_to([*paid, offer.ticket])

            # In a shortage, the first attempt usually ends in a denial, which a ticket would only delay.
            expects_conflict = self._shortage.seen_at + MEMORY_S < now < self._crowded_at + MEMORY_S
            # A ticket that only returns a batch is not left twice, so that the last one is deleted in the end.
            has_request = bool(allowed) or not (unpaid or store.has_own_ticket)
            is_leaving = left is None and (attempt > 0 or expects_conflict) and has_request
            try:
                with self.contact.request():
                    has_won = await store.swap(bucket, offer.ticket if is_leaving else None)
            except NoRoomForTickets:
                continue
            self._is_unreachable = False
            if has_won:
                hold_s = self._accept(offer, store.batch_size(offer.ticket.id) or 0, bucket, now)
                self._refuse(unpaid, bucket, now)
                return hold_s
            if is_leaving and offer.ticket.id in store.ticket_ids:
                if not allowed:
                    # The ticket only returns a batch, so nobody needs its answer.
                    return 0
                left = offer
            prompt_attempts, backoff = (
                (0, TICKETLESS_BACKOFF) if store.is_ticketless else (PROMPT_ATTEMPTS, CONFLICT_BACKOFF)
            )
            if attempt >= prompt_attempts and attempt % 2:
                # Pause only after every second conflict. The attempt after a pause usually fails, because the bucket
                # has changed meanwhile. That failure reads the bucket, so the attempt that follows it can succeed.
                await asyncio.sleep(backoff.pause_s((attempt - prompt_attempts) // 2))
            attempt += 1

    def _ticket(self, bucket: TokenBucket, waiters: list[_Waiter], demand: int, elapsed_s: float) -> Ticket:
        """Return a ticket for `waiters`, and for a batch that suits a `demand` of tokens within `elapsed_s`."""

        def expected_within(seconds: float) -> float:
            expected = demand * min(BATCH_GROWTH_MAX, seconds / max(elapsed_s, 1e-6)) if waiters else 0
            return min(expected, bucket.rate * self._batch_interval_s)

        tokens, hold_s = int(expected_within(2 * self._batch_interval_s)), HOLD_S
        # A long batch takes up room in the bucket, and without a ticket, its return has to win a race of its own.
        is_crowded = clock.now() < self._crowded_at + MEMORY_S
        if is_crowded and not self._store.is_ticketless and bucket.tokens >= bucket.burst / 2:
            share = bucket.burst * LONG_HOLD_FRACTION / (len(bucket.batches) + 1)
            if (long_tokens := int(min(expected_within(3 * LONG_HOLD_S), share))) > tokens:
                tokens, hold_s = long_tokens, LONG_HOLD_S
        wait_s = self._settings.timeout_s + (waiters[-1].began_at - clock.now() if waiters else 0)
        return Ticket(
            id=secrets.token_hex(6),
            rate=bucket.rate,
            burst=bucket.burst,
            expires=bucket.time + wait_s,
            cost=sum(waiter.cost for waiter in waiters),
            batch_tokens=tokens,
            batch_ttl_s=hold_s + RETURN_MARGIN_S,
            closed_batch=self._batch_id,
            unused_tokens=self._unused_tokens,
        )

    def _accept(self, offer: _Offer, size: int, bucket: TokenBucket, now: float) -> float:
        """Allow the calls of an offer that was paid, and take over its batch. Return how long to hold the batch."""
        ttl_s = offer.ticket.batch_ttl_s
        self._batch_id, self._unused_tokens = offer.ticket.id, 0
        self._count(bucket, now, is_short=bucket.tokens < 1)
        with self._lock:
            # Expire the batch slightly early, because this machine's clock may run slow by the fraction `RATE_ERROR`.
            self._batch_tokens, self._batch_expires_at = size, offer.made_at + ttl_s * (1 - clock.RATE_ERROR)
        for waiter in offer.waiters:
            if not waiter.decision.done():
                waiter.decision.set_result(True)
        return ttl_s - RETURN_MARGIN_S if size else 0

    def _refuse(self, waiters: list[_Waiter], bucket: TokenBucket, now: float) -> None:
        """Deny the calls for which `bucket` has no tokens, except those that can wait for other processes' returns."""
        if not waiters:
            return
        expected_tokens = self._count(bucket, now, is_short=True)
        for waiter in waiters:
            if waiter.decision.done():
                continue
            if waiter.cost <= expected_tokens and now - waiter.began_at < self._settings.timeout_s / 2:
                expected_tokens -= waiter.cost
                self._recheck_at = clock.now() + self._batch_interval_s * RANDOM.uniform(0.25, 0.5)
            else:
                waiter.decision.set_result(False)

    def _count(self, bucket: TokenBucket, now: float, *, is_short: bool) -> float:
        """Note and return how many tokens to expect in `bucket`.

        When a shortage begins, its cause may be that other processes hold tokens which they do not need. Their batches
        therefore count until they are due back. Later in the shortage they do not, so that denials are prompt.
        """
        batches = [batch for id, batch in bucket.batches.items() if id != self._batch_id and batch[0] > 0]
        due_at = self._shortage.returns_due_at
        if now >= self._shortage.seen_at + MEMORY_S:
            expires = max((expires for _, expires in batches), default=-math.inf)
            due_at = now + expires - bucket.time - RETURN_MARGIN_S + RETURN_DELAY_S
        if is_short:
            self._shortage = _Shortage(due_at, now)
        tokens = bucket.tokens + (sum(size for size, _ in batches) if now < due_at else 0)
        with self._lock:
            self._bucket_tokens, self._counted_at, self._last_response_at = tokens, now, clock.now()
            # The jitter keeps any one process from always polling first.
            self._next_poll_at = self._last_response_at + self._batch_interval_s * RANDOM.uniform(0.5, 1.0)
        return tokens


def _take_for(waiters: list[_Waiter], bucket: TokenBucket) -> tuple[list[_Waiter], list[_Waiter]]:
    """Spend the waiters' costs in order. Return those for whom `bucket` had enough tokens, and the rest."""
    paid: list[_Waiter] = []
    unpaid: list[_Waiter] = []
    for waiter in waiters:
        (paid if bucket.take(waiter.cost) else unpaid).append(waiter)
    return paid, unpaid
