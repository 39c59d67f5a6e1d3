"""Real nodes, and what an operator does to them."""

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
    """Three machines and a fourth that may join, with what an operator does to them."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, 3)
        self.initial_cluster = ",".join(f"{name}={self.peer[name]}" for name in self.names)

    def up(self, *names: str, flags: tuple[str, ...] = ()) -> None:
        for name in names:
            (self.directory / f"{name}.log").unlink(missing_ok=True)
            self.start(name, *flags)
        for name in names:
            self.wait_logged(name, '"node_started"')

    def down(self, *names: str) -> None:
        for name in names or list(self.processes):
            self.kill(name)

    def run(self, at: str, *words: str) -> str:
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
        status, text = http(self.client[at], f"/v3/{path}", fields)
        return json.loads(text) if status else {"message": text}

    def save(self, at: str, name: str) -> Path:
        self.get(at, "caught up")
        self.run(at, "snapshot", "save", str(self.directory / name))
        return self.directory / name

    def restore(self, name: str, backup: Path) -> None:
        shutil.rmtree(self.directory / name)
        settings = (f"--name={name}", f"--initial-cluster={self.initial_cluster}")
        self.run(name, "snapshot", "restore", str(backup), f"--data-dir={self.directory / name}", *settings)

    def events(self, name: str, event: str) -> list[dict]:
        return facts(self, name, event)

    def advice(self, name: str, event: str, words: str) -> str:
        """Wait until the node's latest advice has these words, and return it."""
        return until(lambda: [line["way_out"] for line in self.events(name, event)[-1:] if words in line["way_out"]])[0]

    def follow_replace_advice(self, name: str, at: str) -> None:
        command = re.search(r"`raftkv (member replace \w+)`", self.advice(name, "other_history", "member replace"))[1]
        until(lambda: self.standing(at, name) == "another history")
        self.run(at, *shlex.split(command))

    def follow_recover_advice(self, *survivors: str) -> None:
        self.down()
        self.recover_from([shutil.move(self.directory / name, self.directory / f"old-{name}") for name in survivors])

    def recover_from(self, old: list[Path], *options: str) -> None:
        self.down()
        for name in self.names:
            shutil.rmtree(self.directory / name, ignore_errors=True)
            settings = (f"--name={name}", f"--initial-cluster={self.initial_cluster}")
            self.run(name, "recover", *map(str, old), f"--data-dir={self.directory / name}", *settings, *options)
        self.up(*self.names)

    def members(self, at: str) -> list[dict]:
        return self.call(at, "cluster/member/list").get("members", [])

    def standing(self, at: str, name: str) -> str:
        return next((each.get("standing", "") for each in self.members(at) if each.get("name") == name), "")

    def wait_healthy(self, *names: str) -> None:
        def is_healthy(at: str) -> bool:
            started = [each for each in self.members(at) if "clientURLs" in each]
            good = [each["name"] for each in started if not {"isLearner", "standing"} & each.keys()]
            errors = self.call(at, "maintenance/status").get("errors", [])
            return sorted(good) == sorted(names) and all("LOST_WRITES" in error for error in errors)

        until(lambda: all(is_healthy(name) for name in names))

    def assert_serves_nothing(self, name: str) -> None:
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
    site.get(name, "k")
    site.down(name)
    shutil.copytree(site.directory / name, site.directory / "volume")
    site.up(name)


def roll_back_volume(site: OperatedNodes, name: str) -> None:
    """As a volume snapshot does, this keeps birth times and leaves no newer file."""
    data, volume = site.directory / name, site.directory / "volume"
    for path in data.iterdir():
        if path.name not in ("store", "log.watermark"):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    subprocess.run(["cp", "-a", f"{volume}/.", data], check=True)


def lose_a_write(site: OperatedNodes, elections: int) -> int:
    """Only n1 keeps a write that n2 had too, because n2 is rolled back past some elections. Return its revision."""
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
    """Make the state of a stopped node one in which the key does not exist."""
    (state,) = data.glob("state-*")
    store = StateStore.open(state, create=False)
    assert store.get(b"c" + key) is not None
    store.write((), [b"c" + key])
    store.sync()
    store.close()
