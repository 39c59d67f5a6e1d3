"""The options, hooks and fixtures that apply to every test.

Tests with the mark `full` run in `.ci/run --full`, and all others also in the gate, `.ci/run`. Those with the mark
`system` need a program that pip does not install, and run if RAFTKV_TEST_SYSTEM=1 says that this machine has it. Those
with the mark `tool` are skipped if scripts/test found no wheel of that tool for this platform. One line of the summary
says what a run has left out.

Two hooks change how node processes run. Unless a test has the mark `failover`, its nodes wait 3 s for a silent leader
(tests/support/patience.py). In tests with the mark `integration`, `python -m raftkv` starts as a fork of a process that
has already imported raftkv (tests/support/forks.py).
"""

from __future__ import annotations

import contextlib
import gc
import inspect
import math
import os
import random
import resource
import shutil
import signal
import socket
import sys
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import hypothesis
import pytest

from raftkv.rpc import grpc_library
from tests.support.forks import Forks
from tests.support.lifecycle import reporting_unexpected_events
from tests.support.patience import starting_nodes
from tests.support.shared_clusters import IDLE_S, SharedClusters
from tests.support.stalls import Stalls

# This must happen before a test module imports grpc with its fork handlers, which crash forked children.
grpc_library.load()

# Hypothesis uses fixed examples and no time limit, on every machine. `--hypothesis-profile default` tries new examples.
hypothesis.settings.load_profile("ci")

GATE_PROGRAMS = (
    "etcd",
    "etcdctl",
    "systemd-analyze",
    "unshare",
    "nsenter",
    "ip",
    "gcc",
    "curl",
    "openssl",
    "haproxy",
    "nginx",
)
LEVELS = {
    "gate": "of .ci/run",
    "full": "of .ci/run --full (other servers and clients, browsers, benchmarks, mutants, long runs, examples)",
}
LEFT_OUT = pytest.StashKey[dict[str, int]]()
UNEXPECTED_EVENTS = pytest.StashKey[list[str]]()
_TOOLS_FILE = Path(sys.prefix, "left-out.txt")
MISSING_TOOLS = _TOOLS_FILE.read_text().split() if _TOOLS_FILE.exists() else []

collect_ignore = ["browser"] if "playwright" in MISSING_TOOLS else []


def system_tests_wanted() -> bool:
    return os.environ.get("RAFTKV_TEST_SYSTEM", "") not in {"", "0"}


def _has_forks(config: pytest.Config) -> bool:
    return sys.platform == "linux" and not config.getoption("real_starts")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--stall", action="store_true", help="freeze the tests' processes at random for up to 1.5 s")
    parser.addoption("--stall-seed", type=int, metavar="N", help="like --stall, with the schedule of an earlier run")
    parser.addoption("--real-starts", action="store_true", help="start no node or command as a fork")
    parser.addoption("--rewrite", action="store_true", help="record expected transcripts anew; review them as a diff")


def pytest_configure(config: pytest.Config) -> None:
    """Register the plugins, and give this process the limits and signal handlers that the tests rely on."""
    config.stash[LEFT_OUT] = dict.fromkeys(LEVELS, 0)
    seed = getattr(config, "workerinput", {}).get("stall_seed", config.getoption("stall_seed"))
    if seed is not None or config.getoption("stall"):
        config.pluginmanager.register(Stalls(random.randrange(1_000_000) if seed is None else seed))
    if _has_forks(config):
        config.pluginmanager.register(Forks())
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # macOS allows only 256 open files, and a node inside a test cannot raise the limit as a node process does.
    if 0 <= soft < 1024:
        resource.setrlimit(resource.RLIMIT_NOFILE, (1024 if hard < 0 else min(1024, hard), hard))
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        # A shell ignores SIGINT for a background job, and every process that the tests start would inherit that.
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        # nohup ignores SIGHUP. With an empty handler this process still outlives its terminal, but its children inherit
        # nothing.
        signal.signal(signal.SIGHUP, lambda *_: None)
    if not system_tests_wanted():
        return
    missing = [name for name in GATE_PROGRAMS if shutil.which(name) is None]
    if missing:
        raise pytest.UsageError(f"RAFTKV_TEST_SYSTEM is set, but not on PATH: {', '.join(missing)}. See .ci/install")


def pytest_itemcollected(item: pytest.Item) -> None:
    """Let a longer --timeout override a test's own timeout, which exists only to give the test more time."""
    own, given = item.get_closest_marker("timeout"), item.config.getoption("timeout")
    if own and given and given > own.args[0]:
        item.add_marker(pytest.mark.timeout(given), append=False)


