"""OpenStack's tooz does its locks, groups and elections through the JSON gateway, on raftkv and on etcd."""

from __future__ import annotations

import re
import subprocess

import pytest

from tests.compat.installed import installed
from tests.compat.stories import tell, tell_while_leaders_die
from tests.support import ROOT
from tests.support.clusters import Cluster

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.system]


@pytest.mark.parametrize("story", ["locks", "groups", "election", "etcd3gw_alone"])
def test_tooz(cluster: Cluster, story: str, prefix: str) -> None:
    tell("tooz", story, prefix, cluster.endpoints)


def test_tooz_while_the_leader_dies(mortal: Cluster, prefix: str) -> None:
    """tooz takes one address only, so it is given followers."""
    tell_while_leaders_die("tooz", prefix, mortal, mortal.followers(), 1)


def test_the_example_of_the_manual(cluster: Cluster) -> None:
    [program] = re.findall(r"needs tooz -->\n```python\n(.*?)```", (ROOT / "docs/start/etcd.md").read_text(), re.DOTALL)
    program = program.replace("127.0.0.1:2379", cluster.endpoints[0])
    out = subprocess.check_output([installed("tools") / "bin" / "python", "-c", program * 2], text=True, timeout=60)
    assert out == "leading {b'worker-1'}\n" * 2
