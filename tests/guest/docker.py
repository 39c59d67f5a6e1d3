"""Follows the steps for Docker Compose in cluster/README.md. The guest is the Docker host."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterator
from pathlib import Path

import yaml

from tests.guest import image
from tests.guest.image import NEW, OLD
from tests.guest.machine import Guest
from tests.support import places

PAGE = places.commands_of(places.README)
NODES = ("n1", "n2", "n3")
COMPOSE = "docker compose -f cluster/compose.yaml"
PATIENT_COMPOSE = f"{COMPOSE} -f ~/patience.yaml"
SUBDIRECTORY = "docker"
DISKS = ("system.img",)
DIAGNOSIS = f"docker ps --all; {PATIENT_COMPOSE} logs --tail 30; tail ~/writer.log; journalctl -n 20"
# All containers share one emulated processor, on which a health check alone takes many seconds.
PATIENCE = {
    "environment": {
        "RAFTKV_TICK_MS": "200",
        "RAFTKV_HEARTBEAT_MS": "1000",
        "RAFTKV_ELECTION_MS": "6000",
        "RAFTKV_TIMEOUT": "3m",
    },
    "healthcheck": {"interval": "10m", "timeout": "5m", "start_period": "10m", "start_interval": "20s"},
}
WRITER = """
import itertools, os, time
for number in itertools.count():
    client.put(f"{prefix}/{number}", "written")
    print(f"{prefix}/{number}", flush=True)
    if os.path.exists(os.path.expanduser("~/writer.stop")):
        break
    time.sleep(1)
print("stopped")
"""


def build(directory: Path) -> None:
    root = directory / "root"
    image.make_debian(root, "trixie", "docker.io,docker-cli,docker-buildx,docker-compose")
    make_base_image(root / "base")
    image.check_out(root, OLD)
    image.install(root, NEW, "python3 -m venv /opt/raftkv/$VERSION && /opt/raftkv/$VERSION/bin/pip install .")
    (root / "root/patience.yaml").write_text(yaml.safe_dump({"services": dict.fromkeys(NODES, PATIENCE)}))
    image.make_disk(root, directory / "system.img")


def make_base_image(base: Path) -> None:
    """Create the files that stand in for `python:3.14-slim`, which the guest cannot pull. Finished ones are reused."""
    if image.is_finished(base):
        return
    image.unpack_debian(base, "trixie", "passwd")
    image.add_python(base)
    image.in_chroot(base, "rm -r /usr/share/{doc,info,locale,man}")
    image.add_wheels(base)


def block(heading: str, number: int = 0) -> str:
    """Return commands of the page, in which Compose also reads the file with `PATIENCE`."""
    return PAGE[heading][number].replace(COMPOSE, PATIENT_COMPOSE).rstrip()


def sdk(program: str) -> str:
    """Return a command that runs a program outside the containers, with a `client` for the published ports."""
    return f"python - <<'END'\nimport raftkv\nclient = raftkv.Client(timeout=300)\n{program}\nclient.close()\nEND\n"


def greeting(guest: Guest) -> str:
    return guest.run(sdk("print(client.get('greeting').text)"))


def inspect(guest: Guest, node: str) -> dict:
    [container] = json.loads(guest.run(f"docker inspect raftkv-{node}-1"))
    return container


def leader(guest: Guest) -> str:
    metrics = {node: guest.run(f"curl -s $(docker port raftkv-{node}-1 2379)/metrics") for node in NODES}
    [name] = [node for node in NODES if "\netcd_server_is_leader 1" in metrics[node]]
    return name


def wait_for_all_votes(guest: Guest) -> None:
    """Repeat the page's `health --cluster`, which fails while a member is down or has no vote."""
    guest.until(block("Docker Compose", 1))


