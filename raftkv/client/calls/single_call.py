"""Makes a single call to a cluster, for a process that makes no other calls.

This module imports much less of the SDK than `AsyncClient` does.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from raftkv.client.calls.authenticate import authenticate
from raftkv.client.calls.caller import RpcCaller
from raftkv.client.calls.retry import Retry
from raftkv.client.connections.addresses import resolve_endpoints
from raftkv.client.connections.credentials import credentials_from
from raftkv.client.connections.events import Hooks
from raftkv.client.connections.pool import Pool
from raftkv.client.connections.pool_slot import PoolSlot
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.connections.settings import PoolSettings
from raftkv.client.connections.tls import TLS
from raftkv.client.methods import Method, RequestT, ResponseT
from raftkv.client.options import DEFAULT, Timeout, timeout_from


async def call_once(
    endpoints: Sequence[str],
    method: Method[RequestT, ResponseT],
    request: RequestT,
    purpose: RoutingPurpose,
    *,
    timeout_s: float,
    is_default: bool = False,
    tls: TLS | None = None,
    user: str | None = None,
    password: str | None = None,
) -> ResponseT:
    """Connect, call and disconnect. Retries and errors are those of `AsyncClient.call` with the default settings."""
    credentials = credentials_from(user, password)
    pool = Pool(
        resolve_endpoints(endpoints, tls=tls is not None),
        PoolSettings(tls=tls),
        is_default=is_default,
        hooks=Hooks(None),
        authenticate=None if credentials is None else partial(authenticate, credentials),
    )
    caller = RpcCaller(PoolSlot(pool), timeout_from(timeout_s, Timeout()), Retry())
    try:
        return await caller.call(method, request, purpose, DEFAULT)
    finally:
        await pool.close()
