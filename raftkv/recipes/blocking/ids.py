"""`Ids` for threads. Ids are made in the caller's thread; only reservations go through the client's."""

from __future__ import annotations

from datetime import datetime
from time import perf_counter
from typing import Self

from raftkv.client import Client
from raftkv.client.keys import Text
from raftkv.recipes import ids
from raftkv.recipes.mixups import check_client


class Ids:
    """As `raftkv.recipes.Ids`. Any number of threads can use one."""

    def __init__(self, client: Client, name: Text = "ids", *, ttl: float = 10.0, epoch: datetime = ids.EPOCH) -> None:
        check_client(client, Client)
        self._call = client._call
        self._twin = ids.Ids(client._twin, name, ttl=ttl, epoch=epoch)

    @property
    def worker(self) -> int | None:
        """As `Ids.worker`."""
        return self._twin.worker

    def next(self) -> int:
        """As `Ids.next`."""
        twin = self._twin
        while True:
            with twin._lock:
                if perf_counter() < twin._check_at:
                    for id in twin._block:
                        return id
                if twin._advance():
                    for id in twin._block:
                        return id
                    continue
            self._call(twin._reserve())

    def parts(self, id: int) -> ids.IdParts:
        """As `Ids.parts`."""
        return self._twin.parts(id)

    def close(self) -> None:
        """As `Ids.close`."""
        self._call(self._twin.close())

    def __enter__(self) -> Self:
        self._call(self._twin.__aenter__())
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
