"""`HybridClock`: timestamps that stay near the time of day, and put a cause before its effect on any machine.

It is a hybrid logical clock: a timestamp is the largest time that the process has seen, on its own clock or in a
message, and a counter for the events at that time. It needs no cluster, and is the same for asyncio and for threads.
"""

from __future__ import annotations

import os
import re
import secrets
import threading
from time import time_ns
from typing import Final, NamedTuple

from raftkv.client import ConditionFailed, ConfigError
from raftkv.client.options import check_seconds

COUNTER_MAX: Final = 99_999
_TEXT: Final = re.compile(r"([0-9]{14})-([0-9]{5})-([0-9a-f]{1,32})")


class Timestamp(NamedTuple):
    """A moment of a `HybridClock`. Timestamps can be compared, and their texts (`str`) sort in the same order."""

    ms: int
    """Milliseconds since 1970."""
    counter: int
    clock: str
    """Stands for the clock that made the timestamp, so that no two timestamps are equal."""

    def __str__(self) -> str:
        return f"{self.ms:014d}-{self.counter:05d}-{self.clock}"

    @classmethod
    def parse(cls, text: str) -> Timestamp:
        """The timestamp whose `str` is `text`. Raises ConfigError if there is none."""
        match = _TEXT.fullmatch(text)
        if match is None:
            raise ConfigError("timestamp", f"{text[:80]!r} is not of the form 01767225600000-00000-9f3a")
        return cls(int(match[1]), int(match[2]), match[3])


class HybridClock:
    """Make one for each process. Send `now()` with each message, and give received timestamps to `update`.

    Args:
        max_offset: seconds by which a received timestamp may be ahead of this machine's clock; None is no limit.
            Without a limit, one wrong clock drags the timestamps of all machines into the future.
    """

    def __init__(self, *, max_offset: float | None = 60.0) -> None:
        if max_offset is not None:
            check_seconds("max_offset", max_offset)
        self._max_offset_s = max_offset
        self._name = secrets.token_hex(6)
        self._last = (0, 0)
        self._lock = threading.Lock()

    def now(self) -> Timestamp:
        """A timestamp after all that this clock has made or received, even if the machine's clock has stepped back."""
        return self._after((0, 0))

    def update(self, received: Timestamp | str) -> Timestamp:
        """Take note of another clock's timestamp, and return a later one.

        Raises:
            ConditionFailed: `received` would move this clock more than `max_offset` ahead (code CLOCK_OFFSET).
        """
        ms, counter, _ = Timestamp.parse(received) if isinstance(received, str) else received
        ahead_s = ms / 1000 - time_ns() / 1e9
        if self._max_offset_s is not None and ahead_s > self._max_offset_s and ms > self._last[0]:
            text = f"the timestamp is {ahead_s:.1f} s ahead of this machine; max_offset is {self._max_offset_s:g} s"
            raise ConditionFailed(text, code="CLOCK_OFFSET")
        return self._after((ms, counter))

    def _after(self, seen: tuple[int, int]) -> Timestamp:
        with self._lock:
            ms, counter = max(self._last, seen)
            following = (ms, counter + 1) if counter < COUNTER_MAX else (ms + 1, 0)
            self._last = max(following, (time_ns() // 1_000_000, 0))
            return Timestamp(*self._last, f"{self._name}{os.getpid():x}")  # a forked process has the same name
