"""Reads events, such as elections, from the nodes' JSON-lines logs."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterator, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any

# The log event names that indicate each phase of an election.
SUSPICION_EVENTS = (
    # The node suspects that the leader is gone.
    "leader_suspected",
    # The node requests pre-votes.
    "pre_campaign",
)
CAMPAIGN_EVENTS = ("campaign",)  # the node requests votes
ELECTION_WON_EVENTS = ("became_leader",)


@dataclasses.dataclass(frozen=True, slots=True)
class NodeLogEvent:
    """One line of a node's log."""

    at: float
    """When the node logged the event, as a Unix timestamp."""
    node: str
    name: str
    """The event's name, such as "campaign"."""
    fields: Mapping[str, Any]
    """The whole line, decoded."""


class NodeLogReader:
    """Marks the end of each log, and later reads the events after the marks."""

    def __init__(self, logs: Mapping[str, Path]) -> None:
        self._logs = dict(logs)  # by node name
        # The length in bytes that each log had when `mark` was last called, by node name.
        self._offsets: dict[str, int] = {}
        self.mark()

    def mark(self) -> None:
        """Record the current end of each log. `events` returns only what is logged after this point."""
        self._offsets = {name: path.stat().st_size if path.exists() else 0 for name, path in self._logs.items()}

    def events(self) -> list[NodeLogEvent]:
        """Return the events of all nodes since the mark, sorted by time."""
        events = [event for name, path in self._logs.items() for event in _read_events(name, path, self._offsets[name])]
        return sorted(events, key=lambda event: event.at)


def first_event(
    events: list[NodeLogEvent], names: tuple[str, ...], *, node: str | None = None, other_than: str = ""
) -> NodeLogEvent | None:
    """Return the first event whose name is in `names`, or None.

    If `node` is given, only that node's events are considered. Events from the node `other_than` are skipped.
    """
    for event in events:
        if event.name in names and event.node != other_than and node in (None, event.node):
            return event
    return None


def _read_events(node: str, path: Path, offset: int) -> Iterator[NodeLogEvent]:
    try:
        with path.open("rb") as log:
            log.seek(offset)
            lines = log.read().split(b"\n")
    except FileNotFoundError:
        return
    for line in lines:
        try:
            fields = json.loads(line)
            yield NodeLogEvent(_parse_timestamp(fields["ts"]), node, str(fields["event"]), fields)
        except ValueError, KeyError, TypeError:
            # Skip a line that was cut short when the node was killed, and output that is not JSON, such as a traceback.
            continue


def _parse_timestamp(value: str | float) -> float:
    if isinstance(value, str):
        return datetime.fromisoformat(value).timestamp()
    return float(value)
