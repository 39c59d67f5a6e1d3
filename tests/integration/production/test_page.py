"""The commands of docs/operate/production.md, as they stand there, with real virtual environments and units.

A `Machine` is a directory, a loopback address and a shell, with a script in place of systemctl. Its `run` asserts that
every command succeeds and returns the output, so `if COMMAND; then false; fi` asserts that a command fails. `pid` is
its node's process, `log()` is that node's log, and `backups` lists its backup files in order.

The page creates the user shop, who may use only keys under shop/, and puts shop/greeting=hello. Then it takes the first
backup, and keeps the newest 48.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import socket
import ssl
import subprocess
import tempfile
from pathlib import Path

import psutil
import pytest

import raftkv
from tests.integration.production.machines import ADDRESSES, PORTS, Machine, hand_over
from tests.support import ROOT, places
from tests.support.nodes import http
from tests.support.ports import own_port
from tests.support.released import LAST, VERSIONS
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.full, pytest.mark.system, pytest.mark.timeout(1200)]

PAGE = places.production_commands()
"""The blocks of commands under each heading of the page."""
NEW = raftkv.__version__
OLD = LAST if LAST != NEW else list(VERSIONS)[-2]
AS_SHOP = "--cacert ca.pem --cert shop.pem --key shop-key.pem --endpoints https://$N1:2379"
# Python runs this line of a .pth file at each start. In a node's worker process, it logs where the code comes from.
NOTE_WORKERS = (
    "import os, sys; sys.orig_argv[1:3] == ['-P', '-m'] and "
    "os.write(2, f'worker of {sys.prefix} imports from {os.environ[\"PYTHONPATH\"]}\\n'.encode())\n"
)


@contextlib.contextmanager
def open_directory():
    """A temporary directory that another user can enter, unlike pytest's."""
    with tempfile.TemporaryDirectory(prefix="raftkv-production-") as name:
        hand_over(Path(name))
        yield Path(name)


@pytest.fixture(scope="module")
def versions():
    """The previous release and this checkout, installed as the page says."""
    with open_directory() as directory, Machine(directory / "builder", directory, {"2379": 0}) as builder:
        old = builder.home / OLD
        new = builder.home / NEW
        old.mkdir()
        archive = subprocess.check_output(["git", "archive", VERSIONS[OLD]["commit"]], cwd=ROOT)
        subprocess.run(["tar", "x"], cwd=old, input=archive, check=True)
        shutil.copytree(ROOT, new, ignore=shutil.ignore_patterns(".*", "__pycache__", "tests"))
        hand_over(builder.home)
        for version in (OLD, NEW):
            builder.run(f"VERSION={version}; cd ~/{version}\n" + PAGE["Install a version"][0])
            [packages] = (directory / version).glob("lib/*/site-packages")
            (packages / "note_workers.pth").write_text(NOTE_WORKERS)
        hand_over(directory)
        yield directory


class Installation:
    """Three machines, and a workstation that has the CA, Prometheus and the application.

    `unused` holds the page's blocks of commands that have not been run yet.
    """

    def __init__(self, workstation, machines):
        self.workstation = workstation
        self.machines = machines
        self.first = machines[0]
        self.unused = {block for blocks in PAGE.values() for block in blocks} - set(PAGE["Install a version"])
        # Mounting needs root, so tests/guest runs that block.
        self.unused -= set(PAGE["Mount the data disk"])

    def follow(self, heading, number, *machines):
        """Run one block of a section on these machines, or on all three. Return the last output."""
        block = PAGE[heading][number]
        self.unused.discard(block)
        return [machine.run(block) for machine in machines or self.machines][-1]

    def set_up(self, version):
        """Follow the page from empty machines to a cluster with TLS, users and scheduled backups."""
        self.follow("Name the machines", 0, self.workstation, *self.machines)
        self.follow("Name the machines", 1)
        for number, machine in enumerate(self.machines, 1):
            machine.run(f"NAME=n{number} ADDRESS=$N{number} VERSION={version}")
        for number in (0, 1):
            self.follow("Issue certificates", number, self.workstation)
        for number in (0, 1, 2):
            self.follow("Configure the machines", number)
        for number in (0, 1):
            self.follow("Start the cluster", number)
        self.follow("Enable authentication", 0, self.first)
        self.workstation.run(f"PATH={self.first.versions}/{NEW}/bin:$PATH")
        self.follow("Enable authentication", 1, self.workstation)
        self.follow("Schedule backups", 0)

    def refusal(self, command):
        """Run a command as the user shop, assert that it fails, and return its output."""
        return self.workstation.run(f"if raftkv {command} {AS_SHOP}; then false; fi")

    def values(self, key):
        """Return the distinct values that the three machines read for a key."""
        return {machine.run(f"raftkv get {key} --print-value-only").strip() for machine in self.machines}


