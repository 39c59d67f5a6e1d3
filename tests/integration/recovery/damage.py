"""Nodes with --rejoin, and ways to damage their files."""

import os
import shutil

import raftkv
from tests.support.nodes import OFTEN, facts, wait_voters
from tests.support.waiting import until
from tests.unit.storage.stores import cut, flip

FLAGS = ("--rejoin", *OFTEN)
HARMS = {
    "flipped": lambda path: flip(path, path.stat().st_size // 2),
    "truncated": lambda path: cut(path, path.stat().st_size // 2),
    "emptied": lambda path: path.write_bytes(b""),
    "deleted": lambda path: shutil.rmtree(path) if path.is_dir() else path.unlink(),
}


class Site:
    """Nodes, and every write that they have acknowledged."""

    def __init__(self, nodes):
        self.nodes, self.written, self.flags = nodes, {}, {}

    def start(self, *names, flags=FLAGS):
        for name in names:
            self.nodes.start(name, *self.flags.setdefault(name, flags))

    def client(self, *names, timeout=60):
        return raftkv.Client([self.nodes.client[name] for name in names], discover="none", timeout=timeout)

    def write(self, name, count=30):
        with self.client(name) as client:
            for _ in range(count):
                key, value = f"k/{len(self.written):05}", os.urandom(300)
                client.put(key, value)
                self.written[key.encode()] = value

    def form(self):
        self.start(*self.nodes.names)
        with self.client(*self.nodes.names) as client:
            wait_voters(client, len(self.nodes.names))

    def fill_and_kill(self, name):
        """Leave tables, write-ahead logs and manifests with several edits, and a Raft log that has been compacted."""
        self.write(name)
        self.nodes.stop(name)
        self.start(name)
        self.write(name)
        with self.client(name) as client:
            client.maintenance.defragment()
        self.write(name)
        self.nodes.kill(name)

    def harm(self, name, pattern="log/CURRENT", harm="deleted"):
        HARMS[harm](max((self.nodes.directory / name).glob(pattern), key=lambda path: path.stat().st_size))

    def copies(self, name):
        return sorted((self.nodes.directory / name).glob("preserved-*"))

    def files(self, name):
        return {path: path.read_bytes() for path in (self.nodes.directory / name).rglob("*") if path.is_file()}

    def assert_whole(self, name, voters=3):
        """The node has every write, and votes. It is started again if it exits, as by a service manager."""

        def has_all():
            if self.nodes.processes[name].poll() is not None:
                self.start(name)
            try:
                with self.client(name, timeout=1) as client:
                    return {item.key: item.value for item in client.range("k/", end="k0").items} == self.written
            except raftkv.RaftkvError:
                return False

        until(has_all, f"all writes on {name}")
        with self.client(*self.nodes.processes) as client:
            wait_voters(client, voters)
            assert "LOST_WRITES" not in str(client.maintenance.alarms())
        assert not facts(self.nodes, name, "writes_preserved")
