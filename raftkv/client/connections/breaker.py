"""A circuit breaker: after several failures in a row, an endpoint gets no calls for a while.

A *trial* is a call that a half-open breaker admits to test the endpoint. The state changes as follows:

    CLOSED    -> OPEN        after `failures_max` failures in a row
    OPEN      -> HALF_OPEN   after `reset_s` seconds, or as soon as the endpoint reconnects (for faster recovery)
    HALF_OPEN -> OPEN        when a trial fails
    HALF_OPEN -> CLOSED      after `trials_max` successful trials

An unresponsive endpoint that responds again also counts as having reconnected.

The *epoch* (`connection_epoch`) is a counter that increases whenever the endpoint reconnects. A caller notes the epoch
when it sends a call, and passes that epoch back with the result. The breaker ignores results from an earlier epoch,
because they say nothing about the endpoint's current state.

Only a call without any response counts as a failure. An error response counts as a success.

Invariant: 0 <= trials in flight <= trials_max.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import dataclass

from raftkv.client.errors import ConfigError
from raftkv.client.options import to_seconds


class BreakerState(enum.Enum):
    """A closed breaker admits all calls, an open one admits none, and a half-open one admits a few trials."""

    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half-open"


@dataclass(frozen=True, slots=True, kw_only=True)
class BreakerConfig:
    """The settings of a circuit breaker. A client has one breaker for each endpoint, to avoid nodes that keep failing.

    ```python
    with raftkv.Client(breaker=raftkv.BreakerConfig(failures_max=3, reset_s=10)) as client:
        client.put("color", "green")
    ```
    """

    failures_max: int = 5
    """Consecutive failures that open the breaker. With a lower value, brief packet loss could exclude a healthy
    node.
    """
    reset_s: float = 30.0
    """How long the breaker stays open, unless the endpoint reconnects earlier."""
    trials_max: int = 3
    """A half-open breaker admits this many trials at once, and closes after this many successes."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "reset_s", to_seconds(self.reset_s))
        if self.failures_max < 1:
            raise ConfigError("breaker.failures_max", f"{self.failures_max} must be at least 1")
        if self.reset_s < 0:
            raise ConfigError("breaker.reset_s", f"{self.reset_s} must not be negative")
        if self.trials_max < 1:
            raise ConfigError("breaker.trials_max", f"{self.trials_max} must be at least 1")


class Breaker:
    """The breaker of one endpoint. It calls `on_change` with the new state on every transition."""

    __slots__ = (
        "_clock",
        "_config",
        "_failures",
        "_on_change",
        "_opened_at",
        "_successes",
        "_trials",
        "connection_epoch",
        "state",
    )

    def __init__(
        self, config: BreakerConfig, clock: Callable[[], float], on_change: Callable[[BreakerState], None]
    ) -> None:
        self.state = BreakerState.CLOSED
        self.connection_epoch = 0
        self._config = config
        self._clock = clock
        self._on_change = on_change
        # The number of consecutive failures while the breaker is CLOSED.
        self._failures = 0
        # The number of trial calls in flight while the breaker is HALF_OPEN.
        self._trials = 0
        # The number of successful trial calls while the breaker is HALF_OPEN.
        self._successes = 0
        self._opened_at = 0.0

    def would_admit(self) -> bool:
        """Return whether `admit` would return True now."""
        if self.state is BreakerState.CLOSED:
            return True
        if self.state is BreakerState.OPEN:
            return self._clock() - self._opened_at >= self._config.reset_s
        return self._trials < self._config.trials_max

    def admit(self) -> bool:
        """Return whether a call may be sent.

        If the call is admitted, report its result with exactly one of `succeeded`, `failed` and `release_trial`.
        """
        if self.state is BreakerState.CLOSED:
            return True
        if not self.would_admit():
            return False
        if self.state is BreakerState.OPEN:
            self._set_state(BreakerState.HALF_OPEN)
        self._trials += 1
        return True

    def succeeded(self, epoch: int) -> None:
        """Record that a call sent in `epoch` got a response."""
        if epoch != self.connection_epoch:
            return
        if self.state is BreakerState.HALF_OPEN:
            self._trials = max(0, self._trials - 1)
            self._successes += 1
            if self._successes >= self._config.trials_max:
                self._set_state(BreakerState.CLOSED)
        self._failures = 0

    def failed(self, epoch: int) -> None:
        """Record that a call sent in `epoch` got no response."""
        if epoch != self.connection_epoch:
            return
        if self.state is BreakerState.HALF_OPEN:
            self._open()
        elif self.state is BreakerState.CLOSED:
            self._failures += 1
            if self._failures >= self._config.failures_max:
                self._open()

    def release_trial(self, epoch: int) -> None:
        """Record that a call sent in `epoch` was cancelled. This frees its trial slot without counting a result."""
        if epoch == self.connection_epoch and self.state is BreakerState.HALF_OPEN:
            self._trials = max(0, self._trials - 1)

    def connection_ready(self) -> None:
        """Increase `connection_epoch` because the endpoint has reconnected. An open breaker becomes half-open."""
        self.connection_epoch += 1
        self._failures = 0
        if self.state is not BreakerState.CLOSED:
            self._set_state(BreakerState.HALF_OPEN)

    def _open(self) -> None:
        self._opened_at = self._clock()
        self._set_state(BreakerState.OPEN)

    def _set_state(self, state: BreakerState) -> None:
        self._trials = 0
        self._successes = 0
        self._failures = 0
        if state is not self.state:
            self.state = state
            self._on_change(state)
