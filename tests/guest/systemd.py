"""Follows the production page on systemd. The guest is the page's first machine, as a cluster of one."""

from __future__ import annotations

import itertools
import json
import re
from pathlib import Path

from tests.guest import image
from tests.guest.image import NEW, OLD
from tests.guest.machine import Guest
from tests.support import places

PAGE = places.production_commands()
SUBDIRECTORY = "."
DISKS = ("system.img", "data.img")
DIAGNOSIS = "systemctl --failed; systemctl list-jobs; journalctl -n 60"
OTHER_MEMBERS = ",n2=$N2:2380,n3=$N3:2380"
PATIENCE = "RAFTKV_READY_TIMEOUT=10m"  # an emulated node may need more than a minute to start
NEWEST_BACKUP = "$(ls /var/lib/raftkv-backups/*.backup | tail -n 1)"
STARTED = "systemctl is-active raftkv"
BOOTED = "systemctl is-system-running --wait | grep -E 'running|degraded'"
WITHOUT_LEADER = "systemctl show -p StatusText raftkv | grep 'not serving: .*no leader'"
WRITER = """
import itertools, os, raftkv
tls = raftkv.TLS(ca="/etc/raftkv/ca.pem", cert="/etc/raftkv/root.pem", key="/etc/raftkv/root-key.pem")
with raftkv.Client(os.environ["RAFTKV_ENDPOINTS"], tls=tls, timeout=300) as client:
    for number in itertools.count():
        client.put(f"cut/{number}", str(number) * 100)
        print(number, flush=True)
"""


def build(directory: Path) -> None:
    root = directory / "root"
    image.make_debian(root, "bookworm", "iproute2,openssl,e2fsprogs")
    for version in (OLD, NEW):
        image.install(root, version, PAGE["Install a version"][0])
    image.make_disk(root, directory / "system.img")
    with (directory / "data.img").open("wb") as disk:
        disk.truncate(4 << 30)


def block(heading: str, number: int = 0) -> str:
    return PAGE[heading][number].replace(OTHER_MEMBERS, "").replace("10.0.0.", "127.0.2.")


def greeting(guest: Guest) -> str:
    return guest.run("raftkv get shop/greeting --raw")


def journal(guest: Guest, priority: str, unit: str = "raftkv") -> str:
    return guest.run(f"journalctl -b -o cat -u {unit} -p {priority}")


def form_the_cluster(guest: Guest) -> None:
    guest.run(block("Start the cluster", 0))
    guest.until(STARTED)
    guest.run(block("Start the cluster", 1))
    guest.run(block("Enable authentication", 0))
    guest.run("cd ~/raftkv-ca && " + block("Enable authentication", 1))


def set_up(guest: Guest) -> None:
    guest.until(BOOTED)
    assert guest.run("ls /sys/class/net") == "lo"
    guest.profile = block("Name the machines", 0) + block("Name the machines", 1) + f"VERSION={NEW} DISK=/dev/vdb\n"
    guest.profile += 'scp() { [ "$3" != root@$N1: ] || cp "$1" "$2" ~; }\n'
    guest.run(block("Issue certificates", 0))
    guest.run(block("Issue certificates", 1))
    guest.run(block("Mount the data disk"))
    guest.run(block("Configure the machines", 0))
    guest.run(block("Configure the machines", 1))
    guest.run(f"echo {PATIENCE} >> /etc/raftkv/raftkv.env; echo RAFTKV_TIMEOUT=3m >> /etc/raftkv/admin.env")
    guest.profile += block("Configure the machines", 2)
    form_the_cluster(guest)
    assert guest.run("findmnt -no SOURCE -T /var/lib/raftkv/log") == "/dev/vdb"
    assert "var-lib-raftkv.mount" in guest.property("raftkv", "Requires")
    assert guest.run(f"ps -o user= -p {guest.property('raftkv', 'MainPID')}") == "raftkv"


def back_up(guest: Guest) -> None:
    guest.run(block("Schedule backups"))
    assert "Snapshot saved" in journal(guest, "info..info", "raftkv-backup")
    first = guest.run(f"echo {NEWEST_BACKUP}")
    guest.run("mkdir /etc/systemd/system/raftkv-backup.service.d && cd $_ && "
              "printf '[Service]\\nEnvironment=BACKUPS_KEPT=1\\n' > kept.conf && systemctl daemon-reload")  # fmt: skip
    guest.run("date -s '+71 minutes'")  # the timer elapses
    guest.until(f"[ ! -e {first} ] && ! systemctl list-jobs | grep raftkv-backup")
    assert len(guest.run("ls /var/lib/raftkv-backups/").split()) == 1
    report = guest.run(block("Check before going live") + "true")  # an emulated disk may be slow
    assert " ago, from n1." in report, report
    assert set(re.findall(r"(?m)^(?:WARNING|CRITICAL) +(\w+)", report)) <= {"slow_disk"}, report
    guest.run("systemctl stop raftkv-backup.timer && date -s '-71 minutes'")  # the next steps rely on this backup


def rehearse_a_restore(guest: Guest) -> None:
    assert guest.run(block("Rehearse a restore")).endswith("hello")
    guest.fails("ls -d /var/tmp/tmp.*")


def renew_certificates(guest: Guest) -> None:
    pid = guest.property("raftkv", "MainPID")
    guest.run(block("Issue certificates", 1))
    guest.run(block("Configure the machines", 1))
    guest.run(block("Renew certificates"))
    guest.until("journalctl -u raftkv | grep reload_finished")
    guest.until("journalctl -b -u raftkv -p info..info | grep certificate_reloaded")
    assert guest.property("raftkv", "MainPID") == pid


