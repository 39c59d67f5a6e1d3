"""One of three real nodes is left out of a restore. Each test does what `raftkv doctor` then advises.

`site` is the nodes n1 to n3, which hold k=old. `site.up` starts nodes, `site.down` kills them (all by default), and
`site.put` and `site.get` go through the node that they name. `site.restore` replaces a node's data with a backup.
`site.wait_healthy` waits until the named nodes are the voters.

`Operator(endpoints)` runs doctor. `find(name)` waits for a finding and returns it, and `findings` holds all findings of
the last run. `is_told(text)` asserts that the found remedy has the text, and `run(start)` runs the remedy's command
that begins with `raftkv START`. `sees_it_clear()` waits until doctor finds no problem.
"""

import pytest

from tests.support.remedies import Operator
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]


@pytest.fixture
def backup(site):
    """A backup that holds k=old. The cluster has then stored k=new, and is stopped."""
    backup = site.save("n1", "backup")
    site.put("n1", "k", "new")
    site.down()
    return backup


def restore_and_start(site, backup, *names):
    for name in names:
        site.restore(name, backup)
    site.up(*names)


def wait_for_advice(operator, names, words):
    """Wait until doctor reports other data on just these nodes, with `words` in its remedy. Return the remedy.

    The advice can differ at first, while the nodes are still connecting to each other.
    """

    def is_given():
        finding = operator.find("another_history")
        return finding["members"] == names and words in finding["remedy"]

    until(is_given, f"the advice {words!r} about {names}")
    return operator.finding["remedy"]


def wait_for_sole_finding(operator, name):
    """Wait until `name` is all that doctor reports.

    A node that has just logged `node_started` is also reported as `starting`, until its first health update.
    """
    operator.wait_until(lambda: list(operator.examine()) == [name], f"no finding but {name}")


def test_a_forgotten_node_that_runs_first_is_named_and_stopping_it_helps(site, backup):
    """The restored n1 and n2 wait while n3 runs with the old data. Once n3 stops, they serve the backup's data."""
    site.up("n3")
    restore_and_start(site, backup, "n1", "n2")

    # The advice is the same whether doctor is given all nodes, only a restored one, or only the forgotten one.
    for endpoints in (site.endpoints, [site.client["n1"]], [site.client["n3"]]):
        operator = Operator(endpoints)
        remedy = wait_for_advice(operator, ["n3"], "Stop n3, repeat there the `raftkv snapshot restore`")
        assert "n1, n2 begin to serve a few seconds after the stop" in remedy
        assert operator.findings.keys() - {"starting"} == {"another_history"}
        wait_for_sole_finding(operator, "another_history")
    assert until(lambda: site.events("n1", "other_history"))[0]["differs_from"] == "n3"

    site.down("n3")
    assert site.get("n1", "k") == b"old"
    restore_and_start(site, backup, "n3")
    operator.sees_it_clear()


def test_a_forgotten_founding_member_has_to_be_restored(site, backup):
    """If the forgotten node is n1, the first founder, doctor says that stopping it is not enough."""
    site.up("n1")
    restore_and_start(site, backup, "n2", "n3")
    operator = Operator(site.endpoints)

    wait_for_advice(operator, ["n1"], "Stopping alone is not enough")

    site.down("n1")
    restore_and_start(site, backup, "n1")
    operator.sees_it_clear()
    assert site.get("n1", "k") == b"old"


def test_a_forgotten_node_that_starts_later_is_named_and_replaced(site, backup):
    """n1 and n2 have formed the restored cluster before n3 starts with its old data. `member replace` brings n3 in."""
    restore_and_start(site, backup, "n1", "n2")
    site.put("n1", "formed", "without n3")
    until(lambda: sum("clientURLs" in member for member in site.members("n1")) == 2, "the addresses of n1 and n2")
    operator = Operator([site.client["n1"]])

    # Until n3 starts, the cluster has never heard from it.
    operator.find("member_unstarted")
    operator.is_told("If it still has its data from before a restore or recovery, first restore it like the others")
    assert "never started" not in str(operator.findings)
    assert "Add two members" not in operator.find("single_voter")["remedy"]

    site.up("n3")
    wait_for_advice(operator, ["n3"], "run `raftkv member replace n3")
    assert "member_unstarted" not in operator.findings

    # The command must also work for an operator who has given doctor only the address of the forgotten node.
    on_its_machine = Operator([site.client["n3"]])
    wait_for_advice(on_its_machine, ["n3"], "run `raftkv member replace n3 --endpoints 127.0.0.1:")
    on_its_machine.run("member replace")
    site.wait_healthy(*site.names)
    assert site.get("n3", "k") == b"old"


