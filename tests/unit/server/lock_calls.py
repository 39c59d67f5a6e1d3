"""Functions that call the Lock and Election services of a `Served` node through gRPC. Nothing is faked here."""

from __future__ import annotations

import asyncio
from typing import Any

from raftkv._pb import election_pb2, kv_pb2, lease_pb2, lock_pb2
from raftkv.state.commands import CommandKind
from tests.support.stubs import stub
from tests.support.waiting import eventually
from tests.unit.server.served import Served


def locks(served: Served):
    return stub(lock_pb2, served.channel)


def elections(served: Served):
    return stub(election_pb2, served.channel)


async def grant(served: Served, lease: int) -> int:
    """Grant a lease with this ID and a TTL of 60 s, and return the ID."""
    await served.propose(CommandKind.LEASE_GRANT, lease_pb2.LeaseGrantRequest(ID=lease, TTL=60))
    return lease


async def revoke(served: Served, *leases: int) -> None:
    """Revoke the leases in one entry, so that no other task runs in between."""
    await served.propose(CommandKind.LEASE_REVOKE, *(lease_pb2.LeaseRevokeRequest(ID=lease) for lease in leases))


def keys(served: Served, prefix: bytes) -> list[bytes]:
    """Return the keys with this prefix, read directly from the node's state."""
    range_end = prefix[:-1] + bytes((prefix[-1] + 1,))
    return [kv.key for kv in served.node.machine.range(kv_pb2.RangeRequest(key=prefix, range_end=range_end)).kvs]


def lock(served: Served, name: bytes, lease: int, **options: Any) -> asyncio.Future[lock_pb2.LockResponse]:
    """Start a Lock call in the background."""
    return asyncio.ensure_future(lock_now(served, name, lease, **options))


async def lock_now(served: Served, name: bytes, lease: int, **options: Any) -> lock_pb2.LockResponse:
    """Call Lock, and wait for its response."""
    return await locks(served).Lock(lock_pb2.LockRequest(name=name, lease=lease), **options)


async def waiting(served: Served, name: bytes, count: int) -> None:
    """Wait until the queue of `name` has `count` keys, and every call but the first waits for its turn."""
    # A waiting call has two watches: one on its own key, and one on the key before it.
    await eventually(lambda: len(served.services.watches) >= 2 * (count - 1))
    assert len(keys(served, name + b"/")) == count


async def campaign(served: Served, request: election_pb2.CampaignRequest) -> election_pb2.CampaignResponse:
    return await elections(served).Campaign(request)