def pytest_runtest_setup(item: pytest.Item) -> None:
    for mark in item.iter_markers("tool"):
        if mark.args[0] in MISSING_TOOLS:
            pytest.skip(f"{mark.args[0]} has no wheel for this platform")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Make the node processes of a test tolerate pauses of a busy machine, unless it has the mark `failover`.

    Also collect the unexpected events of its clients for `pytest_runtest_teardown`.
    """
    events = item.stash[UNEXPECTED_EVENTS] = []
    with starting_nodes(patient=not item.get_closest_marker("failover")), reporting_unexpected_events(events.append):
        return (yield)


@pytest.fixture(scope="session")
def _shared_clusters(pytestconfig: pytest.Config) -> Iterator[SharedClusters]:
    # Real starts cost more than idling, and `.ci/run --full` should also meet clusters with a long history.
    with contextlib.closing(SharedClusters(IDLE_S if _has_forks(pytestconfig) else math.inf)) as clusters:
        yield clusters


@pytest.fixture(autouse=True)
def _idle_clusters_stop(_shared_clusters: SharedClusters) -> Iterator[None]:
    """After each test, stop the shared clusters that no test has used for a while.

    The fixture is automatic because the tests that use no cluster are the ones that leave a cluster idle. It replaces
    no behaviour of raftkv.
    """
    yield
    _shared_clusters.end_test()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    """Fail a test during which a client in this process has met an event that its lifecycle does not expect."""
    yield
    events = item.stash[UNEXPECTED_EVENTS]
    assert not events, events


@pytest.fixture
def _raftkv_session_cluster(_shared_clusters: SharedClusters, request: pytest.FixtureRequest) -> Any:
    """Provide the cluster behind the fixture `raftkv_cluster`.

    Tests with the mark `failover` share a cluster of their own, which has the product's timings.
    """
    is_for_failover = bool(request.node.get_closest_marker("failover"))
    return _shared_clusters.get(is_for_failover, request.config.getoption("--raftkv-nodes"))


@pytest.fixture
def virtual() -> Iterator[Any]:
    """A `tests.support.virtual.cluster.Cluster` without nodes. An async test that uses it runs in virtual time."""
    from tests.support.virtual.cluster import Cluster

    with Cluster() as cluster:
        yield cluster


@pytest.fixture
def unknown_host(monkeypatch: pytest.MonkeyPatch) -> str:
    """A host name whose lookup fails in this process. The failure is faked, so that no query leaves the machine."""
    name = "no-such-host.invalid"
    look_up = socket.getaddrinfo

    def getaddrinfo(host: Any, *arguments: Any, **options: Any) -> Any:
        if host == name:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return look_up(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return name


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run an async test that uses the fixture `virtual` on the virtual event loop."""
    test, fixtures = inspect.unwrap(pyfuncitem.obj, stop=inspect.iscoroutinefunction), pyfuncitem.funcargs
    if "virtual" not in fixtures or not inspect.iscoroutinefunction(test):
        return None
    fixtures["virtual"].run(test(**{name: fixtures[name] for name in inspect.signature(test).parameters}))
    return True


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if system_tests_wanted():
        return
    left_out = [item for item in items if item.get_closest_marker("system")]
    if left_out:
        config.hook.pytest_deselected(items=left_out)
        items[:] = [item for item in items if not item.get_closest_marker("system")]


def pytest_deselected(items: list[pytest.Item]) -> None:
    for item in items:
        item.config.stash[LEFT_OUT]["full" if item.get_closest_marker("full") else "gate"] += 1


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Collect garbage less often while finding the tests, which would otherwise spend a fifth of its time on that."""
    thresholds = gc.get_threshold()
    gc.set_threshold(100_000)
    try:
        return (yield)
    finally:
        gc.set_threshold(*thresholds)


def pytest_collection_finish() -> None:
    # Otherwise each full garbage collection would walk through all tests and modules, and stall a test meanwhile.
    gc.freeze()


def pytest_sessionfinish(session: pytest.Session) -> None:
    output = getattr(session.config, "workeroutput", None)
    # With `-n`, only the workers collect tests, so they pass their counts to the process that prints the summary.
    if output is not None:
        output["left_out"] = session.config.stash[LEFT_OUT]


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    node.config.stash[LEFT_OUT].update(getattr(node, "workeroutput", {}).get("left_out", {}))


def pytest_report_teststatus(report: pytest.TestReport) -> tuple[str, str, str] | None:
    """Name a failed test at once: the summary of a long run may be an hour away."""
    if report.failed and report.when == "call":
        return "failed", f"\nFAILED {report.nodeid}\n", "FAILED"
    return None


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if counts := [f"{count} tests {LEVELS[level]}" for level, count in config.stash[LEFT_OUT].items() if count]:
        terminalreporter.write_line(f"deselected: {', and '.join(counts)}", yellow=True)
