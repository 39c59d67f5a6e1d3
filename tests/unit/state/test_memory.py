"""A million keys do not stay in memory.

The program `state_million.py` puts the keys into a real state machine on LevelDB, one revision each. It then reads,
counts, hashes and compacts them, and reopens the store. It prints its resident memory at the start (`rss_before`) and
at the peak (`rss_peak`), the memory that no file backs at the end (`anonymous_end`), and the seconds for reopening
(`open_s`).
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).with_name("state_million.py")
MIB = 1 << 20


@pytest.mark.full
@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_million_keys_with_256_bytes_each(tmp_path: Path) -> None:
    """A node may use 400 MB in all. The state must stay far below that."""
    done = subprocess.run(
        [sys.executable, str(PROGRAM), str(tmp_path / "state"), "1000000", "256"],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        stdout=subprocess.PIPE,
        check=True,
    )
    figures = json.loads(done.stdout)
    assert figures["keys"] == 1_000_000
    assert figures["revision"] == 1_000_001
    assert figures["rss_peak"] - figures["rss_before"] < 200 * MIB, figures
    assert figures["anonymous_end"] < 100 * MIB, figures
    assert figures["open_s"] < 10, figures
