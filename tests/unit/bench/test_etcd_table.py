"""The table of the benchmark `etcd` is fair to etcd, and is the one in the manual."""

from bench.etcd import HEADING, table_line
from bench.kit.shapes import SHAPES
from tests.support import ROOT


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


def test_the_manual_has_the_rows_and_clients_of_the_benchmark() -> None:
    page = (ROOT / "docs" / "start" / "performance.md").read_text()
    lines = page.partition(f"{HEADING}\n")[2].partition("\n\n")[0].splitlines()
    for line, shape in zip(lines, SHAPES.values(), strict=True):
        starts = (f"| {shape.title} | {shape.clients.raftkv[0]} / {client} |" for client in shape.clients.etcd)
        assert line.startswith(tuple(starts))
