"""A released command saves a backup of today's node in a format that it can restore itself."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv import Client
from raftkv.local import LocalCluster
from tests.support.released import Release

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.full]


def test_a_released_command_restores_what_it_has_saved(release: Release, tmp_path: Path) -> None:
    file, snapshot = tmp_path / "backup", ("-m", "raftkv", "snapshot")
    with LocalCluster(1) as cluster, Client(cluster.endpoints) as client:
        client.put("k", "v")
        release.run(*snapshot, "save", file, "--endpoints", cluster.endpoints[0])
    assert file.read_bytes().startswith(b"rkvSNAP1")
    release.run(*snapshot, "restore", file, "--name=a", f"--data-dir={tmp_path}/a", "--initial-cluster=a=127.0.0.1:1")
