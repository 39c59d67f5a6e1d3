"""The Python clients of the benchmark `etcd`. Each connects, and returns its operations by name.

`settings` are those of the SDK's client. The first endpoint is the leader's, and the other clients call only this one.
"""

from __future__ import annotations

import asyncio
import functools
import random
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import grpc

from bench.kit.driver import TIMEOUT_S, TTL_S, VALUE_BYTES
from raftkv import TLS, AsyncClient, Client
from raftkv._pb import auth_pb2, kv_pb2, lease_pb2, lock_pb2

KEYS = 1000
VALUE = b"v" * VALUE_BYTES
OWN_CONNECTION = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
WATCHED = b"app/config"
CONTENDED = b"app/contended"
HOLD_S = 0.02
LOCK_TTL_S = 30
Operations = dict[str, Callable[[], Awaitable[object]]]


def key(number: int) -> bytes:
    return b"app/keys/%07d" % number


def any_key() -> bytes:
    return key(random.randrange(KEYS))


def new_order() -> bytes:
    return b"app/orders/%d" % random.getrandbits(60)


def sdk_arguments(settings: dict[str, Any]) -> dict[str, Any]:
    return settings | {"timeout": TIMEOUT_S, "tls": TLS(**settings["tls"]) if "tls" in settings else None}


async def blocking_sdk(stack: AsyncExitStack, settings: dict[str, Any]) -> Operations:
    client = stack.enter_context(Client(**sdk_arguments(settings)))

    async def put() -> None:
        client.put(any_key(), VALUE)

    async def get() -> None:
        assert client.get(any_key()).value == VALUE

    async def list_keys() -> None:
        assert {each.key: each.value for each in client.range("app/keys/", prefix=True)}

    async def lock() -> None:
        with client.lock(new_order(), ttl=LOCK_TTL_S):
            pass

    async def contend(hold_s: float) -> None:
        with client.lock(CONTENDED, ttl=LOCK_TTL_S):
            await asyncio.sleep(hold_s)

    return {
        "put": put,
        "get": get,
        "list": list_keys,
        "lock": lock,
        "leased-lock": lock,
        "contended-lock": lambda: contend(0),
        "held-lock": lambda: contend(HOLD_S),
    }


async def asyncio_sdk(stack: AsyncExitStack, settings: dict[str, Any]) -> Operations:
    client = await stack.enter_async_context(AsyncClient(**sdk_arguments(settings)))

    async def get() -> None:
        assert (await client.get(any_key())).value == VALUE

    async def lock() -> None:
        async with client.lock(new_order(), ttl=LOCK_TTL_S):
            pass

    return {"put": lambda: client.put(any_key(), VALUE), "get": get, "lock": lock, "leased-lock": lock}


def open_channel(library: Any, settings: dict[str, Any]) -> Any:
    if "tls" not in settings:
        return library.insecure_channel(settings["endpoints"][0], OWN_CONNECTION)
    files = (Path(settings["tls"][name]).read_bytes() for name in ("ca", "key", "cert"))
    return library.secure_channel(settings["endpoints"][0], grpc.ssl_channel_credentials(*files), OWN_CONNECTION)


async def grpcio(library: Any, stack: AsyncExitStack, settings: dict[str, Any]) -> Operations:
    """`library` is `grpc` or `grpc.aio`. python-etcd3, aetcd and etcd3aio add their own work to these calls."""
    channel, is_blocking, metadata = open_channel(library, settings), library is grpc, []
    (stack.callback if is_blocking else stack.push_async_callback)(channel.close)

    def method(service: str, messages: Any, name: str, package: str = "etcdserverpb") -> Callable[..., Awaitable[Any]]:
        request, response = getattr(messages, f"{name}Request"), getattr(messages, f"{name}Response")
        send = channel.unary_unary(f"/{package}.{service}/{name}", request.SerializeToString, response.FromString)

        async def call(**fields: object) -> Any:
            result = send(request(**fields), timeout=TIMEOUT_S, metadata=metadata or None)
            return result if is_blocking else await result

        return call

    put, read, delete, txn = (method("KV", kv_pb2, name) for name in ("Put", "Range", "DeleteRange", "Txn"))
    if "user" in settings:
        login = await method("Auth", auth_pb2, "Authenticate")(name=settings["user"], password=settings["password"])
        metadata.append(("token", login.token))
    grant, revoke = (method("Lease", lease_pb2, name) for name in ("LeaseGrant", "LeaseRevoke"))
    acquire, release = (method("Lock", lock_pb2, name, "v3lockpb") for name in ("Lock", "Unlock"))
    kept_lease = (await grant(TTL=TTL_S)).ID

    async def get() -> None:
        assert (await read(key=any_key())).kvs[0].value == VALUE

    async def list_keys() -> None:
        assert {each.key: each.value for each in (await read(key=b"app/keys/", range_end=b"app/keys0")).kvs}

    async def take_free_lock(lease: int) -> bytes:
        name = new_order()
        is_free = {"key": name, "result": "EQUAL", "version": 0}
        assert (await txn(compare=[is_free], success=[{"request_put": {"key": name, "lease": lease}}])).succeeded
        return name

    async def lock() -> None:
        """The least that a lock takes: two writes."""
        assert (await delete(key=await take_free_lock(kept_lease))).deleted

    async def leased_lock() -> None:
        """The least that a lock with a lease of its own takes: three writes."""
        lease = (await grant(TTL=LOCK_TTL_S)).ID
        await take_free_lock(lease)
        await revoke(ID=lease)

    async def contend(hold_s: float) -> None:
        """The lease identifies the contender, so a client must have only one caller."""
        held = await acquire(name=CONTENDED, lease=kept_lease)
        await asyncio.sleep(hold_s)
        await release(key=held.key)

    return {
        "put": lambda: put(key=any_key(), value=VALUE),
        "watched-put": lambda: put(key=WATCHED, value=VALUE),
        "get": get,
        "list": list_keys,
        "lock": lock,
        "leased-lock": leased_lock,
        "contended-lock": lambda: contend(0),
        "held-lock": lambda: contend(HOLD_S),
    }


async def etcd_client_py(stack: AsyncExitStack, settings: dict[str, Any]) -> Operations:
    """A binding of Rust's client. It has no blocking calls and no TLS, and connects anew for a lock with a TTL."""
    import etcd_client

    client, free = etcd_client.Client([f"http://{settings['endpoints'][0]}"]), []

    async def call(method: str, *arguments: bytes) -> Any:
        # A connection makes one call at a time, so each concurrent caller gets its own.
        connection = free.pop() if free else await stack.enter_async_context(client.connect())
        result = await getattr(connection, method)(*arguments)
        free.append(connection)
        return result

    async def get() -> None:
        assert bytes(await call("get", any_key())) == VALUE

    return {"put": lambda: call("put", any_key(), VALUE), "get": get}


CLIENTS = {
    "SDK": blocking_sdk,
    "asyncio SDK": asyncio_sdk,
    "grpcio": functools.partial(grpcio, grpc),
    "grpc.aio": functools.partial(grpcio, grpc.aio),
    "etcd-client-py": etcd_client_py,
}
