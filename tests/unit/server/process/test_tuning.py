"""Settings of the interpreter. They cannot be undone, so the test has a process of its own."""

from __future__ import annotations

import subprocess
import sys


def test_a_node_is_tuned() -> None:
    program = """
import gc, sys
from raftkv.server.process import tuning as process_tuning
process_tuning.tune()
assert sys.getswitchinterval() == process_tuning.SWITCH_INTERVAL_S
assert gc.get_freeze_count() > 0
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
