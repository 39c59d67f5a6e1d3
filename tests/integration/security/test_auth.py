"""Users, tokens and quotas through the life of a cluster: snapshots, failover, new members and a restore.

The nodes are real processes. `Login(channel, token)` calls gRPC methods by name without the SDK, so nothing logs in or
retries by itself. `enable` adds root, turns authentication on, and returns root's login. `add_user(name,
under(prefix))` adds a user who may read and write that prefix. Each password is "secret of NAME".

`outcome` returns `OK` or the error's text: "permission denied" (`DENIED`), "user name is empty" (`NO_USER`) or "invalid
auth token" (`BAD_TOKEN`).
"""

from __future__ import annotations

import asyncio
import dataclasses
import shutil
from pathlib import Path

import grpc
import pytest

from raftkv import AsyncClient
from raftkv._pb import kv_pb2, session_pb2
from raftkv.local import AsyncLocalCluster
from tests.compat.logins import BAD_TOKEN, DENIED, NO_USER, OK, Login, password_of, under
from tests.support.backups import restore
from tests.support.commands import run_raftkv
from tests.support.nodes import Nodes
from tests.support.waiting import eventually

pytestmark = [pytest.mark.integration, pytest.mark.slow]

# The nodes hash passwords quickly, compact their logs every 10 entries, and return by themselves after a lost disk.
ARGUMENTS = ("--bcrypt-cost=4", "--snapshot-entries=10", "--snapshot-catchup-entries=0", "--rejoin")
ROOT = f"--user=root:{password_of('root')}"


def connect(endpoint: str) -> grpc.aio.Channel:
    # Without this option, a channel would inherit the pause after a failed connection from an earlier one.
    return grpc.aio.insecure_channel(endpoint, [("grpc.use_local_subchannel_pool", 1)])


async def check_restricted(endpoint: str, token: str) -> None:
    """Assert that the node enforces the permissions of the user app and the quota of one key, and requires a user."""
    async with connect(endpoint) as channel:
        app = Login(channel, token)
        assert await app.outcome("Put", key=b"app/k") == OK
        assert "max_keys" in await app.outcome("Put", key=b"app/more")
        assert await app.outcome("Range", key=b"other", serializable=True) == DENIED
        assert await Login(channel).outcome("Range", key=b"app/k", serializable=True) == NO_USER


async def test_the_activity_stream_ends_with_the_rights_of_its_user() -> None:
    """An anonymous stream ends when authentication is enabled, and an administrator's when that user is deleted."""

    async def read_to_the_end(call: grpc.aio.UnaryStreamCall) -> str:
        try:
            async for _ in call:
                pass
        except grpc.aio.AioRpcError as error:
            return error.details()
        return OK

    async with (
        AsyncLocalCluster(1, arguments=ARGUMENTS) as cluster,
        connect(cluster.endpoint("n1")) as channel,
    ):
        follow = channel.unary_stream("/raftkv.v1.Activity/Follow")
        anonymous = follow(b"", timeout=30)
        await anext(aiter(anonymous))
        root = await Login(channel).enable()
        assert await read_to_the_end(anonymous) == NO_USER
        await root("UserAdd", name="admin", password=password_of("admin"), options={})
        await root("UserGrantRole", user="admin", role="root")
        call = follow(b"", timeout=30, metadata=[("token", (await root.log_in("admin")).token)])
        await anext(aiter(call))
        await root("UserDelete", name="admin")
        assert await read_to_the_end(call) == BAD_TOKEN


