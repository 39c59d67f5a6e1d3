"""Every benchmark that `python -m bench` lists still runs and reports figures.

With --quick, a benchmark runs briefly on a small cluster of its own. The tests check the form of its results, and never
a speed. A test of a missing program sets PATH to a folder with stand-ins for only the other programs.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.timeout(300), pytest.mark.failover]

NEED_PROGRAMS = {"kubernetes"}
# These benchmarks have tests of their own.
APART = {"etcd", "fleet", "peers", "work"}
# These keys of a result describe the run, and hold no measurement.
NO_FIGURES = {"benchmark", "settings", "machine", "goals", "took_s"}


def bench(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "bench", *arguments]
    return subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=280)


def numbers(value: object) -> list[float]:
    """Return all numbers in a nested JSON value."""
    if isinstance(value, dict | list):
        return [each for part in (value.values() if isinstance(value, dict) else value) for each in numbers(part)]
    return [value] if isinstance(value, int | float) else []


NAMES = re.findall(r"^  (\w+) +\S", bench().stdout, re.MULTILINE)


def test_the_benchmarks_are_those_that_the_manual_cites() -> None:
    docs = Path(__file__).parents[2] / "docs"
    named = {name for page in docs.rglob("*.md") for name in re.findall(r"-m bench ([a-z]+)", page.read_text())}
    assert named == set(NAMES)


def test_an_unknown_name_is_an_error() -> None:
    result = bench("kit")
    assert result.returncode == 1
    assert result.stderr == "there is no benchmark 'kit'; `python -m bench` lists them\n"


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=[pytest.mark.system] * (name in NEED_PROGRAMS)) for name in NAMES if name not in APART],
)
def test_a_benchmark_reports_figures(name: str, tmp_path: Path) -> None:
    file = tmp_path / "results.json"
    result = bench(name, "--quick", f"--json={file}", "--no-etcd")
    assert result.returncode == 0, result.stdout + result.stderr
    figures = {key: value for key, value in json.loads(file.read_text()).items() if key not in NO_FIGURES}
    assert any(numbers(figures)), figures
    # The figures are also printed.
    assert f"\n{next(iter(figures))}: " in result.stdout


def test_age_finds_its_history_whole_in_a_later_run(tmp_path: Path) -> None:
    """With --keep, only the first run makes the aged data. Both runs find it uncompacted, with all its live keys."""
    file = tmp_path / "results.json"
    for is_first in (True, False):
        result = bench("age", "--quick", "--only=scan", f"--keep={tmp_path / 'kept'}", f"--json={file}")
        assert result.returncode == 0, result.stdout + result.stderr
        assert ("making the history" in result.stdout) == is_first
        results = json.loads(file.read_text())
        assert not results["history"]["is_compacted"]
        assert results["100 keys"]["live_keys"]["old"] == results["100 keys"]["live_keys"]["new"]


@pytest.mark.system
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give each node a group for the packet filter")
def test_failover_cuts_off_both_leaders_and_prints_the_table_of_the_manual(tmp_path: Path) -> None:
    file = tmp_path / "results.json"
    result = bench("failover", "--quick", "--only=cut", f"--json={file}")
    assert result.returncode == 0, result.stdout + result.stderr
    for [trial] in json.loads(file.read_text())["cut"].values():
        assert trial["has_new_leader"]
        assert not trial["exited"]
    # The table has a heading, a separator, and one row of six figures for each system.
    heading, _, ours, theirs = re.findall(r"^\|.*", result.stdout, re.MULTILINE)
    assert heading in (Path(__file__).parents[2] / "docs" / "internals" / "benchmarks.md").read_text()
    assert re.fullmatch(r"\| Leader cut off \| raftkv \|( >?[\d,]+ \|){6}", ours)
    assert re.fullmatch(r"\|  \| etcd \|( >?[\d,]+ \|){6}", theirs)


def test_failover_names_a_missing_program_before_any_trial(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("git", "unshare", "ip"):
        (tmp_path / name).symlink_to(str(shutil.which("true")))
    monkeypatch.setenv("PATH", str(tmp_path))
    result = bench("failover", "--only", "killed", "slow-syncs")
    assert result.stderr == "the row slow-syncs needs the program `strace`, which is not on the PATH\n"


def test_fleet_takes_both_clients_through_every_step(tmp_path: Path) -> None:
    """The results have one entry for each client library and step, such as "sdk:raftkv idle".

    The fleet holds its four locks, writes nothing while it is idle, and writes and sees elections in the busy steps.
    """
    file = tmp_path / "results.json"
    result = bench("fleet", "--quick", "--no-etcd", f"--json={file}")
    assert result.returncode == 0, result.stdout + result.stderr
    results = json.loads(file.read_text())
    assert results["sdk:raftkv start"]["dials_per_client"] >= 1
    for run in ("sdk:raftkv", "plain:raftkv"):
        assert results[f"{run} start"]["locks_held"] == results[f"{run} herd"]["locks_held"] == 4
        assert results[f"{run} idle"]["puts"] == 0
        busy = [results[f"{run} {step}"] for step in ("busy", "kill", "back", "rolling")]
        assert any(step["puts"] > step["failed_puts"] for step in busy)
        assert any(step["elections"] for step in busy)
    assert re.search(r"^\| busy \| connections_per_client \| \S+ \(\S+\) \| \S+ \|$", result.stdout, re.MULTILINE)


@pytest.mark.system
def test_etcd_measures_every_row_on_both_systems() -> None:
    result = bench("etcd", "--quick")
    assert result.returncode == 0, result.stdout + result.stderr
    rows = re.findall(r"^\| .+ / .+ \| [\d,.]+ \| [\d,.]+ \|", result.stdout, re.MULTILINE)
    # Each measurement is printed once as a dict and once as a row of the table, with a figure for both systems.
    assert len(rows) == result.stdout.count(": {'raftkv': ") > 15


@pytest.mark.system
def test_peers_measures_every_system(tmp_path: Path) -> None:
    file = tmp_path / "results.json"
    result = bench("peers", "--quick", f"--json={file}")
    assert result.returncode == 0, result.stdout + result.stderr
    results = json.loads(file.read_text())
    assert results["left_out"] == {}, "run .ci/install --full"
    # Valkey runs without replicas, so it has no figure for the gap in service after a leader's death.
    replicated = {"raftkv", "etcd", "ZooKeeper", "PySyncObj", "PySyncObj, unbatched"}
    for row in ("puts", "locks", "put", "read", "lock", "gap"):
        measured = {name for name, figures in results[row].items() if figures["median"] > 0}
        assert measured == (replicated if row == "gap" else {*replicated, "Valkey"}), row
    # A system has a figure for a shared recipe only if its client has the recipe. PySyncObj serves no other processes.
    with_all_recipes = {"raftkv", "ZooKeeper"}
    for row, others in {
        "counter-threads": {"Valkey", "PySyncObj", "PySyncObj, unbatched"},
        "counter-processes": {"Valkey"},
        "queue-threads": set(),
        "queue-processes": set(),
        "semaphore-threads": set(),
        "semaphore-processes": set(),
        "mutex-threads": {"etcd", "Valkey"},
        "mutex-processes": {"etcd", "Valkey"},
    }.items():
        assert set(results[row]) == with_all_recipes | others, row
        assert all(each["median"] > 0 and each["checked"] > 0 == each["wrong"] for each in results[row].values()), row
    # Every system has acknowledged some writes and has lost none.
    checked = {name for name, keys in results["read_back"].items() if keys["acknowledged"] > 0 == keys["lost"]}
    assert checked == {*replicated, "Valkey"}


def test_peers_measures_only_the_chosen_rows() -> None:
    result = bench("peers", "--quick", "--only=raftkv", "--rows", "queue-processes", "counter-threads")
    assert result.returncode == 0, result.stdout + result.stderr
    assert re.findall(r"^\| .*", result.stdout, re.MULTILINE) == [
        "| work | raftkv |",
        "| one counter, 5 threads | 1.00 |",
        "| one queue: take, finish and put, 5 processes | 1.00 |",
    ]


def test_peers_names_what_it_leaves_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "git").symlink_to(str(shutil.which("true")))
    monkeypatch.setenv("PATH", str(tmp_path))
    result = bench("peers", "--quick", "--only=etcd", "--only=ZooKeeper")
    assert result.returncode == 0, result.stdout + result.stderr
    assert re.search(r"^left_out: .*'etcd': 'needs etcd'.*'ZooKeeper': 'needs java", result.stdout, re.MULTILINE)
    assert "\n| work | raftkv |\n" in result.stdout


@pytest.mark.system
def test_work_counts_and_compares_with_a_baseline(tmp_path: Path) -> None:
    """The baseline claims two client messages for a put. The real count is one, which is printed as -50 %."""
    baseline = tmp_path / "baseline.json"
    file = tmp_path / "results.json"
    baseline.write_text(json.dumps({"counts": {"messages": {"asyncio-put": {"client": 2}}}}))
    result = bench("work", "--quick", f"--json={file}", f"--baseline={baseline}")
    assert result.returncode == 0, result.stdout + result.stderr
    assert re.search(r"^asyncio-put .* 1\.000 +-50\.0%$", result.stdout, re.MULTILINE), "a put is one request"
    counts = json.loads(file.read_text())["counts"]
    assert counts["messages"]["asyncio-put"]["leader"] >= 2, "an append and a response"
    assert counts["wakeups"]["idle"]["client"] == 0
    assert counts["wakeups"]["asyncio-put"]["client"] > 0


def test_work_names_a_missing_program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("git", "cc"):
        (tmp_path / name).symlink_to(str(shutil.which("true")))
    monkeypatch.setenv("PATH", str(tmp_path))
    result = bench("work", "--count", "instructions")
    assert result.stderr == "--count instructions needs the program `valgrind`, which is not on the PATH\n"
