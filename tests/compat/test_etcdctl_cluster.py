"""Tests the commands of Debian's etcdctl that inspect and maintain a cluster.

The tests run on three real raftkv nodes, and again on etcd 3.4 and 3.5. They share that cluster, and each test keeps
its keys under its own `prefix`. The members are called n1 to n3. `etcdctl(...)` runs a command that must succeed, and
returns its output. `etcdctl.json(...)` parses the output of `-w json`, and `etcdctl.refused(...)` returns the error of
a command that must fail. `Etcdctl(endpoints)` is an etcdctl that knows only those members.
"""

from __future__ import annotations

import hashlib
import re
from pathlib import Path
from typing import Any

import pytest

from tests.support.clusters import Cluster, Etcdctl, running_cluster
from tests.support.commands import run_raftkv
from tests.support.nodes import Nodes, http
from tests.support.waiting import until

pytestmark = [pytest.mark.system, pytest.mark.integration]


def statuses(etcdctl: Etcdctl) -> dict[str, dict[str, Any]]:
    """Wait until all members follow one leader, and return the status of each endpoint.

    A stall of the machine can cause an election at any time.
    """
    seen: dict[str, dict[str, Any]] = {}

    def agree() -> bool:
        seen.update({line["Endpoint"]: line["Status"] for line in etcdctl.json("endpoint", "status")})
        led = {(status.get("leader", 0), status["raftTerm"]) for status in seen.values()}
        return len(led) == 1 and 0 not in led.pop()

    until(agree)
    return seen


def leader_endpoint(etcdctl: Etcdctl) -> str:
    found = [name for name, status in statuses(etcdctl).items() if status["leader"] == status["header"]["member_id"]]
    assert len(found) == 1
    return found[0]


def test_status_of_each_endpoint(etcdctl: Etcdctl, prefix: str) -> None:
    etcdctl("put", f"{prefix}k", "v")
    seen = statuses(etcdctl)
    assert set(seen) == set(etcdctl.endpoints)
    assert len({status["header"]["member_id"] for status in seen.values()}) == len(seen)
    for attribute in ("leader", "raftTerm", "version"):
        assert len({status[attribute] for status in seen.values()}) == 1, attribute
    for status in seen.values():
        assert [int(part) for part in status["version"].split(".")] >= [3, 4, 0]
        assert status["dbSize"] > 0
        assert status["dbSizeInUse"] > 0
        assert 0 < status["raftAppliedIndex"] <= status["raftIndex"]
        assert "errors" not in status


@pytest.mark.parametrize("form", ["simple", "table", "fields"])
def test_status_in_other_forms(etcdctl: Etcdctl, form: str) -> None:
    statuses(etcdctl)
    out = etcdctl("endpoint", "status", "-w", form)
    assert all(endpoint in out for endpoint in etcdctl.endpoints)
    if form == "table":
        lines = [[cell.strip() for cell in line.split("|")] for line in out.splitlines() if line.startswith("|")]
        leads = lines[0].index("IS LEADER")
        assert sorted(line[leads] for line in lines[1:]) == ["false"] * (len(etcdctl.endpoints) - 1) + ["true"]


def test_health_of_each_endpoint(etcdctl: Etcdctl) -> None:
    done = etcdctl.run("endpoint", "health")
    report = done.stdout + done.stderr
    assert done.returncode == 0
    assert report.count("is healthy: successfully committed proposal") == len(etcdctl.endpoints)
    answer = etcdctl.json("endpoint", "health")
    assert {line["endpoint"]: line["health"] for line in answer} == dict.fromkeys(etcdctl.endpoints, True)


def test_members_are_found_from_one_endpoint(etcdctl: Etcdctl) -> None:
    """`--cluster` asks for the member list and goes to the client URLs in it."""
    out = Etcdctl(etcdctl.endpoints[:1]).json("endpoint", "health", "--cluster")
    assert sorted(line["endpoint"].removeprefix("http://") for line in out) == sorted(etcdctl.endpoints)


