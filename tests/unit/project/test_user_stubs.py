"""Stubs that a user generates from proto/ work beside raftkv, with the SDK or without it.

`COMMAND` is the manual's command that generates them. `SDK` and `STUBS` are programs that load one of the two.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT

pytestmark = pytest.mark.tool("grpcio-tools")

(COMMAND,) = re.findall(r"(?m)^python (-m grpc_tools\.protoc .*)$", (ROOT / "docs/start/etcd.md").read_text())
SDK = "import raftkv; raftkv.Client('127.0.0.1:1').close()"
STUBS = """
import importlib, pathlib, grpc
from raftkv.v1 import kv_pb2, kv_pb2_grpc
from raftkv.v1.kv_pb2 import PutRequest
assert kv_pb2_grpc.KVStub(grpc.insecure_channel('127.0.0.1:1')).Put and PutRequest is kv_pb2.PutRequest
for path in pathlib.Path('proto/raftkv/v1').iterdir():
    importlib.import_module(f'raftkv.v1.{path.stem}_pb2_grpc')
"""


def python(folder: Path, arguments: str, *path: str, **variables: str) -> None:
    """Run Python in `folder`, with `path` and the checkout on PYTHONPATH, and assert that it succeeds."""
    environment = {**os.environ, **variables, "PYTHONPATH": os.pathsep.join([*path, str(ROOT)])}
    done = subprocess.run(
        f'"{sys.executable}" {arguments}', shell=True, cwd=folder, env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr


@pytest.fixture
def project(tmp_path: Path) -> Path:
    shutil.copytree(ROOT / "proto", tmp_path / "proto")
    return tmp_path


@pytest.mark.slow
@pytest.mark.parametrize("parts", [(STUBS,), (STUBS, SDK), (SDK, STUBS)], ids=["alone", "before", "after"])
def test_stubs_of_another_version_load_with_the_sdk_in_either_order(project: Path, parts: tuple[str, ...]) -> None:
    """The user's kv.proto differs from the SDK's. protobuf would refuse or warn if both were registered together."""
    with (project / "proto/raftkv/v1/kv.proto").open("a") as source:
        source.write("message OfAnotherVersion {}\n")
    python(project, COMMAND)
    (project / "program.py").write_text("\n".join(parts))
    python(project, "-W error program.py")


@pytest.mark.slow
@pytest.mark.parametrize("implementation", ["upb", "python"])
def test_stubs_in_a_folder_of_their_own(project: Path, implementation: str) -> None:
    (project / "generated").mkdir()
    python(project, COMMAND.replace("_out=.", "_out=generated"))
    as_a_package = "from generated.raftkv.v1 import kv_pb2, kv_pb2_grpc\nkv_pb2.PutRequest(key=b'k')"
    (project / "program.py").write_text(f"{as_a_package}\n{SDK}\n{STUBS}")
    python(project, "program.py", "generated", PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION=implementation)


@pytest.mark.integration
def test_the_call_in_the_manual(project: Path, raftkv_cluster) -> None:
    python(project, COMMAND)
    program = (ROOT / "docs/start/etcd.md").read_text().partition("```python\n")[2].partition("```")[0]
    assert "KVStub" in program
    (project / "program.py").write_text(program.replace("127.0.0.1:2379", raftkv_cluster.endpoints[0]))
    python(project, "program.py", no_proxy="127.0.0.1")
