"""The deployments of cluster/ with real processes: nodes find each other by names that resolve late, join and rejoin.

A *place* is Kubernetes, Docker Compose or systemd, none of which runs here. `places.pod`, `places.service` and
`places.machine` read from the shipped files the command and the variables with which such a place starts a node.
`first_start=True` adds the setting with which an operator bootstraps a new cluster.

Each node runs that command in a private `Network`, where it has a loopback address for itself, and where a host name
resolves only after `publish`.
"""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.integration.node import health_probe
from tests.integration.node.network import Network
from tests.support import places
from tests.support.places import Start
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.system]

READY_S = 30.0
READINESS = places.container()["readinessProbe"]["grpc"]["service"]
"""The health service that says whether a pod is ready. The service "" says only that it is alive."""
PAGE = places.commands_of(places.README)
# Stands in for `kubectl exec [-i] POD -- COMMAND`, which passes stdin on only with -i.
KUBECTL = """kubectl() (
    [ "$1" = exec ] && shift || exit
    if [ "$1" = -i ]; then shift; else exec < /dev/null; fi
    . ~/"$1".env && shift 2 && exec "$@"
)
"""


class DeployedNode:
    """A node that runs the command of its place, on an address of its own."""

    def __init__(self, network: Network, start: Start, number: int, folder: Path) -> None:
        self._network = network
        self._start = start
        self._address = f"127.0.1.{number + 1}"
        self.endpoint = f"{self._address}:2379"
        self.data = folder / f"data{number}"
        self.log = folder / f"node{number}.log"
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        command = tuple("raftkv" if Path(word).name == "raftkv" else word for word in self._start.command)
        self._process = self._network.start(command, self.environment(), self.log)

    def environment(self) -> dict[str, str]:
        """Return the place's variables, with the test's data directory and listening addresses."""
        own = {"DATA_DIR": str(self.data), "LISTEN_CLIENT": self.endpoint, "LISTEN_PEER": f"{self._address}:2380"}
        environment = {**self._start.environment, **{f"RAFTKV_{name}": value for name, value in own.items()}}
        # The certificates of the systemd unit are left to tests/integration/production.
        return {name: value for name, value in environment.items() if not re.search("CERT|_FILE$", name)}

    def publish(self) -> None:
        """Make the host names that this node advertises resolve."""
        for name in {self._advertised("ADVERTISE_CLIENT"), self._advertised("ADVERTISE_PEER")}:
            self._network.publish(name.rpartition(":")[0], self._address)

    def kill(self) -> None:
        assert self._process is not None
        self._process.kill()
        self._process.wait()

    def serves(self, service: str, within_s: float = 0.0) -> bool:
        """Return whether a gRPC probe like the kubelet's finds the service SERVING, at once or within that time."""
        probe = (sys.executable, health_probe.__file__, self.endpoint, service, str(within_s))
        return self._network.run(*probe).returncode == 0

    def _advertised(self, which: str) -> str:
        """Return an advertised address, from the environment or else from a flag such as `--advertise-client`."""
        variable, option = f"RAFTKV_{which}", f"--{which.lower().replace('_', '-')}"
        if variable in self._start.environment:
            return self._start.environment[variable]
        return self._start.command[self._start.command.index(option) + 1]


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    with Network(tmp_path) as network:
        yield network


def nodes_of(starts: list[Start], network: Network, folder: Path) -> list[DeployedNode]:
    return [DeployedNode(network, start, number, folder) for number, start in enumerate(starts)]


def start_before_names(nodes: list[DeployedNode]) -> None:
    """Start the nodes one after the other. The name of each resolves only when the next one is running."""
    for before, node in zip([None, *nodes], nodes, strict=False):
        node.start()
        # The node must be alive without its peers, or the kubelet would restart it.
        assert node.serves("", READY_S), node.log.read_text()
        if before is not None:
            before.publish()
    nodes[-1].publish()


def raftkv(network: Network, node: DeployedNode, *words: str) -> str:
    ran = network.run("raftkv", "--endpoints", node.endpoint, "--timeout", "20s", *words)
    assert ran.returncode == 0, ran.stderr + node.log.read_text()
    return ran.stdout


def members(network: Network, node: DeployedNode) -> list[dict[str, Any]]:
    return json.loads(raftkv(network, node, "member", "list", "-o", "json"))["members"]  # type: ignore[no-any-return]


