"""Blocking wrapper for `raftkv.recipes.EventLog`, which documents the methods in full.

The client runs the wrapped methods in its asyncio thread. That thread fetches the log's events a page at a time.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Callable, Iterator
from datetime import datetime
from typing import Any, TypeVar

from raftkv.client import Client, Guards, Text
from raftkv.client.blocking.twins import Wrapper
from raftkv.recipes.support.codec import Codec  # anything with `dumps` and `loads`
from raftkv.recipes.support.sync_async_checks import check_client, check_synchronous
from raftkv.recipes.workflows import event_log
from raftkv.recipes.workflows.attempt import Attempt
from raftkv.recipes.workflows.event_log import VERSION_MAX, LogEvent
from raftkv.recipes.workflows.event_snapshots import LogState

StateT = TypeVar("StateT")


class EventLog(Wrapper):
    """An append-only sequence of numbered events. An event's number is its *version*.

    All instances with the same `name` share one log. A *snapshot* is a saved result of `rebuild`: a `LogState`, which
    holds a state and the version of the last event that was applied to it.
    """

    def __init__(self, client: Client, name: Text, *, codec: Codec = json) -> None:
        check_client(client, expected_class=Client)
        self._loop_thread = client.loop_thread
        self._wrapped = event_log.EventLog(client.async_client, name, codec=codec)

    def append(self, *events: object, expected_version: int | None = None, guards: Guards = ()) -> int:
        """Atomically append events, and return the version of the last event.

        Args:
            expected_version: append only if the log's last event has this version (0: the log is empty).
            guards: as in `Client.put`. The events are appended only if all those locks are still held.
        """
        return self._loop_thread.run(self._wrapped.append(*events, expected_version=expected_version, guards=guards))

    def append_with(self, attempt: Attempt, *events: object, expected_version: int | None = None) -> int:
        """Append events exactly once, from a step of a `Saga` or from a `@once` function (both in `raftkv.recipes`).

        `attempt` represents the current run of that step or function. The events commit together with the run's result.
        """
        return self._loop_thread.run(self._wrapped.append_with(attempt, *events, expected_version=expected_version))

    def version(self, *, at: float | datetime | None = None) -> int:
        """Return the version of the last event, or of the last event up to the time `at`. Return 0 if there is none."""
        return self._loop_thread.run(self._wrapped.version(at=at))

    def read(self, *, after: int = 0, until: int | None = None, after_time: float | None = None) -> Iterator[LogEvent]:
        """Yield the events after version `after`, up to and including `until` or the current end of the log."""
        for page in self._loop_thread.iterate(self._wrapped._read_pages(after, until, after_time)):
            yield from page

    def subscribe(self, *, after: int = 0, after_time: float | None = None) -> Iterator[LogEvent]:
        """Yield past and future events after version `after`. To stop from another thread, close the client.

        Args:
            after_time: the `time` of event `after`. If it differs, the log was begun again: ConditionFailed is raised.
        """
        for page in self._loop_thread.iterate(self._wrapped._subscribe_to_pages(after, after_time)):
            yield from page

    def rebuild(
        self,
        apply: Callable[[StateT, LogEvent], StateT],
        initial: StateT,
        *,
        until: int | None = None,
        at: float | datetime | None = None,
        snapshots: str | None = None,
    ) -> LogState[StateT]:
        """Return the state after applying all events, or only the events up to version `until` or time `at`.

        Args:
            apply: takes a state and an event, and returns the next state. It runs in the calling thread.
            snapshots: start from a state that `save_snapshot` stored under this name.
        """
        check_synchronous("apply", apply)  # rejects an `async def`
        # `start` is a snapshot or the initial state. `end` is the version of the last event to apply.
        start, end = self._loop_thread.run(self._wrapped._plan_rebuild(initial, until, at, snapshots))
        pages = self._loop_thread.iterate(self._wrapped._pages_between(start.version, end))
        return LogState(end, functools.reduce(apply, (event for page in pages for event in page), start.state))

    def save_snapshot(self, name: str, state: LogState[Any]) -> None:
        """Store a state, for `rebuild(snapshots=name)`."""
        self._loop_thread.run(self._wrapped.save_snapshot(name, state))

    def delete_snapshots(self, name: str, *, before: int = VERSION_MAX) -> None:
        """Delete the snapshots of this name whose version is below `before`. By default, delete all of them."""
        self._loop_thread.run(self._wrapped.delete_snapshots(name, before=before))
