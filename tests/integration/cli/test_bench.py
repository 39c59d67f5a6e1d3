"""`raftkv bench` on raftkv and on etcd, with TLS, as a user who may use only the prefix app/."""

from __future__ import annotations

import contextlib
import json
import select
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from raftkv import AsyncClient, Client, Unavailable
from raftkv.bench import keyspace
from raftkv.bench.workloads import Watches
from raftkv.client.coordination.lease import Lease
from raftkv.client.coordination.watch import Watch
from raftkv.client.coordination.watch_stream import WatchStream
from raftkv.local import LocalCluster
from tests.support.clusters import running_cluster
from tests.support.commands import call_raftkv, environment
from tests.support.kinds import KINDS
from tests.support.pseudo_terminal import run_on_terminal
from tests.support.users import PASSWORD, QUICK_HASHES, ROOT
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.timeout(300)]

NEIGHBOURS = [b"app/raftkv-bench-0123456789abcdef/keys/0000000", b"app/theirs"]
SHORT = ("--prefix=app/", "--callers=3", "--duration=0.1", "--warmup=0")
BASE_INSTALL = """
import sys
sys.modules.update(dict.fromkeys(
    "plyvel plyvel_next uvloop structlog grpc_health grpc_reflection fastcrc psutil h11 prometheus_client "
    "bcrypt jwt cryptography yaml starlette uvicorn".split()
))
from raftkv.bench import workloads
from raftkv.cli import main
workloads.LOCK_GRACE_S = 60  # a stall must not cut a lease's grant short
main()
"""


