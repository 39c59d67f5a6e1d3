"""Restores, second bootstraps and rollbacks beside surviving data. Each test follows the advice in the node's log.

`site` is three real nodes, n1 to n3, that hold k=old. A fourth, n4, may join. `up` starts nodes with an empty log file,
`down` kills them (all by default), and `put`, `get`, `run` (a command) and `call` (the HTTP gateway) go to the node
that they name first. `save` takes a backup, and `restore` replaces one node's data with it. A node that gives up its
data keeps it in a `preserved-*` folder. These methods wait or assert:

`advice(name, event, words)` waits until the node logs that event with `words` in its advice. `assert_serves_nothing`
asserts that the node refuses even stale reads, because it has "another history". `follow_replace_advice` runs the
`member replace` that the node advises. `follow_recover_advice` rebuilds all nodes from the named survivors.
`wait_healthy` waits until the named nodes are the voters. `lost_writes` waits for an alarm, and returns the writes that
it exports.

`snapshot_volume` copies a node's directory, and `roll_back_volume` puts the copy back so that the node cannot notice.
`lose_a_write` lets n1 and n2 acknowledge k=acknowledged, and rolls n2 back. It leaves n1 down with the only copy of
that write, and n2 and n3 running with later="acknowledged too". It returns the lost write's revision.
"""

from __future__ import annotations

import shlex
import shutil
from pathlib import Path

import pytest

import raftkv
from raftkv.storage.set_aside import mark
from tests.support.nodes import Nodes, wait_replaceable
from tests.support.operated import OperatedNodes, lose_a_write, roll_back_volume, snapshot_volume
from tests.support.released import Release, unpack_once
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]

TERM_JUMP = 1000
"""A candidate that needs the vote of a copied directory skips this many terms. A lower term shows that none did."""


def test_a_node_restored_after_an_outage_does_not_set_the_others_back(site: OperatedNodes) -> None:
    """Only n1 is restored, and it starts first. n2 and n3 keep the newer value, and n1 gets it when it is replaced."""
    backup = site.save("n1", "backup")
    site.put("n1", "k", "new")
    site.down()
    site.restore("n1", backup)
    site.up("n1")
    site.up("n2")
    site.advice("n1", "other_history", "start the members that are down")
    site.up("n3")
    assert site.get("n2", "k") == b"new"
    site.assert_serves_nothing("n1")
    site.follow_replace_advice("n1", at="n2")
    site.wait_healthy(*site.names)
    assert site.get("n1", "k") == b"new"
    assert site.term("n2") < TERM_JUMP
    assert any((site.directory / "n1").glob("preserved-*"))
    assert not site.call("n2", "maintenance/alarm").get("alarms"), "the restored directory never took a write"


def test_with_rejoin_a_node_restored_beside_its_cluster_joins_it(site: OperatedNodes) -> None:
    backup = site.save("n1", "backup")
    site.put("n1", "k", "new")
    site.down("n3")
    site.restore("n3", backup)
    site.up("n3", flags=("--rejoin",))
    site.wait_logged("n3", "replica_set_aside")
    site.wait_healthy(*site.names)
    assert site.get("n3", "k") == b"new"
    assert site.term("n1") < TERM_JUMP


def test_nodes_restored_from_different_backups_form_no_cluster(site: OperatedNodes) -> None:
    older = site.save("n1", "older")
    site.put("n1", "k", "new")
    newer = site.save("n1", "newer")
    site.down()
    site.restore("n1", older)
    site.restore("n2", newer)
    site.up("n1", "n2")
    for name in ("n1", "n2"):
        site.advice(name, "other_history", "`raftkv snapshot restore` of one backup")
        site.assert_serves_nothing(name)
    site.down()
    for name in site.names:
        site.restore(name, newer)
    site.up(*site.names)
    site.wait_healthy(*site.names)
    assert site.get("n1", "k") == b"new"


def test_two_restored_nodes_beside_a_running_one_wait_for_a_choice(site: OperatedNodes) -> None:
    """n1 and n2 are restored while n3 runs with newer data. All three ask the operator, who chooses n3's data."""
    backup = site.save("n1", "backup")
    site.put("n3", "k", "new")
    site.down("n1", "n2")
    for name in ("n1", "n2"):
        site.restore(name, backup)
    site.up("n1", "n2")
    for name in site.names:
        site.advice(name, "other_history", "the same data, with `raftkv recover`")
    site.follow_recover_advice("n3")
    site.wait_healthy(*site.names)
    assert site.get("n1", "k") == b"new"


