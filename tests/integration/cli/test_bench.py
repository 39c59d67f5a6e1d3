"""`raftkv bench` on raftkv and on etcd, with TLS, as a user who may use only the prefix app/.

A run writes under a random prefix of its own, and must remove its keys and leases in the end. It must not touch
`NEIGHBOURS`, which are the keys of another run and of an application.
"""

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
class BenchTarget:
    """One real node, a client of it as root, and the variables that make a command log in as the user `app`."""

    cluster: LocalCluster
    root: Client
    variables: dict[str, str]
    lease: int  # somebody else's

    def bench(self, *words: str, code: int = 0) -> tuple[Any, str]:
        """Run the command in this process, and assert its exit code. Return the parsed report, if any, and stderr."""
        ended, out, error = call_raftkv("-o", "json", "bench", *words, **self.variables)
        assert ended == code, error
        return json.loads(out or "null"), error.decode()

    @contextlib.contextmanager
    def under_load(self, *words: str) -> Iterator[subprocess.Popen[str]]:
        """Start a long run without the packages of the extra `server`, and wait until it measures."""
        command = [sys.executable, "-c", BASE_INSTALL, "bench", *words, "--prefix=app/", "--duration=1h", "--warmup=0"]
        env = environment(**self.variables, RAFTKV_OUTPUT="json")
        before = self.revision()
        with subprocess.Popen(command, env=env, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            try:
                # The preparation takes only a few revisions, so most of these twelve come from the load.
                until(lambda: self.revision() > before + 12 or process.poll() is not None, "some writes")
                yield process
            finally:
                process.kill()

    def revision(self) -> int:
        return self.root.range("any").revision

    def keys(self) -> list[bytes]:
        return [item.key for item in self.root.range("", prefix=True, keys_only=True)]

    def assert_clean(self) -> None:
        """Assert that only the neighbours' keys and their lease exist."""
        assert self.keys() == NEIGHBOURS
        assert self.root.leases() == (self.lease,)


@pytest.fixture(scope="module", params=KINDS)
def target(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[BenchTarget]:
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
            yield BenchTarget(made.local, root, variables, lease)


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
def test_a_workload_does_what_it_counts_and_leaves_nothing(target: BenchTarget, line: str, revisions_each: int) -> None:
    """The store's revision confirms the reported count. `revisions_each` is the number of writes per request."""
    before = target.revision()
    result, _ = target.bench(*line.split(), *SHORT)
    assert result["errors"] == {}
    assert result["interrupted"] is False
    assert result["cleaned_up"] is True
    assert 0 < result["latency_ms"]["p50"] <= result["latency_ms"]["max"]
    # The preparation and the cleanup take up to four revisions, and at least two: a trial write and its deletion.
    assert 2 <= target.revision() - before - revisions_each * result["requests"]["succeeded"] <= 4
    target.assert_clean()


def test_many_keys_are_written_first_and_deleted_in_parts(target: BenchTarget, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a limit of 30 keys per delete, 300 keys go in ten parts."""
    deleted = []
    delete = AsyncClient.delete

    async def counting(*arguments: Any, **options: Any) -> Any:
        deleted.append((result := await delete(*arguments, **options)).deleted)
        return result

    monkeypatch.setattr(AsyncClient, "delete", counting)
    monkeypatch.setattr(keyspace, "DELETE_KEYS_MAX", 30)
    target.bench("get", "--keys=300", *SHORT)
    # The cleanup then deletes the run's whole prefix until it finds nothing. That removes the key with which the run
    # has tested its permissions.
    assert deleted == [30] * 10 + [1, 0]
    target.assert_clean()


def test_leases_that_the_callers_left_are_revoked(target: BenchTarget, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each of the three callers takes one lock and fails to revoke its lease. The cleanup revokes them."""

    async def fail(*_: object) -> None:
        raise Unavailable("not now")

    monkeypatch.setattr(Lease, "_revoke", fail)
    monkeypatch.setattr(Lease, "_revoke_in_background", lambda _: None)
    # However short the run is, each caller makes one request.
    result, _ = target.bench("lock", *SHORT, "--duration=0.000001", code=1)
    assert result["errors"] == {"Unavailable": {"count": 3, "first": "not now"}}
    target.assert_clean()


def test_each_watcher_has_its_own_watch_on_the_server(target: BenchTarget, monkeypatch: pytest.MonkeyPatch) -> None:
    joined = []
    add = WatchStream.add
    monkeypatch.setattr(WatchStream, "add", lambda stream, queue: joined.append(stream) or add(stream, queue))
    target.bench("watch", "--watchers=4", *SHORT)
    assert len(joined) == len(set(joined)) == 4


def test_an_event_that_one_watcher_misses_is_an_error(target: BenchTarget, monkeypatch: pytest.MonkeyPatch) -> None:
    failures = [Unavailable("gone")]
    next_event = Watch.__anext__

    async def fail_once(watch: Watch) -> Any:
        if failures:
            raise failures.pop()
        return await next_event(watch)

    monkeypatch.setattr(Watch, "__anext__", fail_once)
    # Only the wait for events gets a short timeout.
    start = Watches.start
    monkeypatch.setattr(Watches, "start", lambda self, clients, keys, _: start(self, clients, keys, 0.1))
    result, _ = target.bench("watch", "--watchers=2", *SHORT, code=1)
    assert list(result["errors"]) == ["EventMissing"]
    assert result["errors"]["EventMissing"]["first"].endswith("a watch has failed: gone")


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [([], 1, "choose a --prefix"), (["--prefix=app/", "--value-size=1.6M"], 2, "'--value-size': too large")],
)
def test_a_run_that_cannot_work_ends_at_once(target: BenchTarget, words: list[str], code: int, text: str) -> None:
    """The user may not write under the default prefix, and a value of 1.6M exceeds the node's limit on requests."""
    result, error = target.bench("put", "--duration=1h", *words, code=code)
    assert result is None
    assert text in error
    assert "clean up" not in error


def test_a_signal_ends_the_run_with_results_and_cleanup(target: BenchTarget) -> None:
    for signum, line in (signal.SIGINT, "put --rate=200"), (signal.SIGTERM, "lock --contended"):
        with target.under_load(*line.split(), "--callers=4") as process:
            process.send_signal(signum)
            out, error = process.communicate()
        assert process.returncode == 128 + signum, error
        result = json.loads(out)
        assert result["interrupted"] is True
        assert result["cleaned_up"] is True
        assert result["errors"] == {}
        assert result["requests"]["succeeded"] > 0
        target.assert_clean()


def test_with_a_frozen_server_every_request_counts_and_the_printed_command_cleans_up(target: BenchTarget) -> None:
    """The node freezes during a run, so the cleanup cannot finish. The command prints how to clean up later."""
    with target.under_load("put", "--rate=200", "--callers=2") as process:
        target.cluster.pause("n1")
        try:
            # The first Ctrl-C ends the load, and a later one the cleanup.
            until(lambda: process.send_signal(signal.SIGINT) or select.select([process.stdout], [], [], 0.5)[0])
            out, error = process.communicate()
        finally:
            target.cluster.resume("n1")
    result = json.loads(out)
    assert result["interrupted"] is True
    assert result["cleaned_up"] is False
    # Every request that was due at 200 per second is counted, whether it has succeeded, failed or is unfinished.
    assert sum(result["requests"].values()) == pytest.approx(200 * result["elapsed_s"], rel=0.01, abs=2)
    assert PASSWORD not in error
    _, *words = shlex.split(error.partition("keys, run:\n")[2].splitlines()[0])
    assert target.keys() != NEIGHBOURS
    # Repeat the printed delete until it finds no keys, because the node may still apply writes that it had received.
    until(lambda: call_raftkv(*words, RAFTKV_PASSWORD=PASSWORD)[:2] == (0, b"0\n"), "the end of late writes")
    target.assert_clean()


def test_a_terminal_shows_progress_and_then_only_the_results(target: BenchTarget) -> None:
    shown = run_on_terminal("bench", "put", *SHORT, "--rate=20", "--duration=0.6", **target.variables)
    # Each redraw of the progress line begins by clearing its row.
    _, *progress, results = shown.split("\r\x1b[K")
    assert progress[0] == "bench … connecting"
    assert results.startswith("Workload    put, 10,000 keys of 256 B\n")
