"""A private network for real node processes, in which a host name resolves only once the test has published it."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType

from tests.support import ROOT

SETUP = """
mount --bind "$1/hosts" /etc/hosts && mount --bind "$1/nsswitch.conf" /etc/nsswitch.conf && ip link set lo up || exit
echo ready
exec cat
"""


class Network:
    """Linux network and mount namespaces, with only loopback and with an /etc/hosts that only their processes see.

    They need no privileges where users may create namespaces. No DNS server is asked, and all ports are free.
    """

    def __init__(self, folder: Path) -> None:
        self._hosts = folder / "hosts"
        self._hosts.write_text("127.0.0.1 localhost\n")
        (folder / "nsswitch.conf").write_text("hosts: files\n")
        self._commands = folder / "bin"
        self._commands.mkdir()
        raftkv = self._commands / "raftkv"
        raftkv.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m raftkv "$@"\n')
        raftkv.chmod(0o755)
        self._started: list[subprocess.Popen[bytes]] = []
        self._holder = subprocess.Popen(
            ["unshare", "--map-root-user", "--mount", "--net", "sh", "-c", SETUP, "sh", folder],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self._holder.stdout is not None
        assert self._holder.stdout.readline() == b"ready\n", "the namespaces could not be made"

    def __enter__(self) -> Network:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, fault: BaseException | None, trace: TracebackType | None
    ) -> None:
        for process in self._started:
            process.kill()
        for process in self._started:
            process.wait()
        # The holder exits at the end of its input.
        self._holder.communicate()

    def publish(self, name: str, address: str) -> None:
        """Make `name` resolve to `address`."""
        with self._hosts.open("a") as hosts:
            hosts.write(f"{address} {name}\n")

    def start(self, command: tuple[str, ...], environment: Mapping[str, str], log: Path) -> subprocess.Popen[bytes]:
        """Start a process that ends with the test's process at the latest. Its output is appended to `log`."""
        tied = {**self._environment(), **environment, "RAFTKV_LIFELINE": f"parent={os.getpid()}"}
        with log.open("ab") as output:
            process = subprocess.Popen(self.inside(command), env=tied, stdout=output, stderr=output)
        self._started.append(process)
        return process

    def run(self, *command: str, timeout_s: float = 60.0) -> subprocess.CompletedProcess[str]:
        """Run a command to its end."""
        return subprocess.run(
            self.inside(command), env=self._environment(), capture_output=True, text=True, timeout=timeout_s
        )

    def _environment(self) -> dict[str, str]:
        return {
            "PATH": f"{self._commands}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "HOME": str(self._hosts.parent),
        }

    def inside(self, command: tuple[str, ...]) -> list[str]:
        """Return a command line that runs `command` in the namespaces."""
        holder = f"--target={self._holder.pid}"
        return ["nsenter", holder, "--user", "--preserve-credentials", "--mount", "--net", "--", *command]