def test_a_forgotten_node_keeps_its_data_and_does_not_stop_the_restored_cluster(site: OperatedNodes) -> None:
    backup = site.save("n1", "backup")
    site.put("n3", "k", "after the backup")
    site.down()
    for name in ("n1", "n2"):
        site.restore(name, backup)
    site.up("n1", "n2")
    site.put("n1", "restored", "yes")
    # Even with --rejoin, n3 must not give up the earlier history by itself.
    site.up("n3", flags=("--rejoin",))
    site.assert_serves_nothing("n3")
    assert site.get("n1", "k") == b"old"
    assert not any((site.directory / "n3").glob("preserved-*"))
    site.follow_replace_advice("n3", at="n1")
    site.wait_healthy(*site.names)
    assert "after the backup" in site.lost_writes("n1")


def test_a_surviving_majority_wins_against_a_second_bootstrap(site: OperatedNodes) -> None:
    """n3 and n4 survive as two of the voters n2, n3 and n4. The founders n1 and n2 have lost their disks.

    n1 and n2 bootstrap a second cluster, and stop serving when n3 and n4 return. Their write is reported as lost.
    """
    site.up("n4", flags=("--join", site.client["n1"]))
    site.wait_healthy(*site.names, "n4")
    site.run("n2", "member", "remove", "n1")
    site.put("n3", "k", "acknowledged")
    site.get("n4", "k")
    site.down()
    for name in ("n1", "n2"):
        shutil.rmtree(site.directory / name)
    site.up("n1", "n2")
    site.put("n1", "second", "bootstrap")
    site.up("n3", "n4")
    assert site.get("n3", "k") == b"acknowledged"
    for name in ("n1", "n2"):
        site.assert_serves_nothing(name)
    site.down()
    site.up("n1", "n2")
    # n1 remembers that it has lost, although n3 and n4 are down.
    site.assert_serves_nothing("n1")
    site.up("n3", "n4")
    site.follow_replace_advice("n2", at="n3")
    site.wait_healthy("n2", "n3", "n4")
    assert site.get("n2", "k") == b"acknowledged"
    assert "bootstrap" in site.lost_writes("n3")


def test_a_node_that_was_away_elects_a_member_that_it_has_not_heard_of(site: OperatedNodes) -> None:
    """While n3 is down, n4 joins and n1 is removed. Then n3 and n4 are the only majority, and only n4 has the log."""
    site.down("n3")
    site.up("n4", flags=("--join", site.client["n2"]))
    until(lambda: any(each.get("name") == "n4" and "isLearner" not in each for each in site.members("n2")))
    site.run("n2", "member", "remove", "n1")
    site.put("n4", "k", "new")
    site.down("n1", "n2")
    site.up("n3")
    assert site.get("n3", "k") == b"new"
    assert not site.events("n4", "not_a_member")


def test_two_rescued_directories_get_advice_that_needs_no_leader(site: OperatedNodes) -> None:
    """n1 and n2 start on copies of their directories, and n3 stays down. No leader is there to replace a member."""
    site.get("n2", "k")
    site.down()
    for name in ("n1", "n2"):
        shutil.copytree(shutil.move(site.directory / name, site.directory / f"dying-{name}"), site.directory / name)
    site.up("n1", "n2")
    site.advice("n1", "store_not_on_record", "run `raftkv recover` on the data directories that are left")
    site.follow_recover_advice("n1", "n2")
    site.wait_healthy(*site.names)
    assert site.get("n3", "k") == b"old"


def test_a_running_node_tells_a_rolled_back_one(site: OperatedNodes) -> None:
    """n2 is rolled back, which its own files do not show. n1 has seen it in a later term, and says so."""
    snapshot_volume(site, "n2")
    site.wait_healthy(*site.names)
    # Whichever node leads at first, one of these moves makes n1 see n2 in a later term.
    for leader in ("n2", "n1"):
        until(lambda: site.call("n1", "maintenance/status").get("leader"))
        site.run("n1", "move-leader", leader, f"--endpoints={','.join(site.endpoints)}")
        site.put("n2", "k", "new")
    site.down("n2")
    roll_back_volume(site, "n2")
    site.up("n2")
    advice = site.advice("n2", "store_not_on_record", "member replace")
    assert site.events("n2", "store_lost")
    assert not site.events("n2", "store_copied")
    wait_replaceable(site, "n2")
    # The advice has the command between backticks.
    site.run("n1", *shlex.split(advice.split("`")[1])[1:])
    site.wait_healthy(*site.names)


