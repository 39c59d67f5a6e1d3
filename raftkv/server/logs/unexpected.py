"""Logs unexpected errors under an error id, which is also sent to the client.

The id is a hash of the exception's type and source location, so all occurrences of an error share one id. Rate
limiting may suppress the log line for one occurrence. The id that the client received can still be found in the log,
in the line for an earlier occurrence.
"""

from __future__ import annotations

import hashlib
import logging
from collections import Counter

import structlog

from raftkv.server.logs.exceptions import location_of
from raftkv.server.logs.repeated import RateLimitedLog

internal_errors: Counter[str] = Counter()
"""The number of unexpected errors, by RPC method."""

_log = structlog.get_logger()
_log_by_error_id: dict[str, RateLimitedLog] = {}


def log_error(error: Exception, method: str, request_bytes: int | None) -> str:
    """Log an error. If the same error occurs often, one line may stand for several occurrences.

    Args:
        error: the error.
        method: the RPC in which it occurred.
        request_bytes: the size of the request, if it is known.
    Returns:
        The error's id.
    """
    internal_errors[method] += 1
    location = location_of(error)
    error_id = hashlib.blake2b(f"{type(error).__name__} {location}".encode(), digest_size=4).hexdigest()
    if error_id not in _log_by_error_id:
        # With `distinct_by`, the first occurrence of the error in each RPC method is logged despite the rate limit.
        _log_by_error_id[error_id] = RateLimitedLog(
            _log, "internal_error", distinct_by=("method",), level=logging.ERROR
        )
    size_field = {} if request_bytes is None else {"request_bytes": request_bytes}
    _log_by_error_id[error_id].add(
        error_id=error_id, method=method, error=type(error).__name__, place=location, **size_field, exc_info=error
    )
    return error_id
