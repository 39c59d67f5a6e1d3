"""`Update` implements the steps of the clients' `update` method, which reads, modifies and writes one key.

The asyncio client and the blocking client share these steps. Each calls the user's function between them in its own
way.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, Protocol

from raftkv.client.calls.context import ClientContext
from raftkv.client.calls.key_mutex import KeyMutex
from raftkv.client.connections.grace import Role, requests_as
from raftkv.client.coordination.lease import check_ttl
from raftkv.client.errors import ConditionFailed
from raftkv.client.keys import Text, to_bytes
from raftkv.client.options import Duration, TimeoutArg, timeout_from
from raftkv.client.results import KeyValue, RangeResult, TxnResult
from raftkv.client.txn import Branches, Get, Guards, Key, Put, guards_of
from raftkv.common.backoff import Backoff

CONFLICT_BACKOFF: Final = Backoff(0.002, 0.25, jitter=1)


class UpdateClient(Protocol):
    """The methods and attributes of the client that `Update` uses."""

    _context: ClientContext

    async def get(self, key: Text, *, serializable: bool, timeout: TimeoutArg) -> KeyValue | None: ...
    async def commit(self, branches: Branches, *, guards: Guards, timeout: TimeoutArg) -> TxnResult: ...
    async def _put_expiring(
        self, ttl_s: float, put: Callable[..., Awaitable[TxnResult]], timeout: TimeoutArg
    ) -> TxnResult: ...
    def _condition_failed(self, key: Text, expected_revision: int, op_result: object) -> ConditionFailed: ...


class Update:
    """One read-modify-write of a key. The arguments are those of `AsyncClient.update`.

    Await `begin`, and then `try_write` until it succeeds. After any exception, call `end`. These three methods must run
    in the client's event loop, but need not run in the same task.

    Attributes:
        current: the item from which to compute the next value, or None if the key does not exist.
    """

    def __init__(
        self,
        client: UpdateClient,
        key: Text,
        ttl: Duration | None,
        max_retries: int | None,
        guards: Guards,
        timeout: TimeoutArg,
    ) -> None:
        self.key: Final = key
        self.current: KeyValue | None = None
        self._client = client
        self._context = client._context
        self._timeout = timeout
        self._timeout_s = timeout_from(timeout, self._context.timeout).total
        self._ttl_s = None if ttl is None else check_ttl(ttl)
        # Resolve the guards now. By the time of a retry, a lock may have been lost and acquired again, and its new
        # guard would let the write succeed.
        self._guards = guards_of(guards)
        self._full_key = self._context.namespace.prefixed_key(key)
        self._max_retries = max_retries
        self._retries = 0
        self._give_up_at = math.inf
        # The key's mutex while this update holds it, and otherwise None.
        self._mutex: KeyMutex | None = None

    def has_key_of(self, other: Update) -> bool:
        """Return whether `other` is for the same key of the same cluster, even if it belongs to another client."""
        addresses = set(self._context.pool.addresses)
        return self._full_key == other._full_key and not addresses.isdisjoint(other._context.pool.addresses)

    async def begin(self, *, takes_mutex: bool = True) -> None:
        """Read the key into `current`. If `takes_mutex` is True, first wait for the client's earlier updates of it."""
        self._context.pool.grace.begin(self)
        if takes_mutex:
            mutex = self._context.key_mutexes.setdefault(self._full_key, KeyMutex())
            await mutex.acquire(self._timeout_s, f"an update of {self.key!r}")
            self._mutex = mutex
        if self._timeout_s is not None and self._max_retries is None:
            self._give_up_at = asyncio.get_running_loop().time() + self._timeout_s
        await self._read()

    async def try_write(self, value: Text) -> KeyValue | None:
        """Write `value` if the key is unchanged since it was read. On success, call `end` and return the new item.

        If another write has changed the key, refresh `current` and return None.

        Raises:
            ConditionFailed: there was a conflict, and no retry is left.
        """
        expected_revision = self.current.mod_revision if self.current is not None else 0
        write = partial(self._put_and_get, to_bytes(value, "the value returned by change()"), expected_revision)
        with requests_as(Role.FOLLOW_UP):
            if self._ttl_s is None:
                has_lease = self.current is not None and self.current.lease != 0
                result = await write(ignore_lease=has_lease, timeout=self._timeout)
            else:
                result = await self._client._put_expiring(self._ttl_s, write, self._timeout)
        read_result = result.results[-1] if result.results else None
        self.current = read_result.items[0] if isinstance(read_result, RangeResult) and read_result.items else None
        if result.succeeded and self.current is not None:
            self.end(has_succeeded=True)
            return self.current
        is_last_try = self._max_retries is not None and self._retries >= self._max_retries
        if is_last_try or asyncio.get_running_loop().time() > self._give_up_at:
            raise self._client._condition_failed(self.key, expected_revision, read_result)
        self._retries += 1
        if self._retries > 1:
            await asyncio.sleep(CONFLICT_BACKOFF.pause_s(self._retries))
            await self._read()
        return None

    def end(self, *, has_succeeded: bool = False) -> None:
        """End the call, and let the client's next update of the key begin. Do nothing if it has ended already."""
        self._context.pool.grace.end(self)
        mutex, self._mutex = self._mutex, None
        if mutex is not None:
            mutex.release(has_succeeded=has_succeeded)

    async def _read(self) -> None:
        with requests_as(Role.FOLLOW_UP):
            self.current = await self._client.get(self.key, serializable=False, timeout=self._timeout)

    async def _put_and_get(
        self, value: bytes, if_revision: int, *, lease: int = 0, ignore_lease: bool = False, timeout: TimeoutArg
    ) -> TxnResult:
        put = Put(self.key, value, lease, ignore_lease=ignore_lease)
        get = Get(self.key)
        branches = Branches(when=(Key(self.key).mod_revision == if_revision,), then=(put, get), otherwise=(get,))
        return await self._client.commit(branches, guards=self._guards, timeout=timeout)