def replace_disk(network: Network, old: DeployedNode, ordinal: int) -> None:
    """Start a pod again without its data, and assert that it becomes ready and has the key `greeting`."""
    old.kill()
    shutil.rmtree(old.data)
    node = DeployedNode(network, places.pod(ordinal), ordinal, old.data.parent)
    node.start()
    assert node.serves(READINESS, READY_S), node.log.read_text()
    assert raftkv(network, node, "get", "greeting") == "greeting\nhello\n"


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0)], ids=["upwards", "downwards"])
def test_pods_start_in_any_order_before_their_names_resolve(
    order: tuple[int, ...], network: Network, tmp_path: Path
) -> None:
    pods = nodes_of([places.pod(ordinal, first_start=True) for ordinal in range(3)], network, tmp_path)
    first = pods[order[0]]
    first.start()
    # The first pod is alive, but it is not ready without a majority.
    assert first.serves("", READY_S), first.log.read_text()
    assert not first.serves(READINESS)
    # A pod may be restarted before it has met any peer.
    first.kill()
    start_before_names([pods[ordinal] for ordinal in order])
    for pod in pods:
        assert pod.serves(READINESS, READY_S), pod.log.read_text()
    raftkv(network, pods[0], "put", "greeting", "hello")
    assert raftkv(network, pods[2], "get", "greeting") == "greeting\nhello\n"


@pytest.mark.parametrize("place", ["compose", "systemd"])
def test_the_nodes_of_other_places_find_each_other(place: str, network: Network, tmp_path: Path) -> None:
    starts = {
        "compose": [places.service(name, first_start=True) for name in ("n1", "n2", "n3")],
        "systemd": [places.machine(number, first_start=True) for number in (1, 2, 3)],
    }
    nodes = nodes_of(starts[place], network, tmp_path)
    start_before_names(nodes)
    raftkv(network, nodes[0], "put", "greeting", "hello")
    assert raftkv(network, nodes[2], "get", "greeting") == "greeting\nhello\n"


def test_a_pod_whose_disk_was_replaced_rejoins(network: Network, tmp_path: Path) -> None:
    pods = nodes_of([places.pod(ordinal, first_start=True) for ordinal in range(3)], network, tmp_path)
    start_before_names(pods)
    raftkv(network, pods[0], "put", "greeting", "hello")
    replace_disk(network, pods[1], 1)
    assert len(members(network, pods[0])) == 3


def test_a_set_of_three_pods_grows_to_five(network: Network, tmp_path: Path) -> None:
    pods = nodes_of([places.pod(ordinal, first_start=ordinal < 3) for ordinal in range(5)], network, tmp_path)
    start_before_names(pods[:3])
    raftkv(network, pods[0], "put", "greeting", "hello")
    # New pods join through the name of the Service, which leads to a ready pod.
    network.publish("raftkv-client", pods[0].endpoint.rpartition(":")[0])

    start_before_names(pods[3:])
    for pod in pods[3:]:
        assert pod.serves(READINESS, READY_S), pod.log.read_text()
        assert raftkv(network, pod, "get", "greeting") == "greeting\nhello\n"
    assert sorted(each["name"] for each in members(network, pods[0])) == [f"raftkv-{ordinal}" for ordinal in range(5)]
    replace_disk(network, pods[4], 4)
    assert len(members(network, pods[0])) == 5


@pytest.mark.full
def test_the_readme_backs_up_and_restores_pods(network: Network, tmp_path: Path) -> None:
    """The README's `kubectl exec` commands run with each pod's variables. The test stops and starts the pods itself."""
    pods = nodes_of([places.pod(ordinal, first_start=True) for ordinal in range(3)], network, tmp_path)
    for ordinal, pod in enumerate(pods):
        variables = {**pod.environment(), "RAFTKV_ENDPOINTS": pod.endpoint, "RAFTKV_TIMEOUT": "20s"}
        exports = shlex.join(f"{name}={value}" for name, value in variables.items())
        (tmp_path / f"raftkv-{ordinal}.env").write_text(f"export {exports}")
    start_before_names(pods)
    raftkv(network, pods[0], "put", "greeting", "hello")

    saved = network.run("sh", "-c", KUBECTL + PAGE["Back up on Kubernetes"][0])
    assert saved.returncode == 0, saved.stderr
    [backup] = tmp_path.glob("raftkv-*.backup")
    raftkv(network, pods[0], "put", "greeting", "after the backup")

    for pod in pods:
        pod.kill()
    shutil.copy(backup, tmp_path / "restore.backup")
    restored = network.run("sh", "-c", KUBECTL + PAGE["Restore on Kubernetes"][1])
    assert restored.returncode == 0, restored.stderr

    pods = nodes_of([places.pod(ordinal) for ordinal in range(3)], network, tmp_path)
    for pod in pods:
        pod.start()
    for pod in pods:
        assert pod.serves(READINESS, READY_S), pod.log.read_text()
        assert raftkv(network, pod, "get", "greeting") == "greeting\nhello\n"
    # A member can serve reads before it has published the address at which `health --cluster` finds it.
    until(lambda: all(member.get("clientURLs") for member in members(network, pods[0])), "all client addresses")
    assert raftkv(network, pods[0], "health", "--cluster").count(" is healthy") == 3
