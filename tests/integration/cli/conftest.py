"""Fixtures of the tests that stop a command of `raftkv lock`, `cron` or `watch`."""

import contextlib

import pytest

from raftkv import Client
from tests.support.shells import Shell


@pytest.fixture
def shell(raftkv_cluster, raftkv_namespace, tmp_path):
    """A real shell that runs scripts under raftkv, on the shared real cluster and with a lock name of its own."""
    with (
        Client(raftkv_cluster.endpoints, timeout=30) as client,
        contextlib.closing(Shell(tmp_path, client, raftkv_namespace + "deploy")) as shell,
    ):
        yield shell
