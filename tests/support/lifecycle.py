"""Makes the tests notice an event that the phase of a client's lifecycle neither handles nor lists as ignored.

The SDK must not disturb a user's program for that, so it only writes a debug record to the logger `raftkv.lifecycle`.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator


class _Handler(logging.Handler):
    def __init__(self, report: Callable[[str], object]) -> None:
        super().__init__()
        self._report = report

    def emit(self, record: logging.LogRecord) -> None:
        self._report(record.getMessage())


@contextlib.contextmanager
def reporting_unexpected_events(report: Callable[[str], object]) -> Iterator[None]:
    """Within this block, call `report` with the description of each unexpected event, in place of any outer block."""
    logger = logging.getLogger("raftkv.lifecycle")
    outer_level = logger.level
    outer_handlers = logger.handlers
    logger.setLevel(logging.DEBUG)
    logger.handlers = [_Handler(report)]
    try:
        yield
    finally:
        logger.setLevel(outer_level)
        logger.handlers = outer_handlers
