"""Formats keys and values for the dashboard, and reads the versions of one key.

A *row* is a JSON object that the browser shows as one line of a list. It is built from the SDK's `KeyValue`, or from
`KeyVersion`, the protobuf message in which a node reports one version of a key.
"""

from __future__ import annotations

import base64
import codecs
from typing import Any

from raftkv._pb.samples_pb2 import KeyVersion
from raftkv.client import AsyncClient, KeyValue

# The number of recent key changes that the dashboard lists.
CHANGES_SHOWN = 50
# The maximum number of versions that a key's history shows.
VERSIONS_SHOWN = 20
# The number of bytes of a key or value that a row shows by default.
PREVIEW_BYTES = 200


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


def key_row(item: KeyValue | KeyVersion) -> dict[str, Any]:
    """Return the row for one version of a key, with key and value cut to `PREVIEW_BYTES`."""
    return {
        # "id" is the exact key, whereas the text in "key" may be truncated or escaped.
        "id": item.key.hex(),
        "key": as_text(item.key),
        "value": as_text(item.value),
        "bytes": len(item.value),
        "version": item.version,
        "revision": item.mod_revision,
        "lease": f"{item.lease:x}" if item.lease else "",
    }


def whole_version(item: KeyValue | None) -> dict[str, Any]:
    """Return one version of a key with its exact value, in base64. A key that does not exist has revision 0."""
    if item is None:
        return {"revision": 0, "value": ""}
    return {**_version_facts(item), "value": base64.b64encode(item.value).decode()}


async def read_version(client: AsyncClient, key: bytes, revision: int) -> dict[str, Any]:
    """Return the key's value and metadata as of `revision`, or the current ones if `revision` is 0."""
    return whole_version(await client.get(key, revision=revision, serializable=True))


async def history(client: AsyncClient, key: bytes) -> dict[str, Any]:
    """Return the latest versions of a key without their values, newest first.

    The result's "end" field is a sentence that explains why the list ends. Each version's "at" field is a revision at
    which that version can be read. The revision that wrote the version may be unreadable, because it may have been
    compacted.
    """
    # `since_created` avoids the search for deletions of the key, which needs a leader. The page repeats this read after
    # every change, and must work without a leader.
    changes = await client.history(key, limit=VERSIONS_SHOWN, since_created=True, keys_only=True, serializable=True)
    readable_at = [changes.revision, *(event.revision - 1 for event in changes)]
    versions = [{**_version_facts(event.item), "at": at} for event, at in zip(changes, readable_at, strict=False)]
    if changes.more:
        footer = "`raftkv history` lists older versions."
    elif changes.compact_revision:
        footer = f"The history before revision {changes.compact_revision} has been compacted."
    else:
        footer = "The key was created here." if changes else "The key does not exist now."
    return {"versions": versions, "end": footer}


def _version_facts(item: KeyValue) -> dict[str, Any]:
    return {"version": item.version, "revision": item.mod_revision, "lease": f"{item.lease:x}" if item.lease else ""}
