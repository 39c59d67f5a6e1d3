"""`CircuitBreaker`: protects any call with the client SDK's circuit breaker. Safe to share among threads and tasks.

A closed breaker allows all calls, and an open breaker rejects them. A half-open breaker allows a few *trial calls*,
whose outcomes decide whether it closes or opens again.

Every state change increments a counter, the *epoch*. The breaker ignores the outcome of a call that started in an
earlier epoch. For example, a slow call may fail after the breaker has opened and closed again. That failure does not
count. Likewise, an old call that finishes while the breaker is half-open does not count as a trial call.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Final

from raftkv.client import BreakerConfig, BreakerState, Unavailable
from raftkv.client.for_recipes import Breaker
from raftkv.recipes.resilience.deadlines import as_failure
from raftkv.recipes.resilience.wrapping import (
    LOG,
    DualContextManager,
    ExceptionFilter,
    FunctionT,
    Listeners,
    exception_predicate,
    wrap_in_context,
)

DEFAULT_BREAKER: Final = BreakerConfig()


class BreakerOpen(Unavailable):
    """A breaker rejected the call. `retry_after_s` is the time until it allows trial calls."""

    retry_after_s: float = 0.0


class _Breaker(Breaker):
    """The breaker that the SDK keeps for each endpoint, with two extra methods."""

    def trip(self) -> None:
        self._open()

    def remaining_open_s(self) -> float:
        """Return how much longer the breaker stays open. The full open duration is `config.reset_s`."""
        is_open = self.state is BreakerState.OPEN
        return max(0.0, self._opened_at + self._config.reset_s - self._clock()) if is_open else 0.0


class CircuitBreaker:
    """Protects a failing dependency, by rejecting calls to it for a while after several have failed in a row.

    An open breaker raises `BreakerOpen` instead of making the call. Later it allows a few trial calls, and closes if
    they succeed. The breaker needs no cluster, and threads and tasks may share it. Use it as a decorator, or use
    `call()` as a context manager.

    ```python
    payments = CircuitBreaker("payments", on=OSError)

    @payments
    def charge(cents: int) -> str:
        return f"charged {cents}"

    assert charge(900) == "charged 900"
    ```

    Args:
        name: the name of the protected dependency, used in errors and logs.
        config: the failure threshold, the open duration, and the number of successful trials needed to close.
        on: selects the errors that count as failures: an exception class, a tuple of classes, or a predicate. Any other
            error counts as a success, since the dependency responded.
    """

    def __init__(self, name: str, config: BreakerConfig = DEFAULT_BREAKER, *, on: ExceptionFilter = Exception) -> None:
        self.name = name
        self._is_failure = exception_predicate(on)
        # The lock is held while listeners run, so that they see state changes in order.
        self._lock = threading.RLock()
        self._listeners: Listeners[BreakerState] = Listeners()
        self._breaker = _Breaker(config, time.monotonic, self._on_change)

    def __call__(self, function: FunctionT) -> FunctionT:
        return wrap_in_context(function, self.call)

    def call(self) -> DualContextManager:
        """Return a `with` or `async with` context for one call. Entering raises BreakerOpen if the call is rejected."""
        return _Call(self)

    @property
    def state(self) -> BreakerState:
        """The current state. An open breaker becomes half-open on the first call after its open duration."""
        return self._breaker.state

    def retry_after(self) -> float:
        """Return seconds until an open breaker lets trials through; otherwise 0."""
        return self._breaker.remaining_open_s()

    def on_change(self, listener: Callable[[BreakerState], object]) -> Callable[[], object]:
        """Call `listener` with each new state. Return a function that removes the listener.

        The listener must be quick. If the breaker is shared with `share_breaker`, the listener may run in the client's
        event loop.
        """
        return self._listeners.add(listener)

    def trip(self) -> None:
        """Open the breaker now, as if calls had failed."""
        with self._lock:
            self._breaker.trip()

    def allow_trials(self) -> None:
        """If the breaker is open, make it half-open now."""
        with self._lock:
            if self.state is BreakerState.OPEN:
                # `connection_ready` makes an open breaker half-open. It has this name because the SDK calls it when an
                # endpoint reconnects.
                self._breaker.connection_ready()

    def _on_change(self, state: BreakerState) -> None:
        # The SDK's breaker ignores the outcomes of calls from an earlier `connection_epoch`. Incrementing it therefore
        # discards the outcomes of all calls that began before this state change.
        self._breaker.connection_epoch += 1
        LOG.info("raftkv breaker %r is %s", self.name, state.value)
        self._listeners.notify(state)

    def _allow_or_raise(self) -> int:
        """Return the current epoch if a call is allowed. Otherwise raise BreakerOpen."""
        with self._lock:
            if self._breaker.admit():
                return self._breaker.connection_epoch
            error = BreakerOpen(f"the breaker {self.name!r} is {self.state.value}", code="BREAKER_OPEN")
            error.retry_after_s = self.retry_after()
        raise error

    def _record_outcome(self, epoch: int, error: BaseException | None) -> None:
        # `release_trial` is for a cancelled call, which is neither a success nor a failure. If the call was a trial
        # call of a half-open breaker, another trial call can then take its slot.
        record_outcome = self._breaker.release_trial
        try:
            if error is None:
                record_outcome = self._breaker.succeeded
            # `as_failure` returns None for a cancellation, but treats a cancellation at the deadline as a failure.
            elif (failure := as_failure(error)) is not None:
                record_outcome = self._breaker.failed if self._is_failure(failure) else self._breaker.succeeded
        finally:
            # Free the trial slot even if the user's `on` predicate raises.
            with self._lock:
                record_outcome(epoch)


class _Call(DualContextManager):
    """One protected call. The base class calls `_begin` on entry and `_end` on exit."""

    def __init__(self, breaker: CircuitBreaker) -> None:
        self._breaker = breaker

    def _begin(self) -> None:
        self._epoch = self._breaker._allow_or_raise()

    def _end(self, error: BaseException | None) -> None:
        self._breaker._record_outcome(self._epoch, error)
