"""Tests the SDK with users and roles: it logs in by itself, and again whenever the cluster refuses its token.

Each test runs on raftkv, and again on etcd 3.4 and 3.5. All users have the password `PASSWORD`, and `ROOT` has root's
credentials. `prefix` is a key prefix that only the test uses.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import pickle
import traceback
from collections.abc import AsyncIterator, Iterator
from urllib.parse import quote

import pytest

from raftkv.client import (
    AsyncClient,
    AuthError,
    Client,
    InvalidRequest,
    Permission,
    PermissionDenied,
    Retry,
    Unauthenticated,
    User,
)
from tests.support.clusters import Cluster
from tests.support.kinds import ALL_KINDS
from tests.support.users import PASSWORD, ROOT, add_user, cluster_with_auth
from tests.support.waiting import eventually

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module", params=ALL_KINDS)
def cluster_with_users(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three real nodes with authentication on, whose tokens expire after 2 s."""
    with cluster_with_auth(request.param, tmp_path_factory.mktemp("auth"), 3, "--auth-token-ttl", "2") as running:
        yield running


@pytest.fixture
async def root(cluster_with_users: Cluster) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(cluster_with_users.endpoints, timeout=30, **ROOT) as client:
        yield client


@pytest.fixture
def settings(cluster_with_users: Cluster, prefix: str) -> dict:
    """The arguments for a client of a new user, who may read and write only the test's prefix.

    The prefix is also the client's namespace, and the name of the user and of its role.
    """
    add_user(cluster_with_users, prefix, prefix)
    return {
        "endpoints": cluster_with_users.endpoints,
        "timeout": 30,
        "namespace": prefix,
        "user": prefix,
        "password": PASSWORD,
    }


async def end_tokens(root: AsyncClient, user: str) -> None:
    """Make all tokens of a user invalid, by setting the same password again."""
    await root.auth.change_password(user, PASSWORD)


def test_users_and_roles(cluster_with_users):
    """Users, roles and permissions can be added, listed and removed, and each mistake has its own error code."""
    with Client(cluster_with_users.endpoints, timeout=30, **ROOT) as client:
        auth = client.auth
        auth.add_user("zoë", None)
        auth.add_role("readers")
        auth.grant_role("zoë", "readers")
        auth.grant_permission("readers", "read", "a/", prefix=True)
        auth.grant_permission("readers", "write", "b")
        client.with_options(namespace="n/").auth.grant_permission("readers", "readwrite", "c", "e")
        assert auth.user("zoë") == User("zoë", ("readers",))
        assert "zoë" in auth.users()
        assert "readers" in auth.roles()
        granted = (Permission("read", b"a/", b"a0"), Permission("write", b"b"), Permission("readwrite", b"n/c", b"n/e"))
        assert auth.role("readers").permissions == granted
        auth.revoke_permission("readers", "a/", prefix=True)
        assert auth.role("readers").permissions == granted[1:]
        auth.revoke_role("zoë", "readers")

        def code(call, *arguments):
            """Return the code of the error with which a call is refused."""
            with pytest.raises(InvalidRequest) as caught:
                call(*arguments)
            return caught.value.code

        assert code(auth.add_user, "zoë", "x") == "USER_EXISTS"
        assert code(auth.add_role, "readers") == "ROLE_EXISTS"
        assert code(auth.revoke_role, "zoë", "readers") == "ROLE_NOT_GRANTED"
        assert code(auth.revoke_permission, "readers", "z") == "PERMISSION_NOT_GRANTED"
        assert code(auth.delete_user, "root") == "INVALID_AUTH_MANAGEMENT"
        # A user without a password cannot log in.
        with (
            Client(cluster_with_users.endpoints, timeout=30, user="zoë", password="x") as zoe,
            pytest.raises(Unauthenticated),
        ):
            zoe.connect()
        auth.delete_user("zoë")
        auth.delete_role("readers")
        assert code(auth.user, "zoë") == "USER_NOT_FOUND"
        assert code(auth.role, "readers") == "ROLE_NOT_FOUND"


@pytest.mark.parametrize(
    ("change", "error", "text"),
    [
        ({"password": PASSWORD + "!"}, Unauthenticated, "invalid user ID or password"),
        ({"user": None, "password": None}, Unauthenticated, "a user name and password are required"),
        ({"namespace": "elsewhere/"}, PermissionDenied, "permission denied"),
    ],
    ids=["wrong", "none", "denied"],
)
async def test_refusals_are_clear_and_show_no_secret(settings, change, error, text, caplog):
    """With the `change` to its settings, each kind of call fails with `error`.

    Neither the password nor a token appears in the tracebacks, the log or the client's representation.
    """
    caplog.set_level(logging.DEBUG)
    async with AsyncClient(**settings | change) as client:
        shown = [repr(client), repr(vars(client))]
        for call in (
            lambda: client.put("k", "v"),
            lambda: client.get("k"),
            lambda: client.range("k", prefix=True),
            lambda: client.watch("k").__aenter__(),
            lambda: client.lock("l").acquire(),
            client.auth.users,
        ):
            with pytest.raises(error, match=text) as caught:
                await call()
            shown += traceback.format_exception(caught.value)
        # A representation or a URL would escape the special characters of the password, which follow its first word.
        first_word = PASSWORD.partition(":")[0]
        secrets = [first_word, *(token for _, token in client._context.pool.login.metadata)]
    assert not [secret for secret in secrets if secret in "".join(shown) + caplog.text]


