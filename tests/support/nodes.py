"""Node processes whose flags a test chooses at each start."""

import subprocess
import sys

from raftkv.local.ports import reserve_free
from tests.support.clusters import until

PATIENT = ("--heartbeat-ms=400", "--election-ms=2000")
"""Flags for tests that need the leader to stay. By default, a leader that stands still for 150 ms may be replaced."""


class Nodes:
    """Addresses for the first members, for one that joins, and a spare port. Nothing runs until `start`."""

    command = (sys.executable, "-m", "raftkv", "node")

    def __init__(self, directory, count):
        self.directory = directory
        self.names = [f"n{number}" for number in range(1, count + 1)]
        self._ports = reserve_free(2 * count + 3)
        addresses = (f"127.0.0.1:{port}" for port in self._ports.ports)
        self.client, self.peer = ({name: next(addresses) for name in (*self.names, f"n{count + 1}")} for _ in range(2))
        self.spare = next(addresses)
        self.endpoints = [self.client[name] for name in self.names]
        self.processes = {}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for name in list(self.processes):
            self.kill(name)
        self._ports.release()

    def start(self, name, *flags):
        command = [*self.command, f"--name={name}", f"--data-dir={self.directory / name}"]
        command += [f"--listen-client={self.client[name]}", f"--listen-peer={self.peer[name]}"]
        if name in self.names and "--join" not in flags:
            command.append("--initial-cluster=" + ",".join(f"{each}={self.peer[each]}" for each in self.names))
        with (self.directory / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen([*command, *flags], stdout=log, stderr=log)

    def stop(self, name):
        self.processes[name].terminate()
        assert self.processes[name].wait(30) == 0, self.log(name)

    def kill(self, name):
        self.processes[name].kill()
        self.processes.pop(name).wait()

    def log(self, name):
        return (self.directory / f"{name}.log").read_text()

    def wait_logged(self, name, text):
        try:
            until(lambda: text in self.log(name))
        except AssertionError:
            raise AssertionError(f"{text!r} is not in:\n{self.log(name)}") from None
