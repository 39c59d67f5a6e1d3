"""Patient timings for tests in real time, in which a process may stand still for a second or two.

A node may replace a leader that is silent for 150 ms. Unless a test has the mark `failover`, the nodes that it starts
wait 3 s instead, however they are started. A leader that has exited is still replaced at once. Flags cannot do this:
a long `--election-ms` also delays the first election, and makes the shortest lease three times as long as itself.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

_FOLDER = str(Path(__file__).with_name("patient"))
_SDK_LIMITS = (
    "calls.pipeline.CLOSE_TIMEOUT_S",
    "connections.timing.PROBE_MIN_S",
    "connections.timing.SILENCE_S",
    "coordination.revocation_duty.REVOKE_TIMEOUT_S",
)


@contextlib.contextmanager
def starting_nodes(*, patient: bool) -> Iterator[None]:
    """Choose the timings of the nodes that start during the block."""
    others = [each for each in os.environ.get("PYTHONPATH", "").split(os.pathsep) if each not in ("", _FOLDER)]
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("PYTHONPATH", raising=False)
        if folders := others + [_FOLDER] * patient:
            patch.setenv("PYTHONPATH", os.pathsep.join(folders))
        yield


def make_sdk_patient(patch: pytest.MonkeyPatch) -> None:
    """Raise the SDK's limits for a silent node, and for its cleanup on closing, to 4 s in this process."""
    for name in _SDK_LIMITS:
        patch.setattr(f"raftkv.client.{name}", 4.0)
