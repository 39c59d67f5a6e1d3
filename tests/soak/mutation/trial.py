"""A process that runs tests against changed source, which an import hook supplies. No file of raftkv is touched.

Its argument is a JSON file with orders, which also name the file to which it reports in lines of JSON.
"""

from __future__ import annotations

import ast
import builtins
import errno
import json
import os
import re
import resource
import signal
import socket
import sys
import time
from collections.abc import Callable, Generator
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType
from typing import Any

import pytest

MEMORY_BYTES = 3 << 30
STUCK_SECONDS = 30
MEASURED_SECONDS_MAX = 4
LOCAL_HOST = re.compile(r"localhost|127(\.\d+){3}|0\.0\.0\.0|::1?")
FREE_PORTS_FROM = 10_000


class Probes(ast.NodeTransformer):
    """Makes each statement in a function record that it ran, at a fraction of the cost of tracing."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.depth = 0

    def visit(self, node: ast.AST) -> Any:
        is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        self.depth += is_function
        self.generic_visit(node)
        self.depth -= is_function
        is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
        if not self.depth or not isinstance(node, ast.stmt) or is_docstring:
            return node
        probe = ast.parse(f"__ran__['{self.path}:{node.lineno}'] = None").body[0]
        return [ast.increment_lineno(probe, node.lineno - 1), node]


def load_instead(sources: dict[str, Callable[[], str | ast.Module]]) -> None:
    by_file = {str(Path(path).resolve()): source for path, source in sources.items()}
    get_code = SourceFileLoader.get_code

    def get_changed_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        if source := by_file.get(loader.path):
            return compile(source(), loader.path, "exec", dont_inherit=True)
        return get_code(loader, name)

    SourceFileLoader.get_code = get_changed_code  # type: ignore[method-assign,assignment]


def stay_local(event: str, arguments: tuple[Any, ...]) -> None:
    """An audit hook. A mutated client must reach neither another host nor a real cluster on the default port."""
    if event == "socket.getaddrinfo" and arguments[0] and not LOCAL_HOST.fullmatch(os.fsdecode(arguments[0])):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    if event == "socket.connect" and isinstance(arguments[1], tuple):
        host, port = arguments[1][:2]
        if not LOCAL_HOST.fullmatch(host) or port < FREE_PORTS_FROM:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")


class Trial:
    """A pytest plugin. It collects a file only when its turn comes, since most mutants die in the first."""

    def __init__(self, orders: dict[str, Any]) -> None:
        self.orders = orders
        self.report = Path(orders["report"]).open("w", buffering=1)  # noqa: SIM115
        self.files: dict[str, dict[str, pytest.Item]] = {}
        self.folders: dict[Path, pytest.Collector] = {}
        self.current = ""
        self.failure = ""
        self.ran: dict[str, None] = {}
        builtins.__ran__ = self.ran  # type: ignore[attr-defined]

    def tell(self, **facts: object) -> None:
        print(json.dumps({"test": self.current, **facts}), file=self.report)

    def end(self, failure: str) -> None:
        self.tell(failure=failure)
        os._exit(0)

    def limit(self, cpu_seconds: float) -> None:
        signal.signal(signal.SIGPROF, lambda *_: self.end("does not end"))
        signal.setitimer(signal.ITIMER_PROF, cpu_seconds)
        self.watch(used_before=-1)

    def watch(self, used_before: float) -> None:
        """End a test that waits forever. One that is only starved still uses some CPU time."""
        used = time.process_time()
        if used - used_before < 0.002:
            self.end("stuck")
        signal.signal(signal.SIGALRM, lambda *_: self.watch(used))
        signal.alarm(STUCK_SECONDS)

    def tests_in(self, session: pytest.Session, file: str) -> dict[str, pytest.Item]:
        if file not in self.files:
            self.limit(20)
            self.files[file] = {item.nodeid: item for item in session.perform_collect([file])}
        return self.files[file]

    def run(self, item: pytest.Item, cpu_seconds: float) -> None:
        self.tell()  # in case the process dies
        self.limit(cpu_seconds)
        item.ihook.pytest_runtest_protocol(item=item, nextitem=None)

    def measure(self, session: pytest.Session) -> None:
        tried = set(self.orders["tried"])
        for file in self.orders["files"]:
            for self.current, item in self.tests_in(session, file).items():  # noqa: B020
                if self.current in tried:
                    continue
                self.ran.clear()
                self.failure, began = "", time.process_time()
                self.run(item, MEASURED_SECONDS_MAX)
                if not self.failure:
                    self.tell(seconds=time.process_time() - began, ran=list(self.ran))

    def try_to_kill(self, session: pytest.Session) -> None:
        for self.current, seconds in self.orders["tests"]:  # noqa: B020
            tests = self.tests_in(session, self.current.partition("::")[0])
            if not self.failure and self.current in tests:  # a mutated constant may be part of a test's id
                self.run(tests[self.current], 2 + 10 * seconds)
            if self.failure:
                self.end(self.failure)

    def pytest_collection(self) -> bool:
        return True

    @pytest.hookimpl(wrapper=True)
    def pytest_collect_directory(self, path: Path) -> Generator[None, pytest.Collector, pytest.Collector]:
        return self.folders.setdefault(path, (yield))  # the fixtures of a conftest.py stay with the first node

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> None:
        if "files" in self.orders:
            self.measure(session)
        else:
            self.try_to_kill(session)
        self.tell(finished=True)
        os._exit(0)

    @pytest.hookimpl(tryfirst=True)
    def pytest_timeout_set_timer(self) -> bool:
        return True  # `limit` replaces it

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.failed:
            self.failure = "fails"

    pytest_collectreport = pytest_runtest_logreport


def main() -> None:
    orders = json.loads(Path(sys.argv[1]).read_text())
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES, MEMORY_BYTES))
    sys.addaudithook(stay_local)
    load_instead(
        {path: lambda path=path: Probes(path).visit(ast.parse(Path(path).read_bytes())) for path in orders["probed"]}
        | {path: lambda source=source: source for path, source in orders["mutated"].items()}
    )
    plugins = ["-p", "pytest_asyncio.plugin", "-p", "pytest_timeout", "-p", "no:cacheprovider"]
    options = ["--disable-plugin-autoload", "--tb=no", "--assert=plain", "-q", f"--basetemp={orders['scratch']}"]
    marks = "not real_time"  # those may use grpcio's channels, which `stay_local` does not see
    pytest.main([*plugins, *options, "-m", marks, "-k", "not mutant"], plugins=[Trial(orders)])


if __name__ == "__main__":
    main()
