"""The same log in processes with other hash seeds, time zones and locales gives the same state, byte for byte.

With `--write SEED`, the program `state_replay` writes 200 log entries of random commands to a file. Without it, the
program applies that file to a new state machine, and prints the revision, the hashes, and digests of all results and of
the whole state as JSON.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT

REPLAY = (sys.executable, "-m", "tests.unit.state.state_replay")
ENVIRONMENTS = (
    {"PYTHONHASHSEED": "0", "TZ": "UTC", "LC_ALL": "C"},
    {"PYTHONHASHSEED": "1", "TZ": "Pacific/Chatham", "LC_ALL": "C.UTF-8"},
    {"PYTHONHASHSEED": "4242424242", "TZ": "America/St_Johns", "LC_ALL": "tr_TR.UTF-8", "PYTHONUTF8": "0"},
)


def replay(log: Path, environment: dict[str, str]) -> dict[str, object]:
    done = subprocess.run(
        [*REPLAY, str(log)],
        cwd=ROOT,
        env={**os.environ, **environment},
        stdout=subprocess.PIPE,
        check=True,
        timeout=60,
    )
    result: dict[str, object] = json.loads(done.stdout)
    return result


@pytest.mark.slow
def test_replay_under_other_environments(tmp_path: Path) -> None:
    log = tmp_path / "log"
    subprocess.run([*REPLAY, str(log), "--write", "5"], cwd=ROOT, check=True, timeout=60)
    results = [replay(log, environment) for environment in ENVIRONMENTS]
    # The log makes many changes, so the states do not agree merely by being empty.
    assert results[0]["revision"] > 200
    assert results[1] == results[0]
    assert results[2] == results[0]
