"""Nodes of 0.11.0 do not know the command with which a cluster now starts, so they must never be sent it.

The nodes are real processes. `run` starts them with the code of 0.11.0 (`old`) or with today's.
"""

import shutil

import pytest

from raftkv import Client
from raftkv.local.supervisor import NODE_COMMAND
from raftkv.state.commands import JUMP_SIZE
from tests.support.nodes import wait_voters
from tests.support.operated import OperatedNodes
from tests.support.released import unpack_once
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

REFUSAL = "a member runs raftkv 0.11.0, which cannot take part"
CLOCK_MIN = 10**15


@pytest.fixture
def old(tmp_path_factory):
    return unpack_once("0.11.0", tmp_path_factory).command


@pytest.fixture
def site(tmp_path):
    with OperatedNodes(tmp_path) as site:
        yield site


def run(site, command, *names, flags=()):
    site.command = command
    site.up(*names, flags=flags)


def stop_and_copy(site):
    """Stop all nodes, and replace each data directory with a copy of it."""
    names = list(site.processes)
    site.down()
    for name in names:
        data = site.directory / name
        shutil.copytree(data.rename(data.with_suffix(".original")), data)


def assert_refused_and_intact_after_its_upgrade(site, name):
    """The old node must not have applied the new command, or its sessions and revisions would differ for good."""
    for each in ("n1", name):
        site.wait_logged(each, REFUSAL)
    revision = site.put("n1", "k", "beside the refusal")
    site.down(name)
    run(site, NODE_COMMAND, name)
    until(lambda: site.get(name, "k") == b"beside the refusal")
    assert site.put(name, "k", "through the upgraded node") == revision + 1


def test_a_cluster_that_this_version_has_formed_refuses_a_late_member_of_the_last_release(site, old):
    run(site, NODE_COMMAND, "n1", "n2")
    site.put("n1", "k", "v")
    # The refusal must outlast a restart.
    site.down()
    run(site, NODE_COMMAND, "n1", "n2")
    run(site, old, "n3")
    assert_refused_and_intact_after_its_upgrade(site, "n3")
    site.down("n2")
    site.command = old
    assert "is not in format 2, 3 or 4" in site.refusal("n2")


@pytest.mark.full
def test_a_cluster_that_is_formed_with_a_node_of_the_last_release_can_go_back(site, old):
    run(site, old, "n2")
    run(site, NODE_COMMAND, "n1", "n3")
    site.put("n1", "k", "v")
    site.down()
    run(site, old, *site.names)
    assert site.get("n1", "k") == b"v"


@pytest.mark.full
def test_file_copies_with_a_voter_of_the_last_release_jump_as_they_did_and_can_go_back(site, old):
    run(site, old, *site.names)
    site.wait_healthy(*site.names)
    revision = site.put("n1", "k", "v")
    stop_and_copy(site)
    run(site, NODE_COMMAND, "n1", "n2")
    run(site, old, "n3")
    assert site.put("n3", "k", "w") == revision + JUMP_SIZE + 1
    site.down()
    run(site, old, *site.names)
    assert site.put("n1", "k", "x") == revision + JUMP_SIZE + 2


@pytest.mark.full
def test_a_learner_of_the_last_release_does_not_keep_file_copies_from_the_clock(site, old):
    run(site, old, *site.names)
    with Client(site.endpoints, timeout=30) as client:
        wait_voters(client, 3)
    site.run("n1", "member", "add", "n4", "--peer", site.peer["n4"], "--learner")
    joining = ("--initial-cluster-state=existing", f"--initial-cluster={site.initial_cluster},n4={site.peer['n4']}")
    run(site, old, "n4", flags=joining)
    site.put("n4", "k", "v")
    stop_and_copy(site)
    run(site, old, "n4")
    run(site, NODE_COMMAND, *site.names)
    assert site.put("n1", "k", "w") > CLOCK_MIN
    assert_refused_and_intact_after_its_upgrade(site, "n4")


@pytest.mark.full
def test_the_last_release_cannot_run_a_directory_that_this_version_has_restored(site, old):
    """It would not raise the revision."""
    run(site, old, *site.names)
    backup = site.save("n1", "backup")
    site.down()
    site.restore("n1", backup)
    assert "is not in format 2, 3 or 4" in site.refusal("n1")
