"""Tests the soak of real node processes: one round of each fault passes, and planted faults are found.

`play(seed, plan, replay, command)` starts a cluster with `command`, or else with the last release, and runs the
coroutine `plan`. At the end, it stops the members and compares their stored data. It returns counts of what it has
covered. Any failure becomes a `Finding`, which names the round and carries the text `replay`. The faults, the history
and the nodes' logs are then saved in the folder that `rounds.evidence` returns.

`soak.play(kind)` is one round: clients use keys, locks, leases and recipes through a fault of that kind, and then their
history and the replicas are checked. `WEIGHTS` has all kinds. `site.MEMBERS_MAX` is the number of machines.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from pathlib import Path

import pytest

from raftkv.chaos.replicas import DAMAGE_EVENTS
from raftkv.local.supervisor import NODE_COMMAND
from raftkv.testing.checkers import History
from tests.soak.cluster import rounds, site, workload
from tests.soak.cluster.rounds import RESTORE, UPGRADE, WEIGHTS, Soak, play
from tests.soak.finding import Finding
from tests.support import ROOT
from tests.support.operated import forget_key
from tests.support.released import unpack_once

pytestmark = [
    pytest.mark.full,
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.failover,
]

# A member leaves early, because fewer nodes need less CPU.
KINDS = (
    *(UPGRADE, "member removals", "kills", "partitions", "power cuts", "pauses"),
    *("power cuts of all nodes", "leader transfers", "disk replacements", "member additions", RESTORE),
)


@pytest.fixture(autouse=True)
def short_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the soak cheaper, with four machines and faults of 1.2 s. This changes nothing in raftkv."""
    monkeypatch.setattr(site, "MEMBERS_MAX", 4)
    monkeypatch.setattr(site, "DURATIONS_S", (1.2,))
    monkeypatch.setattr(workload, "PAUSE_S", 1.0)


def test_every_kind_of_fault_leaves_the_guarantees_intact() -> None:
    async def plan(soak: Soak) -> None:
        for kind in KINDS:
            await soak.play(kind)

    covered = play(1, plan)
    wanted = (*WEIGHTS, "locks", "leases", "finished jobs", "compared records")
    assert [kind for kind in wanted if not covered[kind]] == []


def test_a_mutant_node_that_never_syncs_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes that acknowledge unsynced writes fail a round of power cuts, and the run saves its evidence."""
    monkeypatch.setattr(rounds, "evidence", lambda _: tmp_path)
    monkeypatch.setattr(site, "MEMBERS_MAX", 3)

    async def plan(soak: Soak) -> None:
        # On a starved machine, a power cut may find nothing to lose, so there are several attempts.
        for _ in range(10):
            await soak.play("power cuts of all nodes")

    command = (sys.executable, str(ROOT / "tests/integration/local/node_without_sync.py"))
    with pytest.raises(Finding, match="power cuts of all nodes") as failure:
        play(1, plan, replay="again", command=command)
    assert failure.value.replay == "again"
    assert "power cuts of all nodes" in (tmp_path / "faults.txt").read_text()
    assert History.load(tmp_path / "history.jsonl").operations
    assert "node_started" in (tmp_path / "nodes/n1/node.log").read_text()


def test_a_replica_that_was_changed_on_disk_is_found(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A key is removed from the disk of the stopped node n3, and the final comparison names that key.

    The nodes run 0.5.0, which does not check its stored data, so nothing else can find or repair the difference.
    """
    monkeypatch.setattr(rounds, "evidence", lambda _: tmp_path)
    monkeypatch.setattr(site, "MEMBERS_MAX", 3)

    async def plan(soak: Soak) -> None:
        cluster = soak.site.cluster
        root = soak.site.root
        # This waits until all members have the key.
        await soak.site.check_replicas((await root.put("odd", "1")).revision)
        await cluster.stop("n3")
        forget_key(cluster.layout.data("n3"), b"odd")
        await cluster.restart("n3")

    with pytest.raises(Finding, match=r"last comparison(?s:.*)key odd.* is only on n1, n2"):
        play(1, plan, command=unpack_once("0.5.0", tmp_path_factory).command)


@pytest.mark.parametrize("event", DAMAGE_EVENTS)
def test_damage_that_a_node_has_logged_is_a_finding(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    """A log line about a damaged or diverged replica fails the run, although the stored data is equal in the end."""
    monkeypatch.setattr(rounds, "evidence", lambda _: tmp_path)
    monkeypatch.setattr(site, "MEMBERS_MAX", 3)

    async def plan(soak: Soak) -> None:
        await soak.site.cluster.stop("n2")
        with soak.site.cluster.log("n2").open("a") as log:
            print(json.dumps({"event": event}), file=log)
        await soak.site.cluster.restart("n2")

    with pytest.raises(Finding, match=f"n2 logged .*{event}"):
        play(1, plan, command=NODE_COMMAND)


def test_a_stray_cancellation_is_a_finding_and_no_interruption(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A `CancelledError` that no signal has caused must not pass for Ctrl-C. The test starts no nodes."""
    monkeypatch.setattr(rounds, "evidence", lambda _: tmp_path)
    monkeypatch.setattr(site.RealDeployment, "running", lambda self: contextlib.nullcontext())

    async def plan(soak: Soak) -> None:
        raise asyncio.CancelledError

    # A `KeyboardInterrupt` would end pytest, so it is caught too. It has no message, and thus fails the match.
    with pytest.raises((Finding, KeyboardInterrupt), match="nobody cancelled it"):
        play(1, plan, command=("unused",))
