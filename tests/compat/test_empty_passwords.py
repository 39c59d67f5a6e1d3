"""Tests which passwords are valid after a request without a password. Unlike etcd, raftkv never accepts an empty one.

The requests go to the JSON gateway. `http` returns the status and the text of a response.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from typing import Any

import bcrypt
import pytest

from tests.support.clusters import Cluster, Etcdctl
from tests.support.kinds import ETCD_3_5
from tests.support.nodes import http
from tests.support.users import PASSWORD, ROOT, cluster_with_auth

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module", params=["raftkv", ETCD_3_5])
def protected(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One real node of raftkv or etcd 3.5, with authentication on and the user root."""
    with cluster_with_auth(request.param, tmp_path_factory.mktemp(request.param), 1) as cluster:
        yield cluster


def hashed(password: bytes) -> str:
    """Return a bcrypt hash in the form that the field `hashedPassword` takes."""
    return base64.b64encode(bcrypt.hashpw(password, bcrypt.gensalt(4))).decode()


def log_in(cluster: Cluster, name: str, password: str) -> str:
    """Return a token, or "" if the password is wrong."""
    status, text = http(cluster.endpoints[0], "/v3/auth/authenticate", {"name": name, "password": password})
    assert status == 200 or "authentication failed" in text, text
    return str(json.loads(text).get("token", ""))


def valid_passwords(cluster: Cluster, name: str) -> list[str]:
    """Return those of "", "old" and "new" with which the user can log in."""
    return [password for password in ("", "old", "new") if log_in(cluster, name, password)]


def as_root(cluster: Cluster, path: str, **fields: Any) -> None:
    """Send a request to /v3/auth/user/PATH as root, and assert that it succeeds."""
    token = log_in(cluster, ROOT["user"], PASSWORD)
    status, text = http(cluster.endpoints[0], f"/v3/auth/user/{path}", fields, token=token)
    assert status == 200, text


@pytest.mark.parametrize(
    ("name", "changes", "valid"),
    [
        ("emptied", [{"password": ""}], []),
        ("set again", [{}, {"password": "new"}], ["new"]),
        ("hash", [{"hashedPassword": hashed(b"new")}], ["new"]),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_changes(protected: Cluster, name: str, changes: list[dict[str, str]], valid: list[str]) -> None:
    """A user begins with the password "old", and each of `changes` is a request to change it.

    A change to the empty password leaves the user without any valid password.
    """
    as_root(protected, "add", name=name, password="old")
    for fields in changes:
        as_root(protected, "changepw", name=name, **fields)
    assert valid_passwords(protected, name) == valid


@pytest.mark.parametrize("how", ["add", "changepw"])
def test_only_etcd_accepts_a_stored_empty_password(protected: Cluster, how: str) -> None:
    """A user is added with the empty password, or is given its hash. bcrypt takes a NUL byte for that password too."""
    name = f"open by {how}"
    as_root(protected, "add", name=name, password="" if how == "add" else "old")
    if how == "changepw":
        as_root(protected, "changepw", name=name, hashedPassword=hashed(b""))
    is_etcd = protected.kind != "raftkv"
    assert valid_passwords(protected, name) == ([""] if is_etcd else [])
    assert bool(log_in(protected, name, "\0")) == is_etcd
    as_root(protected, "changepw", name=name, password="new")
    assert valid_passwords(protected, name) == ["new"]


def test_a_change_without_a_password_ends_the_users_tokens(protected: Cluster) -> None:
    as_root(protected, "add", name="open", password="old")
    token = log_in(protected, "open", "old")
    assert http(protected.endpoints[0], "/v3/auth/user/get", {"name": "open"}, token=token)[0] == 200
    as_root(protected, "changepw", name="open")
    assert not log_in(protected, "open", "")
    assert "invalid auth token" in http(protected.endpoints[0], "/v3/auth/user/get", {"name": "open"}, token=token)[1]


def test_a_user_without_a_password_has_no_empty_one(protected: Cluster) -> None:
    as_root(protected, "add", name="machine", options={"no_password": True})
    assert not log_in(protected, "machine", "")


@pytest.mark.system
def test_etcdctl_with_an_unset_variable(protected: Cluster) -> None:
    """`echo "$UNSET" | etcdctl user passwd` sends an empty password. That must not open the account to anybody."""
    etcdctl = Etcdctl(protected.endpoints, (f"--user=root:{PASSWORD}",))
    etcdctl("user", "add", "script:old")
    etcdctl("user", "passwd", "script", "--interactive=false", stdin="\n")
    assert valid_passwords(protected, "script") == []
