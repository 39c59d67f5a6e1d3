"""`LiveSettings`: the typed value of one key, kept up to date by a watch."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Generic, TypeVar

from raftkv.client import (
    AsyncClient,
    Closed,
    Compacted,
    ConfigError,
    Duration,
    FutureRevision,
    Json,
    KeyValue,
    RaftkvError,
    RangeResult,
    Text,
)
from raftkv.client.for_recipes import cancel_on_caller_deadline, check_seconds, to_bytes
from raftkv.common.user_text import as_utf8
from raftkv.recipes.coordination.following import read_until_success
from raftkv.recipes.support.background import BackgroundTasks
from raftkv.recipes.support.codec import check_decodable
from raftkv.recipes.support.failures import LOG, TroubleLog
from raftkv.recipes.support.misspelt_fields import misspelt_fields
from raftkv.recipes.support.names import Named, check_count
from raftkv.recipes.support.sync_async_checks import check_client
from raftkv.recipes.support.timed_wait import TimedWait, within
from raftkv.recipes.support.user_code import NoThread, UserCodeCaller, call_in_loop
from raftkv.recipes.support.waiting import Deadline
from raftkv.recipes.support.worker import TryAgain, Worker

T = TypeVar("T")


class LiveSettings(Named, Generic[T]):
    """Typed settings that are stored as JSON in one key. Every process has a copy in memory, which follows the changes.

    The previous settings stay in use during an outage, and if the new value is invalid. Nothing connects before the
    first `get`, so the object can be created at import time, and before a server forks.

    This class is for asyncio, and belongs to its client's event loop. Its blocking twin is
    `raftkv.recipes.blocking.LiveSettings`, which also suits a module's global variable and FastAPI's `TestClient`.

    ```python
    from dataclasses import dataclass

    @dataclass
    class Settings:
        greeting: str = "hello"

    await client.put_json("web/settings", {"greeting": "hi"})
    settings = LiveSettings(client, "web/settings", Settings)
    assert await settings.get() == Settings("hi")
    ```

    Args:
        client: a raftkv or etcd client. Closing it stops the updates.
        key: the key that holds the settings. A missing key is read as `{}`, which gives the defaults of `type`. If a
            field of `type` has no default, a missing key counts as an invalid value.
        type: a dataclass, a pydantic model, or another type that `raftkv.Json` can read.
        fallback: what `get` returns, instead of raising, until valid settings have been read.
        check_spelling: whether a misspelt field makes the value invalid. A field is misspelt if `type` does not have
            it, and it differs from a missing field only by case, separators or one mistyped letter. Other unknown
            fields are always allowed.

    An invalid value is logged as an error with its key, revision and field. An error is also logged if the deletion of
    the key changes the settings. The value may have a byte-order mark, or be UTF-16.
    """

    def __init__(
        self, client: AsyncClient, key: Text, type: type[T], *, fallback: T | None = None, check_spelling: bool = True
    ) -> None:
        check_client(client, AsyncClient)
        if not to_bytes(key, "key"):
            raise ConfigError("key", "must not be empty")
        try:
            check_decodable(type)
        except TypeError as error:
            raise ConfigError("type", str(error)) from None
        self._client = client
        self._name = key
        self._type = type
        self._codec = Json(type)
        self._checks_spelling = check_spelling
        self._latest: tuple[T] | None = None if fallback is None else (fallback,)
        self._error: Exception | None = None
        # The stored item that was loaded last, even if its value was invalid.
        self._item: KeyValue | None = None
        # The settings reflect all writes up to this revision.
        self._revision = 0
        self._is_ahead_of_watch = False
        # The function that calls the decoder, and with it the validators of the user's type. The blocking class
        # replaces this function, to run the validators in a thread.
        self._call_user_code: UserCodeCaller = call_in_loop
        # This mutex orders the updates. The blocking class validates in a thread, and a slow validation must not
        # replace the result of a later one.
        self._advance_mutex = asyncio.Lock()
        # This event wakes `wait_for_revision` when the settings have advanced or the updates have stopped.
        self._changed: asyncio.Event | None = None
        self._tasks = BackgroundTasks("raftkv settings")
        self._task: asyncio.Task[None] | None = None
        # This event is set once the first read has ended, whether or not it succeeded.
        self._has_tried = asyncio.Event()
        self._remove_close_hook: Callable[[], object] = lambda: None

    @property
    def error(self) -> Exception | None:
        """The reason why the stored value is not in use, or None.

        The value is either invalid or could not be read. The error is cleared once a valid value arrives.
        """
        return self._error

    async def get(self) -> T:
        """Return the current settings, which all callers share and must not modify.

        Only the first call waits for the cluster, for up to the client's timeout. The following errors occur only
        without a `fallback`, and only until valid settings have been read; reading goes on in the background.

        Raises:
            Unavailable: the cluster did not answer.
            AuthError: the client may not read the key.
            ValueError: the stored value is invalid. The message names the key and the field.
        """
        await self._ensure_started()
        if not self._has_tried.is_set():
            await self._wait_for_first_read()
        if self._latest is None:
            raise (self._error or Closed("the settings were closed before they were read")).with_traceback(None)
        return self._latest[0]

    @cancel_on_caller_deadline
    async def wait_for_revision(self, revision: int, *, timeout: Duration | None = 10.0) -> None:
        """Wait until `get` reflects all writes up to `revision`.

        If the stored value is invalid, the wait still ends, and `error` holds the reason.

        Args:
            revision: the revision of a completed put, delete or transaction, which need not have changed this key.
                Unless this object has already seen the revision, the wait costs one read.
            timeout: seconds to wait. None waits forever.

        Raises:
            Unavailable: the revision did not arrive in time.
            FutureRevision: the revision has not been written yet.
            AuthError: the client may not read the key.
            Closed: the settings or the client were closed meanwhile.
        """
        check_count("revision", revision, sys.maxsize)
        timeout_s = None if timeout is None else check_seconds("timeout", timeout)
        task = await self._ensure_started()
        if self._revision >= revision:
            return
        subject = f"settings {self._name!r}"
        text = f"{subject} did not reach revision {revision}"
        wait = TimedWait(
            self._client, Deadline(timeout_s), subject=subject, text=text + within(timeout_s), code="DEADLINE_EXCEEDED"
        )
        async with wait.limit():
            # The watch reports nothing for a revision that did not change the key. So read the key, to learn which
            # value to wait for.
            with wait.contact.request():
                read = await self._client.range(self._name, serializable=False, timeout=None)
            if read.revision < revision:
                raise FutureRevision(f"{text}: the cluster is only at {read.revision}", code="FUTURE_REVISION")
            while self._revision < revision:
                if task.done():
                    raise Closed(f"{text}, because they were closed")
                # If the key does not exist, update the settings for a missing key without waiting for the watch. The
                # watch may deliver no event, or several events that are older than this read.
                if not read.items:
                    async with self._advance_mutex:
                        if self._revision < revision:
                            await self._advance(None, read.revision)
                            self._is_ahead_of_watch = True
                elif read.items[0] == self._item:
                    self._revision = read.revision
                else:
                    self._changed = self._changed or asyncio.Event()
                    await self._changed.wait()

    async def close(self) -> None:
        """Stop the updates. Another `get` starts them again."""
        self._remove_close_hook()
        await self._tasks.stop()

    def _peek(self) -> tuple[T] | None:
        """Return the settings in a 1-tuple if `get` would return them without waiting, and otherwise None.

        Any thread may call this.
        """
        return self._latest if self._task and not self._task.done() and self._has_tried.is_set() else None

    async def _ensure_started(self) -> asyncio.Task[None]:
        if self._task and not self._task.done() and self._task.get_loop() is asyncio.get_running_loop():
            return self._task
        # This call never suspends. It raises if the client is closed, or belongs to another event loop or process.
        await self._client.__aenter__()
        has_tried = self._has_tried = asyncio.Event()
        self._revision = 0
        self._task = self._tasks.start(self._follow())
        self._task.add_done_callback(lambda _: has_tried.set())
        self._task.add_done_callback(lambda _: self._wake_waiters())
        self._remove_close_hook = self._client.before_close(self.close)
        return self._task

    def _wake_waiters(self) -> None:
        if self._changed:
            self._changed.set()
            self._changed = None

    @cancel_on_caller_deadline
    async def _wait_for_first_read(self) -> None:
        await self._has_tried.wait()

    async def _follow(self) -> None:
        trouble = TroubleLog("raftkv settings", f"cannot load {self._name!r}")

        def note(error: Exception) -> None:
            trouble.add(error)
            self._error = error
            self._has_tried.set()

        async def read_and_watch() -> None:
            try:
                self._is_ahead_of_watch = False
                read = await self._client.range(self._name, serializable=False)
                while await self._follow_from(read):
                    self._is_ahead_of_watch = False
                    read = await read_until_success(self._client, self._name, prefix=False)
            except NoThread as error:
                note(error)
                raise TryAgain from error

        with suppress(Closed), trouble.reporting_outages(self._client, self._name):
            await Worker(note, has_caller=False).persist(read_and_watch)

    async def _follow_from(self, read: RangeResult) -> bool:
        """Apply `read` and the later changes. Return True if a new read is needed, and False if the watch was closed.

        This avoids the asynchronous generator `follow`. If `get` starts the background task while `asyncio.run` is
        shutting down, nothing cancels that task. `asyncio.run` would then close the generator while the task is still
        running it.
        """
        if not await self._advance_unless_overtaken(next(iter(read), None), read.revision):
            return True
        watch = self._client.watch(self._name, start_revision=read.revision + 1)
        try:
            async for event in watch:
                item = event.item if event.kind == "put" else None
                if not await self._advance_unless_overtaken(item, event.revision):
                    return True
        except Compacted:
            return True
        finally:
            watch.stop()
        return False

    async def _advance_unless_overtaken(self, item: KeyValue | None, revision: int) -> bool:
        """Apply `item` as the key's state at `revision`, and return True.

        Return False instead if `wait_for_revision` has already applied this revision or a later one. The caller must
        then read the key again. It cannot just skip older states, because the revisions of a wiped cluster start over.
        """
        async with self._advance_mutex:
            if self._is_ahead_of_watch and revision <= self._revision:
                return False
            await self._advance(item, revision)
            return True

    async def _advance(self, item: KeyValue | None, revision: int) -> None:
        if item != self._item or not self._revision or isinstance(self._error, (RaftkvError, NoThread)):
            await self._load(item)
        self._item = item
        self._revision = revision
        self._has_tried.set()
        self._wake_waiters()

    async def _load(self, item: KeyValue | None) -> None:
        previous = self._latest
        try:
            data = b"{}" if item is None else as_utf8(item.value)
            self._latest = (await self._call_user_code(self._decode, data),)
            self._error = None
            if item is None and self._item is not None and previous not in (None, self._latest):
                LOG.error("raftkv settings: %r was deleted, so the settings have changed to their defaults", self._name)
        except NoThread:
            # The value may well be valid, so `_follow` must read it again.
            raise
        except Exception as error:  # noqa: BLE001
            # The validators of the user's type may raise any exception.
            problem = "does not exist" if item is None else f"is invalid at revision {item.mod_revision}"
            self._error = ValueError(f"{self._name!r} {problem}: {error}")
            LOG.error("raftkv settings: not updated, because %s", self._error)

    def _decode(self, data: bytes) -> T:
        """Return the settings in `data`, or raise if it is invalid. This runs the validators of the user's type."""
        settings = self._codec.loads(data)
        misspelt = []
        if self._checks_spelling:
            # The search may fail if pydantic changes its schemas, which must not make every value invalid.
            with suppress(Exception):
                misspelt = misspelt_fields(self._type, data, settings, self._codec.loads)
        if misspelt:
            advice = "correct the name, or give both fields if they are different settings"
            raise ValueError(f"{', '.join(map(str, misspelt))}; {advice}")
        return settings
