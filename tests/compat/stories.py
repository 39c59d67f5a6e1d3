"""Runs the programs in clients/, each of which uses one real third-party client library in a process of its own.

A *story* is a function of such a program, with its own assertions. See clients/telling.py.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.compat.installed import installed
from tests.support.clusters import Cluster

PROGRAMS = Path(__file__).parent / "clients"


def tell(client: str, story: str, prefix: str, endpoints: Sequence[str], **variables: str) -> None:
    """Run one story of a client to its end, and fail with its output if it fails."""
    _finish(_start(client, story, prefix, endpoints, variables))


def tell_while_leaders_die(client: str, prefix: str, cluster: Cluster, endpoints: Sequence[str], times: int) -> None:
    """Run the client's story `kills`, which keeps working while the leader is killed and restarted `times` times."""
    with telling(client, "kills", prefix, endpoints):
        cluster.kill_leaders(times)


@contextlib.contextmanager
def telling(client: str, story: str, prefix: str, endpoints: Sequence[str], **variables: str) -> Iterator[None]:
    """Run a story that waits for the test. The block begins when the client is ready, and the story ends after it."""
    process = _start(client, story, prefix, endpoints, variables)
    assert process.stdout is not None
    try:
        assert process.stdout.readline() == "ready\n"
        yield
    except BaseException:
        process.kill()
        print(*process.communicate())
        raise
    _finish(process)


def _start(
    client: str, story: str, prefix: str, endpoints: Sequence[str], variables: dict[str, str]
) -> subprocess.Popen[str]:
    program: list[str | Path]
    if client == "clientv3":
        program = [installed("go") / "with_clientv3"]
    elif client == "etcd3":
        program = ["node", PROGRAMS / "node" / "with_etcd3.js"]
        variables = {**variables, "NODE_PATH": str(installed("node") / "node_modules")}
    else:
        python = installed("tools") / "bin" / "python" if client == "tooz" else sys.executable
        program = [python, PROGRAMS / f"with_{client}.py"]
    return subprocess.Popen(
        [*program, story, prefix, *endpoints],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, **variables},
    )


def _finish(process: subprocess.Popen[str]) -> None:
    """End its input, and wait for the end of the story."""
    try:
        out, errors = process.communicate(timeout=100)
    finally:
        process.kill()
        process.wait()
    assert process.returncode == 0, out + errors
    assert out.splitlines()[-1] == "told", out + errors
