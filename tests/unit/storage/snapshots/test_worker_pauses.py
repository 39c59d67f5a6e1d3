"""A worker process pauses for the node's sake, unless it knows that the node would find an idle processor."""

from __future__ import annotations

import os
import signal
import time
from unittest import mock

import pytest

from raftkv.storage.snapshot_worker import WORK_S, Pauses


@pytest.mark.parametrize(
    ("load", "processors", "pauses"),
    [
        ("0.10 0.20 0.30 1/200 4711\n", 2, False),
        ("0.10 0.20 0.30 2/200 4711\n", 2, True),
        ("0.10 0.20 0.30 1/200 4711\n", 1, True),
        ("0.00 0.00 0.00 0/0 0\n", 2, True),
        ("", 2, True),
        (None, 2, True),
    ],
)
def test_a_worker_pauses_unless_a_processor_is_idle(tmp_path, load, processors, pauses):
    """The fourth field of the load begins with the number of running tasks. None stands for a system without it."""
    if load is not None:
        (tmp_path / "loadavg").write_text(load)
    with (
        mock.patch.object(os, "process_cpu_count", return_value=processors),
        mock.patch.object(time, "sleep") as sleep,
        mock.patch.object(signal, "setitimer") as set_timer,
    ):
        Pauses(str(tmp_path / "loadavg")).pause()
    assert sleep.called == pauses
    # Even without a pause, the worker looks again soon.
    assert set_timer.call_args.args[1] >= WORK_S