@contextlib.contextmanager
def writing(guest: Guest, prefix: str) -> Iterator[None]:
    """Write a key every second with the SDK. No write may fail, and every key must be there at the end."""
    guest.run("rm -f ~/writer.*\n{\n" + sdk(f"prefix = {prefix!r}{WRITER}") + "} > ~/writer.log 2>&1 &")
    wait_for_a_write(guest)
    yield
    guest.run("touch ~/writer.stop")
    guest.until("grep -E '^(stopped|Traceback)' ~/writer.log")
    *acknowledged, last_line = guest.run("cat ~/writer.log").splitlines()
    assert last_line == "stopped", last_line
    found = guest.run(sdk(f"for item in client.range('{prefix}/', prefix=True): print(item.key_text)")).splitlines()
    assert sorted(found) == sorted(acknowledged), set(found) ^ set(acknowledged)
    print(f"   all {len(acknowledged)} acknowledged writes are there")


def wait_for_a_write(guest: Guest) -> None:
    """Wait until a write that begins after this call has been acknowledged."""
    count = int(guest.run("cat ~/writer.log | wc -l"))
    guest.until(f"[ $(wc -l < ~/writer.log) -ge {count + 2} ]")


def build_the_image(guest: Guest) -> None:
    guest.profile = f"cd ~/{NEW}; PATH=/opt/raftkv/{NEW}/bin:$PATH\n"
    guest.until("systemctl is-active docker")
    assert guest.run("ls /sys/class/net").split() == ["docker0", "lo"]
    guest.run("tar c -C /base . | docker import -c 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin' - python:3.14-slim")
    guest.run(block("Docker image"))


def start_in_a_hurry(guest: Guest) -> None:
    """Start the nodes without `FIRST_START=new`. Each of them must wait, and name what is missing."""
    guest.run(f"{PATIENT_COMPOSE} up --detach")
    for node in NODES:
        guest.until(f"docker logs raftkv-{node}-1 2>&1 | grep waiting_for_cluster")
        assert "FIRST_START=new" in guest.run(f"{PATIENT_COMPOSE} logs {node}")


def bootstrap(guest: Guest) -> None:
    exported = guest.run(block("Docker Compose") + " && declare -p RAFTKV_ENDPOINTS").splitlines()[-1]
    guest.profile += f"{exported}\n"
    for node in NODES:
        container = inspect(guest, node)
        assert container["State"]["Health"]["Status"] == "healthy"
        assert "RAFTKV_INITIAL_CLUSTER_STATE=existing" in container["Config"]["Env"]
        assert guest.run(f"ps -o uid= -p {container['State']['Pid']}") == "10001"


def use_the_published_ports(guest: Guest) -> None:
    guest.run(sdk("with client.lock('greeter', ttl=60) as lock: client.put('greeting', 'hello', guards=[lock])"))
    assert greeting(guest) == "hello"
    assert guest.run("raftkv health --timeout 3m").count(" is healthy") == 3
    # The members' names resolve only inside the containers.
    assert guest.fails("raftkv health --cluster").count(" is unhealthy") == 3
    assert guest.run(block("Docker Compose", 1)).count(" is healthy") == 3


def kill_the_leader(guest: Guest) -> None:
    with writing(guest, "kill"):
        killed = leader(guest)
        guest.run(f"{PATIENT_COMPOSE} kill {killed}")
        wait_for_a_write(guest)
        assert inspect(guest, killed)["State"]["Status"] == "exited"
        guest.run(f"{PATIENT_COMPOSE} up --detach --wait")

        # Docker restarts a container by itself only if Docker has not stopped it.
        crashed = leader(guest)
        guest.run(f"kill -KILL {inspect(guest, crashed)['State']['Pid']}")
        wait_for_a_write(guest)
        wait_for_all_votes(guest)
        assert inspect(guest, crashed)["RestartCount"] == 1


def delete_a_volume(guest: Guest) -> None:
    created_at = "docker volume inspect -f '{{.CreatedAt}}' raftkv_n3"
    before = guest.run(created_at)
    guest.run(block("Replace a volume with Compose"))
    assert guest.run(created_at) != before
    wait_for_all_votes(guest)
    assert guest.run("raftkv get greeting --raw --consistency s --endpoints 127.0.0.1:2383 --timeout 3m") == "hello"


