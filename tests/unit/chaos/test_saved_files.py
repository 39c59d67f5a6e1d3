"""`raftkv chaos run` chooses the names of its report and its evidence, and overwrites only its own files there.

`Planted` creates a user's files. Its `others` lists all other paths in the directory, and `assert_alone` checks that
the files are unchanged and that there are no others. `call_raftkv` returns a command's exit status, stdout and stderr.
"""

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
    assert code == 2
    assert b"chaos-calm.html is not a report" in error
    planted.assert_alone()
    # A file that looks like an earlier report may be overwritten.
    Path("chaos-calm.html").write_text(Path(chaos.__file__).with_name("report.html").read_text())
    assert _default_report_file("calm") == Path("chaos-calm.html")


def test_only_the_folder_of_earlier_evidence_is_used_again(tmp_path):
    planted = Planted(tmp_path, "report-1/history.jsonl", "report-1/n1.log")
    # The wanted folder holds a user's files, so the evidence gets a new folder beside it.
    folder = _make_evidence_folder(tmp_path / "report-1", ["n1"])
    assert planted.others() == [folder.name]
    # A folder with a real history is that of an earlier run, and is used again.
    History([Operation("get", "k", 0, 1)]).save(folder / "history.jsonl")
    assert _make_evidence_folder(folder, ["n1"]) == folder
