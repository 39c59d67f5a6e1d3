"""`follow`: yields the keys under a prefix, first as they are now and then after every change.

    async for config in follow(client, "config/"):
        colour = config.get("config/colour")
        ...

`follow` reads the keys at revision n and then watches from revision n + 1, so it misses no change. The watch survives
node failures. If unread events are compacted, or the cluster is wiped or restored, `follow` reads the keys again and
reports the differences.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from dataclasses import dataclass, replace
from itertools import groupby
from typing import TypeVar

from raftkv.client import AsyncClient, Closed, Compacted, Event, KeyValue, RangeResult, Text
from raftkv.client.for_recipes import Decoder, to_bytes
from raftkv.recipes.support.failures import TroubleLog
from raftkv.recipes.support.layered_mapping import LayeredMapping
from raftkv.recipes.support.sync_async_checks import check_client
from raftkv.recipes.support.worker import Worker

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class FollowedKeys:
    """One *state* that `follow` yields: the keys at one revision, and the changes since the previous state."""

    items: Mapping[bytes, KeyValue]
    """All keys that exist, by name. The mapping is read-only, and later changes do not alter it."""
    changed: tuple[KeyValue, ...]
    """The keys that were written since the previous state. In the first state, all keys."""
    deleted: tuple[bytes, ...]
    """The keys of the previous state that no longer exist."""
    revision: int
    """The revision of this state."""

    def get(self, key: Text) -> KeyValue | None:
        """Return the item stored under `key`, or None if it does not exist."""
        return self.items.get(to_bytes(key, "key"))

    def decode(self, codec: Decoder[T]) -> dict[str, T]:
        """Decode all values with `codec`, and return them in a dict whose keys are text.

        An example is `config.decode(Json(Limits))`.
        """
        return {item.key_text: item.decode(codec) for item in self.items.values()}


async def follow(client: AsyncClient, key: Text, *, prefix: bool = True) -> AsyncGenerator[FollowedKeys]:
    """Yield the current state of some keys, and the new state after every change, until the client is closed.

    There is one state for each revision that changes the keys, so a transaction's writes arrive together. Revisions are
    skipped only if they were compacted before the caller read them. The next state then reports the net effect of the
    skipped revisions in `changed` and `deleted`.

    Args:
        client: a raftkv or etcd client.
        key: the prefix to follow; "" follows all keys.
        prefix: False follows only the key that is exactly `key`.

    Raises:
        Unavailable: the initial read timed out. After that read, `follow` waits out outages, and logs them.
        InvalidRequest: the cluster rejects the read or the watch permanently.
    """
    check_client(client, AsyncClient)
    with TroubleLog(f"raftkv follow {key!r}", "sees no changes for now").reporting_outages(client, key):
        async with aclosing(follow_in_place(client, key, prefix=prefix)) as states:
            items: LayeredMapping[bytes, KeyValue] = LayeredMapping({})
            async for state in states:
                items = items.after_change(state.items, [*state.deleted, *(item.key for item in state.changed)])
                yield replace(state, items=items)


async def follow_in_place(client: AsyncClient, key: Text, *, prefix: bool = True) -> AsyncGenerator[FollowedKeys]:
    """Yield the same states as `follow`, but update one shared `items` dict in place.

    A state is therefore valid only until the next one. The caller must log outages itself.
    """
    items: dict[bytes, KeyValue] = {}
    read_result = await client.range(key, prefix=prefix, serializable=False)
    yield _state_from_read(items, read_result)
    while True:
        watch = client.watch(key, prefix=prefix, start_revision=read_result.revision + 1)
        try:
            async for batch in watch.batches():
                for revision, events in groupby(batch, lambda event: event.revision):
                    yield _state_after(items, tuple(events), revision)
            # The watch has ended, because the client was closed.
            return
        except Compacted:
            pass
        finally:
            watch.stop()
        try:
            read_result = await read_until_success(client, key, prefix)
        except Closed:
            return
        state = _state_from_read(items, read_result)
        if state.changed or state.deleted:
            yield state


def _state_from_read(items: dict[bytes, KeyValue], read_result: RangeResult) -> FollowedKeys:
    """Replace the contents of `items` with `read_result`, and return a state that lists the differences."""
    changed = tuple(item for item in read_result if items.get(item.key) != item)
    read = {item.key: item for item in read_result}
    deleted = tuple(key for key in items if key not in read)
    items.clear()
    items.update(read)
    return FollowedKeys(items, changed, deleted, read_result.revision)


def _state_after(items: dict[bytes, KeyValue], events: tuple[Event, ...], revision: int) -> FollowedKeys:
    """Apply `events`, which all belong to `revision`, to `items`, and return the state."""
    for event in events:
        if event.kind == "put":
            items[event.key] = event.item
        else:
            items.pop(event.key, None)
    changed = tuple(event.item for event in events if event.kind == "put")
    return FollowedKeys(items, changed, tuple(event.key for event in events if event.kind == "delete"), revision)


async def read_until_success(client: AsyncClient, key: Text, prefix: bool) -> RangeResult:
    """Read the keys linearizably, and keep retrying for as long as the cluster is unavailable."""
    # Even without a timeout, the client may run out of retries.
    worker = Worker(None, has_caller=True)
    return await worker.persist(lambda: client.range(key, prefix=prefix, serializable=False, timeout=None))
