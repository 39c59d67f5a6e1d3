"""Fault injection code that runs inside the node processes of a local cluster.

This package monkey-patches the functions that a node uses to access the network, the disk and the clocks, so the server
code needs no hooks. This approach requires neither root privileges nor a compiler.

`python -m raftkv` loads the package only if the parent process (the cluster's supervisor) has passed it a control
socket. Only local clusters pass such a socket. The package opens no network port.
Nodes without the package support only the faults `kill`, `stop` and `pause`.

The supervisor sends one JSON object per line (see `raftkv.local.faults.channel`). Each object replaces all fault
settings, and omitted settings revert to their defaults. Unknown settings are ignored, because the supervisor may run a
different raftkv version. The node applies each object and then replies with one byte.
"""

from __future__ import annotations

import contextlib
import json
import socket
import threading
from typing import Any


def attach(descriptor: int) -> None:
    """Install the patches and take fault settings from the control socket `descriptor`.

    The initial settings are applied before this function returns. A background thread applies later updates.
    """
    try:
        from raftkv.injected.clock import Clock
        from raftkv.injected.disk import Disk
        from raftkv.injected.routes import Routes
    except ImportError:
        # The packages of the extra `server` are not installed, which `raftkv node` will report.
        return
    # These constructors install the patches. `Routes` redirects this node's connections to its peers.
    clock = Clock()
    disk = Disk()
    routes = Routes()
    # This memory is allocated only to simulate memory pressure.
    ballast = b""
    channel = socket.socket(fileno=descriptor)
    channel.set_inheritable(False)
    lines = channel.makefile("rb")

    def apply_settings(line: bytes) -> None:
        nonlocal ballast
        settings: dict[str, Any] = json.loads(line)
        # Each route maps a peer's port to the port of a proxy that injects network faults.
        routes.set(dict(settings.get("routes", ())))
        disk.set(
            sync_delay_s=settings.get("sync_s", 0.0),
            is_full=settings.get("disk_is_full", False),
            # The journal is a file that records each fsync, for simulated power cuts.
            journal_path=settings.get("sync_journal"),
        )
        clock.set(settings.get("clock_rate", 1.0), settings.get("clock_offset_s", 0.0))
        if len(ballast) != (size := settings.get("ballast_bytes", 0)):
            # Non-zero bytes force the OS to allocate physical pages.
            ballast = b"\1" * size
        channel.sendall(b".")

    def apply_updates() -> None:
        with channel, lines, contextlib.suppress(ConnectionError):
            for line in lines:
                apply_settings(line)

    apply_settings(lines.readline())
    threading.Thread(target=apply_updates, name="faults", daemon=True).start()
