"""The examples in the docstrings of the public classes run as they are printed.

An example may use `raftkv`, the names that its class's package exports, and `client`. That is an `AsyncClient` if the
example awaits something, and otherwise a `Client`. `example_in` returns the Python block of a docstring.
"""

import ast
import asyncio
import dataclasses
import enum
import inspect
import pkgutil
import shutil
import subprocess
import sys
import textwrap

import pytest

import raftkv
from raftkv import local, recipes
from raftkv.integrations.celery import Scheduler
from tests.support import ROOT
from tests.support.docstrings import example_in, exports, public_classes

PACKAGE_OF = public_classes()
"""The name of the package that exports each public class."""
WITH_AN_EXAMPLE = [each for each in PACKAGE_OF if example_in(each.__doc__)]
START_THEIR_OWN_NODES = (local.AsyncLocalCluster, local.LocalCluster)


def name_of(cls):
    return f"{PACKAGE_OF[cls]}.{cls.__name__}"


def run_example(cls, namespace="", **options):
    """Run an example twice, so that it also meets the keys of its first run. Return its variables."""
    text = example_in(cls.__doc__)
    code = compile(text, name_of(cls), "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    names = {"__name__": "__main__", "raftkv": raftkv}
    if PACKAGE_OF[cls] != "raftkv":
        names |= exports(PACKAGE_OF[cls])

    async def run_with_asyncio():
        async with raftkv.AsyncClient(namespace=namespace, **options) as client:
            names["client"] = client
            await eval(code, names)

    for _ in range(2):
        if code.co_flags & inspect.CO_COROUTINE:
            asyncio.run(run_with_asyncio())
        else:
            with raftkv.Client(namespace=namespace, **options) as client:
                names["client"] = client
                exec(code, names)
    return names


def test_docstring_of_every_public_class_has_an_example():
    """Errors, enums and plain records need none, because the methods that raise or return them show their use."""
    lacking = [each for each in PACKAGE_OF if each not in WITH_AN_EXAMPLE and not dataclasses.is_dataclass(each)]
    assert [name_of(each) for each in lacking if not issubclass(each, BaseException | enum.Enum | tuple)] == []
    # The search for examples does find some.
    assert {raftkv.Client, raftkv.Lock, recipes.Queue} < set(WITH_AN_EXAMPLE)


@pytest.fixture(scope="module")
def single_node():
    """A cluster for this file alone, because some examples create their own clients, which have no namespace."""
    with local.LocalCluster(1) as cluster:
        yield cluster


@pytest.mark.integration
@pytest.mark.parametrize(
    "cls",
    [
        pytest.param(each, id=name_of(each), marks=[pytest.mark.full] if each in START_THEIR_OWN_NODES else [])
        for each in WITH_AN_EXAMPLE
        if each is not raftkv.TLS
    ],
)
def test_docstring_example_runs(cls, single_node, raftkv_namespace, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTKV_ENDPOINTS", ",".join(single_node.endpoints))
    run_example(cls, raftkv_namespace)
    # A task that runs in the background only logs the errors of an example's function.
    assert [record.getMessage() for record in caplog.records if record.levelname == "ERROR"] == []


@pytest.mark.full
@pytest.mark.integration
def test_docstring_example_of_tls_runs(raftkv_cluster_factory, tmp_path, monkeypatch):
    cluster = raftkv_cluster_factory(1, tls=True)
    files = cluster.layout.client_files()
    for role, name in {"cacert": "ca.pem", "cert": "client.pem", "key": "client-key.pem"}.items():
        shutil.copy(files[role], tmp_path / name)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTKV_ENDPOINTS", ",".join(cluster.endpoints))
    run_example(raftkv.TLS, tls=cluster.tls)
    with raftkv.Client(tls=cluster.tls) as client:
        # The example has written this key.
        assert client.get("color").text == "green"


def test_docstring_example_of_the_celery_scheduler_names_that_class():
    """The example only configures a Celery app, so it needs no node."""
    app = run_example(Scheduler, endpoints="127.0.0.1:1")["app"]
    assert pkgutil.resolve_name(app.conf.beat_scheduler) is Scheduler


@pytest.mark.full
@pytest.mark.timeout(600)
def test_docstring_examples_are_well_typed(tmp_path):
    """mypy finds misspelt names in the branches that a run does not reach. A planted mistake shows that it would."""
    for cls in WITH_AN_EXAMPLE:
        example = example_in(cls.__doc__)
        kind = "AsyncClient" if "await " in example or "async with" in example else "Client"
        imported = "" if PACKAGE_OF[cls] == "raftkv" else f"from {PACKAGE_OF[cls]} import *"
        program = f"import raftkv\n{imported}\nasync def main(client: raftkv.{kind}) -> None:\n"
        (tmp_path / f"{name_of(cls).replace('.', '_')}.py").write_text(program + textwrap.indent(example, "    "))
    (tmp_path / "wrong.py").write_text("import raftkv\nraftkv.Client().lock('x').hold\n")
    # The examples know that their keys exist, and do not check the result of `get` for None.
    command = [sys.executable, "-m", "mypy", "--disable-error-code=union-attr", *tmp_path.glob("*.py")]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert [line for line in done.stdout.splitlines() if ": error:" in line and "wrong.py" not in line] == []
    assert "wrong.py:2: error:" in done.stdout, done.stdout + done.stderr
