"""Nodes of every affected release agree that a change to the empty password leaves no valid one.

The cluster has one real node of this checkout (`NODE`) and one of each affected release. `http` returns the status and
the body of a request to a node's JSON gateway.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv import Client, InvalidRequest
from tests.support.commands import NODE
from tests.support.nodes import Nodes, http
from tests.support.released import unpack_once
from tests.support.users import QUICK_HASHES
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(300)]

AFFECTED = ("0.2.0", "0.3.0", "0.4.0", "0.5.0")


def test_no_node_of_a_mixed_cluster_accepts_it(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    """After today's node has set an empty password, no node accepts that one or the old one. A later change works."""

    def statuses(password: str) -> set[int]:
        return {http(each, "/v3/auth/authenticate", {"name": "ann", "password": password})[0] for each in endpoints}

    def add_root() -> bool:
        try:
            root.auth.add_user("root", "secret")
        # Users are refused until the leader has heard from every member.
        except InvalidRequest:
            return False
        return True

    commands = [NODE, *(unpack_once(version, tmp_path_factory).command for version in AFFECTED)]
    with Nodes(tmp_path, len(commands)) as nodes:
        for name, command in zip(nodes.names, commands, strict=True):
            nodes.command = command
            nodes.start(name, *QUICK_HASHES)
        endpoints = nodes.endpoints
        for endpoint in endpoints:
            until(lambda endpoint=endpoint: http(endpoint, "/health")[0] == 200, f"the health of {endpoint}")
        with Client(endpoints[0], timeout=60, user="root", password="secret") as root:
            until(add_root)
            root.auth.grant_role("root", "root")
            root.auth.add_user("ann", "old")
            assert http(endpoints[0], "/v3/auth/user/changepw", {"name": "ann", "password": ""})[0] == 200
            root.auth.enable()
        assert statuses("") == statuses("old") == {400}
        with Client(endpoints[1], timeout=60, user="root", password="secret") as root:
            root.auth.change_password("ann", "new")
            assert statuses("new") == {200}
            assert not root.maintenance.alarms()
