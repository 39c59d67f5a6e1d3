"""Clusters of real etcd or raftkv processes with authentication on, and their users."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from click.testing import CliRunner

from raftkv.cli import run
from raftkv.client import Client
from tests.support.clusters import Cluster, running_cluster

# All users have this password. It has characters that mean something in a URL or a shell.
PASSWORD = "s3cret:/@ä#'x"
ROOT = {"user": "root", "password": PASSWORD}
QUICK_HASHES = ("--bcrypt-cost", "4")


@contextlib.contextmanager
def cluster_with_auth(kind: str, folder: Path, size: int, *arguments: str) -> Iterator[Cluster]:
    """Run a cluster of etcd or raftkv during the block, with authentication on and the user root."""
    with running_cluster(kind, folder, size, arguments=(*QUICK_HASHES, *arguments)) as cluster:
        with Client(cluster.endpoints, timeout=30) as client:
            client.auth.add_user("root", PASSWORD)
            client.auth.grant_role("root", "root")
            client.auth.enable()
        yield cluster


def add_user(cluster: Cluster, name: str, prefix: str) -> None:
    """Add a user with a role of the same name, which may read and write `prefix`."""
    with Client(cluster.endpoints, timeout=30, **ROOT) as root:
        root.auth.add_role(name)
        root.auth.grant_permission(name, "readwrite", prefix, prefix=True)
        root.auth.add_user(name, PASSWORD)
        root.auth.grant_role(name, name)


def raftkv(line: str, *, code: int = 0, stdin: str | bytes = "", **variables: str | None) -> str:
    """Run a command in this process, as root unless `variables` say otherwise, and return its stdout and stderr.

    The command must exit with `code`, and must not print the password.
    """
    with CliRunner().isolation(stdin, {"ETCDCTL_USER": f"root:{PASSWORD}", **variables}) as streams:
        ended = run(line.split())
        text = "".join(stream.getvalue().decode() for stream in streams[:2] if stream)
    assert ended == code, text
    assert PASSWORD not in text
    return text
