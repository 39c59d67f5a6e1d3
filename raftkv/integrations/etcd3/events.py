"""The events of a watch."""

from __future__ import annotations

import raftkv
from raftkv.integrations.etcd3.etcdrpc import ABSENT, ResponseHeader, WatchResponse

__all__ = ["DeleteEvent", "Event", "PutEvent"]


class Event:
    """A change of a key. The `prev_` attributes are empty unless the watch has `prev_kv=True`."""

    def __init__(self, event: raftkv.Event) -> None:
        new = event.item
        old = event.previous or ABSENT
        self.key = new.key
        self.prev_key = old.key
        self.value = new.value
        self.prev_value = old.value
        self.create_revision = new.create_revision
        self.prev_create_revision = old.create_revision
        self.mod_revision = new.mod_revision
        self.prev_mod_revision = old.mod_revision
        self.version = new.version
        self.prev_version = old.version
        self.lease = new.lease
        self.prev_lease = old.lease

    def __str__(self) -> str:
        return f"{type(self)} key={self.key!r} value={self.value!r}"

    def __repr__(self) -> str:
        return f"<{type(self).__name__} key={self.key!r} value={self.value!r}>"


class PutEvent(Event):
    """A key was written."""


class DeleteEvent(Event):
    """A key was deleted, or its lease expired or was revoked."""


def _response_of(batch: raftkv.WatchBatch) -> WatchResponse:
    events: list[Event] = [(PutEvent if event.kind == "put" else DeleteEvent)(event) for event in batch]
    return WatchResponse(ResponseHeader(batch.revision), events)
