"""Runs the nodes of each system of the benchmark `peers`, on free ports of the loopback interface."""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import shutil
import socket
import tempfile
import time
from pathlib import Path

from bench.kit.clusters import make_cluster
from bench.kit.driver import TIMEOUT_S, call_all
from bench.kit.options import Options
from bench.kit.peer_clients import PeerDriver
from raftkv.local.ports import reserve_free
from raftkv.local.process import NodeProcess
from tests.support import ROOT

HOST = "127.0.0.1"
POLL_S = 0.1
ZOOKEEPER_JAR = Path("/usr/share/java/zookeeper.jar")  # Debian's; it names the other jars
VALKEY = shutil.which(ROOT / ".venv-servers/bin/valkey-server") or "valkey-server"


class System:
    """Nodes, which have numbers, and the processes that call them."""

    programs: tuple[str, ...] = ()
    modules: tuple[str, ...] = ()
    files: tuple[Path, ...] = ()
    client = async_client = ""  # keys of `CLIENTS`
    warm_up_s = 0.5  # before each row
    serves_other_processes = True

    def __init__(self, options: Options, stack: contextlib.AsyncExitStack) -> None:
        self.options, self.stack = options, stack
        self.endpoints: list[str] = []
        self.processes: list = []
        self.killed: int | None = None
        self._drivers: dict[str, PeerDriver] = {}

    @classmethod
    def missing(cls) -> list[str]:
        return [
            *(program for program in cls.programs if not shutil.which(program)),
            *(module for module in cls.modules if not importlib.util.find_spec(module)),
            *(str(file) for file in cls.files if not file.exists()),
        ]

    async def start(self) -> None:
        raise NotImplementedError

    async def find_leader(self, living: list[int]) -> int | None:
        """The leader, if all of these nodes are ready."""
        raise NotImplementedError

    async def restart(self, node: int) -> None:
        await self.processes[node].wait_exit(TIMEOUT_S)
        self.processes[node].start()

    async def nodes(self) -> list[int]:
        """Wait until the living nodes are ready, and return them with the leader first."""
        living = [node for node in range(len(self.endpoints)) if node != self.killed]
        deadline = time.monotonic() + TIMEOUT_S
        while (leader := await self.find_leader(living)) not in living:
            assert time.monotonic() < deadline, f"{type(self).__name__} is not ready after {TIMEOUT_S:g} s"
            await asyncio.sleep(POLL_S)
        return sorted(living, key=lambda node: node != leader)

    def caller(self, nodes: list[int], is_async: bool = False) -> PeerDriver:
        """A process with a new client, which begins with the first of these nodes."""
        client = self.async_client if is_async else self.client
        if client not in self._drivers:
            self._drivers[client] = self.stack.enter_context(PeerDriver())
        self.connect([self._drivers[client]], nodes, client)
        return self._drivers[client]

    def connect(self, drivers: list[PeerDriver], nodes: list[int], client: str = "") -> None:
        """Replace the client of each process with a new one for this system, by default the blocking one."""
        call_all(drivers, "connect", client or self.client, [self.endpoints[node] for node in nodes])

    def _addresses(self, count: int) -> list[str]:
        reserved = reserve_free(count)
        self.stack.callback(reserved.release)
        return [f"{HOST}:{port}" for port in reserved.ports]

    def _directory(self) -> Path:
        return Path(self.stack.enter_context(tempfile.TemporaryDirectory()))

    def _run(self, directory: Path, *command: str) -> None:
        process = NodeProcess(type(self).__name__, ["setpriv", "--pdeathsig=KILL", *command], directory / "node.log")
        self.stack.callback(process.kill_now)
        self.processes.append(process)
        process.start()

    def _ask(self, node: int, question: bytes) -> bytes:
        """A node's answer, up to the end of the connection. It is empty if the node does not listen yet."""
        self.processes[node].check_alive()
        try:
            with socket.create_connection((HOST, port_of(self.endpoints[node])), timeout=5) as connection:
                connection.sendall(question)
                return b"".join(iter(lambda: connection.recv(4096), b""))
        except OSError:
            return b""


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


