"""A node's limits on watches, and the reasons with which it rejects a watch. The SDK recognizes these reasons."""

from __future__ import annotations

from typing import Final

STREAMS_MAX: Final = 10_000
WATCHES_MAX: Final = 200_000
"""A node rejects streams beyond `STREAMS_MAX` and watches beyond `WATCHES_MAX`."""
KEY_BYTES_MAX: Final = 256 << 20
"""A node rejects new watches once the total length of all watched keys reaches this limit."""

TOO_MANY_WATCHES: Final = f"raftkv: too many watches on this node; the limit is {WATCHES_MAX}"
KEYS_TOO_LARGE: Final = (
    f"raftkv: the keys watched on this node have reached the limit of {KEY_BYTES_MAX >> 20} MiB in total"
)
