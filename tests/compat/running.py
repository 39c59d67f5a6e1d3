"""Runs a real etcdctl in the background, for a watch, a lock, an election or a mirror."""

from __future__ import annotations

import contextlib
import re
import subprocess
import threading
from collections.abc import Callable, Iterator
from typing import IO

from tests.support.clusters import Cluster, Etcdctl, etcdctl_environment
from tests.support.waiting import until


class Running:
    """An etcdctl that goes on running, and the lines it has printed."""

    def __init__(self, endpoints: tuple[str, ...], *arguments: str) -> None:
        self.process = subprocess.Popen(
            ["etcdctl", *arguments],
            env=etcdctl_environment(endpoints),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.lines: list[str] = []
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.lines.append(line.rstrip("\n"))

    @property
    def stdin(self) -> IO[str]:
        assert self.process.stdin is not None
        return self.process.stdin

    def say(self, line: str) -> None:
        """Type a line into an interactive etcdctl."""
        self.stdin.write(line + "\n")
        self.stdin.flush()

    def wait(self, condition: Callable[[list[str]], object]) -> list[str]:
        """Wait until `condition` holds for the lines printed so far, and return them."""
        until(lambda: condition(self.lines), self.lines)
        return self.lines

    def settled(self) -> None:
        """Wait until an interactive etcdctl has carried out all earlier commands.

        etcdctl does not confirm a watch. But it handles commands in order, and complains about an unknown one.
        """
        word = f"nothing-{len(self.lines)}"
        self.say(word)
        self.wait(lambda lines: any(line.startswith(f"Invalid command {word}") for line in lines))

    def close(self) -> None:
        with contextlib.suppress(BrokenPipeError):
            self.stdin.close()
        self.process.terminate()
        try:
            self.process.wait(timeout=10)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        self._reader.join()
        assert self.process.stdout is not None
        self.process.stdout.close()


@contextlib.contextmanager
def running(cluster: Cluster, *arguments: str) -> Iterator[Running]:
    """Run etcdctl with all endpoints of the cluster during the block."""
    process = Running(cluster.endpoints, *arguments)
    try:
        yield process
    finally:
        process.close()


def grant(etcdctl: Etcdctl, ttl_s: int) -> str:
    """Grant a lease, and return its ID in hexadecimal."""
    found = re.fullmatch(
        rf"lease ([0-9a-f]{{1,16}}) granted with TTL\({ttl_s}s\)\n", etcdctl("lease", "grant", str(ttl_s))
    )
    assert found
    return found[1]


def wait_queued(etcdctl: Etcdctl, name: str) -> None:
    """Wait until a lock or an election has its second contender."""
    until(lambda: etcdctl.json("get", f"{name}/", "--prefix").get("count") == 2)
