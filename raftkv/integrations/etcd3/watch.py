"""The watch methods of `Etcd3Client`: iterators, single events and callbacks."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, Literal, TypeAlias

from raftkv import BlockingWatch, Client, Closed, Text
from raftkv.integrations.etcd3._callbacks import Callbacks
from raftkv.integrations.etcd3.etcdrpc import WatchResponse
from raftkv.integrations.etcd3.events import Event, _response_of
from raftkv.integrations.etcd3.exceptions import WatchTimedOut, translated
from raftkv.integrations.etcd3.utils import increment_last_byte, response_to_event_iterator, to_bytes

__all__ = ["WatchResponse"]

# The SDK's names for etcd's numeric watch filters.
FILTERS: Final[dict[int, Literal["noput", "nodelete"]]] = {0: "noput", 1: "nodelete"}

Cancel: TypeAlias = Callable[[], None]
Callback: TypeAlias = Callable[[Any], object]
"""A watch callback. It is called with each `WatchResponse`, and with the exception if the watch fails."""


class WatchCalls:
    """The watch methods of `Etcd3Client`. Those that start a watch take the keyword arguments of `watch_response`."""

    sdk: Client
    _sdk_callbacks: Callbacks

    @translated(is_watch=True)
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
        """Start a watch. Return an iterator over its responses, and a function that cancels it from any thread."""
        options = _sdk_options(range_end, start_revision, filters, prev_kv)
        # The watch is entered at once, so it skips the read of the revision that `Client.watch` makes.
        twin = self.sdk.async_client.watch(key, progress=progress_notify, **options)
        watch = BlockingWatch(twin, self.sdk.loop_thread).__enter__()
        return self._responses(watch), lambda: _close(watch)

    def _responses(self, watch: BlockingWatch) -> Iterator[WatchResponse]:
        # This generator is a method so that it holds a reference to `self`. That keeps the client from being garbage
        # collected and closed while the iterator is in use.
        with translated(is_watch=True):
            try:
                for batch in watch.batches():
                    yield _response_of(batch)
            finally:
                _close(watch)

    def watch(self, key: Text, **options: Any) -> tuple[Iterator[Event], Cancel]:
        """Like `watch_response`, but iterate over single events."""
        responses, cancel = self.watch_response(key, **options)
        return response_to_event_iterator(responses), cancel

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
        """Call `callback` in the client's callback thread with each response. Return an ID for `cancel_watch`."""
        return self._add_watch_callback(key, callback, *positional, **options)

    @translated(is_watch=True)
    def _add_watch_callback(
        self,
        key: Text,
        callback: Callback,
        range_end: Text | None = None,
        start_revision: int | None = None,
        progress_notify: bool = False,
        filters: Iterable[int] | None = None,
        prev_kv: bool = False,
    ) -> int:
        options = _sdk_options(range_end, start_revision, filters, prev_kv)
        return self._sdk_callbacks.add(
            self.sdk.async_client.watch(key, progress=True, **options), callback, progress_notify
        )

    def cancel_watch(self, watch_id: int) -> None:
        """Stop a watch that has a callback. Do nothing if the watch has already stopped."""
        self._sdk_callbacks.cancel(watch_id)

    def watch_prefix_response(self, key_prefix: Text, **options: Any) -> tuple[Iterator[WatchResponse], Cancel]:
        """Like `watch_response`, but watch all keys that begin with `key_prefix`."""
        return self.watch_response(key_prefix, **options | _range_of(key_prefix))

    def watch_prefix(self, key_prefix: Text, **options: Any) -> tuple[Iterator[Event], Cancel]:
        """Like `watch`, but watch all keys that begin with `key_prefix`."""
        return self.watch(key_prefix, **options | _range_of(key_prefix))

    def watch_prefix_once_response(
        self, key_prefix: Text, timeout: float | None = None, **options: Any
    ) -> WatchResponse:
        """Like `watch_once_response`, but watch all keys that begin with `key_prefix`."""
        return self.watch_once_response(key_prefix, timeout, **options | _range_of(key_prefix))

    def watch_prefix_once(self, key_prefix: Text, timeout: float | None = None, **options: Any) -> Event:
        """Like `watch_once`, but watch all keys that begin with `key_prefix`."""
        return self.watch_once(key_prefix, timeout, **options | _range_of(key_prefix))

    def add_watch_prefix_callback(self, key_prefix: Text, callback: Callback, **options: Any) -> int:
        """Like `add_watch_callback`, but watch all keys that begin with `key_prefix`."""
        return self.add_watch_callback(key_prefix, callback, **options | _range_of(key_prefix))


def _sdk_options(
    range_end: Text | None, start_revision: int | None, filters: Iterable[int] | None, prev_kv: bool
) -> dict[str, Any]:
    filters = set(filters or ())
    if not filters <= FILTERS.keys():
        raise ValueError(f"filters: {filters} may only contain 0 (NOPUT) and 1 (NODELETE)")
    names = [FILTERS[number] for number in filters]
    return {"end": range_end or None, "start_revision": start_revision or 0, "prev": prev_kv, "filters": names}


def _close(watch: BlockingWatch) -> None:
    # If the client is already closed, as at the program's exit, the watch has ended with it.
    with contextlib.suppress(Closed):
        watch.__exit__(None, None, None)


def _range_of(prefix: Text) -> dict[str, Any]:
    return {"range_end": increment_last_byte(to_bytes(prefix))}