@pytest.fixture
def site(versions):
    ports = {port: own_port() for port in PORTS}
    with open_directory() as directory, contextlib.ExitStack() as stack:
        names = ("workstation", *ADDRESSES.values())
        workstation, *machines = (stack.enter_context(Machine(directory / name, versions, ports)) for name in names)
        yield Installation(workstation, machines)


def presented(site, machine):
    """The certificate that a node shows to a new client."""
    files = site.workstation.home / "raftkv-ca"
    context = ssl.create_default_context(cafile=files / "ca.pem")
    context.load_cert_chain(files / "shop.pem", files / "shop-key.pem")
    with (
        socket.create_connection((machine.address, machine.ports["2379"]), 30) as plain,
        context.wrap_socket(plain, server_hostname=machine.address) as connection,
    ):
        return connection.getpeercert(binary_form=True)


def check_monitoring(site):
    """Run Prometheus with the page's configuration, until it sees that all three nodes have a leader."""
    shutil.copy(places.FOLDER / "observe/alerts.yml", site.workstation.home / "raftkv-ca")
    site.follow("Monitor", 0, site.workstation)
    address = f"127.0.0.1:{own_port()}"
    own = "--config.file=prometheus.yml --storage.tsdb.path=data"
    site.workstation.run(f"prometheus {own} --web.listen-address={address} >$MACHINE/prometheus.log 2>&1 &")

    def nodes_with_leader():
        status, text = http(address, "/api/v1/query?query=etcd_server_has_leader==1")
        return len(json.loads(text)["data"]["result"]) if status == 200 else 0

    until(lambda: nodes_with_leader() == 3, "Prometheus to scrape all nodes")
    site.workstation.run("kill $!")


def check_retention(site):
    """Plant 60 old backups and a foreign file. The next run must keep that file and the newest 48 backups."""
    machine = site.first
    [first] = machine.backups
    for hour in range(60):
        first.with_name(f"200001{1 + hour // 24:02}T{hour % 24:02}0000Z.backup").touch()
    foreign = first.with_name("0-keep-this.backup")
    foreign.touch()
    before = machine.backups
    machine.run("systemctl start raftkv-backup")
    kept = sorted({*before, *machine.backups})[-48:]
    assert machine.backups == [foreign, *kept]
    assert first in kept
    foreign.unlink()


def check_renewal(site):
    """Renew the certificates as the page says. Each node must show its new one without a restart."""
    before = [(machine.pid, presented(site, machine)) for machine in site.machines]
    site.follow("Issue certificates", 1, site.workstation)
    site.follow("Configure the machines", 1)
    site.follow("Renew certificates", 0)
    for machine, (pid, old) in zip(site.machines, before, strict=True):
        until(lambda machine=machine: "reload_finished" in machine.log())
        new = ssl.PEM_cert_to_DER_cert((machine.root / "etc/raftkv/node.pem").read_text())
        assert presented(site, machine) == new != old
        assert machine.pid == pid


