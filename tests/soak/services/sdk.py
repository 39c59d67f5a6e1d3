"""A program that uses the real SDK, with its sessions, retries, logins, keepalives and watches."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from raftkv import AuthError, Compacted, KeyValue, OutcomeUnknown, Put, RaftkvError, Unauthenticated
from tests.soak.services.client import LOGIN_ERRORS
from tests.soak.services.keys import KEYS, KeyClient
from tests.soak.services.ledger import Holder
from tests.soak.services.locks import NAME, SHORT_TTL_S
from tests.support.virtual.loop import running
from tests.support.virtual.network import Pipe

if TYPE_CHECKING:
    from tests.soak.services.world import ServiceSimulation


class SdkUser(KeyClient):
    def __init__(self, world: ServiceSimulation, user: str) -> None:
        super().__init__(world, user)
        consistency = self.random.choice((None, "read-your-writes"))
        self.sdk = world.sdk(user, timeout=self.random.choice((0.3, 1, 5)), consistency=consistency)
        self._is_linearizable = consistency is None
        self._first_members = list(world.members)
        self._own_revision = self._watched_from = self._seen = 0
        self._allowed: dict[bytes, int] = {}  # by value: how often it may be written

    async def run(self) -> None:
        async with self.sdk:
            watching = running().spawn(self._watch())
            await asyncio.gather(self._repeat(self._lock), *(self._repeat(self._write, self._range) for _ in range(2)))
            if set(self._first_members) & set(self.world.members):  # or it may have had no time to learn of others
                await self._recover()
            watching.cancel()

    async def _recover(self) -> None:
        """Wait until the client works again, and its watch has caught up."""
        while True:
            self.world.waits_for = "the SDK to recover"
            try:
                await self.sdk.delete("a/none", timeout=5)
            except RaftkvError as error:
                if isinstance(error, AuthError):
                    return
            else:
                if not self._unseen():
                    return
            await asyncio.sleep(0.2)

    async def _repeat(self, *actions: Any) -> None:
        while self.world.is_busy:
            await self.pause(2 * self.world.think_s)
            if self.chance(0.1):  # so that the request or its answer is lost
                running().call_later(self.random.uniform(0, 3 * self.world.network.delay_s), self._disconnect)
            try:
                await self.random.choice(actions)()
            except RaftkvError as error:
                is_token_refused = isinstance(error, Unauthenticated) and error.code in LOGIN_ERRORS
                assert not is_token_refused, f"the SDK does not log in again: {error!r}"  # noqa: PT017

    def _disconnect(self) -> None:
        for end in [end for end in self.world.network.ends if isinstance(end, Pipe) and self.chance(0.3)]:
            end.sever()

    @contextlib.contextmanager
    def _new_value(self) -> Iterator[bytes]:
        """Yield a value that nobody else writes, and note what the caller is told about its write."""
        value = b"sdk%d" % next(self.world.scheduler.serials)
        self._allowed[value] = 1
        try:
            yield value
        except RaftkvError as error:
            self.world.scheduler.note(self.user, "fails to write", value, repr(error))
            self._allowed[value] = isinstance(error, OutcomeUnknown)
            self.counts["SDK writes with an unknown outcome"] += isinstance(error, OutcomeUnknown)
            raise

    def _revisions_of(self, value: bytes) -> set[int]:
        return {revision for revision, _, _, item in self.ledger.model.events if item and item.value == value}

    def _check_written(self, value: bytes, revision: int) -> None:
        revisions = self._revisions_of(value)
        assert revisions == {revision}, f"X1, X2: {value!r} is acknowledged at {revision}, and written at {revisions}"
        self._own_revision = max(self._own_revision, revision)
        self.counts["SDK writes"] += 1

    def _check_items(self, items: Iterable[KeyValue | None], prefix: bytes, revision: int) -> None:
        actual = [(item.key, item.value, item.mod_revision) for item in items if item]
        past = sorted(self.ledger.model.past[revision].items())
        expected = [(key, item.value, item.mod_revision) for key, item in past if key.startswith(prefix)]
        assert actual == expected, f"K1, X2: the SDK returns {actual} for revision {revision}, the model {expected}"

    async def _write(self) -> None:
        key = self.random.choice(KEYS)
        if self.chance(0.15):
            deleted = await self.sdk.delete(key[:2], prefix=True, prev=True)
            self._check_items(deleted.previous, key[:2], deleted.revision - bool(deleted.deleted))
            return
        with self._new_value() as value:
            if self.chance(0.3):
                result = await self.sdk.txn().then(*(Put(key, value) for key in self.random.sample(KEYS, 3))).commit()
            else:
                result = await self.sdk.put(key, value, prev=(prev := self.chance(0.5)))
                if prev:
                    self._check_items([result.previous], key, result.revision - 1)
        self._check_written(value, result.revision)

    async def _range(self) -> None:
        lowest = self.ledger.model.revision if self._is_linearizable else self._own_revision
        result = await self.sdk.range("a/", prefix=True)
        assert result.revision >= lowest, f"K1: the SDK reads revision {result.revision} after {lowest}"
        self._check_items(result, b"a/", result.revision)

    async def _lock(self) -> None:
        model, since = self.ledger.model, self.ledger.model.revision
        async with self.sdk.lock(NAME, ttl=SHORT_TTL_S, owner=self.user, timeout=2) as lock:
            heads = [model.oldest(NAME, revision) for revision in range(since, model.revision + 1)]
            assert any(head and (head.key, head.create_revision) == (lock.key, lock.fence) for head in heads), (
                f"L1, L6: the SDK holds {lock.key!r}, which has not been the head of the queue"
            )
            self.counts["SDK locks"] += 1
            self.ledger.holders.append(Holder(NAME, lock))
            if self.chance(0.15):  # no callback of the SDK runs meanwhile, so only its clock can tell
                running().stall(self.random.uniform(1.2, 2) * SHORT_TTL_S)
            await self.pause(3 if self.chance(0.1) else 0.3)
            with self._new_value() as value:
                result = await self.sdk.put(self.random.choice(KEYS), value, guards=[lock.guard()])
            self._check_written(value, result.revision)

    async def _watch(self) -> None:
        while True:
            self._watched_from, self._seen = self.ledger.model.revision + 1, 0
            with contextlib.suppress(Compacted, AuthError):
                async with self.sdk.watch("a/", prefix=True, start_revision=self._watched_from, timeout=None) as watch:
                    async for event in watch:
                        seen, unseen = (event.item.mod_revision, event.key), self._unseen()
                        assert [seen] == unseen[:1], f"W1, W7: the SDK sees {seen}, but the next events are {unseen}"
                        self._seen += 1
                        self.counts["SDK watch events"] += 1
            await self.pause(1)

    def _unseen(self) -> list[tuple[int, bytes]]:
        events = self.ledger.model.events
        return [(at, key) for at, _, key, _ in events if at >= self._watched_from and key[:2] == b"a/"][self._seen :]

    def check_end(self) -> None:
        for value, allowed in self._allowed.items():
            revisions = self._revisions_of(value)
            assert len(revisions) <= allowed, f"K3: {value!r} may be written {allowed:d} times, but is at {revisions}"
