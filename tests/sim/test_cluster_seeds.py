"""Simulated clusters stay correct under random faults, and make progress once the faults end. A seed decides a run.

`play(seed, ticks)` runs raftkv's Raft, replica and state machine on a fake network, disks and clocks. It injects faults
for `ticks` ticks (ten make an election timeout), and checks Raft's invariants and every answer to a client. It raises
`SeedFailed` if a check fails, so a test needs no assertion of its own. Otherwise it returns a `Report`, which counts
the faults by kind and the clients' operations by outcome.

A seed that has found a bug gets a test of its own, and stores its settings in regressions/. `replay` is like `play`,
but uses those settings. A change to the simulator or to raftkv can still turn the seed into another run.

RAFTKV_SIM_SEEDS=N runs N short seeds instead of the usual few, and RAFTKV_SIM_FROM=M starts with seed M. A seed that
fails prints how to replay it.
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
# The seeds are dealt out to this many test cases, which can run in parallel.
PARTS = 3
LONG_PARTS = 3


# These are the kinds of faults. The other fields of `FaultMix` are parameters.
KINDS = {item.name for item in fields(FaultMix)} - {
    "interval_ticks",
    "conditions",
    "clock_spread",
    "crash_detection_chance",
}


def check_that_something_happened(reports: list[Report]) -> None:
    """Check that the runs have covered every kind of fault, every outcome, several terms and cluster sizes.

    A run without calls, faults or answers would pass all checks and prove nothing. The bounds are loose averages per
    run.
    """
    assert {kind for report in reports for kind in report.faults} == KINDS
    count = len(reports)
    assert sum(report.acknowledged for report in reports) > 30 * count
    assert sum(report.unknown for report in reports) > count
    assert sum(report.failed for report in reports) > count
    assert sum(report.terms for report in reports) > count
    assert len({report.nodes for report in reports}) > 1


def test_a_few_seeds() -> None:
    """Ten runs pass all checks, and acknowledge more than 30 operations on average."""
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
    """The time limit for recovery allows for the messages that are still queued on a slow link.

    In this run, a deposed leader's entries arrive long after the last fault, so its followers elect no other leader.
    """
    replay(9000064, ticks=200)


def test_a_fresh_seed_has_the_settings_of_a_real_node() -> None:
    real = NodeConfig(name="n1", data_dir=Path("n1"))
    options = SimConfig.of(seed=1).options
    assert options.raft == raft_config(real)


def test_a_seed_decides_everything() -> None:
    for seed in (3, 4, 5):
        assert play(seed, ticks=60) == play(seed, ticks=60)


def test_a_wiped_node_is_not_heard_before_its_greeting() -> None:
    """The simulator drops a message from a node with a new, empty disk until that node has opened its stream.

    A real stream begins with a greeting, which tells the leader that the disk is empty. In a cluster without recorded
    founding members, the leader needs that to send a snapshot, and not the log from index 1.
    """
    cluster = SimCluster(0, replace(SimConfig.of(0, nodes=3), has_founders=False))
    node = cluster.nodes[1]
    wiped = cluster.nodes[2]
    wiped.replace_disk(None)
    cluster.start()
    with patch.object(node, "receive") as receive:
        cluster.on_message(wiped.id, node.id, sentinel.early, wiped.directory)
        cluster.on_connected(wiped.id, node.id)
        cluster.on_message(wiped.id, node.id, sentinel.late, wiped.directory)
    receive.assert_called_once_with(wiped.id, sentinel.late, wiped.directory)


def test_a_wiped_node_hears_nobody_before_a_greeting() -> None:
    """The simulator delivers nothing to a node with a new, empty disk before the sender has opened a stream to it.

    Otherwise this run would give the node an old Append of a dead leader, which no real stream could deliver.
    """
    replay(532261606, ticks=100)


def test_the_idle_failover_waits_for_a_congested_link_between_followers() -> None:
    """A run ends with a failure of the idle leader. That check passes although this run has slowed down a link."""
    assert replay(183738749, ticks=100).faults["limited_link"]


def test_a_cluster_that_makes_a_lost_disk_its_only_voter_stops_before_any_write() -> None:
    """The simulator excuses a cluster that stops because it was formed with one voter, whose disk is lost.

    In this run, node 3 is down, and node 1 is wiped just before leader 2 proposes the change that forms the cluster
    with node 1 as its only voter. No client's write is lost, because none has been applied.
    """
    report = replay(532263113, ticks=100)
    # The only applied entry is the empty entry of the first term.
    assert report.lost_only_voter is True
    assert report.entries == 1


def test_no_other_loss_of_a_disk_excuses_a_cluster_that_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    """The run of the previous test fails for lack of progress (rule V1) if no leader ever forms the cluster."""
    monkeypatch.setattr(automatic_changes, "_propose_founding", lambda raft: None)
    with pytest.raises(SeedFailed, match="V1"):
        replay(532263113, ticks=100)


def test_a_stale_log_does_not_excuse_a_cluster_that_has_grown() -> None:
    """The excuse of a lost only voter ends once a larger membership is applied, whatever old logs still say."""
    cluster = SimCluster(532263113, SimConfig.of(532263113, str(REGRESSIONS / "532263113.json")))
    # This is the run of the previous two tests. False means that it has stopped, and was excused.
    assert not run_phases(cluster, 100)
    # Pretend that some node has applied a membership of three voters at a later index.
    cluster.invariants._confs[1000] = ConfState(voters=(1, 2, 3))
    assert not cluster.faults.is_only_voter_lost()


@pytest.mark.parametrize("settings", [PRODUCTION, SMALL])
def test_printed_settings_repeat_the_run(settings: str, tmp_path, capsys, monkeypatch: pytest.MonkeyPatch) -> None:
    """A run with the output of `python -m tests.simulator --print-settings` equals the run with the named settings."""
    monkeypatch.setattr("sys.argv", ["", "--seed=4", f"--settings={settings}", "--print-settings"])
    assert main() == 0
    (stored := tmp_path / "4.json").write_text(capsys.readouterr().out)
    assert run_seed(4, ticks=60, settings=str(stored)) == run_seed(4, ticks=60, settings=settings)


@pytest.mark.parametrize("text", [None, "", "[]", "{}", '{"options": {"raft": {"x": 1}}, "faults": 0}'])
def test_a_bad_file_of_settings_is_refused(text: str | None, tmp_path, capsys, monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulator's command exits with status 2 if the file is missing (None), empty, or has the wrong structure."""
    if text is not None:
        (tmp_path / "bad").write_text(text)
    monkeypatch.setattr("sys.argv", ["", f"--settings={tmp_path / 'bad'}"])
    with pytest.raises(SystemExit, match="2"):
        main()
    assert "bad is not production, small or a file with settings" in capsys.readouterr().err
