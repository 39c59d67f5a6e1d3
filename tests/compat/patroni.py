"""Three PostgreSQL servers that Patroni runs, and a client that keeps writing to their primary."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import psutil

from raftkv.local.ports import reserve_free
from tests.compat.installed import installed
from tests.support.clusters import get_json

# PostgreSQL refuses to run as root.
AS_OWNER: dict[str, Any] = {"user": "postgres", "group": "postgres", "extra_groups": []} if os.geteuid() == 0 else {}

CLUSTER_SETTINGS = {
    "ttl": 20,  # the least that Patroni accepts; a failover takes this long
    "loop_wait": 1,
    "retry_timeout": 9,
    # With asynchronous replication a failover loses transactions, whatever store Patroni uses.
    "synchronous_mode": True,
    "synchronous_mode_strict": True,
    "synchronous_node_count": 2,
    "postgresql": {"use_pg_rewind": True},
}


def postgresql_programs() -> Path:
    """The folder of the newest PostgreSQL. Debian does not put the server on PATH."""
    found = list(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    assert found, "PostgreSQL is missing: run .ci/install"
    return max(found, key=lambda path: float(path.parts[-3])).parent


class Server:
    """One Patroni process and its PostgreSQL server."""

    def __init__(self, name: str, folder: Path, ports: Sequence[int], endpoints: Sequence[str]) -> None:
        self.name = name
        self.address, self._api = (f"127.0.0.1:{port}" for port in ports)
        self.log = folder / f"{name}.log"
        self._folder = folder
        self._data = folder / name
        self._endpoints = endpoints
        self._patroni: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start with an empty disk, as a new machine does."""
        shutil.rmtree(self._data, ignore_errors=True)
        environment = {"PATH": os.defpath, "PATRONI_CONFIGURATION": json.dumps(self._settings())}
        command = [self._folder / "tools/bin/python", "-m", "patroni"]
        with self.log.open("ab") as log:
            self._patroni = subprocess.Popen(
                command, cwd=self._folder, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **AS_OWNER
            )

    def kill(self) -> None:
        """SIGKILL to Patroni and to every process of PostgreSQL."""
        if self._patroni is None:
            return
        _kill_with_children(self._patroni.pid)
        self._patroni.wait()
        self._patroni = None
        with contextlib.suppress(FileNotFoundError):
            lines = (self._data / "postmaster.pid").read_text().splitlines()
            for pid in lines[:1]:
                _kill_with_children(abs(int(pid)))  # negative while initdb runs
            for key_and_id in lines[6:7]:  # a killed server leaves its shared memory behind
                subprocess.run(["ipcrm", "-m", *key_and_id.split()[1:]], capture_output=True, check=False)

    def ask(self, path: str) -> dict[str, Any]:
        """The answer of Patroni's REST API. Empty if the status is not 200, or if Patroni is down."""
        return get_json(self._api, path)

    def _settings(self) -> dict[str, Any]:
        return {
            "scope": "shop",
            "name": self.name,
            "etcd3": {"hosts": ",".join(self._endpoints)},
            "restapi": {"listen": self._api, "connect_address": self._api},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": CLUSTER_SETTINGS, "initdb": ["no-sync", {"wal-segsize": "1"}]},
            "postgresql": {
                "listen": self.address,
                "connect_address": self.address,
                "data_dir": str(self._data),
                "bin_dir": str(postgresql_programs()),
                "pgpass": str(self._folder / f"{self.name}.pgpass"),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "parameters": {
                    "unix_socket_directories": str(self._folder),
                    "shared_buffers": "16MB",
                    "dynamic_shared_memory_type": "mmap",
                    "wal_retrieve_retry_interval": "500ms",
                    # Only processes die here, and a killed server's disk is not read again. The syncs of six servers
                    # would delay the tests that run beside this one.
                    "fsync": "off",
                },
            },
        }


def _kill_with_children(pid: int) -> None:
    with contextlib.suppress(psutil.NoSuchProcess):
        parent = psutil.Process(pid)
        parent.suspend()  # so that it starts no more children
        for process in [*parent.children(recursive=True), parent]:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()


@contextlib.contextmanager
def running_servers(endpoints: Sequence[str]) -> Iterator[list[Server]]:
    """Three servers whose Patroni uses the store at `endpoints`. An error in the block gets the end of their logs."""
    with contextlib.ExitStack() as stack:
        # The user `postgres` may be unable to read the checkout and pytest's folders, so it gets a copy of Patroni.
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="patroni-")))
        shutil.copytree(installed("tools"), folder / "tools", symlinks=True)
        if AS_OWNER:
            subprocess.run(["chown", "-hR", "postgres:", folder], check=True)
        servers = []
        for name in ("pg1", "pg2", "pg3"):
            reservation = reserve_free(2)
            stack.callback(reservation.release)
            server = Server(name, folder, reservation.ports, endpoints)
            stack.callback(server.kill)
            server.start()
            servers.append(server)
        try:
            yield servers
        except Exception as error:
            for server in servers:
                lines = [line for line in server.log.read_text().splitlines() if "INFO: no action" not in line]
                error.add_note("\n".join([f"== {server.name}", *lines[-60:]]))
            raise


def psql_command(servers: Sequence[Server]) -> list[str]:
    """The command for a psql that connects to the server that takes writes."""
    hosts = ",".join(server.address for server in servers)
    url = f"postgresql://postgres@{hosts}/postgres?target_session_attrs=read-write"
    return [str(postgresql_programs() / "psql"), "--no-psqlrc", "--quiet", "--no-align", "--tuples-only", url]


def query(servers: Sequence[Server], sql: str) -> list[str]:
    """The rows that the primary answers."""
    command = [*psql_command(servers), "--command", sql]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=60, check=True).stdout.splitlines()


@contextlib.contextmanager
def writing(servers: Sequence[Server]) -> Iterator[list[str]]:
    """Insert rows into `orders` while the block runs. The list grows by the id of each acknowledged row."""
    query(servers, "CREATE TABLE orders (id uuid PRIMARY KEY DEFAULT gen_random_uuid())")
    # psql prints an id after its commit, and ends when it loses the server.
    script = "INSERT INTO orders DEFAULT VALUES RETURNING id; SELECT pg_sleep(0.02);\n" * 25
    acknowledged: list[str] = []
    ended = threading.Event()

    def write() -> None:
        while not ended.is_set():
            done = subprocess.run(psql_command(servers), input=script, capture_output=True, text=True, check=False)
            acknowledged.extend(done.stdout.split())
            if done.returncode:
                ended.wait(0.5)

    thread = threading.Thread(target=write, daemon=True)
    thread.start()
    try:
        yield acknowledged
    finally:
        ended.set()
        thread.join(30)  # after a failure, a commit may wait for a standby until the servers are killed
