"""The library that a local cluster injects into its nodes, to give them faults without root or a compiler.

`python -m raftkv` loads it only if a supervisor has passed a socket for it (`raftkv.local.faults.channel`). So no other
node contains this code, and no port leads to it. It replaces the functions through which a node reaches its peers, its
disk and its clocks. The server knows nothing of it.

Each line from the socket is a JSON object with all settings that are not at their default. The library answers each
line with one byte when the settings are in force. A supervisor of another version may send other settings.
"""

from __future__ import annotations

import contextlib
import json
import socket
import threading
from typing import Any


def attach(descriptor: int) -> None:
    """Apply the first settings now, before the node starts, and later ones from a thread."""
    try:
        from raftkv.injected.clock import Clock
        from raftkv.injected.disk import Disk
        from raftkv.injected.routes import Routes
    except ImportError:
        return  # the extra `server` is missing, which the node is about to explain
    clock, disk, routes = Clock(), Disk(), Routes()
    ballast = b""
    channel = socket.socket(fileno=descriptor)
    channel.set_inheritable(False)
    lines = channel.makefile("rb")

    def apply(line: bytes) -> None:
        nonlocal ballast
        settings: dict[str, Any] = json.loads(line)
        routes.set(dict(settings.get("routes", ())))
        disk.set(settings.get("sync_s", 0.0), settings.get("disk_is_full", False), settings.get("sync_journal"))
        clock.set(settings.get("clock_rate", 1.0), settings.get("clock_offset_s", 0.0))
        if len(ballast) != (size := settings.get("ballast_bytes", 0)):
            ballast = b"\1" * size  # zeros would get no pages
        channel.sendall(b".")

    def follow() -> None:
        with channel, lines, contextlib.suppress(ConnectionError):
            for line in lines:
                apply(line)

    apply(lines.readline())
    threading.Thread(target=follow, name="faults", daemon=True).start()
