"""The SDK's retries, for a user's own calls. `client.calls.retry.decide` takes the decisions here too.

    @retry(timeout=10, idempotent=True)
    async def fetch(url): ...

    for attempt in retry():
        with attempt: ...

In asynchronous code, the loop is an `async for`, and the block an `async with`.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass
from types import TracebackType
from typing import Final, Self

from raftkv.client import ConfigError, OutcomeUnknown, Retry, Unavailable
from raftkv.client.calls.faults import Fault, FaultKind
from raftkv.client.calls.retry import Action, decide
from raftkv.client.options import check_seconds
from raftkv.recipes.circuit_breaker import BreakerOpen, CircuitBreaker
from raftkv.recipes.deadlines import DeadlineBlock, TimeIsUp, remaining_s
from raftkv.recipes.wrapping import LOG, Block, Errors, F, T, decorate, matcher

POLICY: Final = Retry(backoff_initial_s=0.1, backoff_max_s=60.0, attempts_max=5)
NOT_DONE: Final = (Unavailable, ConnectionRefusedError)
"""After these errors, the call has certainly changed nothing."""
PERHAPS_DONE: Final = (ConnectionError, TimeoutError, OutcomeUnknown)


def retry(
    policy: Retry = POLICY,
    *,
    on: Errors = (),
    idempotent: bool = False,
    timeout: float | None = 30.0,
    attempt_timeout: float | None = None,
    breaker: CircuitBreaker | None = None,
) -> Retrying:
    """Repeat a function or a block after errors that allow it. The error of the last attempt is raised as it is.

    `Unavailable` and `ConnectionRefusedError` always allow it. An error's `retry_after_s` is the shortest wait.

    Args:
        policy: how many attempts, and how long to wait between them.
        on: more errors after which the call may be repeated.
        idempotent: doing the work twice does no harm. Only then is it repeated after `OutcomeUnknown` and `TimeIsUp`,
            whatever `on` says. This also adds every `ConnectionError` and `TimeoutError` to `on`.
        timeout: a `deadline` for all attempts and waits; None leaves only the deadlines around the caller.
        attempt_timeout: a `deadline` for each attempt.
        breaker: each attempt passes it. When it opens, the attempts end.
    """
    if type(policy) is not Retry:
        raise ConfigError("policy", f"{policy!r} is not a raftkv.Retry; as a decorator, write @retry()")
    for field, seconds in (("timeout", timeout), ("attempt_timeout", attempt_timeout)):
        if seconds is not None:
            check_seconds(field, seconds)
    return Retrying(policy, matcher(on), idempotent, timeout or math.inf, attempt_timeout or math.inf, breaker)


@dataclass(frozen=True, slots=True)
class Retrying:
    """What `retry` returns: a decorator, and an iterable of attempts. Any number of threads and tasks may share it."""

    policy: Retry
    is_named: Callable[[Exception], bool]
    idempotent: bool
    timeout_s: float
    attempt_timeout_s: float
    breaker: CircuitBreaker | None

    def __call__(self, function: F) -> F:
        return decorate(function, self._run, self._run_async)

    def __iter__(self) -> Iterator[RetryAttempt]:
        attempt = RetryAttempt(self)
        yield attempt
        while (wait_s := attempt.advance()) is not None:
            time.sleep(wait_s)
            yield attempt

    async def __aiter__(self) -> AsyncIterator[RetryAttempt]:
        attempt = RetryAttempt(self)
        yield attempt
        while (wait_s := attempt.advance()) is not None:
            await asyncio.sleep(wait_s)
            yield attempt

    def _run(self, call: Callable[[], T]) -> T:
        for attempt in self:
            with attempt:
                result = call()
        return result

    async def _run_async(self, call: Callable[[], Awaitable[T]]) -> T:
        async for attempt in self:
            async with attempt:
                result = await call()
        return result

    def fault_of(self, error: Exception) -> Fault:
        """An error in the terms of the SDK."""
        may_pass = isinstance(error, NOT_DONE + PERHAPS_DONE if self.idempotent else NOT_DONE) or self.is_named(error)
        if isinstance(error, BreakerOpen) or (self.breaker is not None and self.breaker.retry_after()):
            may_pass = False
        return Fault(
            FaultKind.TIMEOUT if may_pass else FaultKind.INVALID,
            type(error).__name__,
            "",
            not_executed=not isinstance(error, (OutcomeUnknown, TimeIsUp)),
            retry_after_s=getattr(error, "retry_after_s", None) or 0.0,
        )


class RetryAttempt:
    """The context manager around each attempt of one call. It swallows the error if another attempt follows."""

    def __init__(self, rules: Retrying) -> None:
        self.number = 1
        """1 for the first attempt."""
        self._rules = rules
        self._end = time.monotonic() + min(rules.timeout_s, remaining_s())
        self._wait_s: float | None = None

    def advance(self) -> float | None:
        """How long to wait before the next attempt; None if none follows."""
        wait_s, self._wait_s = self._wait_s, None
        self.number += wait_s is not None
        return wait_s

    def _blocks(self) -> Iterator[Block]:
        # The breaker is inside, so that an attempt for which no time is left does not count as a failure.
        yield DeadlineBlock(min(self._rules.attempt_timeout_s, self._end - time.monotonic()))
        if self._rules.breaker is not None:
            yield self._rules.breaker.call()

    def _is_repeated(self, error: BaseException | None) -> bool:
        if not isinstance(error, Exception):
            return False
        decision = decide(
            self._rules.fault_of(error),
            mutation=not self._rules.idempotent,
            attempts=self.number,
            waits=self.number - 1,
            other_ready=False,
            remaining_s=self._end - time.monotonic(),
            policy=self._rules.policy,
            uniform=random.random,
        )
        if decision.action is not Action.AGAIN:
            return False
        self._wait_s = decision.delay_s
        LOG.debug("raftkv retry: attempt %d failed with %r; the next is in %.3f s", self.number, error, self._wait_s)
        return True

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            for block in self._blocks():
                stack.enter_context(block)
            self._exit = stack.pop_all().__exit__
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        self._exit(kind, error, traceback)
        return self._is_repeated(error)

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            for block in self._blocks():
                await stack.enter_async_context(block)
            self._exit_async = stack.pop_all().__aexit__
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        try:
            await self._exit_async(kind, error, traceback)
        except TimeIsUp as late:
            if self._is_repeated(late):
                return True
            raise
        return self._is_repeated(error)