def test_hash_of_the_keys_is_the_same_everywhere(etcdctl: Etcdctl, prefix: str) -> None:
    at = etcdctl.json("put", f"{prefix}k", "v")["header"]["revision"]
    for endpoint in etcdctl.endpoints:
        # After a linearizable read, this member has applied the put.
        Etcdctl((endpoint,))("get", f"{prefix}k")
    seen = etcdctl.json("endpoint", "hashkv", f"--rev={at}")
    assert {line["Endpoint"] for line in seen} == set(etcdctl.endpoints)
    assert len({line["HashKV"]["hash"] for line in seen}) == 1
    # A later write does not change the hash at that revision.
    etcdctl("put", f"{prefix}k", "w")
    later = etcdctl.json("endpoint", "hashkv", f"--rev={at}")
    assert {line["HashKV"]["hash"] for line in later} == {line["HashKV"]["hash"] for line in seen}
    assert len(etcdctl("endpoint", "hashkv").splitlines()) == len(etcdctl.endpoints)


def test_hash_of_a_future_revision(etcdctl: Etcdctl) -> None:
    refusal = Etcdctl(etcdctl.endpoints[:1]).refused("endpoint", "hashkv", "--rev=1000000000")
    assert "etcdserver: mvcc: required revision is a future revision" in refusal


def test_member_list(etcdctl: Etcdctl) -> None:
    members = etcdctl.json("member", "list")["members"]
    assert sorted(member["name"] for member in members) == [f"n{i + 1}" for i in range(len(etcdctl.endpoints))]
    assert sorted(url.removeprefix("http://") for member in members for url in member["clientURLs"]) == sorted(
        etcdctl.endpoints
    )
    assert all(member["peerURLs"] for member in members)
    ids = {status["header"]["member_id"] for status in statuses(etcdctl).values()}
    assert {member["ID"] for member in members} == ids


def test_member_list_in_other_forms(etcdctl: Etcdctl) -> None:
    simple = sorted(line.split(", ") for line in etcdctl("member", "list").splitlines())
    assert [line[1] for line in simple] == ["started"] * len(etcdctl.endpoints)
    # The sixth column says whether the member is a learner.
    assert all(line[5] == "false" for line in simple)
    table = etcdctl("member", "list", "-w", "table")
    assert all(line[0] in table for line in simple)
    fields = etcdctl("member", "list", "-w", "fields")
    assert fields.count('"Name"') == len(etcdctl.endpoints)


def test_move_leader(etcdctl: Etcdctl) -> None:
    seen = statuses(etcdctl)
    old = leader_endpoint(etcdctl)
    target = next(status["header"]["member_id"] for name, status in seen.items() if name != old)
    out = etcdctl("move-leader", f"{target:x}")
    assert out == f"Leadership transferred from {seen[old]['header']['member_id']:x} to {target:x}\n"
    moved = statuses(etcdctl)
    assert moved[old]["leader"] == target
    assert moved[old]["raftTerm"] > seen[old]["raftTerm"]
    etcdctl("put", "move-leader/after", "v")


def test_move_leader_to_somebody_unknown(etcdctl: Etcdctl) -> None:
    assert "etcdserver: bad leader transferee" in etcdctl.refused("move-leader", "123")


def test_move_leader_asks_the_leader(etcdctl: Etcdctl) -> None:
    """etcdctl sends the request only to the leader, so it refuses if a follower's status says that it does not lead."""
    leader = leader_endpoint(etcdctl)
    follower = next(name for name in etcdctl.endpoints if name != leader)
    target = statuses(etcdctl)[follower]["header"]["member_id"]
    assert "no leader endpoint given" in Etcdctl((follower,)).refused("move-leader", f"{target:x}")


def test_defragment(etcdctl: Etcdctl) -> None:
    out = etcdctl("defrag")
    assert out.count("Finished defragmenting etcd member") == len(etcdctl.endpoints)


