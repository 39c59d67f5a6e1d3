"""Prints the SDK's errors to stderr in a program that has not configured logging."""

from __future__ import annotations

import contextlib
import logging


class LastResort(logging.Handler):
    """A log handler that prints errors to stderr if the program has no other handler.

    Python's own fallback would also print warnings, but an ordinary failover causes some warnings.
    """

    def __init__(self) -> None:
        super().__init__(logging.ERROR)

    def emit(self, record: logging.LogRecord) -> None:
        """Print `record`, unless it reaches another handler."""
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger is not None:
            if any(handler is not self for handler in logger.handlers):
                return
            logger = logger.parent if logger.propagate else None
        if logging.lastResort is not None:
            # If the program has closed `sys.stderr`, the handler's own error report raises `ValueError`.
            with contextlib.suppress(ValueError):
                logging.lastResort.handle(record)
