"""`raftkv bench` without a cluster: its options and its report. Exit code 2 means bad usage, and 1 a failure."""

from __future__ import annotations

import json

import pytest

from raftkv.bench.run import Run
from tests.support.ports import own_port
from tests.unit.cli.running import run


def bench(line: str) -> tuple[int, str, str]:
    """Run `raftkv bench LINE` against a port where nothing listens. Return the exit code, stdout and stderr."""
    done = run("bench", *line.split(" "), f"--endpoints=127.0.0.1:{own_port()}", "--timeout=100ms")
    return done.returncode, done.stdout, " ".join(done.stderr.split())


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("put --callers 0", "'--callers': 0 is not in the range 1<=x<=10000"),
        ("put --rate nan", "'--rate': 'nan' is not a valid integer"),
        ("get --keys 10000001", "'--keys': 10000001 is not in the range 1<=x<=10000000"),
        ("txn --duration 0", "'--duration': '0' is not a duration above 0"),
        ("txn --warmup 169h", "'--warmup': '169h' is more than the maximum of 168h"),
        ("put --value-size 17M", "'--value-size': '17M' is not a size from 1 byte to 16M"),
        ("put --value-size big", "'--value-size': 'big' is not a size from 1 byte to 16M"),
        ("put --value-size 1M --callers 1025", "--callers times --value-size must be at most 1G"),
        ("watch --value-size 7", "'--value-size': must be at least 8"),
        ("lock --callers 2 --clients 3", "'--clients': only 2 of them would be used"),
        ("put --prefix a\udcff", "'--prefix': must be printable text of at most 1024 characters"),
        ("put --contended", "--contended"),
    ],
)
def test_a_bad_option_is_named(line: str, text: str) -> None:
    code, out, error = bench(line)
    assert code == 2
    assert out == ""
    assert text in error


def test_without_a_cluster_there_is_nothing_to_report_or_clean_up() -> None:
    code, out, error = bench("put")
    assert code == 1
    assert out == ""
    assert error.startswith("Error: no endpoint could be reached")
    assert "clean up" not in error


def pretend(monkeypatch: pytest.MonkeyPatch, starved_s: float = 0.0, **results: float) -> None:
    """Replace the measurement by a fixed result: 100 requests in 2 s, of which 93 succeed and 7 fail.

    The latencies are 1, 2, ... 100 ms. `starved_s` is the time for which the tool has waited for a core, and `results`
    overrides further fields of the result.
    """

    async def measure(self: Run) -> None:
        self.result.latency.add_series(0.001, 0.001, 100)
        self.result.errors["NoLeader"] = 7
        self.result.first_errors["NoLeader"] = "no leader"
        self.starved_s = starved_s
        vars(self.result).update({"succeeded": 93, "elapsed_s": 2.0, **results})

    monkeypatch.setattr(Run, "measure", measure)


def test_the_report(monkeypatch: pytest.MonkeyPatch) -> None:
    """The report shows the rate (93 successes in 2 s), the errors and the latencies, in each output format."""
    pretend(monkeypatch, cpu_s=1.5)
    code, out, error = bench("put")
    assert code == 0
    assert error == ""
    for text in ("46.5 puts/s", "93 succeeded, 7 failed", "7 NoLeader: no leader", "max 100.00 ms", "leave out"):
        assert text in " ".join(out.split())
    assert "Failed requests count with the time until their error" in bench("put -o table")[2]
    assert json.loads(bench("put -o json")[1])["errors"] == {"NoLeader": {"count": 7, "first": "no leader"}}


@pytest.mark.parametrize(
    ("results", "text"),
    [
        ({"cpu_s": 1.9}, "this tool was the bottleneck: it used 95 %"),
        ({"queued": 30}, "30 % of the requests found no"),
        ({"starved_s": 1}, "waited for a core 50 % of the time"),
    ],
)
def test_warnings(monkeypatch: pytest.MonkeyPatch, results: dict[str, float], text: str) -> None:
    """Each row gives one warning: 1.9 s of CPU in 2 s, 30 of 100 requests queued, or 1 s of 2 without a core."""
    pretend(monkeypatch, **results)
    _, out, error = bench("put --rate 50 -o json")
    (warning,) = json.loads(out)["warnings"]
    assert text in warning
    assert error == f"Warning: {warning}"


def test_a_run_without_any_success_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    pretend(monkeypatch, succeeded=0)
    code, out, error = bench("put")
    assert code == 1
    assert error == "Error: no request succeeded"
    assert "NoLeader" in out