class Raftkv(System):
    client, async_client = "raftkv", "async_raftkv"

    async def start(self) -> None:
        self._cluster = cluster = await self.stack.enter_async_context(make_cluster(self.client, self.options))
        self.endpoints, self.processes = [*cluster.endpoints], [*map(cluster.process, cluster.names)]

    async def find_leader(self, living: list[int]) -> int | None:
        if self.killed is None:
            await self._cluster.wait_healthy(timeout_s=TIMEOUT_S)
        return self._cluster.names.index(await self._cluster.wait_leader(timeout_s=TIMEOUT_S))


class Etcd(Raftkv):
    programs, modules = ("etcd",), ("pyetcd", "aetcd")
    client, async_client = "etcd", "async_etcd"


class ZooKeeper(System):
    programs, modules, files = ("java", "setpriv"), ("kazoo",), (ZOOKEEPER_JAR,)
    client = async_client = "zookeeper"
    warm_up_s = 5.0  # its rates double while the JVM compiles

    async def start(self) -> None:
        self.endpoints, quorum, election = (self._addresses(self.options.nodes) for _ in range(3))
        servers = [f"server.{node + 1}={quorum[node]}:{port_of(each)}" for node, each in enumerate(election)]
        for node, endpoint in enumerate(self.endpoints):
            directory = self._directory()
            settings = [
                *("tickTime=2000", "initLimit=10", "syncLimit=5"),  # as in its sample configuration
                "admin.enableServer=false",  # it would listen on port 8080
                *(f"dataDir={directory}", f"clientPortAddress={HOST}", f"clientPort={port_of(endpoint)}", *servers),
            ]
            (directory / "zoo.cfg").write_text("\n".join(settings))
            (directory / "myid").write_text(str(node + 1))
            main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
            self._run(directory, "java", "-cp", str(ZOOKEEPER_JAR), main, str(directory / "zoo.cfg"))

    async def find_leader(self, living: list[int]) -> int | None:
        answers = {node: self._ask(node, b"srvr") for node in living}
        if not all(b"Mode: " in answer for answer in answers.values()):
            return None
        return next((node for node, answer in answers.items() if b"Mode: leader" in answer), None)


class PySyncObj(System):
    """Its nodes are also its callers."""

    modules = ("pysyncobj",)
    serves_other_processes = False
    batches = True

    async def start(self) -> None:
        self.endpoints, self._files = self._addresses(self.options.nodes), self._directory()
        self.processes = [None] * self.options.nodes
        # A node dials the lower addresses, and waits 5 s if nobody listens there yet.
        self.endpoints.sort()
        for node in range(self.options.nodes):
            await self.restart(node)

    async def restart(self, node: int) -> None:
        self.processes[node] = self.stack.enter_context(PeerDriver())
        endpoints = self.endpoints[node:] + self.endpoints[:node]
        self.processes[node].call("connect", "pysyncobj", endpoints, str(self._files / str(node)), self.batches)

    async def find_leader(self, living: list[int]) -> int | None:
        first, *others = (self.processes[node].call("status") for node in living)
        if first["leader"] and first["connections"] == len(others) and all(each == first for each in others):
            return self.endpoints.index(first["leader"])
        return None

    def caller(self, nodes: list[int], is_async: bool = False) -> PeerDriver:
        return self.processes[nodes[0]]


class UnbatchedPySyncObj(PySyncObj):
    batches = False


class Valkey(System):
    programs, modules = (str(VALKEY), "setpriv"), ("valkey",)
    client = async_client = "valkey"

    async def start(self) -> None:
        self.endpoints, directory = self._addresses(1), self._directory()
        address = ("--bind", HOST, "--port", str(port_of(self.endpoints[0])))
        durable = ("--appendonly", "yes", "--appendfsync", "always")
        self._run(directory, str(VALKEY), *address, *durable, "--dir", str(directory))

    async def find_leader(self, living: list[int]) -> int | None:
        return 0 if b"PONG" in self._ask(0, b"PING\r\nQUIT\r\n") else None


SYSTEMS: dict[str, type[System]] = {
    "raftkv": Raftkv,
    "etcd": Etcd,
    "ZooKeeper": ZooKeeper,
    "PySyncObj": PySyncObj,
    "PySyncObj, unbatched": UnbatchedPySyncObj,
    "Valkey": Valkey,
}
