"""Tests the commands `raftkv auth`, `user` and `role`, and other commands with a user, on raftkv and on etcd.

`raftkv(line, code=0, stdin="", **variables)` runs a command in this process, asserts its exit code, and returns its
output. It logs in as root through `ETCDCTL_USER`, unless `variables` set other environment variables or remove that one
with None. All users have the password `PASSWORD`. The exit code is 1 for a refusal, and 2 for bad usage.
"""

from __future__ import annotations

import os
import pty
import subprocess
from collections.abc import Iterator

import psutil
import pytest

from tests.support.clusters import Cluster, Etcdctl
from tests.support.commands import RAFTKV
from tests.support.kinds import ALL_KINDS
from tests.support.users import PASSWORD, add_user, cluster_with_auth, raftkv

pytestmark = pytest.mark.integration

STORY = (
    "role add r",
    "role grant-permission r read a/ --prefix",
    "role grant-permission r WRITE b",
    "role grant-permission r readwrite c e",
    "role grant-permission r read x --from-key",
    "user add u --interactive=false",
    "user passwd u --interactive=false",
    "user grant-role u r",
    "role get r",
    "user get u",
    "user get u --detail",
    "user list",
    "role list",
    "role revoke-permission r b",
    "role revoke-permission r c e",
    "role revoke-permission r x --from-key",
    "user revoke-role u r",
    "user delete u",
    "role delete r",
    "user add n --no-password",
    "user delete n",
    "auth disable",
    "auth enable",
)


@pytest.fixture(scope="module", params=ALL_KINDS)
def node_with_auth(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One real node with authentication on. It has the users root and web, and web may read and write "shop/"."""
    with cluster_with_auth(request.param, tmp_path_factory.mktemp("auth"), 1) as running:
        add_user(running, "web", "shop/")
        yield running


@pytest.fixture(autouse=True)
def _environment(node_with_auth, monkeypatch):
    """Point every command at the node, as a user's environment does. This replaces nothing in raftkv."""
    monkeypatch.setenv("RAFTKV_ENDPOINTS", node_with_auth.endpoints[0])
    monkeypatch.setenv("RAFTKV_TIMEOUT", "30")


@pytest.mark.system
def test_the_output_is_that_of_etcdctl(node_with_auth):
    """`STORY` undoes all its changes, so both tools run it from the same state. "word" is the new user's password."""
    etcdctl = Etcdctl(node_with_auth.endpoints)
    theirs = [etcdctl(f"--user=root:{PASSWORD}", *line.split(), stdin="word\n") for line in STORY]
    assert [raftkv(line, stdin="word\n") for line in STORY] == theirs


def test_enable_gives_root_its_role_and_says_if_root_is_missing():
    raftkv("auth disable")
    raftkv("user delete root")
    assert "raftkv user add root" in raftkv("auth enable", code=1)
    # The password comes in UTF-16 and with CRLF, as a shell on Windows may write it.
    raftkv("user add root", stdin=f"{PASSWORD}\r\n".encode("utf-16"))
    assert raftkv("auth enable") == "Authentication Enabled\n"
    assert raftkv("user get root") == "User: root\nRoles: root\n"


def test_formats():
    """The role web has one permission, for the range from "shop/" to "shop0". JSON shows these keys in base64."""
    assert "| READWRITE | shop/ |     shop0 |" in raftkv("role get web -o table")
    assert '"perm":[{"permType":2,"key":"c2hvcC8=","range_end":"c2hvcDA="}]' in raftkv("role get web -o json")
    assert '"User" : "web"' in raftkv("user list -o fields")


def test_a_flag_goes_before_our_variables_and_those_before_etcdctls():
    """`ETCDCTL_USER` names root in all but the last command. Only root may write the key "k"."""
    # `RAFTKV_USER` wins over `ETCDCTL_USER`. The carriage return after the password is ignored.
    web = {"RAFTKV_USER": "web", "RAFTKV_PASSWORD": PASSWORD + "\r"}
    raftkv("put shop/k v", **web)
    assert "permission denied" in raftkv("put k v", code=1, **web)
    # `--user` wins over `RAFTKV_USER`.
    raftkv("--user root put k v", **web)
    assert "invalid user ID or password" in raftkv("get k", code=1, RAFTKV_USER="web:wrong")
    assert "a user name and password are required" in raftkv("get k", code=1, ETCDCTL_USER=None)


def test_bad_usage():
    # Without a terminal, the command cannot ask for the password, and names the variable instead.
    assert "RAFTKV_PASSWORD" in raftkv("put k --user web", code=2, stdin="a value\n")
    assert "must not be empty" in raftkv("get k --user=", code=2)
    # The new user's password is read from stdin, which is empty here.
    assert "empty" in raftkv("user add u", code=2)
    assert "not UTF-8" in raftkv("user add u", code=2, stdin=b"caf\xe9\n")
    # The error about an endpoint must not repeat a password in that endpoint.
    assert "hunter" not in raftkv("get k --endpoints web:hunter,2@127.0.0.1:1", code=2)


def test_commands_that_ask_one_node(node_with_auth, tmp_path):
    """The commands that connect to each node by themselves also log in. `raftkv` asserts that each one succeeds."""
    lease = raftkv("lease grant 60").split()[1]
    for line in ("hash", "defrag", "health", f"snapshot save {tmp_path}/backup", f"lease keep-alive {lease} --once"):
        raftkv(line)
    # These commands need no user, except on etcd 3.5.30.
    for line in ("status", "health", "member list"):
        raftkv(line, **({} if node_with_auth.kind == "etcd-3.5" else {"ETCDCTL_USER": None}))
    raftkv("health", RAFTKV_USER=f"web:{PASSWORD}")
    assert "invalid user ID or password" in raftkv("defrag", code=1, RAFTKV_USER="root:wrong")


@pytest.mark.real_starts
def test_a_password_leaves_the_process_list_and_reaches_the_command_under_a_lock():
    """`raftkv lock` gets a password as an argument, and hides its arguments from the process list.

    Its child runs `raftkv put` without `--user`, which succeeds only with the inherited login. `cat` then keeps the
    lock held until stdin is closed.
    """
    script = '"$@" put shop/k v --guard "$RAFTKV_GUARD" && cat'
    command = [*RAFTKV, "lock", "shop/l", "--user", f"web:{PASSWORD}", "--", "sh", "-c", script, "sh", *RAFTKV]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline() == "OK\n"
        assert " ".join(psutil.Process(process.pid).cmdline()).strip() == "raftkv lock"
    assert process.returncode == 0


def test_a_password_is_asked_for_at_a_terminal_and_not_shown():
    ours, theirs = pty.openpty()
    command = [*RAFTKV, "--user", "web", "put", "shop/k", "v"]
    with (
        subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True) as process,
        os.fdopen(ours, "r+b", buffering=0) as terminal,
    ):
        os.close(theirs)
        shown = b""
        while b"Password: " not in shown:
            shown += terminal.read(100)
        terminal.write(PASSWORD.encode() + b"\n")
        while b"OK" not in shown:
            shown += terminal.read(100)
        assert process.wait(30) == 0
    assert PASSWORD.encode() not in shown