@pytest.mark.parametrize("more", [{}, {"retry": None}, {"channel_options": [("grpc.primary_user_agent", "test")]}])
async def test_each_kind_of_call_logs_in_again(root, settings, more):
    """Each call finds its token invalid, and still succeeds, even without retries and with custom channel options."""
    async with AsyncClient(**settings | more) as client:
        await client.connect()
        for call in (
            lambda: client.put("k", "1"),
            lambda: client.with_options(retry=Retry(attempts_max=1)).put("k", "2"),
            lambda: client.get("k"),
            lambda: client.get("k", serializable=True),
            lambda: client.range("k", prefix=True),
            lambda: client.watch("k").__aenter__(),
            lambda: client.lock("l").acquire(),
        ):
            await end_tokens(root, settings["user"])
            await call()
        # Each of the two puts was applied exactly once.
        assert (await client.get("k")).version == 2


async def test_maintenance_logs_in_again(root, tmp_path):
    """With an invalid token, the client still gets the hashes of all three members, and a snapshot."""
    await end_tokens(root, "root")
    assert len(await root.maintenance.hash_kv()) == 3
    await end_tokens(root, "root")
    assert (await root.maintenance.save_snapshot(tmp_path / "backup")).size_bytes


async def test_writes_a_watch_and_locks_go_on_while_tokens_end(root, settings):
    """Eight tasks write under a lock while the user's tokens are ended and its role is changed, again and again.

    No write fails or is applied twice, the watch sees each write, and a waiter gets the lock after its release.
    """
    async with AsyncClient(**settings) as client, client.watch("k") as watch:
        held = await client.lock("l", ttl=10).acquire()
        waiting = asyncio.create_task(client.lock("l", ttl=10).acquire())
        written = []
        is_over = False

        async def write():
            while not is_over:
                written.append((await client.put("k", "v", guards=[held.guard()])).revision)

        async def disturb(change):
            """Make a change, and wait for 40 more writes."""
            await change
            enough = len(written) + 40
            await eventually(lambda: len(written) >= enough)

        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            for _ in range(8):
                group.create_task(write())
            lease = held._current_acquisition().lease
            began = lease._confirmed
            # `confirmed` changes with each renewal of the lock's lease, so the loop lasts until a renewal has succeeded
            # too.
            while lease._confirmed == began:
                await disturb(end_tokens(root, settings["user"]))
                await disturb(root.auth.grant_permission(settings["user"], "read", "other"))
            is_over = True
        await held.release()
        async with asyncio.timeout(60):
            assert (await waiting).held
            assert [(await anext(watch)).revision for _ in written] == sorted(written)
        assert (await client.get("k")).version == len(written)
        # The retries show that the cluster has really refused tokens.
        assert client.stats().retries


async def test_a_token_expires(settings):
    """The client's calls keep working until it has had to replace its token, which `login.metadata` carries."""
    async with AsyncClient(**settings) as client:
        await client.connect()
        first = client._context.pool.login.metadata
        async with asyncio.timeout(60):
            while client._context.pool.login.metadata == first:
                # Each use may extend a token's life, so the pause is longer than the 2 s that a token lasts.
                await asyncio.sleep(3.2)
                async with client.watch("k"):
                    await client.put("k", "v")


async def test_authentication_is_switched_on_and_off_under_a_client(root, settings):
    """A client's watch and lock, which began without authentication, keep working after each switch."""
    await root.auth.disable()
    async with AsyncClient(**settings) as client, client.watch("k") as watch, client.lock("l", ttl=20) as lock:
        for switch in (root.auth.enable, root.auth.disable, root.auth.enable):
            await switch()
            put = await client.put("k", "v", guards=[lock.guard()])
            assert (await asyncio.wait_for(anext(watch), 30)).revision == put.revision


async def test_a_user_that_is_gone_is_told_so(root, settings):
    async with AsyncClient(**settings) as client:
        await client.put("k", "1")
        await root.auth.delete_user(settings["user"])
        with pytest.raises(AuthError):
            await client.put("k", "2")
    assert (await root.get(settings["namespace"] + "k")).text == "1"


def test_credentials_from_a_url_the_environment_and_a_copy(cluster_with_users, monkeypatch):
    endpoints = ",".join(cluster_with_users.endpoints)
    monkeypatch.setenv("RAFTKV_ENDPOINTS", endpoints)
    monkeypatch.setenv("ETCDCTL_USER", f"root:{PASSWORD}")
    from_url = Client.from_url(f"raftkv://root:{quote(PASSWORD, safe='')}@{endpoints}?timeout=30")
    for client in (Client(timeout=30), pickle.loads(pickle.dumps(from_url)), copy.copy(from_url), from_url):
        with client:
            assert "root" in client.auth.users()
    # A client with explicit endpoints does not take the credentials from the environment.
    with Client(endpoints, timeout=30) as other_cluster, pytest.raises(Unauthenticated):
        other_cluster.get("k")