@pytest.mark.parametrize(("elections", "writes"), [(1, 0), (1, 150), (6, 0)])
def test_a_rollback_that_nobody_could_notice_raises_the_alarm(site: OperatedNodes, elections: int, writes: int) -> None:
    """n1 returns with a write that the cluster has lost. It raises an alarm, and takes the cluster's data.

    `elections` is the number of terms that n2 forgets. After one, the term of the lost write is used again. After more,
    n1 returns with the highest term. 150 further `writes` make the others compact their logs, so that n1 meets a
    snapshot instead of a conflicting entry.
    """
    revision = lose_a_write(site, elections)
    with raftkv.Client(site.client["n3"], timeout=30) as client:
        for number in range(writes):
            client.put(f"other{number}", "")
    # A restart empties the leader's cache of entries.
    if writes:
        until(lambda: site.events("n2", "compacted") and site.events("n3", "compacted"))
        site.down()
        site.up("n2", "n3")
        site.put("n3", "other", "")
    site.up("n1")
    assert "acknowledged" in site.lost_writes("n3")
    # The alarm names a range of revisions that ends with the lost write.
    assert f" to {revision};" in site.run("n3", "alarm", "list")
    site.wait_healthy(*site.names)
    assert site.get("n1", "k") == b"old"
    assert site.get("n1", "later") == b"acknowledged too"
    assert "LOST_WRITES" in site.run("n3", "alarm", "disarm")


def test_a_removed_node_that_has_a_lost_write_raises_the_alarm(site: OperatedNodes) -> None:
    """n1 is removed before it returns. It preserves the write, which can still be exported after n1 has joined anew."""
    lose_a_write(site, elections=1)
    site.run("n3", "member", "remove", "n1")
    site.up("n1")
    until(lambda: site.call("n3", "maintenance/alarm").get("alarms"))
    site.advice("n1", "not_a_member", "except for any preserved-*")
    (preserved,) = (site.directory / "n1").glob("preserved-*")
    site.down("n1")
    for path in set((site.directory / "n1").iterdir()) - {preserved}:
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    site.up("n1", flags=("--join", site.client["n3"]))
    site.wait_healthy(*site.names)
    assert "acknowledged" in site.run("n3", "lost-writes", str(preserved), "--from-revision=1")


def test_founders_that_have_set_their_data_aside_bootstrap_no_cluster(site: OperatedNodes) -> None:
    """n1 and n2 give up their data while n3 is down. Although they are empty and a majority, they wait for a state.

    `mark` writes the file that makes a node set its data aside at its next start. The start after that finds no data.
    """
    cluster_id = int(site.call("n1", "maintenance/status")["header"]["cluster_id"])
    ids = {each["name"]: f"{int(each['ID']):x}" for each in site.members("n1")}
    members = {ids[name]: (name, site.peer[name]) for name in ids}
    site.down()
    for name in ("n1", "n2"):
        facts = {"term": 1, "index": 1, "cluster": f"{cluster_id:x}", "node": ids[name], "members": members}
        mark(site.directory / name, facts)
    site.up("n1", "n2")
    site.down()
    site.up("n1", "n2")
    for name in ("n1", "n2"):
        until(lambda name=name: "no state yet" in str(site.call(name, "maintenance/status").get("errors")))
        assert not site.events(name, "pre_campaign")


def test_a_restored_node_leaves_nodes_that_know_no_histories_alone(tmp_path: Path, release_0_2: Release) -> None:
    """The restored n1 runs today's code, and n2 and n3 run version 0.2. They keep their data, and n1 serves nothing."""
    with OperatedNodes(tmp_path) as site:
        site.command = release_0_2.command
        site.up(*site.names)
        site.wait_healthy(*site.names)
        site.put("n1", "k", "old")
        backup = site.save("n1", "backup")
        site.put("n2", "k", "new")
        site.get("n3", "k")
        site.down()
        site.restore("n1", backup)
        site.command = Nodes.command
        site.up("n1")
        site.command = release_0_2.command
        site.up("n2", "n3")
        assert site.get("n2", "k") == b"new"
        site.wait_logged("n1", "stream_refused")
        assert "a version of raftkv before 0.11.0" in site.log("n1")
        assert site.term("n2") < TERM_JUMP
        site.assert_serves_nothing("n1")


@pytest.mark.full
@pytest.mark.parametrize("version", ["0.1.0", "0.2.0"])
def test_empty_founders_form_no_second_cluster_after_meeting_a_survivor_that_is_too_old(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, version: str
) -> None:
    """n1 and n2 lose their disks and return with today's code. They still wait while n3 is down for its upgrade."""
    with OperatedNodes(tmp_path) as site:
        site.command = unpack_once(version, tmp_path_factory).command
        site.up(*site.names)
        site.put("n1", "k", "old")
        site.get("n3", "k")
        if version != "0.1.0":
            # The members then have each other's data directories on record.
            site.wait_healthy(*site.names)
        site.down("n1", "n2")
        site.command = Nodes.command
        for name in ("n1", "n2"):
            shutil.rmtree(tmp_path / name)
            site.up(name)
            site.wait_logged(name, "a version of raftkv before 0.11.0")
        site.down("n3")
        # The timeout is longer than the time for which a silent peer of another lineage delays a bootstrap.
        with raftkv.Client(site.client["n1"], timeout=10) as client, pytest.raises(raftkv.RaftkvError):
            client.put("k", "second")
        assert "no state yet" in str(site.call("n1", "maintenance/status")["errors"])
