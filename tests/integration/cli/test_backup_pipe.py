"""The manual's backup pipe keeps the previous backup until the new one is complete."""

from __future__ import annotations

import os
import shlex
import subprocess

import pytest

import raftkv
from raftkv.local import LocalCluster
from tests.support import ROOT
from tests.support.commands import RAFTKV, environment
from tests.support.pages import BLOCK

pytestmark = pytest.mark.integration


def test_a_backup_that_does_not_fit_leaves_the_previous_one(tmp_path):
    """The manual's shell block runs twice.

    First, gzip may write only 8 KiB of a backup of 100 kB, as on a full disk.
    """
    # `BLOCK` finds the code blocks of a page.
    (block,) = [text for *_, text in BLOCK.findall((ROOT / "docs/operate/backups.md").read_text()) if "gzip" in text]
    backup = tmp_path / "backup.gz"
    backup.write_bytes(b"previous")
    with LocalCluster(1) as cluster, raftkv.Client(cluster.endpoints) as client:
        client.put("large", os.urandom(100_000))
        for limit, fits in (("8", False), ("unlimited", True)):
            script = f"""
                raftkv() {{ command {shlex.join(RAFTKV)} "$@"; }}
                gzip() (ulimit -c 0 -f {limit}; command gzip)
                {block.removeprefix("$ ")}"""
            variables = environment(RAFTKV_ENDPOINTS=cluster.endpoints[0], RAFTKV_TIMEOUT="30s")
            done = subprocess.run(["bash", "-c", script], cwd=tmp_path, env=variables, check=False)
            has_succeeded = done.returncode == 0
            is_replaced = backup.read_bytes() != b"previous"
            assert has_succeeded == fits
            assert is_replaced == fits
