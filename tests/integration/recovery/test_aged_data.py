"""Remedies and the manual's procedures on data of a real size, with the default timeout.

Each step is killed once while it works, and is then repeated.
"""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

import raftkv
from raftkv.common.conditions import CONDITIONS
from tests.support.commands import RAFTKV, environment, run_raftkv
from tests.support.nodes import Nodes, http, wait_replaceable, wait_voters
from tests.support.remedies import Operator
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.full, pytest.mark.timeout(900)]

MANUAL = Path(__file__).parents[3] / "docs" / "operate"
KEYS, ROUNDS = 125, 1280  # 160,000 changes


class InterruptedOperator(Operator):
    """Runs each command in a process. One that is seen at work is killed, and run again."""

    def __init__(self, nodes):
        super().__init__(nodes.endpoints, lambda condition: until(condition, timeout_s=200))
        self.nodes = nodes
        self.killed = set()

    def ask(self, *words):
        if words[0] == "doctor":
            return super().ask(*words)
        variables = environment(RAFTKV_ENDPOINTS=",".join(self.endpoints))
        files = self._unfinished_files()
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        with subprocess.Popen([*RAFTKV, *map(str, words)], env=variables, **pipes) as first:
            try:
                self._wait(lambda: first.poll() is not None or self._unfinished_files() - files or self._is_busy())
            finally:
                first.kill()
            out, error = first.communicate()
        if first.returncode >= 0:
            return first.returncode, out, error
        self.killed.add(words[0])
        done = run_raftkv(*words, env=variables, timeout=400)
        return done.returncode, done.stdout, done.stderr

    def succeeds(self, *words):
        code, out, error = self.ask(*words)
        assert code == 0, f"{words}: {out}{error}"
        return out

    def _unfinished_files(self):
        patterns = ("*restoring-*/state-1", "*/*restoring-*/state-1", "*backup?*")
        return {path for pattern in patterns for path in self.nodes.directory.glob(pattern)}

    def _is_busy(self):
        code, text = http(self.endpoints[0], "/v3/maintenance/status", {})
        return code == 200 and json.loads(text).get("progress")


def start(nodes):
    for name in nodes.names:
        nodes.start(name)
    with raftkv.Client(nodes.endpoints, timeout=120) as client:
        wait_voters(client, len(nodes.names))


def stop(nodes):
    for name in list(nodes.processes):
        nodes.kill(name)


def check_data(nodes):
    for endpoint in nodes.endpoints:
        with raftkv.Client(endpoint, timeout=120, discover="none") as client:
            assert client.get(f"job/{KEYS - 1}").text == "running"
            client.put("takes", "writes")


@pytest.fixture
def operator(tmp_path):
    with Nodes(tmp_path, 3) as nodes:
        start(nodes)
        with raftkv.Client(nodes.endpoints, timeout=120) as client:
            puts = [raftkv.Put(f"job/{number}", "running") for number in range(KEYS)]
            for _ in range(ROUNDS):
                client.txn().then(*puts).commit()
        check_data(nodes)
        yield InterruptedOperator(nodes)


def raise_nospace(operator):
    with raftkv.Client(operator.endpoints, timeout=120) as client:
        client.maintenance.arm(raftkv.Alarm(0, "NOSPACE"))
    operator.find("nospace")


def test_doctors_remedies_for_space(operator):
    raise_nospace(operator)
    for _ in range(2):
        operator.finding = {"remedy": CONDITIONS["disk_low"].remedy}
        operator.compact()
        operator.run("defrag")
    assert "defrag" in operator.killed
    operator.find("nospace")
    for _ in range(2):
        operator.compact()
        operator.run("alarm disarm")
    operator.sees_it_clear()
    check_data(operator.nodes)


def test_the_manuals_procedures_for_comparing_and_for_a_full_database(operator):
    hashes = operator.succeeds("endpoint", "hashkv", "--cluster", f"--rev={ROUNDS}").splitlines()
    assert (len(hashes), len({line.rpartition(", ")[2] for line in hashes})) == (3, 1)
    raise_nospace(operator)
    steps = (MANUAL / "disk-space.md").read_text().partition("```sh\nrev=")[2].partition("```")[0].splitlines()[1:]
    assert len(steps) == 3
    for _ in range(2):
        statuses = json.loads(operator.succeeds("endpoint", "status", "-o", "json"))
        revision = max(each["Status"]["header"]["revision"] for each in statuses)
        for step in steps:
            operator.succeeds(*shlex.split(step.removesuffix("&&").replace("$rev", str(revision)))[1:])
    assert "compact" in operator.killed
    operator.sees_it_clear()
    check_data(operator.nodes)


def test_the_manuals_procedures_for_lost_disks(operator, tmp_path):
    nodes, backup = operator.nodes, tmp_path / "backup"
    members = "--initial-cluster=" + ",".join(f"{name}={nodes.peer[name]}" for name in nodes.names)
    operator.succeeds("snapshot", "save", backup, "--overwrite")
    operator.succeeds("snapshot", "status", backup)

    nodes.kill("n3")
    shutil.rmtree(tmp_path / "n3")
    nodes.start("n3")
    operator.find("store_not_on_record")
    wait_replaceable(nodes, "n3")
    operator.run("member replace")
    operator.sees_it_clear()

    stop(nodes)
    for name in ("n2", "n3"):
        shutil.rmtree(tmp_path / name)
    for command in (("recover", tmp_path / "n1"), ("snapshot", "restore", backup)):
        for name in ("n1", *nodes.names):
            operator.succeeds(*command, "--replace", f"--name={name}", f"--data-dir={tmp_path / name}", members)
        start(nodes)
        check_data(nodes)
        stop(nodes)
    assert operator.killed >= {"recover", "snapshot"}
