"""The package as a user meets it: light to import, complete, typed."""

from __future__ import annotations

import importlib
import inspect
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import raftkv
from tests.support import ROOT

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
HEAVY = ("asyncio", "grpc", "google.protobuf", "plyvel", "plyvel_next", "structlog", "stamina", "rich", "psutil")


def modules_loaded_by(code: str) -> set[str]:
    """Run the code in a new interpreter, which must succeed, and return the names of the modules that it has loaded."""
    run = subprocess.run(
        [sys.executable, "-c", f"{code}\nimport sys; print(*sys.modules)"],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    return set(run.stdout.split("\n")[-2].split())


def test_importing_raftkv_does_not_pay_for_grpc() -> None:
    assert modules_loaded_by("import raftkv").isdisjoint(HEAVY)


def test_help_of_the_command_line_does_not_pay_for_grpc() -> None:
    """`raftkv --help` must answer at once. Unlike a stopwatch, its imports show that on any machine."""
    code = "import contextlib, raftkv.cli\nwith contextlib.suppress(SystemExit): raftkv.cli.main(['--help'])"
    assert modules_loaded_by(code).isdisjoint(HEAVY)


def test_a_client_command_loads_nothing_that_only_other_commands_need() -> None:
    loaded = modules_loaded_by("import raftkv.cli.keys.kv, raftkv.cli.common.calls")
    loaded -= modules_loaded_by("import h2.connection")  # hyperframe 6.2.1 imports tempfile
    assert "raftkv.client" in loaded
    assert loaded.isdisjoint(("tempfile", "tomllib", "msgspec", "cronsim", "psutil", "raftkv.local", "raftkv.recipes"))
    assert loaded.isdisjoint(("raftkv.client.client", "raftkv.client.results", "raftkv.client.txn"))


@pytest.mark.slow
def test_a_node_loads_nothing_that_its_start_does_not_need() -> None:
    loaded = modules_loaded_by("import raftkv.cli.node.command, raftkv.server.node")
    assert loaded.isdisjoint(("prometheus_client", "http.server", "raftkv.client.client", "raftkv.dashboard"))


def test_looking_for_the_local_cluster_does_not_load_its_supervisor() -> None:
    code = "from raftkv.cli.common.options import _default_connection\n_default_connection()"
    assert "raftkv.local.supervisor" not in modules_loaded_by(code)


@pytest.mark.slow
def test_importing_the_sdk_does_not_load_grpc() -> None:
    assert "grpc" not in modules_loaded_by(
        "from raftkv import *; import raftkv.recipes.blocking, raftkv.local.blocking"
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "use", ["raftkv.AsyncClient('127.0.0.1:1')", "raftkv.Client('127.0.0.1:1')", "import raftkv.integrations.etcd3"]
)
def test_a_new_client_loads_grpc_at_once_and_without_its_fork_handlers(use: str) -> None:
    """A variable turns grpc's fork handlers off while its C extension loads, and the variable is removed later."""
    code = f"""
import os, sys
os.environ.pop("GRPC_ENABLE_FORK_SUPPORT", None)
seen = []
def note(event, arguments):
    if event == "import" and arguments[0] == "grpc._cython.cygrpc":
        seen.append(os.environ.get("GRPC_ENABLE_FORK_SUPPORT"))
sys.addaudithook(note)
import raftkv
{use}
assert set(seen) == {{"0"}}
assert "GRPC_ENABLE_FORK_SUPPORT" not in os.environ
"""
    assert "grpc" in modules_loaded_by(code)


@pytest.mark.slow
def test_grpc_is_loaded_while_another_thread_imports_it() -> None:
    """Another thread is half way through `import grpc`. raftkv must wait for it, or the two imports could deadlock."""
    code = """
import sys, threading
from concurrent.futures import ThreadPoolExecutor
from raftkv.rpc import grpc_library
inside, importers = threading.Event(), []
def pause(event, arguments):
    if event == "import" and arguments[0] == "grpc._compression" and not inside.is_set():
        inside.set()
        threading.Event().wait(0.5)  # the main thread arrives meanwhile
    if event == "import" and arguments[0].startswith("grpc.aio"):
        importers.append(threading.current_thread())
sys.addaudithook(pause)
with ThreadPoolExecutor() as threads:
    other = threads.submit(__import__, "grpc")
    assert inside.wait(30)
    assert grpc_library.load().aio is other.result().aio
assert threading.main_thread() not in importers  # it would hold the lock of `grpc.aio`, which the other thread needs
"""
    assert "grpc.aio" in modules_loaded_by(code)


def test_the_modules_of_the_sdk_are_attributes_of_its_package() -> None:
    assert "raftkv.client.errors" in modules_loaded_by("import raftkv.client\nraftkv.client.errors.Closed")


@pytest.mark.slow
def test_a_node_loads_structlog_without_rich() -> None:
    code = "from raftkv.cli.node import command\ncommand._import_structlog_without_rich()\nimport raftkv.server.node"
    assert "rich" not in modules_loaded_by(code)
    assert "rich" in modules_loaded_by(f"{code}\nimport rich")


@pytest.mark.parametrize("name", sorted(set(raftkv.__all__) - {"__version__"}))
def test_what_the_package_promises_is_in_the_client(name: str) -> None:
    client = importlib.import_module("raftkv.client")
    assert getattr(raftkv, name) is getattr(client, name)
    # Tools look for a class's source in its `__module__`.
    if inspect.isclass(found := getattr(client, name)):
        assert f"class {found.__name__}" in inspect.getsource(sys.modules[found.__module__])


def test_a_star_import_gives_the_sdk_and_nothing_else() -> None:
    imported: dict[str, object] = {}
    exec("from raftkv import *", imported)
    assert {"AsyncClient", "Client", "DEFAULT", "Txn", "__version__"} <= imported.keys()
    assert not [name for name in imported if name[0].islower()]


def test_importing_a_submodule_by_name_does_not_load_the_sdk() -> None:
    assert "raftkv.client" not in modules_loaded_by("from raftkv import common")


def test_an_unknown_name_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="no_such_thing"):
        raftkv.no_such_thing  # noqa: B018
    assert not hasattr(importlib.import_module("raftkv.client"), "no_such_thing")


def test_version_is_plain_numbers() -> None:
    assert re.fullmatch(r"\d+\.\d+\.\d+", raftkv.__version__)


def test_the_package_says_that_it_is_typed() -> None:
    assert (Path(raftkv.__file__).parent / "py.typed").exists()


def test_every_dependency_has_its_reason() -> None:
    """Each dependency in pyproject.toml has a comment on its line."""
    text = (ROOT / "pyproject.toml").read_text()
    project = PYPROJECT["project"]
    everything = [*project["dependencies"], *(d for extra in project["optional-dependencies"].values() for d in extra)]
    for dependency in everything:
        if dependency.startswith("raftkv["):
            continue
        line = next(line for line in text.splitlines() if f'"{dependency}"' in line)
        assert "#" in line, line