def restore(guest: Guest) -> None:
    guest.run("raftkv put shop/greeting 'after the backup'")
    guest.run(f"head -c 100 {NEWEST_BACKUP} > ~/restore.backup")
    guest.run(block("Restore the cluster", 0))
    guest.fails(block("Restore the cluster", 1))
    assert guest.property("raftkv", "ActiveState") == "inactive"
    guest.run(f"cp {NEWEST_BACKUP} ~/restore.backup")
    guest.run(block("Restore the cluster", 1))
    guest.run(block("Restore the cluster", 2))
    guest.until(STARTED)
    assert greeting(guest) == "hello"
    guest.run("test -d /var/lib/raftkv/replaced-*/log")


def upgrade_and_roll_back(guest: Guest) -> None:
    """Begin with a new cluster of the previous release, because only such a cluster can go back."""
    guest.run("systemctl stop raftkv && mv /var/lib/raftkv/* $(mktemp -d ~/data.XXX)")
    guest.run(f"ln -sfn /opt/raftkv/{OLD} /opt/raftkv/current")
    form_the_cluster(guest)
    for version in (NEW, OLD, NEW):
        guest.run(f"VERSION={version}\n" + block("Upgrade and roll back"))
        guest.run(f"cmp ~/{version}/cluster/raftkv.service /etc/systemd/system/raftkv.service")
        assert guest.property("raftkv", "NeedDaemonReload") == "no"
        assert f"/opt/raftkv/{version}/" in guest.run(f"cat /proc/{guest.property('raftkv', 'MainPID')}/maps")


def cut_the_power_under_writes(guest: Guest) -> None:
    guest.run("sync")
    writer = guest.lines(f"/opt/raftkv/current/bin/python - <<'END'{WRITER}END")
    acknowledged = [int(line) for line in [*itertools.islice(writer, 500), *guest.cut_power()]]
    guest.boot()
    guest.until(STARTED)
    found = guest.run("raftkv get cut/ --prefix").split()
    values = dict(zip(found[::2], found[1::2], strict=True))
    assert [number for number in acknowledged if values.get(f"cut/{number}") != str(number) * 100] == []
    print(f"   all {len(acknowledged)} acknowledged writes are there")


def start_with_a_wrong_clock(guest: Guest) -> None:
    guest.run("systemctl stop raftkv && date -s '+400 days'")
    guest.fails("systemctl start raftkv")
    guest.until("journalctl -u raftkv -p err | grep 'the certificate expired'")
    guest.run("date -s '-400 days'")
    guest.until(STARTED)
    guest.until("! systemctl list-jobs | grep raftkv-backup")
    due_at = guest.property("raftkv-backup.timer", "NextElapseUSecRealtime")
    assert int(guest.run(f"echo $(($(date -d '{due_at}' +%s) - $(date +%s)))")) < 2 * 3600
    events = {json.loads(line)["event"] for line in journal(guest, "info..info").splitlines() if line.startswith("{")}
    assert "node_started" in events
    assert "node_started" not in journal(guest, "warning")


def use_another_directory(guest: Guest) -> None:
    """Restore one of three members there, which leaves the node without a quorum."""
    guest.run("systemctl --no-reload disable --now raftkv-backup.timer && systemctl stop raftkv")
    guest.run(
        "install -d -o raftkv -g raftkv /srv/raftkv && echo RAFTKV_DATA_DIR=/srv/raftkv >> /etc/raftkv/raftkv.env"
    )
    guest.run(PAGE["Restore the cluster"][1].replace("/var/lib/raftkv", "/srv/raftkv"))
    guest.run(PAGE["Restore the cluster"][2])
    guest.until("journalctl -u raftkv -p err | grep ReadWritePaths=")
    guest.run("systemctl stop raftkv")
    [drop_in] = re.findall(r"(?s)```ini\n(.*?)```", places.PRODUCTION.read_text())
    guest.run(f"mkdir /etc/systemd/system/raftkv.service.d && cat > $_/override.conf <<END\n{drop_in}END")
    guest.run("sed -i 's/^\\(RAFTKV_INITIAL_CLUSTER=.*\\)/\\1'" + OTHER_MEMBERS + "/ /etc/raftkv/raftkv.env")
    guest.run(f"sed -i /{PATIENCE}/d /etc/raftkv/raftkv.env")


def boot_without_a_quorum(guest: Guest) -> None:
    for name, after in (("other", "multi-user.target"), ("client", "raftkv.service")):
        unit = f"[Unit]\nDefaultDependencies=no\nAfter={after}\n[Service]\nExecStart=/bin/true\nRemainAfterExit=yes\n"
        guest.run(f"echo '{unit}' > /etc/systemd/system/{name}.service")
        guest.run(f"systemctl --no-reload add-wants multi-user.target {name}.service")
    guest.run("sync")
    guest.cut_power()
    guest.boot()
    guest.until(BOOTED)
    units = ("other", "raftkv", "client")
    other, node, client = (int(guest.property(unit, "ActiveEnterTimestampMonotonic")) for unit in units)
    assert 0 < other < node <= client
    guest.until(WITHOUT_LEADER)
    assert "ready_timeout" in journal(guest, "warning..warning")


STEPS = (
    set_up,
    back_up,
    restore,
    upgrade_and_roll_back,
    cut_the_power_under_writes,
    start_with_a_wrong_clock,
    use_another_directory,
    boot_without_a_quorum,
    renew_certificates,
    rehearse_a_restore,
)
