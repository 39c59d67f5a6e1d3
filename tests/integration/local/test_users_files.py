"""`raftkv cluster` with real nodes, in a directory that is full of the user's files.

`Planted` creates the user's files, and `IN_CLUSTER_DIR` has names that resemble raftkv's own. `assert_intact` checks
that they are unchanged, and `assert_alone` also that nothing else is there. `terminal.run` runs a real command with
`terminal.directory` as the cluster's directory, and asserts its exit code.
"""

import pytest

from tests.support.commands import Terminal
from tests.support.planted import IN_CLUSTER_DIR, Planted

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

UP = ("cluster", "up", "--nodes=1", "--base-port=0", "--detach")


def test_the_users_files_survive_a_failed_start_a_run_and_the_removal(terminal, tmp_path):
    planted = Planted(terminal.directory, *IN_CLUSTER_DIR)
    config = tmp_path / "cluster.toml"
    config.write_text("[node]\nelecton_ms = 500\n")
    assert "--electon-ms" in terminal.run(*UP, "--tls", "--config", config, code=1)
    planted.assert_alone()
    terminal.run(*UP, "--tls")
    terminal.run("put", "k", "v")
    terminal.run("cluster", "power-cut", "n1")
    terminal.run("cluster", "start")
    terminal.run("cluster", "upgrade")
    assert terminal.run("get", "k") == "k\nv\n"
    planted.assert_intact()
    assert "other files stay" in terminal.run("cluster", "down", "--remove")
    planted.assert_alone()


def test_a_cluster_that_the_last_release_runs_is_removed_by_todays_rule(terminal, last_release):
    """The code of the last release starts the cluster. The current `down --remove` still spares the user's files."""
    code = last_release.directory
    Terminal(terminal.directory, cwd=code, PYTHONPATH=str(code)).run(*UP)
    planted = Planted(terminal.directory, "code/shop/app.py", "n1/notes.txt", "n1/data/snapshots/mine.backup")
    terminal.run("cluster", "down", "--remove")
    planted.assert_alone()
