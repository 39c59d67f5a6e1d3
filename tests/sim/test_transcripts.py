"""Runs the transcripts in `scenarios/` and compares the output with the recorded one. `--rewrite` records it again.

A transcript is a story for real Raft nodes in memory: commands such as `campaign 1`, each followed by the messages and
writes that it caused. `Transcript.run` executes the commands, and returns the file's text with the present output.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.sim.transcript import BadTranscript, Transcript

SCENARIOS = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_scenario(path: Path, request: pytest.FixtureRequest) -> None:
    recorded = path.read_text(encoding="utf-8")
    told = Transcript().run(recorded)
    if request.config.getoption("--rewrite", default=False):
        path.write_text(told, encoding="utf-8")
    else:
        assert told == recorded


def test_there_are_scenarios() -> None:
    """`test_scenario` would silently have no cases if the files were moved."""
    assert len(SCENARIOS) >= 15


def test_each_scenario_begins_with_what_it_shows() -> None:
    """Each file begins with a comment."""
    for path in SCENARIOS:
        assert path.read_text(encoding="utf-8").startswith("# "), path.name


@pytest.mark.parametrize("line", ["fly 1", "tick much", "campaign 9", "change 1 *4"])
def test_invalid_commands_are_reported(line: str) -> None:
    """The error names the command if it is unknown, or has a bad number, an unknown node or a bad sign."""
    transcript = Transcript()
    transcript.command("nodes 3")
    with pytest.raises(BadTranscript, match=line.split()[0]):
        transcript.command(line)


def test_a_command_without_effect_is_no_error() -> None:
    """`lose` takes the kinds of messages to drop, and may be given none."""
    transcript = Transcript()
    transcript.command("nodes 3")
    transcript.command("lose")
