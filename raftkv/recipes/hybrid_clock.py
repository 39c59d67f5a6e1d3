"""`HybridClock`: a hybrid logical clock. Its timestamps stay close to wall time and respect causal order.

A timestamp consists of a time and a counter. The time is the latest wall time that the process has seen, on its own
clock or in a message. The counter orders events with the same time. The clock needs no cluster, and works with both
asyncio and threads.
"""

from __future__ import annotations

import os
import re
import secrets
import threading
from time import time_ns
from typing import Final, NamedTuple

from raftkv.client import ConditionFailed, ConfigError, Duration
from raftkv.client.for_recipes import check_seconds

# The counter is limited because the string form of a timestamp has five digits for it.
COUNTER_MAX: Final = 99_999
_TIMESTAMP_PATTERN: Final = re.compile(r"([0-9]{14})-([0-9]{5})-([0-9a-f]{1,32})")


class Timestamp(NamedTuple):
    """A reading of a `HybridClock`. Timestamps are comparable, and their string forms sort in the same order."""

    ms: int
    """Milliseconds since 1970."""
    counter: int
    clock: str
    """The id of the issuing clock. This id makes timestamps unique."""

    def __str__(self) -> str:
        return f"{self.ms:014d}-{self.counter:05d}-{self.clock}"

    @classmethod
    def parse(cls, text: str) -> Timestamp:
        """Parse the string form of a timestamp. Raise ConfigError if `text` is malformed."""
        match = _TIMESTAMP_PATTERN.fullmatch(text)
        if match is None:
            raise ConfigError("timestamp", f"{text[:80]!r} is not of the form 01767225600000-00000-9f3a")
        return cls(int(match[1]), int(match[2]), match[3])


class HybridClock:
    """A hybrid logical clock, whose timestamps stay close to wall time and never put an effect before its cause.

    Create one clock per process. Send `now()` with each message, and pass each received timestamp to `update`. The
    clock needs no cluster, and works with both asyncio and threads.

    ```python
    sender = HybridClock()
    receiver = HybridClock()
    sent = sender.now()
    assert receiver.update(sent) > sent
    ```

    Args:
        max_offset: a received timestamp may move this clock at most this many seconds into the future. None means no
            limit. Without a limit, one wrong clock drags the timestamps of all machines into the future.
    """

    def __init__(self, *, max_offset: Duration | None = 60.0) -> None:
        if max_offset is not None:
            max_offset = check_seconds("max_offset", max_offset)
        self._max_offset_s = max_offset
        self._random_id = secrets.token_hex(6)
        self._last_issued = (0, 0)  # (milliseconds, counter)
        self._lock = threading.Lock()

    def now(self) -> Timestamp:
        """Return a timestamp later than any issued or received so far, even if the system clock has stepped back."""
        return self._issue_after(lower_bound=(0, 0))

    def update(self, received: Timestamp | str) -> Timestamp:
        """Merge a timestamp from another clock, and return a later timestamp.

        Raises:
            ConditionFailed: `received` would move this clock more than `max_offset` ahead (code CLOCK_OFFSET).
        """
        ms, counter, _ = Timestamp.parse(received) if isinstance(received, str) else received
        ahead_s = ms / 1000 - time_ns() / 1e9
        last_issued_ms, _ = self._last_issued
        # A timestamp up to `last_issued_ms` does not move this clock's time, so it is always accepted.
        if self._max_offset_s is not None and ahead_s > self._max_offset_s and ms > last_issued_ms:
            text = f"the timestamp is {ahead_s:.1f} s ahead of this machine; max_offset is {self._max_offset_s:g} s"
            raise ConditionFailed(text, code="CLOCK_OFFSET")
        return self._issue_after((ms, counter))

    def _issue_after(self, lower_bound: tuple[int, int]) -> Timestamp:
        with self._lock:
            ms, counter = max(self._last_issued, lower_bound)
            successor = (ms, counter + 1) if counter < COUNTER_MAX else (ms + 1, 0)
            self._last_issued = max(successor, (time_ns() // 1_000_000, 0))
            # The pid distinguishes forked processes, which share `_random_id`.
            return Timestamp(*self._last_issued, f"{self._random_id}{os.getpid():x}")
