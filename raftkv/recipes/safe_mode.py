"""A safe mode that a service enters and leaves by rules, for any number of threads and tasks.

    normal --`bad_calls` slow or failed calls--> safe --only good calls for `healthy` seconds--> normal

A call counts as slow while it still runs, because a call that hangs never reports its time. Time without calls proves
nothing, so the mode ends only with a good call. `should_try` lets some calls through for that: the *probes*.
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

from raftkv.client.options import check_seconds
from raftkv.recipes.deadlines import as_failure
from raftkv.recipes.mixups import is_async
from raftkv.recipes.names import check_count
from raftkv.recipes.wrapping import LOG, Block, Errors, F, Listeners, decorate, in_block, matcher

BAD_CALLS_MAX: Final = 1_000_000


class SafeMode:
    """Measures the calls to one dependency, and says when to do without it. As a decorator, it only measures.

    Args:
        name: for the log.
        slow: a call that takes more seconds than this is bad.
        bad_calls: this many bad calls in a row begin the safe mode.
        within: if given, the bad calls need not come in a row, but within this many seconds.
        healthy: the safe mode ends when all calls have been good for this many seconds.
        probe_every: seconds between the calls that `should_try` allows in safe mode.
        on: the errors that make a call bad.
    """

    def __init__(
        self,
        name: str,
        *,
        slow: float = 2.0,
        bad_calls: int = 3,
        within: float | None = None,
        healthy: float = 10.0,
        probe_every: float = 1.0,
        on: Errors = Exception,
    ) -> None:
        for field, seconds in (("slow", slow), ("healthy", healthy), ("probe_every", probe_every)):
            check_seconds(field, seconds)
        if within is not None:
            check_seconds("within", within)
        self.name = name
        self._slow_s, self._within_s, self._healthy_s, self._probe_every_s = slow, within, healthy, probe_every
        self._is_failure = matcher(on)
        self._lock = threading.RLock()  # listeners run under it, so they see the changes in order
        self._listeners: Listeners[bool] = Listeners()
        self._running: OrderedDict[Block, float] = OrderedDict()  # calls that are not slow yet, and when they will be
        self._bad_at: deque[float] = deque(maxlen=check_count("bad_calls", bad_calls, BAD_CALLS_MAX))
        self._good_since = math.inf
        self._next_probe_at = 0.0
        self._active = False

    def __call__(self, function: F) -> F:
        return in_block(function, self.call)

    def call(self) -> Block:
        """The context manager that measures one call."""
        return _Call(self)

    @property
    def active(self) -> bool:
        """Whether the service is in safe mode."""
        with self._lock:
            self._count_slow()
            return self._active

    def should_try(self) -> bool:
        """Whether to call the dependency now: always in normal mode, and once in `probe_every` seconds in safe mode."""
        with self._lock:
            if not self.active:
                return True
            if time.monotonic() < self._next_probe_at:
                return False
            self._next_probe_at = time.monotonic() + self._probe_every_s
            return True

    def on_change(self, listener: Callable[[bool], object]) -> Callable[[], object]:
        """Call `listener` with each new value of `active`; it must not block. Returns a function that removes it."""
        return self._listeners.add(listener)

    def fallback(self, instead: Callable[..., Any]) -> Callable[[F], F]:
        """A decorator: measure the function, and call `instead` with the same arguments if it fails or is not tried."""

        def run(call: functools.partial[Any]) -> Any:
            if self.should_try():
                try:
                    with self.call():
                        return call()
                except Exception as error:  # noqa: BLE001 - `_tolerate` raises those that are no failures
                    self._tolerate(error)
            return instead(*call.args, **call.keywords)

        async def run_async(call: functools.partial[Any]) -> Any:
            if self.should_try():
                try:
                    with self.call():
                        return await call()
                except Exception as error:  # noqa: BLE001 - as above
                    self._tolerate(error)
            result = instead(*call.args, **call.keywords)
            return await result if inspect.isawaitable(result) else result

        def decorator(function: F) -> F:
            if is_async(instead) and not is_async(function):
                raise TypeError(f"the fallback {instead!r} is asynchronous, but {function!r} is not")
            return decorate(function, run, run_async)

        return decorator

    def _tolerate(self, error: Exception) -> None:
        if not self._is_failure(error):
            raise error
        LOG.warning("raftkv safe mode %r: the fallback answers after %r", self.name, error)

    def _begin(self, call: Block) -> None:
        with self._lock:
            self._count_slow()
            self._running[call] = time.monotonic() + self._slow_s

    def _end(self, call: Block, error: BaseException | None) -> None:
        with self._lock:
            self._count_slow()
            if self._running.pop(call, None) is None:
                return  # it was counted as slow
            failure = None if error is None else as_failure(error)
            if failure is not None and self._is_failure(failure):
                self._count_bad(time.monotonic())
            elif error is None or failure is not None:  # a cancelled call says nothing
                self._count_good(time.monotonic())

    def _count_slow(self) -> None:
        while self._running and next(iter(self._running.values())) < time.monotonic():
            self._count_bad(self._running.popitem(last=False)[1])

    def _count_bad(self, at: float) -> None:
        self._good_since = math.inf
        self._bad_at.append(at)
        if len(self._bad_at) == self._bad_at.maxlen and at - self._bad_at[0] <= (self._within_s or math.inf):
            self._change(True)

    def _count_good(self, at: float) -> None:
        self._good_since = min(self._good_since, at)
        if self._within_s is None:
            self._bad_at.clear()
        if at - self._good_since >= self._healthy_s:
            self._change(False)

    def _change(self, active: bool) -> None:
        if active != self._active:
            self._active = active
            self._bad_at.clear()
            self._next_probe_at = time.monotonic() + self._probe_every_s
            LOG.warning("raftkv safe mode %r %s", self.name, "begins" if active else "ends")
            self._listeners.tell(active)


class _Call(Block):
    def __init__(self, mode: SafeMode) -> None:
        self._mode = mode

    def _begin(self) -> None:
        self._mode._begin(self)

    def _end(self, error: BaseException | None) -> None:
        self._mode._end(self, error)
