"""`WatchChange`, a watch event that is serialized once and shared by all watches that receive it."""

from __future__ import annotations

from raftkv._pb.common_pb2 import Event
from raftkv.state.index.encoded import varint

_EVENTS_TAG = b"\x5a"
"""The protobuf tag of `WatchResponse.events`, which is field 11 and length-delimited."""


class WatchChange:
    """One event, encoded on first use."""

    __slots__ = ("_with_prev_kv", "_without_prev_kv", "event", "revision")

    def __init__(self, revision: int, event: Event) -> None:
        self.revision = revision
        self.event = event
        self._without_prev_kv: bytes | None = None  # cached result of `encoded(prev_kv=False)`
        self._with_prev_kv: bytes | None = None  # cached result of `encoded(prev_kv=True)`

    def encoded(self, prev_kv: bool) -> bytes:
        """Return the event serialized as an element of `WatchResponse.events`, with or without the previous value."""
        if prev_kv and self.event.HasField("prev_kv"):
            if self._with_prev_kv is None:
                self._with_prev_kv = _encode_events_field(self.event)
            return self._with_prev_kv
        if self._without_prev_kv is None:
            event = self.event
            if event.HasField("prev_kv"):
                # Copy all fields except `prev_kv`. `expired` marks a deletion that a lease's expiry has caused.
                event = Event(type=event.type, kv=event.kv, expired=event.expired)
            self._without_prev_kv = _encode_events_field(event)
        return self._without_prev_kv


class PackedChanges(WatchChange):
    """Several events of one very large revision, already encoded for the watches that have the same range and options.

    Unlike a `WatchChange`, this object has no `event` attribute.
    """

    __slots__ = ()

    def __init__(self, revision: int, encoded: bytes) -> None:
        self.revision = revision
        self._without_prev_kv = encoded

    def encoded(self, prev_kv: bool) -> bytes:
        return self._without_prev_kv or b""


def _encode_events_field(event: Event) -> bytes:
    raw = event.SerializeToString()
    return _EVENTS_TAG + varint(len(raw)) + raw
