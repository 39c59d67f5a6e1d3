"""The key browser's part of the HTTP API. Keys and prefixes are in hex, and whole values are in base64."""

from __future__ import annotations

import base64
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from raftkv.client import AsyncClient, PermissionDenied
from raftkv.dashboard import key_edits, key_folders, keys
from raftkv.dashboard.live import LiveCluster
from raftkv.recipes.for_cli import parse_queue_key

Fields = Mapping[str, Any]
"""The query of a GET request, or the JSON body of a POST request."""
Handler = Callable[[Fields], Awaitable[dict[str, Any]]]


def key_reads(live: LiveCluster, user: str) -> dict[str, Handler]:
    """Return the key browser's handlers of GET requests, by path.

    `user` is the name with which the dashboard logs in to the cluster, or "" if it does not log in.
    """

    def node() -> AsyncClient:
        return live.best_node_client() or live.client

    async def folder(fields: Fields) -> dict[str, Any]:
        prefix, start, text = (hex_field(fields, name, default="") for name in ("prefix", "start", "search"))
        if start and not start.startswith(prefix):
            raise ValueError("start: must begin with the prefix")
        with_values = fields.get("values") == "1"
        try:
            if text:
                return await key_folders.search(node(), prefix, start, text, with_values=with_values)
            return await key_folders.list_folder(node(), prefix, start, with_values=with_values)
        except PermissionDenied:
            return {"rows": await key_folders.readable_places(live.client, user), "next": "", "denied": True}

    async def history(fields: Fields) -> dict[str, Any]:
        key = hex_field(fields, "key")
        # For a key of a queue's item, the page offers a link to the Queues view in place of the editor.
        parsed = parse_queue_key(key)
        item = parsed and {"queue": parsed.name.hex(), "kind": parsed.kind, "item": parsed.id.hex()}
        return await keys.history(node(), key) | {"queueItem": item}

    return {
        "folder": folder,
        "history": history,
        "value": lambda fields: keys.read_version(node(), hex_field(fields, "key"), revision_field(fields)),
        "count": lambda fields: key_edits.count(live.client, hex_field(fields, "prefix")),
    }


def key_writes(client: AsyncClient) -> dict[str, Handler]:
    """Return the key browser's handlers of the POST requests that put and delete keys, by URL path."""
    return {
        "put": lambda fields: key_edits.put(
            client, hex_field(fields, "key"), value_field(fields), revision_field(fields)
        ),
        "delete": lambda fields: key_edits.delete(client, hex_field(fields, "key"), revision_field(fields)),
        "delete-prefix": lambda fields: key_edits.delete_prefix(
            client, hex_field(fields, "prefix"), revision_field(fields)
        ),
    }


def hex_field(fields: Fields, name: str, default: str | None = None) -> bytes:
    """Return the bytes that the request's field `name` holds in hex. The field is required if there is no `default`."""
    try:
        return bytes.fromhex(fields[name] if default is None else fields.get(name, default))
    except TypeError, ValueError:
        raise ValueError(f"{name}: must be bytes in hex") from None


def offset_field(query: Fields) -> int:
    """Return the number of rows before the requested page, for a list whose cursor is that number."""
    cursor = query.get("cursor") or "0"
    if not (cursor.isdecimal() and len(cursor) <= 9):
        raise ValueError(f"cursor: {cursor!r} is not the `next` value of a page")
    return int(cursor)


def value_field(fields: Fields) -> bytes:
    """Return the bytes that the request's field "value" holds in base64."""
    try:
        return base64.b64decode(fields["value"], validate=True)
    except TypeError, ValueError:
        raise ValueError("value: must be bytes in base64") from None


def revision_field(fields: Fields) -> int:
    """Return the number in the request's field "revision"."""
    text = str(fields["revision"])
    if not (text.isdecimal() and len(text) <= 18):
        raise ValueError("revision: must be a non-negative integer of at most 18 digits")
    return int(text)
