"""`install_as_etcd3()` makes `import etcd3` give the adapter instead of python-etcd3.

Each case runs in a new interpreter, and passes if that prints no error.
"""

import subprocess
import sys

import pytest

ADAPTER = "import importlib.util, pickle, pkgutil, sys\nfrom raftkv.integrations import etcd3 as adapter\n"
CALL = "adapter.install_as_etcd3()\n"
# This code uses `etcd3` as libraries do, and asserts that every way of reaching it leads to the adapter.
LIBRARY = """
import etcd3.etcdrpc.kv_pb2
from etcd3.client import Etcd3Client
from etcd3.etcdrpc.rpc_pb2 import PutResponse
from etcd3.events import PutEvent
from unittest import mock

assert etcd3 is adapter and etcd3.client is Etcd3Client is adapter.Etcd3Client
assert (PutEvent, PutResponse) == (adapter.events.PutEvent, adapter.etcdrpc.PutResponse)
for module in pkgutil.iter_modules(adapter.__path__):
    if not module.name.startswith("_"):
        ours = sys.modules[f"{adapter.__name__}.{module.name}"]
        assert importlib.import_module(f"etcd3.{module.name}") is ours
        assert importlib.util.find_spec(f"etcd3.{module.name}").origin == ours.__file__
        assert all(hasattr(ours, name) for name in ours.__all__)
error = pickle.loads(b"cetcd3.exceptions\\nWatchTimedOut\\n)R.")  # as python-etcd3 pickles it
assert type(pickle.loads(pickle.dumps(error))) is adapter.exceptions.WatchTimedOut
with mock.patch("etcd3.client") as fake:
    assert etcd3.client is fake
assert etcd3.client is Etcd3Client
"""


def run(code, folder):
    """Import the adapter and run `code` in `folder`, from which modules can be imported. Return the error output."""
    return subprocess.run([sys.executable, "-c", ADAPTER + code], cwd=folder, capture_output=True, text=True).stderr


@pytest.fixture
def with_another(tmp_path):
    """A folder in which another `etcd3` can be imported."""
    (tmp_path / "etcd3").mkdir()
    for name in ("__init__", "events"):
        (tmp_path / "etcd3" / f"{name}.py").write_text("OTHER = True")
    return tmp_path


def test_the_call_may_be_repeated_and_wins_over_an_installed_library(with_another):
    assert run(CALL * 2 + LIBRARY + CALL + LIBRARY, with_another) == ""


def test_a_file_named_etcd3_may_make_the_call(tmp_path):
    (tmp_path / "etcd3.py").write_text(ADAPTER + CALL)
    assert run(LIBRARY, tmp_path) == ""


@pytest.mark.parametrize("first", ["client import Etcd3Client", "events import PutEvent"])
def test_a_plain_alias(first, tmp_path):
    """Assigning the adapter to `sys.modules["etcd3"]` works too, whichever submodule is imported first."""
    module, _, name = first.split()
    check = f"assert {name} is sys.modules[adapter.__name__ + '.{module}'].{name}\n"
    assert run(f"sys.modules['etcd3'] = adapter\nfrom etcd3.{first}\n{check}{LIBRARY}", tmp_path) == ""


def test_importing_the_adapter_leaves_the_name_alone(with_another):
    assert run("import etcd3.events\nassert etcd3.OTHER and etcd3.events.OTHER", with_another) == ""


def test_the_call_comes_too_late(with_another):
    """If another `etcd3` is already imported, the call raises, and leaves that library usable."""
    code = f"import etcd3\ntry: {CALL}finally: from etcd3.events import OTHER"
    assert run(code, with_another).endswith("call install_as_etcd3() before anything imports etcd3\n")
