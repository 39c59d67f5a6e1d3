"""Real nodes that run with --rejoin, a record of their acknowledged writes, and ways to damage their files.

Nothing is faked. The nodes are processes on loopback, and the damage is done to their real data directories.
"""

import os
import shutil

import raftkv
from tests.support.nodes import OFTEN, facts, wait_voters
from tests.support.waiting import until
from tests.unit.storage.stores import cut, flip

FLAGS = ("--rejoin", *OFTEN)
"""The default flags. `OFTEN` makes a node compact its Raft log after every 20 entries."""
HARMS = {
    "flipped": lambda path: flip(path, path.stat().st_size // 2),
    "truncated": lambda path: cut(path, path.stat().st_size // 2),
    "emptied": lambda path: path.write_bytes(b""),
    "deleted": lambda path: shutil.rmtree(path) if path.is_dir() else path.unlink(),
}
"""Ways to damage a file. Only "deleted" also works on a directory."""


class NodesWithWrites:
    """Starts the processes of `nodes`, writes through them, and remembers every acknowledged write in `written`."""

    def __init__(self, nodes):
        self.nodes = nodes
        self.written = {}
        self.flags = {}

    def start(self, *names, flags=FLAGS):
        """Start nodes. Each node keeps the flags of its first start."""
        for name in names:
            self.nodes.start(name, *self.flags.setdefault(name, flags))

    def client(self, *names, timeout=60):
        return raftkv.Client([self.nodes.client[name] for name in names], discover="none", timeout=timeout)

    def write(self, name, count=30):
        """Put `count` new keys (k/00000, k/00001, ...) with 300 random bytes each through the node `name`."""
        with self.client(name) as client:
            for _ in range(count):
                key, value = f"k/{len(self.written):05}", os.urandom(300)
                client.put(key, value)
                self.written[key.encode()] = value

    def form(self):
        """Start the founding members, and wait until all of them vote."""
        self.start(*self.nodes.names)
        with self.client(*self.nodes.names) as client:
            wait_voters(client, len(self.nodes.names))

    def fill_and_kill(self, name):
        """Write 90 keys through the node, and then kill it.

        The node is restarted and defragmented in between. It therefore leaves tables, write-ahead logs, manifests with
        several edits, and a Raft log that has been compacted.
        """
        self.write(name)
        self.nodes.stop(name)
        self.start(name)
        self.write(name)
        with self.client(name) as client:
            client.maintenance.defragment()
        self.write(name)
        self.nodes.kill(name)

    def harm(self, name, pattern="log/CURRENT", harm="deleted"):
        """Apply one of `HARMS` to the largest file in the node's data directory that matches `pattern`."""
        HARMS[harm](max((self.nodes.directory / name).glob(pattern), key=lambda path: path.stat().st_size))

    def copies(self, name):
        """Return the folders in which the node has preserved data that it gave up."""
        return sorted((self.nodes.directory / name).glob("preserved-*"))

    def files(self, name):
        """Return the content of every file in the node's data directory."""
        return {path: path.read_bytes() for path in (self.nodes.directory / name).rglob("*") if path.is_file()}

    def assert_whole(self, name, voters=3):
        """Wait until the node serves every acknowledged write and the cluster has `voters` voters.

        Then assert that no writes are reported as lost. If the node exits meanwhile, it is started again, as by a
        service manager.
        """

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
