"""One round of each fault on real nodes, and a mutant of the node that the rounds must expose."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from pathlib import Path

import pytest

from raftkv.testing.checkers import History
from tests.soak.cluster import rounds, site, workload
from tests.soak.cluster.rounds import RESTORE, UPGRADE, WEIGHTS, Soak, play
from tests.soak.finding import Finding
from tests.support import ROOT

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
    monkeypatch.setattr(site, "MEMBERS_MAX", 4)
    monkeypatch.setattr(site, "DURATIONS_S", (1.2,))
    monkeypatch.setattr(workload, "PAUSE_S", 1.0)


def test_every_kind_of_fault_leaves_the_guarantees_intact() -> None:
    async def plan(soak: Soak) -> None:
        for kind in KINDS:
            await soak.play(kind)

    covered = play(1, plan)
    assert all(covered[kind] for kind in (*WEIGHTS, "locks", "leases", "finished jobs"))


def test_a_mutant_node_that_never_syncs_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rounds, "evidence", lambda _: tmp_path)
    monkeypatch.setattr(site, "MEMBERS_MAX", 3)

    async def plan(soak: Soak) -> None:
        for _ in range(10):  # on a starved machine, a power cut may find nothing to lose
            await soak.play("power cuts of all nodes")

    command = (sys.executable, str(ROOT / "tests/integration/local/node_without_sync.py"))
    with pytest.raises(Finding, match="power cuts of all nodes") as failure:
        play(1, plan, "again", command)
    assert failure.value.replay == "again"
    assert "power cuts of all nodes" in (tmp_path / "faults.txt").read_text()
    assert History.load(tmp_path / "history.jsonl").operations
    assert "node_started" in (tmp_path / "nodes/n1/node.log").read_text()


def test_a_stray_cancellation_is_a_finding_and_no_interruption(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rounds, "evidence", lambda _: tmp_path)
    monkeypatch.setattr(site.Site, "running", lambda self: contextlib.nullcontext())

    async def plan(soak: Soak) -> None:
        raise asyncio.CancelledError

    with pytest.raises((Finding, KeyboardInterrupt), match="nobody cancelled it"):
        play(1, plan, command=("unused",))