def go_down_and_up(guest: Guest) -> None:
    guest.run(f"{PATIENT_COMPOSE} down")
    assert guest.run("docker ps --all --quiet") == ""
    guest.run(f"{PATIENT_COMPOSE} up --detach --wait")
    assert greeting(guest) == "hello"


def back_up(guest: Guest) -> None:
    guest.run(block("Back up with Compose"))
    [backup] = guest.run("ls ~/raftkv-*").split()
    assert backup.endswith(".backup")
    assert guest.run(f"stat -c %a {backup}") == "600"


def finish_restore(guest: Guest) -> None:
    """Take the page's steps from the restore of the volumes on. The cluster must then have the backup's data."""
    began_us = int(guest.run("date +%s")) * 1_000_000
    report = guest.run(block("Restore with Compose", 1))
    restored = re.findall(r"Restored (n\d) .* (of cluster \w+ .revision of the backup: \d+)", report)
    assert [node for node, _ in restored] == list(NODES), report
    assert len({result for _, result in restored}) == 1, report
    report = guest.fails(block("Restore with Compose", 2))
    findings = set(re.findall(r"(?m)^(?:WARNING|CRITICAL) +(\w+)", report))
    assert report.count(" is healthy") == 3, report
    # An emulated disk may be slow.
    assert findings - {"slow_disk"} == {"exposed"}, report
    assert greeting(guest) == "hello"
    assert int(guest.run(sdk("print(client.put('greeting', 'hello').revision)"))) > began_us


def restore(guest: Guest) -> None:
    guest.run(sdk("client.put('greeting', 'after the backup')"))
    guest.run("head -c 100 ~/raftkv-*.backup > ~/restore.backup")
    guest.fails(block("Restore with Compose", 0))
    assert greeting(guest) == "after the backup"
    guest.run("cp ~/raftkv-*.backup ~/restore.backup")
    guest.run(block("Restore with Compose", 0))
    for node in NODES:
        assert inspect(guest, node)["State"]["ExitCode"] == 0
    finish_restore(guest)
    for node in NODES:
        guest.run(f"docker exec raftkv-{node}-1 sh -c 'test -d /var/lib/raftkv/data/replaced-*/log'")


def restore_again(guest: Guest) -> None:
    """Restore the same backup with the same commands, which must raise the revision again."""
    guest.run(block("Restore with Compose", 0))
    finish_restore(guest)


def restore_without_volumes(guest: Guest) -> None:
    guest.run(f"{PATIENT_COMPOSE} down --volumes")
    assert guest.run("docker volume ls --quiet") == ""
    guest.run(block("Restore with Compose", 0))
    finish_restore(guest)


def upgrade_and_roll_back(guest: Guest) -> None:
    """Begin with a new cluster of the previous release, because only such a cluster can go back."""
    guest.run(f"{PATIENT_COMPOSE} down --volumes")
    guest.run(f"cd ~/{OLD}\n" + block("Docker image"))
    guest.run(f"cd ~/{OLD}\n" + block("Docker Compose"))
    assert guest.run("docker exec raftkv-n1-1 raftkv --version") == f"raftkv {OLD}"
    guest.run(sdk("client.put('greeting', 'hello')"))
    for version in (NEW, OLD):
        guest.run(f"cd ~/{version}\n" + block("Upgrade with Compose", 0))
        with writing(guest, version):
            last = leader(guest)
            for node in [*(node for node in NODES if node != last), last]:
                others = {other: inspect(guest, other)["State"]["Pid"] for other in NODES if other != node}
                guest.run(f"cd ~/{version}\n" + block("Upgrade with Compose", 1).replace("NODE=n1", f"NODE={node}"))
                assert {other: inspect(guest, other)["State"]["Pid"] for other in others} == others
        for node in NODES:
            assert guest.run(f"docker exec raftkv-{node}-1 raftkv --version") == f"raftkv {version}"
        assert greeting(guest) == "hello"


STEPS = (
    build_the_image,
    start_in_a_hurry,
    bootstrap,
    use_the_published_ports,
    kill_the_leader,
    delete_a_volume,
    go_down_and_up,
    back_up,
    restore,
    restore_again,
    restore_without_volumes,
    upgrade_and_roll_back,
)
