"""Where the nodes' code comes from, as --python and --command say it."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from raftkv.cli.local.cluster import code_origin
from raftkv.local import LocalClusterError
from raftkv.local.node_code import CodeOrigin


def test_a_later_start_elsewhere_finds_the_same_program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`code_origin(python, command)` turns a relative program, or one from PATH, into an absolute path."""
    program = tmp_path / "bin" / "python"
    program.parent.mkdir()
    # The interpreter of a virtual environment is a link, which must not be resolved.
    program.symlink_to(sys.executable)
    monkeypatch.chdir(tmp_path)
    assert code_origin("bin/python", None) == CodeOrigin(python=str(program))
    assert code_origin(None, "bin/python -m raftkv node") == CodeOrigin(command=(str(program), "-m", "raftkv", "node"))
    monkeypatch.setenv("PATH", str(program.parent))
    assert code_origin("python", None) == CodeOrigin(python=str(program))


def test_a_program_that_is_no_interpreter_is_named(tmp_path: Path) -> None:
    program = tmp_path / "program"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o700)
    with pytest.raises(LocalClusterError, match=f"--python: {program} cannot import raftkv"):
        CodeOrigin(python=str(program)).prepare(tmp_path)
