"""What `doctor` makes of clusters that a test cannot run on loopback.

No node runs. The tests write by hand the `Answer` that doctor would collect from each address, and check the findings.
An `Answer` with an error and no status stands for a node that did not respond. A member's `standing` is the responding
node's objection to that member, such as "another history" for data of a different origin.
"""

from __future__ import annotations

import dataclasses
import re

import pytest

from raftkv._pb.activity_pb2 import LatencyBucket, NodeFacts
from raftkv._pb.cluster_pb2 import Member
from raftkv._pb.common_pb2 import ResponseHeader
from raftkv._pb.maintenance_pb2 import StatusResponse
from raftkv.cli.admin.doctor_findings import diagnose
from raftkv.cli.admin.doctor_records import Answer, Finding, Survey
from raftkv.common.conditions import CONDITIONS
from tests.support import ROOT


def healthy_answers(hosts: tuple[int, ...] = (1, 2, 3), scheme: str = "https") -> list[Answer]:
    """Return the answers of healthy members n1, n2, ... with the IDs 1, 2, ..., of which n1 is the leader.

    `hosts` has the last byte of each member's IP address, so members with equal numbers share a machine.
    """
    members = tuple(
        Member(
            ID=number,
            name=f"n{number}",
            clientURLs=[f"{scheme}://192.0.2.{host}:{2379 + 10 * number}"],
            peerURLs=[f"{scheme}://192.0.2.{host}:{2380 + 10 * number}"],
        )
        for number, host in enumerate(hosts, 1)
    )
    return [
        Answer(
            member.clientURLs[0].partition("://")[2],
            StatusResponse(header=ResponseHeader(cluster_id=7, member_id=member.ID), leader=1, raftkv_version="0.4.0"),
            members,
            facts=NodeFacts(),
        )
        for member in members
    ]


def found(answers: list[Answer]) -> dict[str, Finding]:
    """Return doctor's findings by their names."""
    return {finding.name: finding for finding in diagnose(Survey(tuple(answers)))}


@pytest.mark.parametrize(
    ("hosts", "names"),
    [
        ((1,), {"single_voter"}),
        ((1, 2), {"even_voters"}),
        ((1, 2, 3), set()),
        ((1, 1, 2), {"shared_host"}),
        ((1, 1, 2, 2, 3), set()),
    ],
)
def test_voters(hosts: tuple[int, ...], names: set[str]) -> None:
    """Doctor warns of a single voter, of an even number, and of a machine whose failure would cost the quorum."""
    findings = found(healthy_answers(hosts))
    assert set(findings) == names
    assert all(finding.severity == "warning" for finding in findings.values())


def test_a_learner_is_no_fourth_voter() -> None:
    answers = healthy_answers((1, 2, 3, 4))
    answers[0].members[3].isLearner = True
    assert not found(answers)


def test_exposure_is_the_nodes_own_word_or_else_read_from_its_urls() -> None:
    """A raftkv node reports that it is unprotected. etcd does not, so doctor concludes it from the URLs."""
    answers = healthy_answers()
    answers[1].status.exposure = "clients reach 0.0.0.0:2379 without authentication"
    finding = found(answers)["exposed"]
    assert finding.members == ("n2",)
    assert "raftkv auth enable" in finding.remedy
    assert "--cert-file" not in finding.remedy

    # A server without a `raftkv_version` is etcd.
    (etcd,) = healthy_answers((1,), "http")
    etcd.status.raftkv_version = ""
    (detail,) = found([dataclasses.replace(etcd, lacks_authentication=True)])["exposed"].details
    assert "clients reach 192.0.2.1:2389 without TLS and authentication; peers reach" in detail


def test_a_node_that_may_bootstrap_again() -> None:
    answers = healthy_answers()
    answers[2].facts.may_bootstrap = True
    assert found(answers)["may_bootstrap"].members == ("n3",)


@pytest.mark.parametrize(
    ("offsets", "names"),
    [
        ([(0, 0.1), (0, 0.1), (-5, -4.9)], ("n3",)),
        # Only this machine's clock is wrong.
        ([(60, 60.1)] * 3, None),
        ([(0, 0.1), (0, 0.1), (-4, 5)], None),  # a slow answer
    ],
)
def test_clocks(offsets: list[tuple[float, float]], names: tuple[str, ...] | None) -> None:
    """Doctor names a node whose clock certainly differs from the others by more than a second.

    `offsets` has, for each node, the lower and the upper bound of its clock's lead over this machine, in seconds.
    `names` has the reported nodes, or None if there is no finding.
    """
    answers = [
        dataclasses.replace(each, clock_offset_s=one) for each, one in zip(healthy_answers(), offsets, strict=True)
    ]
    finding = found(answers).get("clock_offset")
    assert (finding and finding.members) == names


