"""The table of the benchmark `etcd` is fair to etcd, and is the one in the manual.

`SHAPES` holds the workloads, one for each row, with the clients that drive each system. A row's columns are the
workload, the clients, raftkv's and etcd's rate (the `figure`), and three ratios of raftkv to etcd: of the rates, of the
nodes' CPU time (`cpu_us`) and of the clients' CPU time (`client_us`).
"""

import json
import re
from types import SimpleNamespace

from bench.etcd import HEADING, python_round, table_line
from bench.kit.shapes import SHAPES
from tests.support import ROOT

RESULTS = (ROOT / "docs" / "internals" / "benchmarks.md").read_text()


def test_the_sdk_never_drives_etcd() -> None:
    assert not [name for name, shape in SHAPES.items() if any("SDK" in client for client in shape.clients.etcd)]


def test_a_row_has_the_fastest_client_of_etcd() -> None:
    ours = {"SDK": {"figure": 1500, "cpu_us": 30, "client_us": 10}}
    theirs = {
        "slow": {"figure": 500, "cpu_us": 10, "client_us": 90},
        "fast": {"figure": 2000, "cpu_us": 20, "client_us": 40},
    }
    line = table_line("Puts", {"raftkv": ours, "etcd": theirs})
    assert line == "| Puts | SDK / fast | 1,500 | 2,000 | 0.75 | 1.50 | 0.25 |"
    assert table_line("Puts", {"raftkv": ours}) == "| Puts | SDK | 1,500 |  |  |  |  |"


def test_the_rate_of_contenders_is_that_of_their_lock() -> None:
    """Four processes hold the lock for a second each. That is one operation a second, not the sum of their rates."""
    results = [{"figure": 1 / finished_s, "operations": 1, "client_s": 0} for finished_s in (1, 2, 3, 4)]
    assert python_round([SimpleNamespace(call=lambda *_, each=each: each) for each in results])["figure"] == 1


def test_the_manual_has_the_rows_and_clients_of_the_benchmark() -> None:
    lines = RESULTS.partition(f"{HEADING}\n")[2].partition("\n\n")[0].splitlines()
    for line, shape in zip(lines, SHAPES.values(), strict=True):
        starts = (f"| {shape.title} | {shape.clients.raftkv[0]} / {client} |" for client in shape.clients.etcd)
        assert line.startswith(tuple(starts))


def test_the_ratios_agree_with_the_figures() -> None:
    rows = re.findall(r" / \S+ \| ([\d.]+) \| ([\d.]+) \| ([\d.]+) \|", RESULTS.replace(",", ""))
    assert len(rows) == len(SHAPES)
    assert not [row for row in rows if round(float(row[0]) / float(row[1]), 2) != float(row[2])]


def test_all_figures_are_of_one_version() -> None:
    """The manual names only the version that growth.json has measured.

    The failover of five nodes is a separate run, whose section names its own version.
    """
    axes = json.loads((ROOT / "bench" / "growth.json").read_text()).values()
    [version] = {axis["measured"]["raftkv"] for axis in axes}
    others = re.sub(r"(?s)### Failover with five nodes.*?\n## ", "", RESULTS)
    assert re.findall(r"(?<!PySyncObj )\b0\.\d+\.\d+", others) == [version]


def test_the_readme_quotes_the_measured_failover_of_the_cluster_that_it_starts() -> None:
    readme = " ".join((ROOT / "README.md").read_text().split())
    row = r"\| Leader killed, five nodes \| raftkv \| (\d+) .*\n\|  \| etcd \| ([\d,]+)"
    [(ours_ms, etcd_ms)] = re.findall(row, RESULTS)
    assert "raftkv cluster up -n 5" in readme
    assert re.findall(r"(\d+) ms", readme) == [ours_ms]
    assert f"etcd takes about {int(etcd_ms.replace(',', '')) / 1000:.1f} s" in readme


def test_the_summary_quotes_the_complete_results() -> None:
    """Each row of the short page on performance repeats a rate or a pause from the tables of the complete results."""
    summary = (ROOT / "docs" / "start" / "performance.md").read_text()
    quoted = re.findall(r"(?m)^\| ([^|]+) \| (\d\S*) \| (\d\S*) \|", summary)
    rates = re.findall(r"(?m)^\| ([^|]+) \| [^|]+ / \S+ \| (\S+) \| (\S+) \|", RESULTS)
    pauses = re.findall(r"(?m)^\| ([^|]+) \| raftkv \| (\S+) \|.*\n\|  \| etcd \| (\S+) \|", RESULTS)
    assert quoted
    assert set(quoted) <= {*rates, *pauses}
