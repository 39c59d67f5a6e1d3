"""`LeaseScope`, which interrupts an attempt to acquire a lock when the attempt's lease is lost."""

from __future__ import annotations

import asyncio
from types import TracebackType
from typing import TYPE_CHECKING

from raftkv.client.coordination.interruption import Interruption

if TYPE_CHECKING:
    from raftkv.client.coordination.acquisition import Acquisition


class LeaseScope:
    """A `with` block that raises LockLost as soon as the lease is lost, even if no node can be reached.

    Like `asyncio.timeout`, it cancels the current task, and withdraws that cancellation at the end of the block. If
    somebody else has also cancelled the task, the block raises CancelledError instead of LockLost. Unlike a timeout, it
    cancels the task immediately, so that an error with the same cause as the loss, such as `Closed`, is not raised
    first.
    """

    def __init__(self, acquisition: Acquisition) -> None:
        self._acquisition = acquisition
        self._interruption = Interruption()

    def __enter__(self) -> None:
        lease = self._acquisition.lease
        if lease.lost.is_set():
            raise self._acquisition.not_held_error()
        self._remove_callback = lease.on_lost(self._cancel)

    def _cancel(self) -> None:
        self._interruption.request()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._remove_callback()
        is_only_request = self._interruption.end()
        if is_only_request and isinstance(error, asyncio.CancelledError):
            raise self._acquisition.not_held_error() from None
