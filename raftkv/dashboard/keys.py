"""Formats keys and values for the dashboard, and reads the history of one key.

A *row* is a JSON object that the browser shows as one line of a list. It is built from the SDK's `KeyValue`, or from
`KeyVersion`, the protobuf message in which a node reports one version of a key.
"""

from __future__ import annotations

import codecs
from typing import Any

from raftkv._pb.samples_pb2 import KeyVersion
from raftkv.client import AsyncClient, Compacted, KeyValue

CHANGES_SHOWN = 50  # how many recent key changes the dashboard lists
VERSIONS_SHOWN = 20  # the most versions that a key's history shows
PREVIEW_BYTES = 200  # how much of a key or value a row shows by default
VALUE_BYTES = 64 << 10  # how much of each value a key's history shows


def as_text(data: bytes, limit: int = PREVIEW_BYTES) -> str:
    """Return the first `limit` bytes as text. Escape invalid UTF-8, and any character that hides or reorders text."""
    is_complete = len(data) <= limit
    # The limit may split a character. Drop the fragment, so that valid text does not look corrupt.
    text = codecs.getincrementaldecoder("utf-8")("backslashreplace").decode(data[:limit], final=is_complete)
    if not text.isprintable():
        # `ascii(char)[1:-1]` is the character's escape sequence, without the quotes.
        text = "".join(char if char.isprintable() or char in "\n\t" else ascii(char)[1:-1] for char in text)
    return text if is_complete else f"{text}…"


def contender_row(item: KeyValue | KeyVersion) -> dict[str, Any]:
    """Return the row for a *contender*, a key in the queue of a lock. "fence" is its fencing token."""
    return {"owner": as_text(item.value), "lease": f"{item.lease:x}", "fence": item.create_revision}


def key_row(item: KeyValue | KeyVersion, limit: int = PREVIEW_BYTES) -> dict[str, Any]:
    """Return the row for one version of a key, with key and value cut to `limit` bytes."""
    return {
        "id": item.key.hex(),  # the exact key, since the text below may be truncated or escaped
        "key": as_text(item.key, limit),
        "value": as_text(item.value, limit),
        "bytes": len(item.value),
        "version": item.version,
        "revision": item.mod_revision,
        "lease": f"{item.lease:x}" if item.lease else "",
    }


async def history(client: AsyncClient, key: bytes) -> dict[str, Any]:
    """Return the latest versions of a key, the newest first. The text under "end" explains why the list ends."""
    versions: list[dict[str, Any]] = []
    footer = "The key does not exist now."
    try:
        item = await client.get(key, serializable=False)
        while item is not None:
            versions.append(key_row(item, VALUE_BYTES))
            footer = "The key was created here." if item.version == 1 else "`raftkv get --rev` reads older versions."
            if item.version == 1 or len(versions) == VERSIONS_SHOWN:
                break
            item = await client.get(key, revision=item.mod_revision - 1)
    except Compacted:
        footer = "Older versions have been compacted."
    return {"versions": versions, "end": footer}