async def test_a_session_from_before_authentication_belongs_to_nobody() -> None:
    """A user who guesses a session of an earlier, anonymous client must not get that session's stored responses.

    The stored response to the bank's second write has the old PIN.
    """
    async with (
        AsyncLocalCluster(1, arguments=ARGUMENTS) as cluster,
        connect(cluster.endpoint("n1")) as channel,
        AsyncClient(cluster.endpoints) as bank,
    ):
        await bank.put("bank/pin", "4711")
        await bank.put("bank/pin", "4712", prev=True)
        root = await Login(channel).enable()
        await root.add_user("shop", under(b"shop/"))
        put = kv_pb2.PutRequest(key=b"shop/a").SerializeToString()
        # A session's ID is the index of the log entry that opened it, shifted by 20 bits. The bank's is among the
        # first.
        guesses = [
            {"id": index, "method": "SESSION_METHOD_PUT", "payload": put, "session": index << 20, "seq": 2}
            for index in range(1, 20)
        ]
        call = channel.stream_stream("/raftkv.v1.Session/Stream")(
            iter([session_pb2.SessionRequests(requests=guesses).SerializeToString()]),
            metadata=[("token", (await root.log_in("shop")).token)],
        )
        responses = [each async for raw in call for each in session_pb2.SessionResponses.FromString(raw).responses]
        assert [each.error.reason for each in responses] == ["SESSION_EXPIRED"] * 19


async def test_restrictions_hold_at_every_node_whatever_happens(tmp_path: Path) -> None:
    """One token has the same rights on a follower, after a failover, after a snapshot, and on a new member.

    A restored cluster keeps the users and the quota, but rejects the old token.
    """
    async with AsyncLocalCluster(3, directory=tmp_path / "old", arguments=ARGUMENTS) as cluster:
        first = await cluster.wait_leader()
        other = next(name for name in cluster.names if name != first)
        async with connect(cluster.endpoint(first)) as channel:
            root = await Login(channel).enable()
            await root.add_user("app", under(b"app/"))
            await root("QuotaSet", prefix=b"app/", max_keys=1)
            token = (await root.log_in("app")).token
            await check_restricted(cluster.endpoint(other), token)
            # These writes make the nodes compact the entries that added the users.
            for _ in range(50):
                await root("Put", key=b"other")

        await cluster.kill(first)
        await cluster.wait_leader(other_than=first, timeout_s=30)
        await check_restricted(cluster.endpoint(other), token)
        # The old leader loses its disk, and gets the users from a snapshot.
        shutil.rmtree(cluster.layout.data(first))
        await cluster.restart(first)
        for event in ("snapshot_installed", '"store_on_record"', "rejoining"):
            await eventually(lambda event=event: event in cluster.log(first).read_text())
        await check_restricted(cluster.endpoint(first), token)

        # A new node can join only after root has added it.
        endpoint = cluster.endpoint(other)
        as_root = ("--endpoints", endpoint, ROOT, "--timeout=30s")
        with Nodes(tmp_path, 3) as nodes:
            assert "root must add this node" in await asyncio.to_thread(nodes.refusal, "n4", "--join", endpoint)
            await asyncio.to_thread(run_raftkv, "member", "add", "n4", "--peer", nodes.peer["n4"], *as_root, code=0)
            nodes.start("n4", "--join", endpoint)
            await eventually(lambda: '"serving":true' in nodes.log("n4"))
            await check_restricted(nodes.client["n4"], token)
            nodes.stop("n4")
        await asyncio.to_thread(run_raftkv, "snapshot", "save", tmp_path / "backup", *as_root, code=0)
        # No log has a token or a password.
        logs = "".join(cluster.log(name).read_text() for name in cluster.names)
        assert token not in logs
        assert "secret of" not in logs
        layout = dataclasses.replace(cluster.layout, directory=tmp_path / "new", nodes=cluster.layout.nodes[:1])

    restore(tmp_path / "backup", layout)
    async with AsyncLocalCluster(directory=layout.directory) as cluster, connect(cluster.endpoints[0]) as channel:
        assert await Login(channel, token).outcome("Range", key=b"app/k") == BAD_TOKEN
        await check_restricted(cluster.endpoints[0], (await Login(channel).log_in("app")).token)


async def test_the_first_role_is_added_while_a_member_is_down() -> None:
    """n1 has restarted since n3 went down, so it has never heard which version n3 runs."""
    async with AsyncLocalCluster(3) as cluster:
        await cluster.kill("n3")
        await cluster.restart("n1")
        async with connect(cluster.endpoint("n1")) as channel:
            assert await Login(channel).outcome("RoleAdd", name="r") == OK
