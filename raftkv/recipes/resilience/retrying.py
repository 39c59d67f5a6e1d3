"""`retry`: applies the raftkv client's retry policy to any function or block.

    @retry(timeout=10, idempotent=True)
    async def fetch(url): ...

    for attempt in retry():
        with attempt: ...

In asynchronous code, use `async for` and `async with` instead.

A `with deadline(seconds):` block (a `DeadlineBlock`) sets a time limit for the code inside it, including any retries.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass
from types import TracebackType
from typing import Final, Self

from raftkv.client import ConfigError, Duration, OutcomeUnknown, Retry, Unavailable
from raftkv.client.for_recipes import Fault, FaultKind, check_seconds, retry_delay_s
from raftkv.common.randomness import RANDOM
from raftkv.recipes.resilience.circuit_breaker import BreakerOpen, CircuitBreaker
from raftkv.recipes.resilience.deadlines import DeadlineBlock, TimeIsUp, remaining_s
from raftkv.recipes.resilience.wrapping import (
    LOG,
    DualContextManager,
    ExceptionFilter,
    FunctionT,
    T,
    decorate,
    exception_predicate,
)

DEFAULT_POLICY: Final = Retry(backoff_initial_s=0.1, backoff_max_s=60.0, attempts_max=5)
NOT_EXECUTED_ERRORS: Final = (Unavailable, ConnectionRefusedError)
"""After these errors, the call has definitely changed nothing."""
# After these errors, the call may have taken effect.
AMBIGUOUS_ERRORS: Final = (ConnectionError, TimeoutError, OutcomeUnknown)


def retry(
    policy: Retry = DEFAULT_POLICY,
    *,
    on: ExceptionFilter = (),
    idempotent: bool = False,
    timeout: Duration | None = 30.0,
    attempt_timeout: Duration | None = None,
    breaker: CircuitBreaker | None = None,
    interrupt: bool = False,
) -> Retrying:
    """Retry a function or block after retryable errors. The error of the last attempt is raised unchanged.

    `Unavailable` and `ConnectionRefusedError` are always retryable. If an error has a `retry_after_s` attribute, the
    backoff lasts at least that long. `BreakerOpen` and cancellations are never retried.

    If a backoff would last beyond the deadline, the error is raised instead. An attempt that would start after the
    deadline raises TimeIsUp.

    Args:
        policy: how many attempts, and how long to wait between them.
        on: additional retryable errors.
        idempotent: whether the operation is safe to run twice. If True, `OutcomeUnknown` and every `ConnectionError`
            and `TimeoutError` are retryable. If False, `OutcomeUnknown` and `TimeIsUp` (an expired time limit) are
            never retried, even if `on` matches them.
        timeout: seconds for all attempts and backoffs together. With None, only enclosing `deadline` blocks apply.
        attempt_timeout: seconds for each attempt.
        breaker: a circuit breaker through which all attempts pass. Retrying stops when the breaker opens.
        interrupt: whether a blocking call to the cluster raises TimeIsUp when `timeout` or `attempt_timeout` expires.
    """
    if type(policy) is not Retry:
        raise ConfigError("policy", f"{policy!r} is not a raftkv.Retry; as a decorator, write @retry()")
    return Retrying(
        policy,
        exception_predicate(on),
        idempotent,
        math.inf if timeout is None else check_seconds("timeout", timeout),
        math.inf if attempt_timeout is None else check_seconds("attempt_timeout", attempt_timeout),
        breaker,
        interrupt,
    )


@dataclass(frozen=True, slots=True)
class Retrying:
    """The rules for retrying an operation, which `retry` returns. Threads and tasks may share them.

    Use the object as a decorator, or iterate over it to retry a block; see `RetryAttempt`.

    ```python
    failures = [ConnectionResetError()]

    @retry(idempotent=True)
    def fetch_price() -> int:
        if failures:
            raise failures.pop()
        return 900

    assert fetch_price() == 900
    ```
    """

    policy: Retry
    matches_on: Callable[[Exception], bool]
    """Returns whether an error matches the `on` argument of `retry`."""
    idempotent: bool
    timeout_s: float
    attempt_timeout_s: float
    breaker: CircuitBreaker | None
    interrupt: bool = False

    def __call__(self, function: FunctionT) -> FunctionT:
        return decorate(function, run=self._run, run_async=self._run_async)

    def __iter__(self) -> Iterator[RetryAttempt]:
        attempt = RetryAttempt(self)
        yield attempt
        while (wait_s := attempt._advance()) is not None:
            time.sleep(wait_s)
            yield attempt

    async def __aiter__(self) -> AsyncIterator[RetryAttempt]:
        attempt = RetryAttempt(self)
        yield attempt
        while (wait_s := attempt._advance()) is not None:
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

    def _fault_of(self, error: Exception) -> Fault:
        """Describe `error` as a `Fault`, the input of the client's retry logic (`decide_retry`).

        The fault's kind only tells `decide_retry` whether to retry: TIMEOUT stands for every retryable error, and
        INVALID for all other errors. After OutcomeUnknown or TimeIsUp, the operation may have been executed. These two
        errors are retried only if the operation is idempotent.
        """
        retryable_classes = NOT_EXECUTED_ERRORS + AMBIGUOUS_ERRORS if self.idempotent else NOT_EXECUTED_ERRORS
        is_retryable = isinstance(error, retryable_classes) or self.matches_on(error)
        # `retry_after()` is nonzero while the breaker is open.
        if isinstance(error, BreakerOpen) or (self.breaker is not None and self.breaker.retry_after()):
            is_retryable = False
        return Fault(
            kind=FaultKind.TIMEOUT if is_retryable else FaultKind.INVALID,
            code=type(error).__name__,
            text="",
            not_executed=not isinstance(error, (OutcomeUnknown, TimeIsUp)),
            retry_after_s=getattr(error, "retry_after_s", None) or 0.0,
        )


class RetryAttempt:
    """One attempt of a block that is retried. Iterating over the result of `retry` yields it.

    As a context manager, it suppresses the block's error if another attempt follows.

    ```python
    for attempt in retry(idempotent=True):
        with attempt:
            client.put("color", "green")
    ```
    """

    def __init__(self, config: Retrying) -> None:
        self.number = 1
        """1 for the first attempt."""
        self._config = config
        # `remaining_s()` is the time until the earliest enclosing `deadline`.
        self._deadline = time.monotonic() + min(config.timeout_s, remaining_s())
        self._wait_s: float | None = None

    def _advance(self) -> float | None:
        """Move to the next attempt and return the backoff in seconds. Return None if there is no further attempt."""
        wait_s, self._wait_s = self._wait_s, None
        self.number += wait_s is not None
        return wait_s

    def _context_managers(self) -> Iterator[DualContextManager]:
        # Enter the deadline first. An expired deadline then raises before the breaker can count a failure.
        yield DeadlineBlock(
            min(self._config.attempt_timeout_s, self._deadline - time.monotonic()), interrupt=self._config.interrupt
        )
        if self._config.breaker is not None:
            # This context manager reports the attempt's outcome to the breaker.
            yield self._config.breaker.call()

    def _plan_retry(self, error: BaseException | None) -> bool:
        """Return whether to retry after `error`. If so, record the backoff for `_advance`."""
        if not isinstance(error, Exception):
            return False
        wait_s = retry_delay_s(
            self._config._fault_of(error),
            self._config.policy,
            self.number,
            RANDOM.random(),
            # Treat a call that is not idempotent like a write, which must not run twice.
            is_mutation=not self._config.idempotent,
            remaining_s=self._deadline - time.monotonic(),
        )
        if wait_s is None:
            return False
        self._wait_s = wait_s
        LOG.debug("raftkv retry: attempt %d failed with %r; retrying in %.3f s", self.number, error, self._wait_s)
        return True

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            for block in self._context_managers():
                stack.enter_context(block)
            self._exit = stack.pop_all().__exit__
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        self._exit(kind, error, traceback)
        return self._plan_retry(error)

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            for block in self._context_managers():
                await stack.enter_async_context(block)
            self._exit_async = stack.pop_all().__aexit__
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        try:
            await self._exit_async(kind, error, traceback)
        except TimeIsUp as timeout_error:
            # The `DeadlineBlock` has cancelled the attempt, and raises TimeIsUp on exit.
            if self._plan_retry(timeout_error):
                return True
            raise
        return self._plan_retry(error)
