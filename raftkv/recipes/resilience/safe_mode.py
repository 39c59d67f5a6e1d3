"""`SafeMode`: switches a service to degraded operation while a dependency is unhealthy. Thread-safe.

A call is *bad* if it is slow or fails. Safe mode begins when the number of bad calls reaches `bad_calls`. Safe mode
ends when all calls have been good for `healthy` seconds.

A running call counts as slow after `slow` seconds, because a hung call might never return.

An idle period does not prove recovery, so only a good call can end safe mode. `should_try` therefore allows
occasional calls (*probes*) during safe mode.
"""

from __future__ import annotations

import functools
import inspect
import math
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Any, Final

from raftkv.client import Duration
from raftkv.client.for_recipes import check_seconds
from raftkv.recipes.resilience.deadlines import as_failure
from raftkv.recipes.resilience.wrapping import (
    LOG,
    DualContextManager,
    ExceptionFilter,
    FunctionT,
    Listeners,
    decorate,
    exception_predicate,
    wrap_in_context,
)
from raftkv.recipes.support.failures import FailureLog
from raftkv.recipes.support.names import check_count
from raftkv.recipes.support.sync_async_checks import is_async

BAD_CALLS_MAX: Final = 1_000_000


class SafeMode:
    """Switches a service to a fallback while the calls to one of its dependencies are slow or fail.

    Safe mode begins after several such *bad* calls, and ends when all calls have been good for a while. It needs no
    cluster, and is thread-safe. Used directly as a decorator, an instance only monitors calls. `fallback` also
    redirects them.

    ```python
    mode = SafeMode("prices", slow=0.5, on=raftkv.Unavailable)

    @mode.fallback(lambda key: client.get(key, max_staleness=600))
    def price(key: str) -> raftkv.KeyValue | None:
        return client.get(key, timeout=1)

    print(price("prices/tea"), mode.active)
    ```

    Args:
        name: identifies the dependency in log messages.
        slow: a call that takes more seconds than this is bad.
        bad_calls: the number of consecutive bad calls that activates safe mode.
        within: if set, the bad calls need not be consecutive, but must all occur within this many seconds.
        healthy: safe mode ends when all calls have been good for this many seconds.
        probe_every: seconds between the calls that `should_try` allows in safe mode.
        on: the errors that make a call bad: an exception class, a tuple of classes, or a predicate. Other errors do
            not make a call bad.
    """

    def __init__(
        self,
        name: str,
        *,
        slow: Duration = 2.0,
        bad_calls: int = 3,
        within: Duration | None = None,
        healthy: Duration = 10.0,
        probe_every: Duration = 1.0,
        on: ExceptionFilter = Exception,
    ) -> None:
        slow = check_seconds("slow", slow)
        healthy = check_seconds("healthy", healthy)
        probe_every = check_seconds("probe_every", probe_every)
        if within is not None:
            within = check_seconds("within", within)
        self.name = name
        self._slow_s = slow
        self._within_s = within
        self._healthy_s = healthy
        self._probe_every_s = probe_every
        self._is_failure = exception_predicate(on)
        # The lock is held while listeners run, so that they see changes in order.
        self._lock = threading.RLock()
        self._listeners: Listeners[bool] = Listeners()
        # Call in flight -> the time at which it becomes slow.
        self._calls_in_flight: OrderedDict[DualContextManager, float] = OrderedDict()
        self._bad_call_times: deque[float] = deque(maxlen=check_count("bad_calls", bad_calls, BAD_CALLS_MAX))
        # The time at which the current run of good calls began, or infinity if there is no such run.
        self._good_since = math.inf
        self._next_probe_at = 0.0
        self._failures = FailureLog()
        self._active = False

    def __call__(self, function: FunctionT) -> FunctionT:
        return wrap_in_context(function, self.call)

    def call(self) -> DualContextManager:
        """Return the context manager that measures one call. It supports both `with` and `async with`."""
        return _Call(self)

    @property
    def active(self) -> bool:
        """Whether the service is in safe mode."""
        with self._lock:
            self._count_slow()
            return self._active

    def should_try(self) -> bool:
        """Return whether to call the dependency: always in normal mode, and once per `probe_every` in safe mode."""
        with self._lock:
            if not self.active:
                return True
            if time.monotonic() < self._next_probe_at:
                return False
            self._next_probe_at = time.monotonic() + self._probe_every_s
            return True

    def on_change(self, listener: Callable[[bool], object]) -> Callable[[], object]:
        """Call `listener` with each new value of `active`. Return a function that removes the listener.

        The listener must be quick, and must not block.
        """
        return self._listeners.add(listener)

    def fallback(self, instead: Callable[..., Any]) -> Callable[[FunctionT], FunctionT]:
        """Return a decorator that monitors a function, and falls back on `instead`.

        `instead` runs if safe mode skips the call, or if the function raises an error that matches `on`. It receives
        the same arguments as the function.
        """

        def run(call: functools.partial[Any]) -> Any:
            if self.should_try():
                try:
                    with self.call():
                        return call()
                except Exception as error:  # noqa: BLE001 - re-raised unless it matches `on`
                    self._log_or_reraise(error)
            return instead(*call.args, **call.keywords)

        async def run_async(call: functools.partial[Any]) -> Any:
            if self.should_try():
                try:
                    with self.call():
                        return await call()
                except Exception as error:  # noqa: BLE001 - as above
                    self._log_or_reraise(error)
            result = instead(*call.args, **call.keywords)
            return await result if inspect.isawaitable(result) else result

        def decorator(function: FunctionT) -> FunctionT:
            if is_async(instead) and not is_async(function):
                raise TypeError(f"the fallback {instead!r} is asynchronous, but {function!r} is not")
            # `decorate` uses `run_async` if `function` is asynchronous.
            return decorate(function, run, run_async)

        return decorator

    def _log_or_reraise(self, error: Exception) -> None:
        if not self._is_failure(error):
            raise error
        self._failures.add(error, "raftkv safe mode %r: using the fallback after a failure", self.name)

    def _begin(self, call: DualContextManager) -> None:
        with self._lock:
            self._count_slow()
            self._calls_in_flight[call] = time.monotonic() + self._slow_s

    def _end(self, call: DualContextManager, error: BaseException | None) -> None:
        with self._lock:
            self._count_slow()
            if self._calls_in_flight.pop(call, None) is None:
                # The call was already counted as slow.
                return
            # `as_failure` returns None for an interruption, such as a cancellation that no deadline caused.
            failure = None if error is None else as_failure(error)
            if failure is not None and self._is_failure(failure):
                self._count_bad(time.monotonic())
            elif error is None or failure is not None:
                # An interrupted call does not get here, and counts as neither good nor bad.
                self._count_good(time.monotonic())

    def _count_slow(self) -> None:
        while self._calls_in_flight and next(iter(self._calls_in_flight.values())) < time.monotonic():
            _, became_slow_at = self._calls_in_flight.popitem(last=False)
            self._count_bad(became_slow_at)

    def _count_bad(self, timestamp: float) -> None:
        self._good_since = math.inf
        self._bad_call_times.append(timestamp)
        has_enough_bad_calls = len(self._bad_call_times) == self._bad_call_times.maxlen
        if has_enough_bad_calls and timestamp - self._bad_call_times[0] <= (self._within_s or math.inf):
            self._set_active(True)

    def _count_good(self, timestamp: float) -> None:
        self._good_since = min(self._good_since, timestamp)
        if self._within_s is None:
            self._bad_call_times.clear()
        if timestamp - self._good_since >= self._healthy_s:
            self._set_active(False)

    def _set_active(self, active: bool) -> None:
        if active != self._active:
            self._active = active
            self._bad_call_times.clear()
            self._next_probe_at = time.monotonic() + self._probe_every_s
            LOG.warning("raftkv safe mode %r %s", self.name, "activated" if active else "deactivated")
            self._listeners.notify(active)


class _Call(DualContextManager):
    """Measures one call. The base class calls `_begin` on entry and `_end` on exit."""

    def __init__(self, mode: SafeMode) -> None:
        self._mode = mode

    def _begin(self) -> None:
        self._mode._begin(self)

    def _end(self, error: BaseException | None) -> None:
        self._mode._end(self, error)
