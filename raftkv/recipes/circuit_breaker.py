"""The SDK's circuit breaker, for a user's own calls, from any number of threads and tasks.

    payments = CircuitBreaker("payments")

    with payments.call():         # or `async with`, or `@payments` on a function; raises BreakerOpen while it is open
        ...

Each change of state begins a new epoch of the SDK's `Breaker`. So a slow call from before an outage does not count as a
trial, and its late failure does not open a breaker that has closed again.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from raftkv.client import Unavailable
from raftkv.client.client import DEFAULT_BREAKER
from raftkv.client.connections.breaker import Breaker, BreakerConfig, BreakerState
from raftkv.recipes.deadlines import as_failure
from raftkv.recipes.wrapping import LOG, Block, Errors, F, Listeners, in_block, matcher


class BreakerOpen(Unavailable):
    """A breaker has refused the call. `retry_after_s` says when it will let trials through."""

    retry_after_s: float = 0.0


class _Breaker(Breaker):
    """Adds what the breaker of an endpoint does not need."""

    def trip(self) -> None:
        self._open()

    def open_for_s(self) -> float:
        is_open = self.state is BreakerState.OPEN
        return max(0.0, self._opened_at + self._config.reset_s - self._clock()) if is_open else 0.0


class CircuitBreaker:
    """Refuses calls for a while after several have failed in a row.

    Args:
        name: what is called, for errors and the log.
        config: how many failures open it, for how long, and how many trials close it.
        on: the errors that count as failures. Any other error is an answer, and counts as a success.
    """

    def __init__(self, name: str, config: BreakerConfig = DEFAULT_BREAKER, *, on: Errors = Exception) -> None:
        self.name = name
        self._is_failure = matcher(on)
        self._lock = threading.RLock()  # listeners run under it, so they see the states in order
        self._listeners: Listeners[BreakerState] = Listeners()
        self._breaker = _Breaker(config, time.monotonic, self._on_change)

    def __call__(self, function: F) -> F:
        return in_block(function, self.call)

    def call(self) -> Block:
        """The context manager around one call. Entering it raises BreakerOpen if the call is refused."""
        return _Call(self)

    @property
    def state(self) -> BreakerState:
        """The state now. An open breaker turns half-open with the first call after its time."""
        return self._breaker.state

    def retry_after(self) -> float:
        """Seconds until an open breaker lets trials through; otherwise 0."""
        return self._breaker.open_for_s()

    def on_change(self, listener: Callable[[BreakerState], object]) -> Callable[[], object]:
        """Call `listener` with each new state; it must not block. Returns a function that removes it."""
        return self._listeners.add(listener)

    def trip(self) -> None:
        """Open the breaker now, as if calls had failed."""
        with self._lock:
            self._breaker.trip()

    def allow_trials(self) -> None:
        """If the breaker is open, make it half-open now."""
        with self._lock:
            if self.state is BreakerState.OPEN:
                self._breaker.connection_ready()

    def _on_change(self, state: BreakerState) -> None:
        self._breaker.connection_epoch += 1
        LOG.info("raftkv breaker %r is %s", self.name, state.value)
        self._listeners.tell(state)

    def _admit(self) -> int:
        with self._lock:
            if self._breaker.admit():
                return self._breaker.connection_epoch
            error = BreakerOpen(f"the breaker {self.name!r} is {self.state.value}", code="BREAKER_OPEN")
            error.retry_after_s = self.retry_after()
        raise error

    def _record(self, epoch: int, error: BaseException | None) -> None:
        record = self._breaker.release_trial
        try:
            if error is None:
                record = self._breaker.succeeded
            elif (failure := as_failure(error)) is not None:
                record = self._breaker.failed if self._is_failure(failure) else self._breaker.succeeded
        finally:  # even if the user's `on` raises, the trial must end
            with self._lock:
                record(epoch)


class _Call(Block):
    def __init__(self, breaker: CircuitBreaker) -> None:
        self._breaker = breaker

    def _begin(self) -> None:
        self._epoch = self._breaker._admit()

    def _end(self, error: BaseException | None) -> None:
        self._breaker._record(self._epoch, error)
