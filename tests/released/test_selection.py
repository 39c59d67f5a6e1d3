"""Tests the rules that choose which of a release's tests are run against this checkout, on a small suite.

A test is chosen if it and all that it uses (helpers, fixtures and programs in strings) need only the public API and a
shared cluster. Its verdict has the reason why it is `left_out`, or "", and a `fingerprint` by which equal tests of two
versions are recognized.
"""

from __future__ import annotations

import pytest

from tests.released.selection import PRIVATE, Suite

KIT = """
from raftkv.client.calls import context

def write(client):
    client.put("k", "v")

def peek(client):
    return context.of(client)
"""
CONFTEST = """
import pytest
from tests.kit import peek

@pytest.fixture
def inside(raftkv_client):
    return peek(raftkv_client)
"""
HEAD = "import time\nimport raftkv\nfrom raftkv.client import Put\nfrom tests.kit import peek, write\n"
TEST = "def test_it(raftkv_client):\n    write(raftkv_client)\n"


def suite(folder, test, kit=KIT):
    """Write a suite with one test file, a module of helpers and a conftest. Only `Client` and `Put` count as public."""
    (folder / "tests").mkdir(parents=True)
    for name, text in {"kit": kit, "conftest": CONFTEST, "test_a": HEAD + test}.items():
        (folder / "tests" / f"{name}.py").write_text(text)
    return Suite(folder, {"raftkv", "raftkv.Client", "raftkv.Put"})


def verdict(*arguments):
    return suite(*arguments).verdicts()["tests/test_a.py::test_it"]


@pytest.mark.parametrize(
    ("fixtures", "body", "reason"),
    [
        ("raftkv_client", "write(raftkv_client); Put('k'); raftkv.Client.put", ""),
        ("raftkv_client", "peek(raftkv_client)", PRIVATE),
        ("inside", "pass", PRIVATE),
        ("raftkv_client", "raftkv_client._context", PRIVATE),
        ("", "raftkv.server", PRIVATE),
        ("", "exec('import raftkv.server.node')", PRIVATE),
        ("", "exec('from raftkv import Client, common')", PRIVATE),
        ("", "exec('from raftkv import Client, Put')", ""),
        ("", "raftkv.Client('127.0.0.1:1')", "names a fixed address"),
        ("", 'run("-m", "raftkv", "get", "k")', "runs a command without a cluster"),
        ("raftkv_cluster", "raftkv_cluster.kill('leader')", "kills or disturbs nodes"),
        ("raftkv_cluster", "pace.kill_and_restart(raftkv_cluster, 'leader')", "kills or disturbs nodes"),
        ("raftkv_fresh_cluster", "pass", "starts nodes of its own"),
        ("raftkv_client", "assert time.monotonic() - began < 1", "measures time"),
    ],
)
def test_a_test_is_judged_with_what_it_uses(tmp_path, fixtures, body, reason):
    """A test with these `fixtures` and this `body` is left out for `reason`, or is chosen if the reason is empty."""
    left_out = verdict(tmp_path, f"def test_it({fixtures}):\n    {body}\n").left_out
    assert left_out.startswith(reason)
    assert bool(left_out) == bool(reason)


def test_only_what_a_test_does_makes_it_another_one(tmp_path):
    """Marks, annotations, docstrings and unused helpers do not change the fingerprint, but a used helper does."""
    reworded = '@pytest.mark.slow\ndef test_it(raftkv_client: object):\n    """Why."""\n    write(raftkv_client)\n'
    original = verdict(tmp_path / "a", TEST).fingerprint
    assert verdict(tmp_path / "b", reworded, KIT.replace("context.of", "context.at")).fingerprint == original
    assert verdict(tmp_path / "c", TEST, KIT.replace('"v"', '"w"')).fingerprint != original


@pytest.mark.parametrize("words", ["raftkv.server.node", "127.0.0.1:1", "LocalCluster(3)", "cluster.kill('n1')"])
def test_what_a_docstring_or_a_comment_mentions_leaves_no_test_out(tmp_path, words):
    """As code, each of these `words` would leave the test out. Here they only explain the test and its helper."""
    test = f'def test_it(raftkv_client):\n    """Unlike {words}."""\n    # Not {words}.\n    write(raftkv_client)\n'
    kit = f'"""The kit does not use {words}."""\n{KIT}'
    assert verdict(tmp_path, test, kit).left_out == ""


def test_files_load_without_their_private_parts(tmp_path):
    """Private imports and the functions that use them are removed. A public name is imported from `raftkv` itself."""
    suite(tmp_path, TEST).remove_private_parts()
    kit, test = ((tmp_path / "tests" / name).read_text() for name in ("kit.py", "test_a.py"))
    assert kit.strip() == 'def write(client):\n    client.put("k", "v")'
    assert test.splitlines()[2:] == ["from raftkv import Put; ", "from tests.kit import write; ", *TEST.splitlines()]
