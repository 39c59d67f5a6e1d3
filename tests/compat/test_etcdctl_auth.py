"""Tests Debian's etcdctl and two of Python's etcd clients with users, roles and certificates, on one real node.

`etcdctl(...)` runs a command that must succeed, and returns its output. `etcdctl.refused(...)` runs one that must fail,
and returns its error. `running` runs etcdctl in the background. `DENIED` and `NO_USER` are etcd's messages "permission
denied" and "user name is empty".
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import aetcd
import pytest

from raftkv.local.certificates import Authority
from tests.compat.logins import DENIED, NO_USER
from tests.compat.running import running
from tests.support.clusters import Etcdctl, running_cluster
from tests.support.kinds import ALL_KINDS
from tests.support.nodes import Nodes
from tests.support.waiting import until

pytestmark = [pytest.mark.system, pytest.mark.integration]

APP = "--user=app:pässword"
ROOT = "--user=root:secret"
PYETCD = """
import sys, pyetcd
client = pyetcd.client(*sys.argv[1:], user="app", password="pässword", timeout=30)
with client.lock("job") as lock:
    lock.refresh()
    print(client.get("app/k")[0].decode())
"""


def set_up(etcdctl: Etcdctl, *flags: str) -> None:
    """Add the users root and app, and enable authentication. app may read and write "app/" and "/locks/"."""
    for line in (
        "user add root:secret",
        "user add app:pässword",
        "role add app",
        "role grant-permission app --prefix readwrite app/",
        "role grant-permission app --prefix readwrite /locks/",
        "user grant-role app app",
        # etcdctl adds and grants the role root by itself.
        "auth enable",
    ):
        etcdctl(*flags, *line.split())


async def use_aetcd(host: str, port: str) -> None:
    """Log in as app with aetcd. A lease, a put and a watch work under "app/", and a put elsewhere is denied."""
    async with aetcd.Client(host, int(port), username="app", password="pässword", timeout=30) as client:
        watch = await client.watch(b"app/leased")
        lease = await client.lease(60)
        await client.put(b"app/leased", b"v", lease=lease)
        assert (await lease.refresh()).TTL == 60
        assert (await asyncio.wait_for(anext(aiter(watch)), 30)).kv.value == b"v"
        with pytest.raises(aetcd.ClientError, match=DENIED):
            await client.put(b"other", b"v")


@pytest.mark.parametrize("kind", ALL_KINDS)
def test_users_and_roles(kind: str, tmp_path: Path) -> None:
    """On raftkv and on etcd, each user can do what its role allows, and nothing else."""
    with running_cluster(kind, tmp_path, 1) as cluster:
        etcdctl = Etcdctl(cluster.endpoints)
        set_up(etcdctl)
        # No login, a wrong password and a key outside the role are refused.
        assert NO_USER in etcdctl.refused("get", "app/k")
        assert "authentication failed" in etcdctl.refused("--user=app:wrong", "get", "app/k")
        assert DENIED in etcdctl.refused(APP, "put", "other", "v")
        # app can write, watch and lock under its prefix, read its own role, and check the node's health.
        etcdctl(APP, "put", "app/k", "value")
        with running(cluster, APP, "watch", "--prefix", "app/", "--rev=1") as watch:
            watch.wait(lambda lines: "value" in lines)
        assert etcdctl(APP, "lock", "app/l", "echo", "held") == "held\n"
        assert "[app/, app0) (prefix app/)" in etcdctl(APP, "role", "get", "app")
        etcdctl(APP, "endpoint", "health")
        # root can take a snapshot, but cannot delete itself.
        etcdctl(ROOT, "snapshot", "save", str(tmp_path / "backup"))
        assert "invalid auth management" in etcdctl.refused(ROOT, "user", "delete", "root")
        asyncio.run(use_aetcd(*cluster.endpoints[0].split(":")))
        # Without authentication, a read works with and without credentials.
        etcdctl(ROOT, "auth", "disable")
        assert etcdctl("get", "app/k") == etcdctl(APP, "get", "app/k") == "app/k\nvalue\n"


def test_certificates_name_users_and_a_jwt_takes_precedence(tmp_path: Path) -> None:
    """On raftkv with TLS, a request runs as the user in the client's certificate, unless the client has logged in.

    `app` and `stranger` are etcdctl's flags for certificates with those names. The node issues JWTs as tokens.
    """
    authority = Authority(tmp_path)
    node = authority.issue("node")
    app, stranger = (
        [f"--cacert={files.ca}", f"--cert={files.cert}", f"--key={files.key}"]
        for files in map(authority.issue, ("app", "stranger"))
    )
    tokens = f"--auth-token=jwt,priv-key={node.key},sign-method=ES256"
    with Nodes(tmp_path, 0) as nodes:
        nodes.start("n1", tokens, *node.node_arguments())
        etcdctl = Etcdctl((f"https://{nodes.client['n1']}",))
        until(lambda: etcdctl.run(*app, "get", "k").returncode == 0)
        set_up(etcdctl, *app)
        etcdctl(*app, "put", "app/k", "v")
        assert DENIED in etcdctl.refused(*app, "put", "other", "v")
        # No user is called stranger yet.
        assert DENIED in etcdctl.refused(*stranger, "get", "app/k")
        # These commands have app's certificate and root's password. Only root may manage users.
        etcdctl(*app, ROOT, "user", "add", "stranger", "--no-password")
        etcdctl(*app, ROOT, "user", "grant-role", "stranger", "app")
        assert etcdctl(*stranger, "get", "app/k") == "app/k\nv\n"
        # pyetcd sends a token only over TLS, also to etcd. It has the node's certificate, and logs in as app.
        command = [sys.executable, "-c", PYETCD, *nodes.client["n1"].split(":"), node.ca, node.key, node.cert]
        assert subprocess.check_output(command, timeout=60) == b"v\n"
