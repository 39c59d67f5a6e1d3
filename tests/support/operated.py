"""Real node processes, with the steps that an operator takes to back up, restore and recover them."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import raftkv
from raftkv.storage.state_store import StateStore
from tests.support.commands import ask_raftkv
from tests.support.nodes import Nodes, facts, http
from tests.support.waiting import until


class OperatedNodes(Nodes):
    """The founders n1, n2 and n3, and a node n4 that may join. The argument `at` names the node that a call goes to."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, 3)
        self.initial_cluster = ",".join(f"{name}={self.peer[name]}" for name in self.names)

    def up(self, *names: str, flags: tuple[str, ...] = ()) -> None:
        """Start the nodes with empty log files, and wait until each has started."""
        for name in names:
            (self.directory / f"{name}.log").unlink(missing_ok=True)
            self.start(name, *flags)
        for name in names:
            self.wait_logged(name, '"node_started"')

    def down(self, *names: str) -> None:
        """Kill these nodes, or all nodes."""
        for name in names or list(self.processes):
            self.kill(name)

    def run(self, at: str, *words: str) -> str:
        """Run a `raftkv` command that must succeed, and return its stdout."""
        code, out, errors = ask_raftkv(self.client[at], *words)
        assert code == 0, errors
        return out

    def put(self, at: str, key: str, value: str) -> int:
        with raftkv.Client(self.client[at], timeout=30) as client:
            return client.put(key, value).revision

    def get(self, at: str, key: str) -> bytes | None:
        with raftkv.Client(self.client[at], timeout=30) as client:
            item = client.get(key)
        return item and item.value

    def call(self, at: str, path: str, **fields: object) -> dict:
        """Post to the node's JSON gateway, and return the answer. If there is none, `message` has the error."""
        status, text = http(self.client[at], f"/v3/{path}", fields)
        return json.loads(text) if status else {"message": text}

    def save(self, at: str, name: str) -> Path:
        """Save a backup in the file `name`, and return its path."""
        # A linearizable read makes sure that the node has applied every acknowledged write.
        self.get(at, "caught up")
        self.run(at, "snapshot", "save", str(self.directory / name))
        return self.directory / name

    def restore(self, name: str, backup: Path) -> None:
        """Replace the data directory of the stopped node `name` with one that is restored from `backup`."""
        shutil.rmtree(self.directory / name)
        settings = (f"--name={name}", f"--initial-cluster={self.initial_cluster}")
        self.run(name, "snapshot", "restore", str(backup), f"--data-dir={self.directory / name}", *settings)

    def events(self, name: str, event: str) -> list[dict]:
        return facts(self, name, event)

    def advice(self, name: str, event: str, words: str) -> str:
        """Wait until the node's latest advice has these words, and return it."""
        return until(lambda: [line["way_out"] for line in self.events(name, event)[-1:] if words in line["way_out"]])[0]

    def follow_replace_advice(self, name: str, at: str) -> None:
        """Run the `member replace` command that the node `name` advises in its log, against the node `at`."""
        command = re.search(r"`raftkv (member replace \w+)`", self.advice(name, "other_history", "member replace"))[1]
        until(lambda: self.standing(at, name) == "another history")
        self.run(at, *shlex.split(command))

    def follow_recover_advice(self, *survivors: str) -> None:
        """Kill all nodes, and rebuild the cluster from the data directories of `survivors`."""
        self.down()
        self.recover_from([shutil.move(self.directory / name, self.directory / f"old-{name}") for name in survivors])

    def recover_from(self, old: list[Path], *options: str) -> None:
        """Kill all nodes, run `raftkv recover` on the directories `old` for each founder, and start the founders."""
        self.down()
        for name in self.names:
            shutil.rmtree(self.directory / name, ignore_errors=True)
            settings = (f"--name={name}", f"--initial-cluster={self.initial_cluster}")
            self.run(name, "recover", *map(str, old), f"--data-dir={self.directory / name}", *settings, *options)
        self.up(*self.names)

    def members(self, at: str) -> list[dict]:
        return self.call(at, "cluster/member/list").get("members", [])

    def standing(self, at: str, name: str) -> str:
        """Return what the member list of `at` says is wrong with the member `name`, or "" if nothing is."""
        return next((each.get("standing", "") for each in self.members(at) if each.get("name") == name), "")

    def wait_healthy(self, *names: str) -> None:
        """Wait until these nodes agree that they are the healthy voters, and report no error but LOST_WRITES."""

        def is_healthy(at: str) -> bool:
            started = [each for each in self.members(at) if "clientURLs" in each]
            good = [each["name"] for each in started if not {"isLearner", "standing"} & each.keys()]
            errors = self.call(at, "maintenance/status").get("errors", [])
            return sorted(good) == sorted(names) and all("LOST_WRITES" in error for error in errors)

        until(lambda: all(is_healthy(name) for name in names))

    def assert_serves_nothing(self, name: str) -> None:
        """Assert that the node refuses even a serializable read, because its data has another history."""
        until(lambda: "another history" in str(self.call(name, "maintenance/status").get("errors")))
        answer = self.call(name, "kv/range", key="aw==", serializable=True)
        assert "out of service: another history" in answer["message"]

    def term(self, at: str) -> int:
        return int(self.call(at, "maintenance/status")["raftTerm"])

    def lost_writes(self, at: str) -> str:
        """Wait for the alarm, and return the export of the writes that it names."""
        until(lambda: self.call(at, "maintenance/alarm").get("alarms"))
        return self.run(at, *shlex.split(self.run(at, "alarm", "list").split("`")[1])[1:])


def snapshot_volume(site: OperatedNodes, name: str) -> None:
    """Copy the node's data directory, as a snapshot of its volume would. The node is restarted for that."""
    site.get(name, "k")
    site.down(name)
    shutil.copytree(site.directory / name, site.directory / "volume")
    site.up(name)


def roll_back_volume(site: OperatedNodes, name: str) -> None:
    """Put back the copy that `snapshot_volume` made.

    Like a real rollback, this keeps birth times and leaves no newer file.
    """
    data, volume = site.directory / name, site.directory / "volume"
    for path in data.iterdir():
        if path.name not in ("store", "log.watermark"):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    subprocess.run(["cp", "-a", f"{volume}/.", data], check=True)


def lose_a_write(site: OperatedNodes, elections: int) -> int:
    """Make the cluster lose an acknowledged write, and return the revision of that write.

    Only n1 and n2 store the write, after about `elections` changes of leader. Then the volume of n2 is rolled back, and
    n2 and n3 go on without the write. n1 still has it, and is left stopped.
    """
    site.run("n1", "move-leader", "n3", f"--endpoints={','.join(site.endpoints)}")
    snapshot_volume(site, "n2")
    site.down("n3")
    site.put("n1", "elected", "")
    for leader in ("n1", "n2") * (elections // 2):
        site.run("n1", "move-leader", leader, f"--endpoints={site.client['n1']},{site.client['n2']}")
    revision = site.put("n1", "k", "acknowledged")
    site.down()
    roll_back_volume(site, "n2")
    site.up("n2", "n3", flags=("--snapshot-entries=100", "--snapshot-catchup-entries=10"))
    site.put("n3", "later", "acknowledged too")
    return revision


def forget_key(data: Path, key: bytes) -> None:
    """Delete a key directly from the state database of a stopped node."""
    (state,) = data.glob("state-*")
    store = StateStore.open(state, create=False)
    assert store.get(b"c" + key) is not None
    store.write((), [b"c" + key])
    store.sync()
    store.close()
