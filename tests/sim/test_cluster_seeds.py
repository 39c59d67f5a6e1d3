"""Whole clusters under faults, one seed each.

RAFTKV_SIM_SEEDS=N runs N short seeds instead of the usual few, and RAFTKV_SIM_FROM=M starts with seed M. A seed that
fails prints how to replay it. A seed that has found a bug gets a test of its own, and stores its settings in
regressions/. A change to the simulator or to raftkv can still turn it into another run.
"""

from __future__ import annotations

import os
from dataclasses import fields, replace
from pathlib import Path
from unittest.mock import patch, sentinel

import pytest

from raftkv.raft import automatic_changes
from raftkv.raft.types import ConfState
from raftkv.server.assembly import raft_config
from raftkv.server.settings.config import NodeConfig
from raftkv.sim.cluster import SimCluster
from raftkv.sim.config import PRODUCTION, SMALL, SimConfig
from raftkv.sim.faults import FaultMix
from tests.simulator.__main__ import main
from tests.simulator.run import Report, SeedFailed, run_phases, run_seed
from tests.support.seeds import REGRESSIONS, play, replay

SEEDS = int(os.environ.get("RAFTKV_SIM_SEEDS", "240"))
FIRST = int(os.environ.get("RAFTKV_SIM_FROM", "0"))
LONG_SEEDS = 9
PARTS = 3
LONG_PARTS = 3


KINDS = {item.name for item in fields(FaultMix)} - {
    "interval_ticks",
    "conditions",
    "clock_spread",
    "crash_detection_chance",
}


def check_that_something_happened(reports: list[Report]) -> None:
    """A run without calls, without faults or without answers proves nothing."""
    assert {kind for report in reports for kind in report.faults} == KINDS
    count = len(reports)
    assert sum(report.acknowledged for report in reports) > 30 * count
    assert sum(report.unknown for report in reports) > count
    assert sum(report.failed for report in reports) > count
    assert sum(report.terms for report in reports) > count
    assert len({report.nodes for report in reports}) > 1


def test_a_few_seeds() -> None:
    assert sum(play(seed, ticks=100).acknowledged for seed in range(1000, 1010)) > 300


@pytest.mark.slow
@pytest.mark.parametrize("part", [0, *(pytest.param(part, marks=pytest.mark.full) for part in range(1, PARTS))])
def test_short_seeds(part: int) -> None:
    check_that_something_happened([play(seed, ticks=100) for seed in range(FIRST + part, FIRST + SEEDS, PARTS)])


@pytest.mark.full
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("part", range(LONG_PARTS))
@pytest.mark.parametrize("nodes", [3, 5, 7])
def test_long_seeds(nodes: int, part: int) -> None:
    for seed in range(FIRST + part, FIRST + LONG_SEEDS, LONG_PARTS):
        play(seed, ticks=1500, nodes=nodes)


@pytest.mark.slow
def test_the_backlog_of_a_limited_link_does_not_count_as_a_lost_leader() -> None:
    """Entries of a deposed leader arrive long after the last fault, so its followers elect no other."""
    replay(9000064, ticks=200)


def test_a_fresh_seed_has_the_settings_of_a_real_node() -> None:
    real, options = NodeConfig(name="n1", data_dir=Path("n1")), SimConfig.of(seed=1).options
    assert options.raft == raft_config(real)


def test_a_seed_decides_everything() -> None:
    for seed in (3, 4, 5):
        assert play(seed, ticks=60) == play(seed, ticks=60)


def test_a_wiped_node_is_not_heard_before_its_greeting() -> None:
    """The greeting tells the leader of a cluster without founders to send a snapshot, and not the log from index 1."""
    cluster = SimCluster(0, replace(SimConfig.of(0, nodes=3), has_founders=False))
    node, wiped = cluster.nodes[1], cluster.nodes[2]
    wiped.replace_disk(None)
    cluster.start()
    with patch.object(node, "receive") as receive:
        cluster.on_message(wiped.id, node.id, sentinel.early, wiped.store)
        cluster.on_connected(wiped.id, node.id)
        cluster.on_message(wiped.id, node.id, sentinel.late, wiped.store)
    receive.assert_called_once_with(wiped.id, sentinel.late, wiped.store)


def test_a_wiped_node_hears_nobody_before_a_greeting() -> None:
    """Otherwise it gets an old Append of a dead leader, which no real stream could deliver."""
    replay(532261606, ticks=100)


def test_the_idle_failover_waits_for_a_congested_link_between_followers() -> None:
    assert replay(183738749, ticks=100).faults["limited_link"]


def test_a_cluster_that_makes_a_lost_disk_its_only_voter_stops_before_any_write() -> None:
    """Node 3 is down, and node 1 is wiped just before leader 2 proposes the change that forms the cluster."""
    report = replay(532263113, ticks=100)
    assert (report.lost_only_voter, report.entries) == (True, 1)  # only the empty entry of the first term


def test_no_other_loss_of_a_disk_excuses_a_cluster_that_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    """The same run, but the cluster is never formed."""
    monkeypatch.setattr(automatic_changes, "_propose_founding", lambda raft: None)
    with pytest.raises(SeedFailed, match="V1"):
        replay(532263113, ticks=100)


def test_a_stale_log_does_not_excuse_a_cluster_that_has_grown() -> None:
    cluster = SimCluster(532263113, SimConfig.of(532263113, str(REGRESSIONS / "532263113.json")))
    assert not run_phases(cluster, 100)
    cluster.invariants._confs[1000] = ConfState(voters=(1, 2, 3))
    assert not cluster.faults.is_only_voter_lost()


@pytest.mark.parametrize("settings", [PRODUCTION, SMALL])
def test_printed_settings_repeat_the_run(settings: str, tmp_path, capsys, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", ["", "--seed=4", f"--settings={settings}", "--print-settings"])
    assert main() == 0
    (stored := tmp_path / "4.json").write_text(capsys.readouterr().out)
    assert run_seed(4, ticks=60, settings=str(stored)) == run_seed(4, ticks=60, settings=settings)


@pytest.mark.parametrize("text", [None, "", "[]", "{}", '{"options": {"raft": {"x": 1}}, "faults": 0}'])
def test_a_bad_file_of_settings_is_refused(text: str | None, tmp_path, capsys, monkeypatch: pytest.MonkeyPatch) -> None:
    if text is not None:
        (tmp_path / "bad").write_text(text)
    monkeypatch.setattr("sys.argv", ["", f"--settings={tmp_path / 'bad'}"])
    with pytest.raises(SystemExit, match="2"):
        main()
    assert "bad is not production, small or a file with settings" in capsys.readouterr().err
