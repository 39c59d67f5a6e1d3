"""Conversions of keys and leases."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from raftkv import Text

if TYPE_CHECKING:
    from raftkv.integrations.etcd3.etcdrpc import WatchResponse
    from raftkv.integrations.etcd3.events import Event
    from raftkv.integrations.etcd3.leases import Lease

__all__ = ["increment_last_byte", "lease_to_id", "response_to_event_iterator", "to_bytes"]


def to_bytes(maybe_bytestring: Text) -> bytes:
    """Encode text as UTF-8, and leave bytes alone."""
    return maybe_bytestring.encode() if isinstance(maybe_bytestring, str) else maybe_bytestring


def increment_last_byte(byte_string: bytes) -> bytes:
    """Return the `range_end` that selects all keys with this prefix."""
    stem = byte_string.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\0"


def lease_to_id(lease: Lease | int | None) -> int:
    """Return the ID of a lease, or 0 for None."""
    lease_id = getattr(lease, "id", lease)
    # Keep the class of an int, by which the SDK recognizes the ID of one of its leases that is not granted yet.
    return lease_id if isinstance(lease_id, int) else int(lease_id or 0)  # type: ignore[arg-type]


def response_to_event_iterator(response_iterator: Iterable[WatchResponse]) -> Iterator[Event]:
    """Iterate over the events of a watch's responses."""
    for response in response_iterator:
        yield from response.events
