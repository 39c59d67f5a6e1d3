"""One of three real nodes is left out of a restore. Each test does what `raftkv doctor` then advises."""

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


def advice_on(operator, name):
    """Wait until doctor blames the node `name`, and no other node, for the other data. Return the remedy."""
    until(lambda: operator.find("another_history")["members"] == [name])
    return operator.finding["remedy"]


def test_a_forgotten_node_that_runs_first_is_named_and_stopping_it_helps(site, backup):
    site.up("n3")
    restore_and_start(site, backup, "n1", "n2")

    # The advice is the same whether doctor is given all nodes, only a restored one, or only the forgotten one.
    for endpoints in (site.endpoints, [site.client["n1"]], [site.client["n3"]]):
        operator = Operator(endpoints)
        remedy = advice_on(operator, "n3")
        assert remedy.startswith("Stop n3, repeat there the `raftkv snapshot restore`")
        assert "n1, n2 begin to serve a few seconds after the stop" in remedy
        assert list(operator.findings) == ["another_history"]
    assert until(lambda: site.events("n1", "other_history"))[0]["differs_from"] == "n3"

    site.down("n3")
    assert site.get("n1", "k") == b"old"
    restore_and_start(site, backup, "n3")
    operator.sees_it_clear()


def test_a_forgotten_founding_member_has_to_be_restored(site, backup):
    site.up("n1")
    restore_and_start(site, backup, "n2", "n3")
    operator = Operator(site.endpoints)

    assert "Stopping alone is not enough" in advice_on(operator, "n1")

    site.down("n1")
    restore_and_start(site, backup, "n1")
    operator.sees_it_clear()
    assert site.get("n1", "k") == b"old"


def test_a_forgotten_node_that_starts_later_is_named_and_replaced(site, backup):
    restore_and_start(site, backup, "n1", "n2")
    site.put("n1", "formed", "without n3")
    operator = Operator([site.client["n1"]])

    # Until n3 starts, the cluster has never heard from it.
    operator.find("member_unstarted")
    operator.is_told("If it still has its data from before a restore or recovery, first restore it like the others")
    assert "never started" not in str(operator.findings)
    assert "Add two members" not in operator.find("single_voter")["remedy"]

    site.up("n3")
    advice_on(operator, "n3")
    assert "member_unstarted" not in operator.findings

    # The command must also work for an operator who has given doctor only the address of the forgotten node.
    on_its_machine = Operator([site.client["n3"]])
    advice_on(on_its_machine, "n3")
    on_its_machine.run("member replace")
    site.wait_healthy(*site.names)
    assert site.get("n3", "k") == b"old"


def test_without_a_restored_majority_no_node_is_blamed(site, backup):
    """Only n1 is restored, n2 has the old data, and n3 is down. Starting n3 brings the old cluster back."""
    site.up("n2")
    restore_and_start(site, backup, "n1")
    operator = Operator(site.endpoints)

    until(lambda: operator.find("another_history")["members"] == ["n1", "n2"])
    operator.is_told("Start the members that are down")

    site.up("n3")
    assert site.get("n2", "k") == b"new"
