"""`StreamBudget` keeps a session stream below a proxy's limit on the size of a request. It does no I/O.

To a proxy, a whole stream is one request. nginx *cuts* the stream once it has carried `client_max_body_size` bytes,
1 MiB by default. It does so with the status 413, or with a reset if the node has already responded on the stream.

After a cut, each stream gets a budget of half of the bytes that the cut stream had sent. The pipeline replaces a stream
when its budget is spent and its calls are answered. A write above the budget gets a stream of its own.
"""

from __future__ import annotations

import math
from http import HTTPStatus
from typing import Final

from raftkv.client.calls.faults import Fault

# The approximate number of bytes that a call adds to its payload in a stream message.
CALL_OVERHEAD_BYTES: Final = 32
# nginx also resets a stream if it loses the node. So a reset counts as a cut only after this many bytes, and a budget
# lasts only for a while. Behind a real limit, forgetting the budget costs one more cut.
RESET_BYTES_MIN: Final = 64 << 10
REMEMBERED_S: Final = 60.0


def is_cut(fault: Fault, sent_bytes: int) -> bool:
    """Return whether a proxy seems to have ended a stream with calls in flight because of its size."""
    is_reset = fault.code == "INTERNAL" and sent_bytes >= RESET_BYTES_MIN
    return is_reset or fault.http_status == HTTPStatus.CONTENT_TOO_LARGE


class StreamBudget:
    """How many bytes the streams of one pipeline may send."""

    def __init__(self) -> None:
        self._bytes_max = math.inf
        self._cut_at = -math.inf

    def bytes_max(self, now: float) -> float:
        """Return the budget of a stream that opens now, which is infinite unless a stream was cut recently."""
        return self._bytes_max if now < self._cut_at + REMEMBERED_S else math.inf

    def on_cut(self, sent_bytes: int, now: float) -> None:
        """Record that a stream was cut after it had sent `sent_bytes`."""
        self._bytes_max = min(self.bytes_max(now), sent_bytes / 2)
        self._cut_at = now