def test_no_alarms(etcdctl: Etcdctl) -> None:
    assert etcdctl("alarm", "list") == ""
    assert etcdctl("alarm", "disarm") == ""


def test_snapshot_arrives_whole(etcdctl: Etcdctl, tmp_path: Path, prefix: str) -> None:
    """The snapshot has the form that etcdctl checks: blocks of 512 bytes, and then their SHA-256 of 32 bytes."""
    etcdctl("put", f"{prefix}k", "v")
    target = tmp_path / "saved"
    Etcdctl(etcdctl.endpoints[:1])("snapshot", "save", str(target))
    saved = target.read_bytes()
    assert len(saved) % 512 == 32
    assert hashlib.sha256(saved[:-32]).digest() == saved[-32:]


def test_raftkv_restores_what_etcdctl_saved(
    raftkv_or_etcd: Cluster, etcdctl: Etcdctl, tmp_path: Path, prefix: str
) -> None:
    """`raftkv snapshot restore` accepts the snapshot of either server, and finds the latest write's revision in it."""
    at = etcdctl.json("put", f"{prefix}k", "v")["header"]["revision"]
    # After a linearizable read, this member has applied the put.
    Etcdctl(etcdctl.endpoints[:1])("get", f"{prefix}k")
    Etcdctl(etcdctl.endpoints[:1])("snapshot", "save", str(tmp_path / "saved"))
    options = ["--name", "n1", "--data-dir", str(tmp_path / "data"), "--initial-cluster", "n1=127.0.0.1:1"]
    done = run_raftkv("snapshot", "restore", tmp_path / "saved", *options)
    assert done.returncode == 0, done.stderr
    assert not done.stderr
    assert int(re.search(r"of the backup: (\d+)", done.stdout)[1]) >= at


def test_every_member_takes_writes(etcdctl: Etcdctl, prefix: str) -> None:
    """Each member takes a write, and the next member returns it."""
    for number, endpoint in enumerate(etcdctl.endpoints):
        Etcdctl((endpoint,))("put", f"{prefix}k", str(number))
        following = etcdctl.endpoints[(number + 1) % len(etcdctl.endpoints)]
        assert Etcdctl((following,))("get", f"{prefix}k", "--print-value-only") == f"{number}\n"


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.full
def test_check_perf(tmp_path: Path) -> None:
    """etcdctl's small load, up to 150 writes a second for a minute, runs to its verdict without an error.

    The verdict is about speed, which depends on what else the machine does during the tests.
    """
    with running_cluster("raftkv", tmp_path, 1) as cluster:
        done = Etcdctl(cluster.endpoints).run("check", "perf", "--load=s", timeout_s=150)
    verdict = (done.stdout + done.stderr).replace("\r", "\n")
    assert re.search(r"Throughput (is|too low:) [1-9]\d* writes/s", verdict), verdict
    assert "error" not in verdict.lower(), verdict


def test_writes_pass_by_a_node_that_is_out_of_service(tmp_path: Path) -> None:
    """etcdctl still knows a removed raftkv node. That node answers Unavailable, so etcdctl retries at another one.

    Every put succeeds, and is applied exactly once.
    """
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name)
        until(lambda: all(http(nodes.client[name], "/readyz")[0] == 200 for name in nodes.names))
        etcdctl = Etcdctl(tuple(nodes.client[name] for name in nodes.names))
        removed, status = next(
            (name, each) for name, each in statuses(etcdctl).items() if each["leader"] != each["header"]["member_id"]
        )
        etcdctl("member", "remove", f"{status['header']['member_id']:x}")
        until(lambda: "not a member" in http(removed, "/readyz")[1])
        puts = []

        def has_met_the_node() -> bool:
            """Put the key once more, and return whether etcdctl has logged a refusal by the removed node."""
            puts.append(etcdctl.run("put", "k", "v"))
            return "code = Unavailable" in puts[-1].stderr

        until(has_met_the_node)
        assert not [put.stderr for put in puts if put.returncode]
        assert etcdctl.json("get", "k")["kvs"][0]["version"] == len(puts)
