"""Ports for tests that leave a port without a listener for a while.

A port from `bind(0)` is not safe for that. The kernel may give it to a server of another test process, which then
answers the calls that should have been refused.
"""

from __future__ import annotations

import functools
import itertools
import random
import socket
from collections.abc import Iterator

from raftkv.local.errors import PortInUse
from raftkv.local.ports import is_free, reserve_fixed, reserve_free

OWN_PORT_COUNT = 64
"""More than any one test uses, so that a test never gets the same port twice."""
ROW_PORTS = range(6000, 10000)
"""Below the ports that `reserve_free` and the kernel choose."""


@functools.cache
def _own_ports() -> Iterator[int]:
    return itertools.cycle(reserve_free(OWN_PORT_COUNT).ports)  # reserved until this process exits


def own_port() -> int:
    """Return a free port that no other test process uses."""
    return next(port for port in itertools.islice(_own_ports(), OWN_PORT_COUNT) if is_free(port))


def free_row(count: int) -> int:
    """Return the first of `count` consecutive free ports, for a cluster that reserves them itself."""
    while True:
        first = random.choice(ROW_PORTS)
        try:
            reserve_fixed([(first + number, "") for number in range(count)]).release()
        except PortInUse:
            continue
        return first


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