def check_restore(site):
    """Stop the nodes, and restore the last backup as the page says. Its data and its users must be back."""
    for machine in site.machines:
        shutil.copy(site.first.backups[-1], machine.home / "restore.backup")
        hand_over(machine.home)
    site.follow("Restore the cluster", 0, *site.machines[1:])
    # Without a quorum, the backup fails and deletes nothing.
    before = site.first.backups
    site.first.run("if systemctl start raftkv-backup; then false; fi")
    assert site.first.backups == before
    site.follow("Restore the cluster", 0, site.first)
    # A restore that fails does not start the old data.
    damaged = PAGE["Restore the cluster"][1].replace("~/restore.backup", "/etc/raftkv/ca.pem")
    old_pid = site.first.pid
    site.first.run(f"if {damaged} then false; fi")
    assert site.first.pid == old_pid
    site.follow("Restore the cluster", 1)
    site.follow("Restore the cluster", 2)
    assert site.values("shop/greeting") == {"hello"}
    assert "permission denied" in site.refusal("put other 1")


def test_from_empty_machines_to_a_restored_cluster(site):
    site.set_up(NEW)
    for machine in site.machines:
        assert psutil.Process(machine.pid).uids().effective != 0
        # The node must run with this setting. Doctor requires it too, but not on loopback.
        assert "RAFTKV_INITIAL_CLUSTER_STATE=existing" in machine.run(f"cat /proc/{machine.pid}/environ")
    assert "permission denied" in site.refusal("put other 1")
    # A client without a certificate is refused.
    site.workstation.run("if raftkv health --cacert ca.pem --endpoints https://$N1:2379 --timeout 2s; then false; fi")
    check_monitoring(site)
    check_retention(site)
    # The rehearsal reads the backup's value, and leaves the running cluster alone.
    site.first.run("raftkv put shop/greeting 'after the backup'")
    assert site.follow("Rehearse a restore", 0, site.first).endswith("hello")
    assert site.values("shop/greeting") == {"after the backup"}
    site.follow("Check before going live", 0, site.first)
    check_renewal(site)
    check_restore(site)
    assert site.unused == set(PAGE["Upgrade and roll back"]), "the page has commands that no test runs"
    assert not [machine.address for machine in site.machines if "unknown_variable" in machine.log()]


def check_workers_keep_their_version(machine, running, other):
    """Point the link /opt/raftkv/current at the `other` version, and make the running node start a worker.

    The worker must use the code of the version `running`.
    """
    # Without a new write, the node would reuse its last snapshot and start no worker.
    machine.run(f"raftkv put shop/running {running}")
    logged = len(machine.log())
    machine.run(
        f"VERSION={other}; ln -sfn /opt/raftkv/$VERSION /opt/raftkv/current; raftkv snapshot save ~/{other}.backup"
    )
    machine.run(f"VERSION={running}; ln -sfn /opt/raftkv/$VERSION /opt/raftkv/current")
    workers = [line for line in machine.log()[logged:].splitlines() if line.startswith("worker of ")]
    assert workers
    for line in workers:
        assert line.startswith(f"worker of {machine.versions / running} ")
        assert "/current" not in line
        assert str(machine.versions / other) not in line


def test_an_upgrade_from_the_previous_release_and_the_way_back(site):
    site.set_up(OLD)
    for running, target in ((OLD, NEW), (NEW, OLD)):
        check_workers_keep_their_version(site.first, running, target)
        for machine in site.machines:
            machine.run(f"VERSION={target}")
            site.follow("Upgrade and roll back", 0, machine)
            assert Path(psutil.Process(machine.pid).cmdline()[0]).is_relative_to(machine.versions / target)
            machine.run("cmp /opt/raftkv/$VERSION/cluster/raftkv.service /etc/systemd/system/raftkv.service")
            site.workstation.run(f"raftkv put shop/{machine.address} {target} {AS_SHOP}")
        assert site.values("shop/greeting") == {"hello"}
        assert site.values(f"shop/{site.first.address}") == {target}
        assert "permission denied" in site.refusal("put other 1")
