"""A released command saves a backup of today's node in raftkv's own format.

The test runs for each released `version`. `release.run` runs Python with that version's code, and fails unless the
process succeeds.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv import Client
from raftkv.local import LocalCluster
from tests.support.released import FIRST, Release

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.full]


def test_a_released_command_restores_what_it_has_saved(version: str, release: Release, tmp_path: Path) -> None:
    file, snapshot = tmp_path / "backup", ("-m", "raftkv", "snapshot")
    with LocalCluster(1) as cluster, Client(cluster.endpoints) as client:
        client.put("k", "v")
        release.run(*snapshot, "save", file, "--endpoints", cluster.endpoints[0])
    assert file.read_bytes().startswith(b"rkvSNAP1")
    if version == FIRST:
        # The first release cannot read a membership that records the ids of data directories.
        return
    release.run(*snapshot, "restore", file, "--name=a", f"--data-dir={tmp_path}/a", "--initial-cluster=a=127.0.0.1:1")