def test_every_condition_is_reported_as_the_table_describes_it() -> None:
    """A condition that n2 reports becomes a finding with the texts of its row in the product's table `CONDITIONS`."""
    for row in CONDITIONS.values():
        answers = healthy_answers()
        answers[1].status.conditions.add(name=row.name)
        (finding,) = found(answers).values()
        assert finding.name == row.name
        assert finding.severity == row.severity
        assert finding.summary == row.summary
        assert finding.remedy == row.remedy.replace("NAME", "n2")


def test_conditions_of_newer_and_errors_of_older_nodes() -> None:
    """An unknown condition and the error strings of older nodes become findings about the right members.

    A report that names a member ID is about that member. Any other is about the node that sent it.
    """
    answers = healthy_answers()
    answers[0].status.conditions.add(name="from_the_future", member=3)
    answers[1].status.errors.extend(["raftkv: store not on record", "memberID:1 alarm:NOSPACE ", "something else"])
    members = {name: finding.members for name, finding in found(answers).items()}
    assert members == {
        "from_the_future": ("n3",),
        "store_not_on_record": ("n2",),
        "nospace": ("n1",),
        "node_error": ("n2",),
    }


@pytest.mark.parametrize(("quick", "slow", "is_slow"), [(10, 9, False), (1000, 20, True), (10_000, 20, False)])
def test_a_few_slow_syncs_are_no_slow_disk(quick: int, slow: int, is_slow: bool) -> None:
    """A disk is slow only if at least 10 syncs, and more than 1 % of all, took 0.1 s or longer."""
    answers = healthy_answers()
    answers[0].facts.log_syncs.extend([LatencyBucket(low=0.001, count=quick), LatencyBucket(low=0.128, count=slow)])
    assert ("slow_disk" in found(answers)) == is_slow


def test_a_refusal_is_no_outage() -> None:
    """Nodes that reject the credentials, or whose login hangs, are reported as that and not as unreachable."""
    answers = [Answer(each.address, error="permission denied", is_refused=True) for each in healthy_answers()]
    assert set(found(answers)) == {"needs_root"}
    assert set(found([healthy_answers()[0], *answers[1:]])) == {"needs_root"}
    assert set(found([Answer(answers[0].address, error="timed out", is_login_stuck=True)])) == {"login_stuck"}


def test_voters_that_only_we_cannot_reach_are_no_lost_quorum() -> None:
    """Only n1 responds, but it is the leader, so the quorum exists."""
    first, *others = healthy_answers()
    assert set(found([first, *(Answer(each.address, error="no route") for each in others)])) == {"member_unreachable"}


def test_a_failed_read_is_a_problem_although_the_status_is_fine() -> None:
    first, *others = healthy_answers()
    assert found([dataclasses.replace(first, error="timed out"), *others])["read_failed"].members == ("n1",)


def test_the_manual_lists_every_finding() -> None:
    source = (ROOT / "raftkv/cli/admin/doctor_findings.py").read_text()
    names = set(re.findall(r'Finding\(\s*"(\w+)"', source))
    assert len(names) > 10
    assert not [name for name in names if f"`{name}`" not in (ROOT / "docs/operate/doctor.md").read_text()]


def test_empty_nodes_that_are_a_majority_are_not_preferred_to_the_node_with_the_data() -> None:
    """n1 and n2 have lost their disks, and try to bootstrap the cluster again beside n3, which does not respond.

    Revision 1 shows that n1 and n2 are empty. Doctor must ask for n3 to be started, and not for its data to be
    replaced.
    """
    members = [Member(ID=number, name=f"n{number}") for number in (1, 2, 3)]
    members[0].standing = "another history"
    members[2].standing = "another history"
    status = StatusResponse(header=ResponseHeader(cluster_id=7, member_id=1, revision=1), raftkv_version="0.11.0")
    status.conditions.add(name="another_history")
    second = StatusResponse(header=ResponseHeader(cluster_id=7, member_id=2, revision=1), raftkv_version="0.11.0")

    finding = found([Answer("192.0.2.1:2379", status, tuple(members)), Answer("192.0.2.2:2379", second)])

    assert finding["another_history"].remedy.startswith("Start the members that are down")


def test_doctor_does_not_guess_whether_a_forgotten_node_is_a_founding_member() -> None:
    """n1 to n3 are restored, and n5 has old data. n4 has not connected, so its name is unknown.

    A restored cluster starts only with all its founding members, which are the first majority by name. Without n4's
    name, doctor cannot tell who they are. It must claim neither that stopping n5 is enough nor that it is not.
    """
    members = [Member(ID=number, name=name) for number, name in enumerate(("n1", "n2", "n3", "", "n5"), 1)]
    members[0].standing = "another history"
    members[4].standing = "another history"
    status = StatusResponse(header=ResponseHeader(cluster_id=7, member_id=1, revision=10**9), raftkv_version="0.11.0")
    status.conditions.add(name="another_history")

    finding = found([Answer("192.0.2.1:2379", status, tuple(members))])["another_history"]

    assert finding.members == ("n5",)
    assert "Stopping alone is not enough" not in finding.remedy
    assert "begin to serve" not in finding.remedy