@pytest.mark.full
def test_without_a_restored_majority_no_node_is_blamed(site, backup):
    """Only n1 is restored, n2 has the old data, and n3 is down. Starting n3 brings the old cluster back."""
    site.up("n2")
    restore_and_start(site, backup, "n1")
    operator = Operator(site.endpoints)

    wait_for_advice(operator, ["n1", "n2"], "Start the members that are down")

    site.up("n3")
    assert site.get("n2", "k") == b"new"


@pytest.mark.full
def test_a_forgotten_node_with_a_higher_revision_can_simply_be_stopped(site, backup):
    """n3 has the data of an earlier restore. Once it stops, n1 and n2 go beyond its revisions."""
    restore_and_start(site, backup, *site.names)
    used_revision = site.put("n3", "k", "first attempt")
    later_backup = site.save("n3", "later")
    site.down()
    restore_and_start(site, later_backup, "n3")
    restore_and_start(site, backup, "n1", "n2")

    wait_for_advice(Operator(site.endpoints), ["n3"], "Stop n3, repeat there the `raftkv snapshot restore`")

    site.down("n3")
    assert site.put("n1", "k", "second attempt") > used_revision


@pytest.mark.full
def test_a_node_that_is_forgotten_in_a_second_restore_of_the_same_backup(site, backup):
    """The lineages then look alike, so n3 takes n1 and n2 for members that have lost their disks."""
    restore_and_start(site, backup, *site.names)
    site.wait_healthy(*site.names)
    site.down("n1", "n2")
    restore_and_start(site, backup, "n1", "n2")
    operator = Operator(site.endpoints)

    advice = "If you have restored this node but not n3, stop all nodes, and restore every one of them"
    until(lambda: advice in operator.find("store_not_on_record")["remedy"])

    site.down()
    restore_and_start(site, backup, *site.names)
    operator.sees_it_clear()


@pytest.mark.full
def test_a_node_that_was_restored_alone_does_not_take_the_others_for_lost(site, backup):
    """Doctor is given only the restored node, which does not know the client addresses of the serving majority."""
    site.up("n2", "n3")
    site.put("n2", "k", "served")
    restore_and_start(site, backup, "n1")
    operator = Operator([site.client["n1"]])

    wait_for_sole_finding(operator, "another_history")

    operator.find("another_history")
    until(lambda: site.standing("n2", "n1") == "another history")
    # The restore has given n1 a higher revision than the others have, but no client has seen it.
    assert "fencing tokens" not in Operator(site.endpoints).find("another_history")["remedy"]
    operator.run("member replace", **{"HOST:PORT": site.client["n2"]})
    site.wait_healthy(*site.names)
    assert site.get("n1", "k") == b"served"


@pytest.mark.full
def test_a_late_node_with_a_higher_revision_shows_that_the_cluster_repeats_revisions(site, backup):
    """n1 and n2 have served a restored cluster. Then n2 and n3 return to the data from before that restore."""
    data = site.directory / "n2"
    old_data = data.rename(site.directory / "old")
    data.mkdir()
    restore_and_start(site, backup, "n1", "n2")
    site.put("n1", "k", "restored")
    site.down()
    data.rename(site.directory / "restored")
    old_data.rename(data)
    site.up("n2", "n3")
    site.put("n2", "k", "the old cluster again")
    site.up("n1")

    remedy = wait_for_advice(Operator(site.endpoints), ["n1"], "fencing tokens that n1 has already reached")

    assert "stop all programs that write, save a backup from a serving member, and restore all nodes from it." in remedy
    # Once n1 has another client address than the cluster knows, doctor has to ask for it.
    site.down("n1")
    site.client["n1"] = site.spare
    site.up("n1")
    remedy = wait_for_advice(Operator([site.client["n2"]]), ["n1"], "first add the client address of n1 to --endpoints")
    assert remedy.startswith("If the serving members have returned to their data from before a restore or recovery")
