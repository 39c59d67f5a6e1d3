"""Reserves ports for nodes, so that a port is still free when its node restarts.

Ports are chosen outside the kernel's ephemeral range. Otherwise an outgoing connection could take a node's port while
the node is briefly down.

Other processes of the same user, such as parallel test runs, must not choose the same ports. To reserve port N, a
process locks byte N of a shared file. The kernel releases the lock when the process exits, so reservations never go
stale.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import socket
import tempfile
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from raftkv.common.randomness import RANDOM
from raftkv.local.errors import LocalClusterError, PortInUse

# Most registered services use ports below this number.
_LOWEST_PORT = 10240
_HIGHEST_PORT = 65535  # exclusive
# The kernel takes the local ports of outgoing connections from this range.
_EPHEMERAL_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
# The range that is assumed if `_EPHEMERAL_RANGE` cannot be read. It covers the defaults of Linux and macOS.
_EPHEMERAL_DEFAULT = (32768, 65535)

# POSIX record locks belong to the process, which has two consequences:
# - Closing any descriptor of the file releases all locks. So the file is opened once and never closed.
# - A process can lock the same byte twice. Without `_locked_ports`, two callers in one process could reserve the
#   same port.
#
# `_mutex` protects `_locked_ports` and `_lock_file`.
_mutex = threading.Lock()
_locked_ports: set[int] = set()  # locked by this process
_lock_file: _LockFile | None = None  # opened on first use


class _LockFile(NamedTuple):
    # The process that opened the file. A forked child inherits no locks, and opens the file again.
    pid: int
    descriptor: int


class PortReservation:
    """Ports that are reserved until `release` is called or this process exits."""

    def __init__(self, ports: tuple[int, ...]) -> None:
        self.ports = ports

    def release(self) -> None:
        """Release the ports. Safe to call more than once."""
        ports, self.ports = self.ports, ()
        with _mutex:
            for port in ports:
                _unlock(port)


def reserve_free(count: int, host: str = "127.0.0.1") -> PortReservation:
    """Reserve `count` ports on which nothing listens.

    Raises:
        LocalClusterError: fewer than `count` ports are free.
    """
    candidates = _candidates()
    RANDOM.shuffle(candidates)
    with _unlocked_on_error() as reserved_ports:
        for port in candidates:
            if len(reserved_ports) == count:
                break
            if not _lock(port):
                continue
            reserved_ports.append(port)
            if not is_free(port, host):
                _unlock(reserved_ports.pop())
        if len(reserved_ports) < count:
            raise LocalClusterError(f"only {len(reserved_ports)} of {count} free ports found on {host}")
    return PortReservation(tuple(reserved_ports))


def reserve_fixed(ports: Iterable[tuple[int, str]], host: str = "127.0.0.1") -> PortReservation:
    """Reserve specific ports, given as (port, purpose) pairs. A purpose, such as "n1, clients", is for error messages.

    Raises:
        PortInUse: a port already has a listener or is reserved by another cluster.
    """
    with _unlocked_on_error() as reserved_ports:
        for port, purpose in ports:
            if not _lock(port):
                raise PortInUse(port, purpose, host)
            reserved_ports.append(port)
            if not is_free(port, host):
                raise PortInUse(port, purpose, host)
    return PortReservation(tuple(reserved_ports))


def reserve_already_bound(ports: Iterable[int]) -> PortReservation:
    """Reserve ports that the caller's nodes already listen on. Skip any port that is already reserved."""
    with _mutex:
        return PortReservation(tuple(port for port in ports if _lock(port)))


@contextlib.contextmanager
def _unlocked_on_error() -> Iterator[list[int]]:
    """Hold the mutex and yield a list for collecting locked ports. Unlock those ports if the block raises."""
    reserved_ports: list[int] = []
    with _mutex:
        try:
            yield reserved_ports
        except BaseException:
            for port in reserved_ports:
                _unlock(port)
            raise


def is_free(port: int, host: str = "127.0.0.1") -> bool:
    """Return whether a server could listen on this port now.

    Raises:
        LocalClusterError: a server cannot listen on `host`, whatever the port.
    """
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM) as probe:
        # Set SO_REUSEADDR as a server would, so that a port in TIME_WAIT counts as free.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError as error:
            if error.errno in (errno.EADDRINUSE, errno.EACCES):
                return False
            raise LocalClusterError(f"nodes cannot listen on {host}: {error.strerror}") from error
    return True


def _candidates() -> list[int]:
    """Return the ports to choose from. Exclude the ephemeral range, unless that would leave fewer than 1000 ports."""
    try:
        low, high = (int(word) for word in _EPHEMERAL_RANGE.read_text().split())
    except OSError, ValueError:
        low, high = _EPHEMERAL_DEFAULT
    non_ephemeral_ports = [port for port in range(_LOWEST_PORT, _HIGHEST_PORT) if not low <= port <= high]
    return non_ephemeral_ports if len(non_ephemeral_ports) >= 1000 else list(range(_LOWEST_PORT, _HIGHEST_PORT))


def _lock_descriptor() -> int:
    """Return the descriptor of the lock file. Each process opens the file once."""
    global _lock_file
    if _lock_file is None or _lock_file.pid != os.getpid():
        path = Path(tempfile.gettempdir()) / f"raftkv-ports-{os.getuid()}.lock"
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        _lock_file = _LockFile(os.getpid(), descriptor)
        _locked_ports.clear()
    return _lock_file.descriptor


def _lock(port: int) -> bool:
    """Try to lock the port's byte in the shared file. Return False if any process has already locked it."""
    descriptor = _lock_descriptor()
    if port in _locked_ports:
        return False
    try:
        # Lock one byte, at the offset `port`.
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
    except OSError:
        return False
    _locked_ports.add(port)
    return True


def _unlock(port: int) -> None:
    descriptor = _lock_descriptor()
    if port in _locked_ports:
        fcntl.lockf(descriptor, fcntl.LOCK_UN, 1, port)
        _locked_ports.discard(port)
