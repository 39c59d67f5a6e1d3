"""`EventLog` for threads. Events come from the client's thread a page at a time; `apply` runs in the caller's."""

from __future__ import annotations

import functools
import json
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from typing import Any, TypeVar

from raftkv.client import Client, Guard
from raftkv.client.keys import Text
from raftkv.recipes import event_log
from raftkv.recipes.attempt import Attempt
from raftkv.recipes.codec import Codec
from raftkv.recipes.event_log import VERSION_MAX, LogEvent
from raftkv.recipes.event_snapshots import LogState
from raftkv.recipes.mixups import check_client, check_plain

S = TypeVar("S")


class EventLog:
    """As `raftkv.recipes.EventLog`."""

    def __init__(self, client: Client, name: Text, *, codec: Codec = json) -> None:
        check_client(client, Client)
        self._call = client._call
        self._twin = event_log.EventLog(client._twin, name, codec=codec)

    def append(self, *events: object, expected_version: int | None = None, guards: Sequence[Guard] = ()) -> int:
        """As `EventLog.append`."""
        return self._call(self._twin.append(*events, expected_version=expected_version, guards=guards))

    def append_with(self, attempt: Attempt, *events: object, expected_version: int | None = None) -> int:
        """As `EventLog.append_with`."""
        return self._call(self._twin.append_with(attempt, *events, expected_version=expected_version))

    def version(self, *, at: float | datetime | None = None) -> int:
        """As `EventLog.version`."""
        return self._call(self._twin.version(at=at))

    def read(self, *, after: int = 0, until: int | None = None) -> Iterator[LogEvent]:
        """As `EventLog.read`."""
        for page in self._call.iterate(self._twin._pages(after, until)):
            yield from page

    def subscribe(self, *, after: int = 0) -> Iterator[LogEvent]:
        """As `EventLog.subscribe`. To end the loop of another thread, close the client."""
        for page in self._call.iterate(self._twin._subscription(after)):
            yield from page

    def rebuild(
        self,
        apply: Callable[[S, LogEvent], S],
        initial: S,
        *,
        until: int | None = None,
        at: float | datetime | None = None,
        snapshots: str | None = None,
    ) -> LogState[S]:
        """As `EventLog.rebuild`."""
        check_plain("apply", apply)
        start, end = self._call(self._twin._plan_rebuild(initial, until, at, snapshots))
        return LogState(end, functools.reduce(apply, self.read(after=start.version, until=end), start.state))

    def save_snapshot(self, name: str, state: LogState[Any]) -> None:
        """As `EventLog.save_snapshot`."""
        self._call(self._twin.save_snapshot(name, state))

    def delete_snapshots(self, name: str, *, before: int = VERSION_MAX) -> None:
        """As `EventLog.delete_snapshots`."""
        self._call(self._twin.delete_snapshots(name, before=before))
