"""Data directories, backups and recipes' records that a release has written open whole in this checkout."""

from __future__ import annotations

import json
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from raftkv import Client, Compacted, ConfigError, LockTimeout, PermissionDenied, QuotaExceeded, Unauthenticated
from raftkv.recipes import blocking as recipes
from raftkv.replica.levels import ROLLBACK_LEVEL
from raftkv.state.commands import JUMP_SIZE
from tests.released import program
from tests.support.commands import NODE, call_raftkv
from tests.support.nodes import Nodes, http
from tests.support.released import VERSIONS, Release
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(300)]

# The filler gets the log compacted, and what follows it stays in the log.
FLAGS = ("--snapshot-entries=50", "--snapshot-catchup-entries=120")


def start(nodes: Nodes, command: Sequence[str]) -> None:
    nodes.command = command
    for name in nodes.names:
        nodes.start(name, *FLAGS)


def stop(nodes: Nodes) -> None:
    for name in list(nodes.processes):
        nodes.kill(name)


def connect(endpoints: Sequence[str], version: str) -> Client:
    return Client(endpoints, timeout=60, **(program.ROOT_LOGIN if program.has_services(version) else {}))


def write(nodes: Nodes, version: str, release: Release, backup: Path) -> dict[str, Any]:
    """Let the release store everything in its newest formats, and kill its nodes. Return what its SDK last read."""
    start(nodes, release.command)
    release.run(program.__file__, version, "prepare", ",".join(nodes.endpoints))
    starts_from_copies = ROLLBACK_LEVEL in VERSIONS[version]["formats"].get("feature_levels", ())
    if starts_from_copies:  # which leads to state format 4
        stop(nodes)
        for name in nodes.names:
            shutil.copytree((nodes.directory / name).rename(nodes.directory / f"{name}.old"), nodes.directory / name)
        start(nodes, release.command)
    for endpoint in nodes.endpoints:
        with Client(endpoint, timeout=60) as client:
            client.put("prepared", endpoint)  # copies take no write before they are on record
            client.get("prepared")  # answered once this node has caught up
    nodes.kill("n3")  # so today's code must apply the remaining entries, as the release has encoded them
    stored = json.loads(release.run(program.__file__, version, "store", ",".join(nodes.endpoints[:2]), backup))
    stop(nodes)
    assert (stored["compacted"] > JUMP_SIZE) == starts_from_copies
    assert len(stored["keys"]) > 50
    return dict(stored)


def check_history(client: Client, stored: dict[str, Any]) -> None:
    compacted = stored["compacted"]
    assert program.everything(client, compacted) == stored["earlier"]
    with pytest.raises(Compacted):
        client.get("changed", revision=compacted - 1)
    with client.watch("changed", start_revision=compacted + 1) as watch:
        events = iter(watch)
        assert [next(events).value for _ in range(2)] == [b"second", b"third"]


def check_recipes(client: Client) -> None:
    """Carry on with each recipe where the release has left off."""
    jobs, alerts = recipes.Queue(client, "jobs"), recipes.PriorityQueue(client, "alerts")
    jobs.put("third")
    alerts.put("soon", priority=5)
    with jobs.take(timeout=30) as job:
        assert job.value == b"first"
    assert [jobs.get(timeout=30).value for _ in range(2)] == [b"second", b"third"]
    assert [alerts.get(timeout=30).value for _ in range(3)] == [b"urgent", b"soon", b"later"]
    assert recipes.Counter(client, "visits").add() == 42
    assert recipes.Barrier(client, "gate").is_closed()
    with pytest.raises(ConfigError, match="permits"), recipes.Semaphore(client, "database", 4).permit():
        pass
    with pytest.raises(LockTimeout), client.lock("held", timeout=0):
        pass
    (instance,) = recipes.Registry(client).instances("web")
    assert (instance.address, instance.metadata) == ("192.0.2.1:80", {"zone": "a"})
    lease = client.lease_info(program.LEASE, keys=True)
    assert (lease.granted_s, lease.keys) == (3600, (b"leased",))
    client.revoke_lease(program.LEASE)
    assert client.get("leased") is None


def check_services(client: Client, endpoints: Sequence[str]) -> None:
    log = recipes.EventLog(client, "account")
    assert log.append({"amount": 1}, expected_version=3) == 4
    assert [event.data["amount"] for event in log.read()] == [100, -30, 5, 1]
    # The initial value would show if the snapshot were not used.
    assert log.rebuild(lambda total, event: total + event.data["amount"], 1000, snapshots="balance").state == 76

    pay = recipes.once(client, key="request", name="payments", fingerprint="cents")(lambda request, cents: "new")
    assert (pay("r1", 900), pay("r2", 900)) == ("old", "new")

    saga = recipes.Saga(client, "orders", [recipes.Step(lambda _: "new", name=name) for name in ("pay", "ship")])
    assert {each.id: each.status for each in saga.states()} == {
        "finished": "completed",
        "stuck": "stuck",
        "pending": "pending",
    }
    saga.resolve("stuck", "retry")
    assert saga.run("finished").results == {"pay": "old", "ship": "old"}
    assert saga.run("stuck").results == {"pay": "old", "ship": "new"}
    assert saga.run("pending").results == {"pay": "new", "ship": "new"}

    assert not recipes.RateLimit(client, "mails", 2, per=86400).allow()

    with pytest.raises(QuotaExceeded):
        client.put("limited/2", "x")
    with Client(endpoints, timeout=60, user="ada", password="ada's secret") as ada:
        assert ada.get("filler/0") is not None
        with pytest.raises(PermissionDenied):
            ada.put("filler/0", "x")
    with Client(endpoints, timeout=60) as stranger, pytest.raises(Unauthenticated):
        stranger.get("filler/0")


def check_use(client: Client, endpoints: Sequence[str], version: str) -> None:
    check_recipes(client)
    if program.has_services(version):
        check_services(client, endpoints)


def test_what_a_release_has_stored_opens_whole(version: str, release: Release, tmp_path: Path) -> None:
    with Nodes(tmp_path, 3) as nodes:
        stored = write(nodes, version, release, tmp_path / "backup")

        start(nodes, NODE)
        for endpoint in nodes.endpoints:
            until(lambda endpoint=endpoint: http(endpoint, "/health")[0] == 200, f"the health of {endpoint}")
            with connect([endpoint], version) as client:
                assert program.everything(client) == stored["keys"]
                check_history(client, stored)
        with connect(nodes.endpoints, version) as client:
            check_use(client, nodes.endpoints, version)
            latest = program.everything(client)
        stop(nodes)

        # The way back, as docs/operate/compatibility.md describes it.
        if version == "0.1.0":
            nodes.command = release.command
            nodes.start("n1")
            assert nodes.processes["n1"].wait(60) != 0
            assert "format 3" in nodes.log("n1").splitlines()[-1]
        else:
            start(nodes, release.command)
            with connect(nodes.endpoints, version) as client:
                assert program.everything(client) == latest

    (tmp_path / "restored").mkdir()
    with Nodes(tmp_path / "restored", 1) as nodes:
        where = ("--name=n1", f"--data-dir={nodes.directory / 'n1'}", f"--initial-cluster=n1={nodes.peer['n1']}")
        code, _, error = call_raftkv("snapshot", "restore", tmp_path / "backup", *where)
        assert code == 0, error
        nodes.start("n1")
        with connect(nodes.endpoints, version) as client:
            assert program.everything(client) == stored["keys"]
            check_use(client, nodes.endpoints, version)
