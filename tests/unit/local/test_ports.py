"""Reserving ports for local clusters.

A reservation is a lock in a file that all processes share, and not a bound socket. A reserved port cannot be reserved
again, even by the same process, so a successful `reserve_fixed` shows that the port was released.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftkv.local import LocalClusterError, PortInUse, ports


def test_free_ports_are_distinct_and_outside_the_ephemeral_range() -> None:
    first = ports.reserve_free(10)
    second = ports.reserve_free(10)
    try:
        assert len({*first.ports, *second.ports}) == 20
        setting = Path("/proc/sys/net/ipv4/ip_local_port_range")
        low, high = map(int, setting.read_text().split()) if setting.exists() else (49152, 65535)  # as on macOS
        assert not any(low <= port <= high for port in first.ports)
    finally:
        first.release()
        second.release()
        # A second release is harmless.
        second.release()


def test_a_port_with_a_listener_is_named_in_the_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        with pytest.raises(PortInUse, match=rf"port {port} on 127.0.0.1 \(n1, clients\) is already in use") as raised:
            ports.reserve_fixed([(port, "n1, clients")])
    assert raised.value.port == port


def test_a_failed_reservation_releases_its_ports() -> None:
    free = ports.reserve_free(1)
    (port,) = free.ports
    free.release()
    with socket.create_server(("127.0.0.1", 0)) as listener, pytest.raises(PortInUse):
        ports.reserve_fixed([(port, "a"), (listener.getsockname()[1], "b")])
    ports.reserve_fixed([(port, "a")]).release()


def test_a_host_that_is_not_of_this_machine_is_named_and_keeps_no_port(monkeypatch: pytest.MonkeyPatch) -> None:
    """A fake socket fails to bind as it would for a foreign address."""
    free = ports.reserve_free(1)
    (port,) = free.ports
    free.release()

    def refuse(*_: object) -> None:
        raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")

    with monkeypatch.context() as patched:
        patched.setattr(ports, "_candidates", lambda: [port])
        patched.setattr(socket, "socket", lambda *_: contextlib.nullcontext(Mock(bind=refuse)))
        for reserve in (lambda: ports.reserve_fixed([(port, "a")]), lambda: ports.reserve_free(1)):
            with pytest.raises(LocalClusterError, match=r"cannot listen on 127\.0\.0\.1: Cannot assign"):
                reserve()
    ports.reserve_fixed([(port, "a")]).release()


def test_another_process_cannot_reserve_a_port_until_it_is_released() -> None:
    held = ports.reserve_free(1)
    code = f"from raftkv.local import ports; ports.reserve_fixed([({held.ports[0]}, 'x')])"

    def elsewhere() -> int:
        """Try to reserve the port in a new process, and return its exit code."""
        return subprocess.run([sys.executable, "-c", code], capture_output=True, check=False).returncode

    assert elsewhere() == 1
    held.release()
    assert elsewhere() == 0