@dataclass
class Site:
    cluster: LocalCluster
    root: Client
    variables: dict[str, str]
    lease: int  # somebody else's

    def bench(self, *words: str, code: int = 0) -> tuple[Any, str]:
        ended, out, error = call_raftkv("-o", "json", "bench", *words, **self.variables)
        assert ended == code, error
        return json.loads(out or "null"), error.decode()

    @contextlib.contextmanager
    def under_load(self, *words: str) -> Iterator[subprocess.Popen[str]]:
        """Start a long run without the packages of the extra `server`, and wait until it measures."""
        command = [sys.executable, "-c", BASE_INSTALL, "bench", *words, "--prefix=app/", "--duration=1h", "--warmup=0"]
        env, before = environment(**self.variables, RAFTKV_OUTPUT="json"), self.revision()
        with subprocess.Popen(command, env=env, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            try:
                until(lambda: self.revision() > before + 12 or process.poll() is not None, "some writes")
                yield process
            finally:
                process.kill()

    def revision(self) -> int:
        return self.root.range("any").revision

    def keys(self) -> list[bytes]:
        return [item.key for item in self.root.range("", prefix=True, keys_only=True)]

    def assert_clean(self) -> None:
        assert (self.keys(), self.root.leases()) == (NEIGHBOURS, (self.lease,))


@pytest.fixture(scope="module", params=KINDS)
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with running_cluster(request.param, tmp_path_factory.mktemp("bench"), 1, tls=True, arguments=QUICK_HASHES) as made:
        with Client(made.endpoints, tls=made.local.tls, timeout=30) as setup:
            lease = setup.grant_lease(3600).id
            for key in NEIGHBOURS:
                setup.put(key, "", lease=lease)
            setup.auth.add_role("app")
            setup.auth.grant_permission("app", "readwrite", "app/", prefix=True)
            for name in ("root", "app"):
                setup.auth.add_user(name, PASSWORD)
                setup.auth.grant_role(name, name)
            setup.auth.enable()
        variables = {f"RAFTKV_{name.upper()}": str(path) for name, path in made.local.layout.client_files().items()}
        variables |= {"RAFTKV_ENDPOINTS": made.endpoints[0], "RAFTKV_TIMEOUT": "30s"}
        variables |= {"RAFTKV_USER": "app", "RAFTKV_PASSWORD": PASSWORD}
        with Client(made.endpoints, tls=made.local.tls, timeout=30, **ROOT) as root:
            yield Site(made.local, root, variables, lease)


@pytest.mark.parametrize(
    ("line", "revisions_each"),
    [
        ("put --clients=2", 1),
        ("put --rate=50", 1),
        ("txn --keys=2", 1),
        ("get --keys=5", 0),
        ("get --keys=5 --consistency=serializable", 0),
        ("lock", 2),
        ("lock --contended --clients=2", 2),
        ("watch --watchers=3 --keys=1", 1),
    ],
)
def test_a_workload_does_what_it_counts_and_leaves_nothing(site: Site, line: str, revisions_each: int) -> None:
    before = site.revision()
    result, _ = site.bench(*line.split(), *SHORT)
    assert (result["errors"], result["interrupted"], result["cleaned_up"]) == ({}, False, True)
    assert 0 < result["latency_ms"]["p50"] <= result["latency_ms"]["max"]
    # The preparation and the cleanup take up to four revisions.
    assert 2 <= site.revision() - before - revisions_each * result["requests"]["succeeded"] <= 4
    site.assert_clean()


def test_many_keys_are_written_first_and_deleted_in_parts(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    deleted, delete = [], AsyncClient.delete

    async def counting(*arguments: Any, **options: Any) -> Any:
        deleted.append((result := await delete(*arguments, **options)).deleted)
        return result

    monkeypatch.setattr(AsyncClient, "delete", counting)
    monkeypatch.setattr(keyspace, "DELETE_KEYS_MAX", 30)
    site.bench("get", "--keys=300", *SHORT)
    assert deleted == [30] * 10 + [1, 0]
    site.assert_clean()


def test_leases_that_the_callers_left_are_revoked(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: object) -> None:
        raise Unavailable("not now")

    monkeypatch.setattr(Lease, "_revoke", fail)
    monkeypatch.setattr(Lease, "_revoke_in_background", lambda _: None)
    result, _ = site.bench("lock", *SHORT, "--duration=0.000001", code=1)
    assert result["errors"] == {"Unavailable": {"count": 3, "first": "not now"}}
    site.assert_clean()


def test_each_watcher_has_its_own_watch_on_the_server(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    joined, add = [], WatchStream.add
    monkeypatch.setattr(WatchStream, "add", lambda stream, queue: joined.append(stream) or add(stream, queue))
    site.bench("watch", "--watchers=4", *SHORT)
    assert len(joined) == len(set(joined)) == 4


def test_an_event_that_one_watcher_misses_is_an_error(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    failures, next_event = [Unavailable("gone")], Watch.__anext__

    async def fail_once(watch: Watch) -> Any:
        if failures:
            raise failures.pop()
        return await next_event(watch)

    monkeypatch.setattr(Watch, "__anext__", fail_once)
    start = Watches.start  # only the wait for events gets a short timeout
    monkeypatch.setattr(Watches, "start", lambda self, clients, keys, _: start(self, clients, keys, 0.1))
    result, _ = site.bench("watch", "--watchers=2", *SHORT, code=1)
    assert list(result["errors"]) == ["EventMissing"]
    assert result["errors"]["EventMissing"]["first"].endswith("a watch has failed: gone")


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [([], 1, "choose a --prefix"), (["--prefix=app/", "--value-size=1.6M"], 2, "'--value-size': too large")],
)
def test_a_run_that_cannot_work_ends_at_once(site: Site, words: list[str], code: int, text: str) -> None:
    result, error = site.bench("put", "--duration=1h", *words, code=code)
    assert result is None
    assert text in error
    assert "clean up" not in error


def test_a_signal_ends_the_run_with_results_and_cleanup(site: Site) -> None:
    for signum, line in (signal.SIGINT, "put --rate=200"), (signal.SIGTERM, "lock --contended"):
        with site.under_load(*line.split(), "--callers=4") as process:
            process.send_signal(signum)
            out, error = process.communicate()
        assert process.returncode == 128 + signum, error
        result = json.loads(out)
        assert (result["interrupted"], result["cleaned_up"], result["errors"]) == (True, True, {})
        assert result["requests"]["succeeded"] > 0
        site.assert_clean()


def test_with_a_frozen_server_every_request_counts_and_the_printed_command_cleans_up(site: Site) -> None:
    with site.under_load("put", "--rate=200", "--callers=2") as process:
        site.cluster.pause("n1")
        try:
            # The first Ctrl-C ends the load, and a later one the cleanup.
            until(lambda: process.send_signal(signal.SIGINT) or select.select([process.stdout], [], [], 0.5)[0])
            out, error = process.communicate()
        finally:
            site.cluster.resume("n1")
    result = json.loads(out)
    assert (result["interrupted"], result["cleaned_up"]) == (True, False)
    assert sum(result["requests"].values()) == pytest.approx(200 * result["elapsed_s"], rel=0.01, abs=2)
    assert PASSWORD not in error
    _, *words = shlex.split(error.partition("keys, run:\n")[2].splitlines()[0])
    assert site.keys() != NEIGHBOURS
    until(lambda: call_raftkv(*words, RAFTKV_PASSWORD=PASSWORD)[:2] == (0, b"0\n"), "the end of late writes")
    site.assert_clean()


def test_a_terminal_shows_progress_and_then_only_the_results(site: Site) -> None:
    shown = run_on_terminal("bench", "put", *SHORT, "--rate=20", "--duration=0.6", **site.variables)
    _, *progress, results = shown.split("\r\x1b[K")
    assert progress[0] == "bench … connecting"
    assert results.startswith("Workload    put, 10,000 keys of 256 B\n")
