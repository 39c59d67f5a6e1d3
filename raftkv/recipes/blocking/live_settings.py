"""The blocking version of `LiveSettings`."""

from __future__ import annotations

from typing import Generic, TypeVar

from raftkv.client import Client, Text
from raftkv.client.blocking.twins import Wrapper
from raftkv.recipes.coordination import live_settings
from raftkv.recipes.support.sync_async_checks import check_client

T = TypeVar("T")


class LiveSettings(Wrapper, Generic[T], twin=live_settings.LiveSettings):
    """See `raftkv.recipes.LiveSettings`."""

    def __init__(self, client: Client, key: Text, type: type[T], *, fallback: T | None = None) -> None:
        check_client(client, Client)
        self._client = client
        self._wrapped = live_settings.LiveSettings(client.async_client, key, type, fallback=fallback)

    @property
    def error(self) -> Exception | None:
        """See `raftkv.recipes.LiveSettings.error`."""
        return self._wrapped.error

    def get(self) -> T:
        """See `raftkv.recipes.LiveSettings.get`."""
        # After a fork, the copy gets no more updates. The call below then raises Closed.
        if self._client.loop_thread.is_open and (latest := self._wrapped._peek()):
            return latest[0]
        return self._client.loop_thread.run(self._wrapped.get())

    def close(self) -> None:
        """See `raftkv.recipes.LiveSettings.close`."""
        if self._client.loop_thread.is_open:
            self._client.loop_thread.run(self._wrapped.close())
