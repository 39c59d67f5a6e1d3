"""A node says when its checksums run in pure Python."""

import sys

import pytest

from tests.support.nodes import Nodes, facts

pytestmark = pytest.mark.integration

WITHOUT_EXTENSION = "import sys; sys.modules['google_crc32c._crc32c'] = None; from raftkv.launcher import main; main()"


def test_a_node_warns_only_without_the_c_extension(tmp_path):
    with Nodes(tmp_path, 1) as nodes:
        with nodes.running("n1"):
            assert not facts(nodes, "n1", "slow_checksums")
        nodes.command = (sys.executable, "-W", "ignore", "-c", WITHOUT_EXTENSION, "node")
        with nodes.running("n1"):
            assert "ten times slower" in facts(nodes, "n1", "slow_checksums")[0]["detail"]
