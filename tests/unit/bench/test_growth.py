"""The runs of the benchmark `growth` add up in one file, and its charts show that file.

A run measures both stores along one *axis*, such as the number of keys. `charts` returns an SVG image for each axis, by
file name. `TITLES` names the measured quantities, and `KEPT` is the file of results in this repository.
"""

from __future__ import annotations

from pathlib import Path
from xml.etree import ElementTree

import pytest

from bench.kit import growth_results
from bench.kit.growth_charts import TITLES, charts
from bench.kit.line_chart import y_ticks
from tests.support import ROOT

MEASURED = dict.fromkeys(growth_results.SETTINGS, 3)


def points(*xs: object) -> list[dict[str, object]]:
    """Return made-up measurements of both stores at these positions of an axis."""
    return [{"x": x, "store": store, **dict.fromkeys(TITLES, 5)} for x in xs for store in ("raftkv", "etcd")]


def test_a_run_replaces_its_axis_and_keeps_the_others(tmp_path: Path) -> None:
    file = tmp_path / "growth.json"
    for axis, xs in (("keys", [7]), ("python", ["3.11.7"]), ("keys", [10_000, 5_000_000])):
        growth_results.replace(file, axis, MEASURED, points(*xs))
    texts = {name: set(ElementTree.fromstring(svg).itertext()) for name, svg in charts(file).items()}
    assert {"10k", "5M", "raftkv", "etcd", TITLES["restart_s"]} <= texts["growth-keys.svg"]
    assert "7" not in texts["growth-keys.svg"]
    assert "3.11.7" in texts["growth-python.svg"]


@pytest.mark.parametrize("content", ["text", "[]", '{"benchmark": "growth"}', '{"keys": {}}'])
def test_another_file_is_not_overwritten(tmp_path: Path, content: str) -> None:
    (file := tmp_path / "other.json").write_text(content)
    with pytest.raises(SystemExit, match=r"other\.json is not a file of"):
        growth_results.replace(file, "keys", MEASURED, points(1))
    assert file.read_text() == content


def test_only_values_far_apart_get_a_log_axis() -> None:
    """`y_ticks` returns round numbers that enclose the values, and whether their scale is logarithmic."""
    assert y_ticks([70, 130]) == ([0, 50, 100, 150], False)
    assert y_ticks([7, 460]) == ([1, 10, 100, 1000], True)


def test_the_charts_of_the_manual_show_the_kept_results() -> None:
    kept = {path.name: path.read_text(encoding="utf-8") for path in (ROOT / "docs" / "images").glob("growth-*.svg")}
    assert kept == charts(growth_results.KEPT)
