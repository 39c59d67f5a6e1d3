"""Blocking wrapper for the Snowflake id generator `raftkv.recipes.Ids`.

Ids are generated in the calling thread. The client's event-loop thread only makes *reservations* in the cluster. A
reservation gives this process the exclusive use of a worker number (a field of each id) for a range of timestamps.
"""

from __future__ import annotations

from datetime import datetime
from typing import Self

from raftkv.client import Client, Duration, Text
from raftkv.client.blocking.blocks import Block
from raftkv.host_process.real_time import perf_counter
from raftkv.recipes import ids
from raftkv.recipes.support.shared_leases import in_background
from raftkv.recipes.support.sync_async_checks import check_client


class Ids(Block):
    """Blocking version of `raftkv.recipes.Ids`. Instances are thread-safe.

    Args:
        name: ids are unique across all processes that use this name.
        ttl: seconds until a dead process's worker number is released. Each reservation also covers this long.
        epoch: the zero point of the ids' timestamps. Must match in all processes.
    """

    def __init__(
        self, client: Client, name: Text = "ids", *, ttl: Duration = 10.0, epoch: datetime = ids.EPOCH
    ) -> None:
        check_client(client, Client)  # rejects an async client
        self._loop_thread = client.loop_thread
        generator = self._wrapped = ids.Ids(client.async_client, name, ttl=ttl, epoch=epoch)
        self._abandon = lambda: in_background(generator.close())

    @property
    def worker(self) -> int | None:
        """Same as `raftkv.recipes.Ids.worker`."""
        return self._wrapped.worker

    def next(self) -> int:
        """Blocking version of `raftkv.recipes.Ids.next`."""
        generator = self._wrapped
        while True:
            with generator._lock:
                # `_unused_ids` iterates over the remaining ids of one millisecond. Until `_next_check_at`, they may be
                # used without reading the wall clock or checking that the worker number is still held.
                if perf_counter() < generator._next_check_at:
                    for id in generator._unused_ids:  # the loop consumes at most one id
                        return id
                # `_refill_unused_ids` returns False if a new reservation is needed.
                if generator._refill_unused_ids():
                    for id in generator._unused_ids:
                        return id
                    continue  # this millisecond's ids are used up, so spin until the next millisecond
            self._loop_thread.run(generator._reserve())

    def parts(self, id: int) -> ids.IdParts:
        """Split an id into its fields. Same as `raftkv.recipes.Ids.parts`."""
        return self._wrapped.parts(id)

    def close(self) -> None:
        """Blocking version of `raftkv.recipes.Ids.close`."""
        self._loop_thread.run(self._wrapped.close())

    def __enter__(self) -> Self:
        generator = self._wrapped
        self._release_if_dropped(generator, self._abandon, is_open=lambda: generator.worker is not None)
        self._loop_thread.run(generator.__aenter__())
        return self

    def __exit__(self, *_: object) -> None:
        self._exit(self._wrapped.close, self._abandon)
