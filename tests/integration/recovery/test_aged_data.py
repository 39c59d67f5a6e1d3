"""The remedies of `raftkv doctor` and the manual's procedures work on data of a real size, with the default timeout.

The fixture `operator` starts three real nodes, n1 to n3, with the data directories `tmp_path/NAME`, and writes the keys
job/0 to job/124 1,280 times each. Every command that is seen at work is killed once and then repeated.

`operator.find(name)` waits until doctor reports that finding. `operator.run(start)` runs the command of the finding's
remedy that begins with `raftkv START`, and asserts that it succeeds. `operator.compact()` runs the remedy's `compact`
with the latest revision. `operator.sees_it_clear()` waits until doctor finds no problem.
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
# Each round is one transaction that writes every key, which makes 160,000 changes in all.
KEYS = 125
ROUNDS = 1280


class InterruptedOperator(Operator):
    """Runs each command except `doctor` in a process, kills it as soon as it is seen at work, and runs it again.

    `killed` collects the first word of each command that was killed.
    """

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
        # A command that has finished before the kill is not repeated.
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
        """Return the files that show a restore, a recovery or a backup at work."""
        patterns = ("*restoring-*/state-1", "*/*restoring-*/state-1", "*backup?*")
        return {path for pattern in patterns for path in self.nodes.directory.glob(pattern)}

    def _is_busy(self):
        """Return whether n1 reports the progress of a long operation, such as a compaction or a defragmentation."""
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
    """Assert that every node has the last key and accepts a write."""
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
    """Raise the NOSPACE alarm by hand, and wait until doctor reports it."""
    with raftkv.Client(operator.endpoints, timeout=120) as client:
        client.maintenance.arm(raftkv.Alarm(0, "NOSPACE"))
    operator.find("nospace")


def test_doctors_remedies_for_space(operator):
    """The remedies for `disk_low` and for `nospace` succeed, and each succeeds again when it is repeated."""
    raise_nospace(operator)
    for _ in range(2):
        # The disk is not really low, so the test takes the remedy from doctor's table.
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
    """All three nodes print the same hash, and the manual's commands for a full database can be run twice."""
    hashes = operator.succeeds("endpoint", "hashkv", "--cluster", f"--rev={ROUNDS}").splitlines()
    # Each line is "ENDPOINT, HASH".
    assert len(hashes) == 3
    assert len({line.rpartition(", ")[2] for line in hashes}) == 1

    raise_nospace(operator)
    # The manual's script computes $rev in its first line, and then compacts, defragments and disarms the alarm.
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
    """The data survives the replacement of one member, a recovery from the last disk, and a restore of a backup."""
    nodes = operator.nodes
    backup = tmp_path / "backup"
    members = "--initial-cluster=" + ",".join(f"{name}={nodes.peer[name]}" for name in nodes.names)
    operator.succeeds("snapshot", "save", backup, "--overwrite")
    operator.succeeds("snapshot", "status", backup)

    # One disk is lost, and doctor's remedy replaces that member.
    nodes.kill("n3")
    shutil.rmtree(tmp_path / "n3")
    nodes.start("n3")
    operator.find("store_not_on_record")
    wait_replaceable(nodes, "n3")
    operator.run("member replace")
    operator.sees_it_clear()

    # Two disks are lost. The cluster is rebuilt from n1's directory, and then once more from the backup.
    stop(nodes)
    for name in ("n2", "n3"):
        shutil.rmtree(tmp_path / name)
    for command in (("recover", tmp_path / "n1"), ("snapshot", "restore", backup)):
        # The command runs twice for n1, because an operator must be able to repeat it.
        for name in ("n1", *nodes.names):
            operator.succeeds(*command, "--replace", f"--name={name}", f"--data-dir={tmp_path / name}", members)
        start(nodes)
        check_data(nodes)
        stop(nodes)
    assert operator.killed >= {"recover", "snapshot"}
