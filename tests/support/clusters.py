"""Clusters of real processes on loopback, either etcd or raftkv, and a wrapper for the real etcdctl."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raftkv.local import AsyncLocalCluster, LocalCluster
from raftkv.local.supervisor import NODE_COMMAND
from tests.support import ROOT
from tests.support.waiting import until

ETCD_COMMAND = (sys.executable, str(Path(__file__).with_name("etcd_node.py")))
"""Pass this as `command` to a `LocalCluster` or an `AsyncLocalCluster`, with or without TLS, and its nodes are etcd."""
ETCD_3_5_PROGRAMS = ROOT / ".venv-etcd/usr/bin"
COMMANDS = {
    "etcd": ETCD_COMMAND,
    "etcd-3.5": (*ETCD_COMMAND, "--program", str(ETCD_3_5_PROGRAMS / "etcd")),
    "raftkv": NODE_COMMAND,
}


def etcd_program(kind: str, name: str) -> str:
    """Return the `etcd`, `etcdctl` or `etcdutl` of this kind of etcd. In 3.4, etcdctl does the work of etcdutl."""
    if kind == "etcd":
        return name.replace("etcdutl", "etcdctl")
    program = ETCD_3_5_PROGRAMS / name
    assert program.exists(), f"{program} is missing: run .ci/install --full"
    return str(program)


@dataclass(frozen=True)
class Cluster:
    """A running cluster of etcd or raftkv processes, whose members are identified by their client endpoints."""

    kind: str  # a key of COMMANDS
    local: LocalCluster

    @property
    def endpoints(self) -> tuple[str, ...]:
        """host:port of each member's client port."""
        return self.local.endpoints

    def leader(self) -> str:
        """Wait until there is a leader, and return its endpoint."""
        return self.local.endpoint(self.local.wait_leader(timeout_s=20))

    def followers(self) -> list[str]:
        """Return the endpoints of all members but the leader."""
        leader = self.leader()
        return [endpoint for endpoint in self.endpoints if endpoint != leader]

    def kill(self, endpoint: str) -> None:
        """Send SIGKILL to the member at `endpoint`."""
        self.local.kill(self._name(endpoint))

    def stop(self, endpoint: str) -> None:
        """Send SIGTERM to the member at `endpoint`, and wait until it has ended."""
        self.local.stop(self._name(endpoint), grace_s=30)

    def restart(self, endpoint: str) -> None:
        """Start the member at `endpoint` again, and wait until the whole cluster follows one leader."""
        self.local.restart(self._name(endpoint))
        self.local.wait_healthy()

    def heal(self) -> None:
        """Start again whatever a test has killed or paused."""
        for row in self.local.status():
            if row.process in ("exited", "paused"):
                self.local.restart(row.name, wait=False)
        self.local.wait_healthy()

    def kill_leaders(self, times: int) -> None:
        """Kill the leader, wait for its successor, and start it again. Do so `times` times."""
        for _ in range(times):
            leader = self.leader()
            self.kill(leader)
            self.local.wait_leader(timeout_s=20, other_than=self._name(leader))
            self.restart(leader)

    def _name(self, endpoint: str) -> str:
        return self.local.names[self.endpoints.index(endpoint)]


def etcdctl_environment(endpoints: Sequence[str]) -> dict[str, str]:
    """Return the environment for etcdctl. Its default timeouts of 2 s and 5 s are too short for a busy machine."""
    return {
        "PATH": os.environ["PATH"],
        "ETCDCTL_API": "3",
        "ETCDCTL_ENDPOINTS": ",".join(endpoints),
        "ETCDCTL_DIAL_TIMEOUT": "20s",
        "ETCDCTL_COMMAND_TIMEOUT": "20s",
    }


@dataclass(frozen=True)
class Etcdctl:
    """Runs the real etcdctl against `endpoints`. The default program is Debian's."""

    endpoints: tuple[str, ...]
    flags: tuple[str, ...] = ()
    program: str = "etcdctl"

    def run_bytes(
        self, *arguments: str, stdin: bytes = b"", timeout_s: float = 60.0
    ) -> subprocess.CompletedProcess[bytes]:
        """Run a command to its end, whatever its exit code."""
        command = [self.program, *self.flags, *arguments]
        return subprocess.run(
            command,
            input=stdin,
            capture_output=True,
            timeout=timeout_s,
            env=etcdctl_environment(self.endpoints),
            check=False,
        )

    def run(self, *arguments: str, stdin: str = "", timeout_s: float = 60.0) -> subprocess.CompletedProcess[str]:
        """Like `run_bytes`, with text as input and output."""
        done = self.run_bytes(*arguments, stdin=stdin.encode(), timeout_s=timeout_s)
        return subprocess.CompletedProcess(done.args, done.returncode, done.stdout.decode(), done.stderr.decode())

    def __call__(self, *arguments: str, stdin: str = "", timeout_s: float = 60.0) -> str:
        """Run a command that must succeed, and return its stdout."""
        done = self.run(*arguments, stdin=stdin, timeout_s=timeout_s)
        assert done.returncode == 0, f"etcdctl {' '.join(arguments)}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout

    def raw(self, *arguments: str) -> bytes:
        """Run a command that must succeed, and return its stdout as bytes."""
        done = self.run_bytes(*arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def json(self, *arguments: str, stdin: str = "") -> Any:
        """Run a command that must succeed with `-w json`, and return its parsed output."""
        return json.loads(self(*arguments, "-w", "json", stdin=stdin))

    def refused(self, *arguments: str, stdin: str = "") -> str:
        """Run a command that must fail, and return its stderr and stdout."""
        done = self.run(*arguments, stdin=stdin)
        assert done.returncode != 0, f"etcdctl {' '.join(arguments)} went through:\n{done.stdout}"
        return (done.stderr + done.stdout).strip()


@contextlib.contextmanager
def running_cluster(
    kind: str, folder: Path, size: int = 3, *, command: Sequence[str] = (), **settings: Any
) -> Iterator[Cluster]:
    """Run a cluster of `size` processes during the block. `kind` is a key of `COMMANDS`."""
    with LocalCluster(size, directory=folder, command=command or COMMANDS[kind], **settings) as local:
        yield Cluster(kind, local)
        # The nodes are killed, because after SIGTERM a leader would try to hand over to members that are gone.
        local.close(grace_s=0)


def put_surely(etcdctl: Etcdctl, key: str, value: str) -> None:
    """Repeat a put until it succeeds. It may be applied more than once, so only the key's last value is meaningful."""
    until(lambda: etcdctl.run("put", key, value).returncode == 0)


def installed_a_snapshot(cluster: AsyncLocalCluster, name: str) -> bool:
    """Return whether the log of the node `name` says that it has installed a snapshot."""
    lines = cluster.log(name).read_text().splitlines()
    return any(json.loads(line)["event"] == "snapshot_installed" for line in lines if line.startswith("{"))


def get_json(address: str, path: str) -> dict[str, Any]:
    """Return the JSON that the server at host:port answers, or {} if it is down or the status is not 200."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=30)) as connection:
        try:
            connection.request("GET", path)
            with connection.getresponse() as answer:
                return json.load(answer) if answer.status == 200 else {}
        except ConnectionError:
            return {}
