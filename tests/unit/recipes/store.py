"""One real node in virtual time, and real clients of it that count their requests and can lose answers.

The node and the SDK are the product's code. The clock, the network and the disk are simulated, and the network has no
delay. `Lease.__init__` is wrapped only to remember each client's `Lease` objects.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from raftkv._pb.kv_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest
from raftkv._pb.lease_pb2 import LeaseRevokeRequest
from raftkv.client import AsyncClient, KeyValue, Lease, OutcomeUnknown
from raftkv.client.txn import Branches
from raftkv.state.commands import CommandKind
from tests.support.virtual.cluster import Cluster

_is_in_request = contextvars.ContextVar("is_in_request", default=False)


class Store:
    """A cluster of one node, whose keys and leases a test can inspect and change without a client."""

    def __init__(self, cluster: Cluster, patch: pytest.MonkeyPatch) -> None:
        self.cluster, cluster.network.delay_s = cluster, 0.0
        [self.member] = cluster.run(cluster.start())
        # This many of the next writes are executed, but their answers are lost.
        self.lose = 0
        self._handles: dict[int, Lease] = {}  # the clients' objects, by lease id
        create = Lease.__init__

        def create_and_record(lease: Lease, *arguments: Any, **more: Any) -> None:
            create(lease, *arguments, **more)
            self._handles[lease._chosen] = lease

        patch.setattr(Lease, "__init__", create_and_record)
        self.clients: list[AsyncClient] = []
        self._api = self.member.node.api

    @property
    def items(self) -> dict[bytes, KeyValue]:
        """All keys that the node stores, read directly from its state machine."""
        found = self._api.machine.range(RangeRequest(key=b"\0", range_end=b"\0")).kvs
        return {
            kv.key: KeyValue(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)
            for kv in found
        }

    @property
    def leases(self) -> dict[int, Lease]:
        """The leases that exist on the node, by ID, each as the `Lease` object of the client that granted it."""
        return {id: self._handles[id] for id in self._api.machine.leases}

    async def _propose(self, kind: CommandKind, request: Any) -> None:
        await self.member.call(self._api.propose(kind, request.SerializeToString(), None))

    async def end_lease(self, id: int) -> None:
        """End a lease without telling its holder."""
        await self._propose(CommandKind.LEASE_REVOKE, LeaseRevokeRequest(ID=id))

    async def expire(self, lease: Lease) -> None:
        """End a lease as if it had not been renewed. Its holder notices first, before this method waits."""
        lease.let_run_out()
        await self.end_lease(lease._chosen)

    async def change_and_compact_unseen(self, *changes: tuple[str, str | None]) -> None:
        """Put or delete keys, and compact their history, while all clients are disconnected."""
        self.cluster.network.cut(self.member.name, "clients", 0.5)
        self.cluster.network.sever_all(self.member.loop)
        for key, value in changes:
            if value is None:
                await self._propose(CommandKind.DELETE_RANGE, DeleteRangeRequest(key=key.encode()))
            else:
                await self._propose(CommandKind.PUT, PutRequest(key=key.encode(), value=value.encode()))
        await self._propose(CommandKind.COMPACT, CompactionRequest(revision=self._api.machine.revision))
        await asyncio.sleep(0.5)


class CountingClient(AsyncClient):
    """A real client that counts its requests for keys in `reads`, and loses answers while `store.lose` is positive.

    `reads` counts writes too. The SDK's own retries would hide a lost answer, so the answer is lost above them.
    """

    def __init__(self, store: Store) -> None:
        super().__init__(store.member.config.listen_client)
        self.store, self.reads = store, 0
        store.clients.append(self)

    async def request(self, send: Callable[[], Awaitable[Any]], *, writes: bool) -> Any:
        """Send one request. Tests override this method to delay or refuse requests."""
        self.reads += 1
        result = await send()
        if writes and self.store.lose:
            self.store.lose -= 1
            raise OutcomeUnknown("no answer", code="UNKNOWN")
        return result

    async def _once(self, method: Any, writes: bool, *arguments: Any, **more: Any) -> Any:
        """Make a request, unless one method of the client is calling another."""
        if _is_in_request.get():
            return await method(*arguments, **more)
        token = _is_in_request.set(True)
        try:
            return await self.request(lambda: method(*arguments, **more), writes=writes)
        finally:
            _is_in_request.reset(token)

    async def commit(self, branches: Branches, **more: Any) -> Any:
        return await self._once(super().commit, branches._writes(), branches, **more)

    async def put(self, *arguments: Any, **more: Any) -> Any:
        return await self._once(super().put, True, *arguments, **more)

    async def delete(self, *arguments: Any, **more: Any) -> Any:
        return await self._once(super().delete, True, *arguments, **more)

    async def get(self, *arguments: Any, **more: Any) -> Any:
        return await self._once(super().get, False, *arguments, **more)

    async def range(self, *arguments: Any, **more: Any) -> Any:
        return await self._once(super().range, False, *arguments, **more)


async def quiet(milliseconds: int = 60) -> None:
    """Let the clients and the node finish what they are doing."""
    await asyncio.sleep(milliseconds / 1000)
