"""Runs the callbacks of a client's watches in one thread, in the order of the revisions.

python-etcd3 gets that order by carrying all watches on one stream. The SDK has a separate stream for each watch, so an
event is held back here until every other watch has reached its revision. A watch whose keys do not change learns its
revision by requesting a progress report from its node.
"""

from __future__ import annotations

import asyncio
import bisect
import contextlib
import contextvars
import itertools
import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from raftkv import Client, Closed, Watch, WatchBatch
from raftkv.integrations.etcd3.events import _response_of
from raftkv.integrations.etcd3.exceptions import translated

LOG: Final = logging.getLogger("raftkv")
# The longest time for which an event is held back for another watch that is catching up or moving to another node.
HOLD_S: Final = 5.0
# The longest time for which an event is held back if progress reports cannot be requested for the other watches.
BLIND_HOLD_S: Final = 0.05
# With more watches than this, no progress reports are requested, because each event would cause too many requests.
ASKED_WATCHES_MAX: Final = 64
# The interval for repeating a progress request. A node that is behind reports an old revision, or does not respond.
ASK_AGAIN_S: Final = 0.02
# The maximum number of `WatchBatch` objects that are buffered for one watch. At this limit, reading from the watch
# pauses, and its node has to wait.
BACKLOG_MAX: Final = 1024


@dataclass(eq=False)
class _Subscription:
    id: int
    watch: Watch
    callback: Callable[[object], object]
    wants_progress: bool
    # The batches and errors that the callback has not received yet, each with its time of arrival.
    backlog: deque[tuple[float, WatchBatch | Exception]] = field(default_factory=deque)
    has_room: asyncio.Event = field(default_factory=asyncio.Event)
    reader: asyncio.Task[None] = field(init=False)
    is_cancelled: bool = False
    # True if the adapter itself has requested a progress report. The next report is then not passed to the callback.
    is_asked: bool = False
    asked_at: float = -math.inf

    @property
    def next_revision(self) -> int:
        """The earliest revision that the callback may still receive; 0 if an error or a progress report comes next."""
        if not self.backlog:
            return self.watch.revision + 1
        _, item = self.backlog[0]
        return item.events[0].revision if isinstance(item, WatchBatch) and item.events else 0

    def take(self, up_to: float) -> WatchBatch | Exception:
        """Remove and return the first item of the backlog, but leave its events after the revision `up_to` there."""
        arrival, item = self.backlog.popleft()
        if isinstance(item, WatchBatch) and item.events and item.events[-1].revision > up_to:
            count = bisect.bisect_right(item.events, up_to, key=lambda event: event.revision)
            self.backlog.appendleft((arrival, WatchBatch(item.events[count:], item.revision)))
            return WatchBatch(item.events[:count], item.events[count - 1].revision)
        self.has_room.set()
        return item


class Callbacks:
    """Manages a client's watches that have callbacks. Only the SDK's event loop thread adds and removes watches."""

    def __init__(self, sdk: Client) -> None:
        # While the callback thread runs, this reference keeps the client from being garbage collected and closed.
        self._sdk = sdk
        self._ids = itertools.count()
        self._subscriptions: dict[int, _Subscription] = {}
        self._changed = asyncio.Event()
        self._has_thread = False

    def add(self, watch: Watch, callback: Callable[[object], object], wants_progress: bool) -> int:
        """Start a watch that was made with `progress=True`, and return its ID."""
        subscription = _Subscription(next(self._ids), watch, callback, wants_progress)
        self._sdk.loop_thread.run(self._add(subscription), undo=lambda _: self._remove(subscription))
        return subscription.id

    def cancel(self, watch_id: int) -> None:
        """End a watch without waiting for a callback that is running."""
        if subscription := self._subscriptions.get(watch_id):
            subscription.is_cancelled = True
            self._sdk.loop_thread.schedule_release(lambda: self._remove(subscription))

    def cancel_all(self) -> None:
        for watch_id in list(self._subscriptions):
            self.cancel(watch_id)

    def _run(self) -> None:
        # `Closed` means that the process is exiting.
        with contextlib.suppress(Closed):
            while due := self._sdk.loop_thread.run(self._next()):
                subscription, item = due
                try:
                    if not subscription.is_cancelled:
                        subscription.callback(_response_of(item) if isinstance(item, WatchBatch) else item)
                except Exception:
                    LOG.exception("etcd3: the callback of %r failed", subscription.watch)
                except BaseException:  # noqa: BLE001
                    # An exception such as SystemExit from one callback must not end the other watches.
                    self.cancel(subscription.id)

    # --- in the loop thread -----------------------------------------------------------------------------------------

    async def _add(self, subscription: _Subscription) -> None:
        await subscription.watch.__aenter__()
        if not self._has_thread:
            threading.Thread(target=self._run, name=f"etcd3-watch-{subscription.id}", daemon=True).start()
            self._has_thread = True
        # The reader gets an empty context, so that a `deadline` block around the watch's creation does not end the
        # watch.
        subscription.reader = asyncio.create_task(self._read(subscription), context=contextvars.Context())
        self._subscriptions[subscription.id] = subscription

    def _remove(self, subscription: _Subscription) -> None:
        self._subscriptions.pop(subscription.id, None)
        subscription.watch.stop()
        subscription.reader.cancel()
        self._changed.set()

    async def _read(self, subscription: _Subscription) -> None:
        backlog = subscription.backlog
        try:
            with translated(is_watch=True):
                async for batch in subscription.watch.batches():
                    if batch.events or (subscription.wants_progress and not subscription.is_asked):
                        backlog.append((time.monotonic(), batch))
                    else:
                        subscription.is_asked = False
                    self._changed.set()
                    while len(backlog) >= BACKLOG_MAX:
                        subscription.has_room.clear()
                        await subscription.has_room.wait()
        except Exception as error:  # noqa: BLE001 - the callback gets it
            backlog.append((time.monotonic(), error))
            self._changed.set()
        else:
            self._remove(subscription)  # the client was closed

    async def _next(self) -> tuple[_Subscription, WatchBatch | Exception] | None:
        """Wait until a batch or error can be passed to a callback, and return it with its subscription.

        Return None when no watch is left.
        """
        while subscriptions := self._subscriptions.values():
            waiting = sorted((each for each in subscriptions if each.backlog), key=lambda each: each.next_revision)
            if waiting:
                first = waiting[0]
                revision = first.next_revision
                (arrival, _) = first.backlog[0]
                behind = [each for each in subscriptions if each.next_revision < revision]
                if not behind or time.monotonic() >= arrival + (HOLD_S if self._ask(behind) else BLIND_HOLD_S):
                    others = waiting if behind else subscriptions
                    item = first.take(
                        min((each.next_revision for each in others if each is not first), default=math.inf)
                    )
                    if isinstance(item, Exception):
                        self._remove(first)
                    return first, item
            self._changed.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ASK_AGAIN_S if waiting else None):
                    await self._changed.wait()
        self._has_thread = False
        return None

    def _ask(self, behind: list[_Subscription]) -> bool:
        """Request progress reports for the watches in `behind`. Return whether reports can be expected."""
        if len(self._subscriptions) > ASKED_WATCHES_MAX:
            return False
        now = time.monotonic()
        for each in behind:
            if not each.is_asked or now >= each.asked_at + ASK_AGAIN_S:
                if not each.watch.request_progress():
                    return False
                each.is_asked, each.asked_at = True, now
        return True
