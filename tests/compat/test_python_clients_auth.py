"""Python's other etcd clients with a user and a password, while authentication is on and while it is off."""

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
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with cluster_with_auth(request.param, tmp_path_factory.mktemp("auth"), 1) as running:
        add_user(running, "web", PREFIX)
        with Client(running.endpoints, timeout=30, **ROOT) as root:
            for locks in ("/locks/", "__etcd3aio"):  # where these clients keep their locks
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
def test_with_credentials(cluster: Cluster, client: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("STORY_USER", "web")
    monkeypatch.setenv("STORY_PASSWORD", PASSWORD)

    def tell() -> None:
        if client == "aetcd":
            asyncio.run(login_with_aetcd(cluster.endpoints[0]))
        else:
            stories.tell(client, "login", PREFIX, cluster.endpoints)

    tell()
    with Client(cluster.endpoints, timeout=30, **ROOT) as root:
        root.auth.disable()
        try:
            # Unlike Go's client and ours, these do not go on without a token. They pass the cluster's answer on.
            with pytest.raises(Exception, match="etcdserver: authentication is not enabled"):
                tell()
        finally:
            root.auth.enable()
