"""Clusters with authentication on, and their users."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from raftkv.client import Client
from raftkv.local import LocalCluster
from raftkv.local.supervisor import NODE_COMMAND
from tests.support.clusters import ETCD_COMMAND, Cluster

PASSWORD = "s3cret:/@ä#'x"  # of all users; with characters that mean something in a URL or a shell
ROOT = {"user": "root", "password": PASSWORD}
QUICK_HASHES = ("--bcrypt-cost", "4")


@contextlib.contextmanager
def cluster_with_auth(kind: str, folder: Path, size: int, *arguments: str) -> Iterator[Cluster]:
    """Real etcd or our own nodes, with the user root."""
    command = ETCD_COMMAND if kind == "etcd" else NODE_COMMAND
    with LocalCluster(size, directory=folder, command=command, arguments=(*QUICK_HASHES, *arguments)) as local:
        with Client(local.endpoints, timeout=30) as client:
            client.auth.add_user("root", PASSWORD)
            client.auth.grant_role("root", "root")
            client.auth.enable()
        yield Cluster(kind, local)


def add_user(cluster: Cluster, name: str, prefix: str) -> None:
    """Add a user with a role of the same name, which may read and write `prefix`."""
    with Client(cluster.endpoints, timeout=30, **ROOT) as root:
        root.auth.add_role(name)
        root.auth.grant_permission(name, "readwrite", prefix, prefix=True)
        root.auth.add_user(name, PASSWORD)
        root.auth.grant_role(name, name)
