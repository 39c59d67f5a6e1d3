"""The watch methods of `Etcd3Client`: iterators, single events and callbacks."""

from __future__ import annotations

import contextlib
import itertools
import logging
import threading
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, Literal, TypeAlias

from raftkv import BlockingWatch, Client, Closed, Compacted, DeadlineExceeded, Text
from raftkv.integrations.etcd3.etcdrpc import ResponseHeader
from raftkv.integrations.etcd3.events import DeleteEvent, Event, PutEvent
from raftkv.integrations.etcd3.exceptions import RevisionCompactedError, WatchTimedOut, translated
from raftkv.integrations.etcd3.utils import increment_last_byte, to_bytes

LOG: Final = logging.getLogger("raftkv")
FILTERS: Final[dict[int, Literal["noput", "nodelete"]]] = {0: "noput", 1: "nodelete"}  # by etcd's numbers

Cancel: TypeAlias = Callable[[], None]
Callback: TypeAlias = Callable[[Any], object]
"""Gets each `WatchResponse`, and the exception if the watch fails."""


@dataclass
class WatchResponse:
    """Events that arrived together. All events up to `header.revision` have been delivered with them."""

    header: ResponseHeader
    events: list[Event]


class WatchCalls:
    """Each method takes the keyword arguments of `watch_response`."""

    sdk: Client

    def __init__(self) -> None:
        self._watch_ids = itertools.count()
        self._cancels: dict[int, Cancel] = {}
        self._callback_lock = threading.Lock()  # programs rely on a client's callbacks running one at a time

    @translated()
    def watch_response(
        self,
        key: Text,
        *,
        range_end: Text | None = None,
        start_revision: int | None = None,
        progress_notify: bool = False,
        filters: Iterable[int] | None = None,
        prev_kv: bool = False,
    ) -> tuple[Iterator[WatchResponse], Cancel]:
        """Start a watch. Return its responses, and a function that ends their iteration from any thread."""
        filters = set(filters or ())
        if not filters <= FILTERS.keys():
            raise ValueError(f"filters: {filters} may only contain 0 (NOPUT) and 1 (NODELETE)")
        watch = self.sdk.watch(
            key,
            range_end or None,
            start_revision=start_revision or 0,
            prev=prev_kv,
            progress=progress_notify,
            filters=[FILTERS[number] for number in filters],
        )
        try:
            watch.__enter__()
        except DeadlineExceeded as error:
            raise WatchTimedOut(str(error)) from error
        return self._responses(watch), lambda: _close(watch)

    def _responses(self, watch: BlockingWatch) -> Iterator[WatchResponse]:
        # This is a method, so that the iterator keeps the client from being collected and closed.
        with translated():
            try:
                for batch in watch.batches():
                    events: list[Event] = [(PutEvent if event.kind == "put" else DeleteEvent)(event) for event in batch]
                    yield WatchResponse(ResponseHeader(batch.revision), events)
            except Compacted as error:
                raise RevisionCompactedError(error.compact_revision) from error
            finally:
                _close(watch)

    def watch(self, key: Text, **options: Any) -> tuple[Iterator[Event], Cancel]:
        """Like `watch_response`, but iterate over single events."""
        responses, cancel = self.watch_response(key, **options)
        return (event for response in responses for event in response.events), cancel

    def watch_once_response(self, key: Text, timeout: float | None = None, **options: Any) -> WatchResponse:
        """Return the first response, or raise WatchTimedOut after `timeout` seconds."""
        responses, cancel = self.watch_response(key, **options)
        timer = threading.Timer(timeout or 0, cancel)
        try:
            if timeout is not None:
                timer.daemon = True
                timer.start()
            for response in responses:
                return response
        finally:
            timer.cancel()
            cancel()
        if not self.sdk.loop_thread.is_open:
            raise ValueError("the client was closed")
        raise WatchTimedOut(f"no event for {key!r} within {timeout} s")

    def watch_once(self, key: Text, timeout: float | None = None, **options: Any) -> Event:
        """Return the first event, or raise WatchTimedOut after `timeout` seconds."""
        return self.watch_once_response(key, timeout, **options | {"progress_notify": False}).events[0]

    def add_watch_callback(self, key: Text, callback: Callback, *positional: Any, **options: Any) -> int:
        """Call `callback` in a background thread with each response. Return an ID for `cancel_watch`."""
        names = ("range_end", "start_revision", "progress_notify", "filters", "prev_kv")[: len(positional)]
        responses, cancel = self.watch_response(key, **dict(zip(names, positional, strict=True)), **options)
        watch_id = next(self._watch_ids)
        self._cancels[watch_id] = cancel

        def deliver(outcome: WatchResponse | Exception) -> None:
            with self._callback_lock:
                try:
                    if watch_id in self._cancels:
                        callback(outcome)
                except Exception:
                    LOG.exception("etcd3: the callback of the watch on %r failed", key)

        def run() -> None:
            try:
                for response in responses:
                    deliver(response)
            except Exception as error:  # noqa: BLE001 - the callback gets it
                deliver(error)
            finally:
                self._cancels.pop(watch_id, None)

        threading.Thread(target=run, name=f"etcd3-watch-{watch_id}", daemon=True).start()
        return watch_id

    def cancel_watch(self, watch_id: int) -> None:
        """End a watch that has a callback, unless it has ended already."""
        if cancel := self._cancels.pop(watch_id, None):
            cancel()

    def watch_prefix_response(self, key_prefix: Text, **options: Any) -> tuple[Iterator[WatchResponse], Cancel]:
        """`watch_response` for a prefix."""
        return self.watch_response(key_prefix, **options | _range_of(key_prefix))

    def watch_prefix(self, key_prefix: Text, **options: Any) -> tuple[Iterator[Event], Cancel]:
        """`watch` for a prefix."""
        return self.watch(key_prefix, **options | _range_of(key_prefix))

    def watch_prefix_once_response(
        self, key_prefix: Text, timeout: float | None = None, **options: Any
    ) -> WatchResponse:
        """`watch_once_response` for a prefix."""
        return self.watch_once_response(key_prefix, timeout, **options | _range_of(key_prefix))

    def watch_prefix_once(self, key_prefix: Text, timeout: float | None = None, **options: Any) -> Event:
        """`watch_once` for a prefix."""
        return self.watch_once(key_prefix, timeout, **options | _range_of(key_prefix))

    def add_watch_prefix_callback(self, key_prefix: Text, callback: Callback, **options: Any) -> int:
        """`add_watch_callback` for a prefix."""
        return self.add_watch_callback(key_prefix, callback, **options | _range_of(key_prefix))


def _close(watch: BlockingWatch) -> None:
    with contextlib.suppress(Closed):  # the watch has ended with its client, as at the program's exit
        watch.__exit__(None, None, None)


def _range_of(prefix: Text) -> dict[str, bytes]:
    return {"range_end": increment_last_byte(to_bytes(prefix))}
