"""`raftkv chaos run` chooses the names of its report and its evidence, and overwrites only its own files there."""

from pathlib import Path

from raftkv import chaos
from raftkv.cli.local.chaos import _default_report_file, _make_evidence_folder
from raftkv.testing.checkers import History, Operation
from tests.support.commands import call_raftkv
from tests.support.planted import Planted


def test_only_an_earlier_report_is_overwritten(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    planted = Planted(tmp_path, "chaos-calm.html")
    code, _, error = call_raftkv("chaos", "run", "calm")
    assert (code, b"chaos-calm.html is not a report" in error) == (2, True)
    planted.assert_alone()
    Path("chaos-calm.html").write_text(Path(chaos.__file__).with_name("report.html").read_text())
    assert _default_report_file("calm") == Path("chaos-calm.html")


def test_only_the_folder_of_earlier_evidence_is_used_again(tmp_path):
    planted = Planted(tmp_path, "report-1/history.jsonl", "report-1/n1.log")
    folder = _make_evidence_folder(tmp_path / "report-1", ["n1"])
    assert planted.others() == [folder.name]
    History([Operation("get", "k", 0, 1)]).save(folder / "history.jsonl")
    assert _make_evidence_folder(folder, ["n1"]) == folder
