"""Tests four third-party etcd clients for Python with a user and a password, on raftkv and on etcd.

Each client logs in, takes a lock, writes and reads a key under `PREFIX`, and is denied a key elsewhere. aetcd does that
in this process. For the others, `stories.tell` runs the function `login` of clients/with_CLIENT.py in another process,
which gets the credentials from the environment. If that process fails, `tell` raises an error with its output.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import aetcd
import pytest

from raftkv.client import Client
from tests.compat import stories
from tests.support.clusters import Cluster
from tests.support.kinds import ALL_KINDS
from tests.support.users import PASSWORD, ROOT, add_user, cluster_with_auth

pytestmark = [pytest.mark.full, pytest.mark.integration]

PREFIX = "shop/"


@pytest.fixture(scope="module", params=ALL_KINDS)
def node_with_auth(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One real node with authentication on. The user web may read and write `PREFIX` and the clients' locks."""
    with cluster_with_auth(request.param, tmp_path_factory.mktemp("auth"), 1) as running:
        add_user(running, "web", PREFIX)
        with Client(running.endpoints, timeout=30, **ROOT) as root:
            # The clients keep their locks under these prefixes.
            for locks in ("/locks/", "__etcd3aio"):
                root.auth.grant_permission("web", "readwrite", locks, prefix=True)
        yield running


async def login_with_aetcd(endpoint: str) -> None:
    host, port = endpoint.split(":")
    key = PREFIX.encode() + b"aetcd"
    client = aetcd.Client(host, int(port), username="web", password=PASSWORD)
    try:
        await client.connect()
        watch = await client.watch(key)
        async with client.lock(b"/locks/aetcd"):
            await client.put(key, b"v")
        assert (await client.get(key)).value == (await anext(aiter(watch))).kv.value == b"v"
        await watch.cancel()
        with pytest.raises(Exception, match="permission denied"):
            await client.get(b"elsewhere")
    finally:
        await client.close()


@pytest.mark.parametrize("client", ["aetcd", "etcd3aio", "etcd_client_py", "pyetcd"])
def test_with_credentials(node_with_auth: Cluster, client: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The client works while authentication is on, and fails with the cluster's error while it is off."""
    monkeypatch.setenv("STORY_USER", "web")
    monkeypatch.setenv("STORY_PASSWORD", PASSWORD)

    def tell() -> None:
        if client == "aetcd":
            asyncio.run(login_with_aetcd(node_with_auth.endpoints[0]))
        else:
            stories.tell(client, "login", PREFIX, node_with_auth.endpoints)

    tell()
    with Client(node_with_auth.endpoints, timeout=30, **ROOT) as root:
        root.auth.disable()
        try:
            # Unlike Go's client and ours, these do not go on without a token. They pass the cluster's answer on.
            with pytest.raises(Exception, match="etcdserver: authentication is not enabled"):
                tell()
        finally:
            root.auth.enable()
