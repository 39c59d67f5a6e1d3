"""OpenStack's tooz does its locks, groups and elections through the JSON gateway, on raftkv and on etcd.

Each test runs on three real raftkv nodes, and again on etcd 3.4 and 3.5. tooz has a virtual environment of its own,
`installed("tools")`, so it cannot be imported here. `tell("tooz", story, prefix, endpoints)` therefore runs the
function called `story` of clients/with_tooz.py in another process, with its keys under `prefix`. That function has the
assertions, and `tell` fails with its traceback if one of them fails.
"""

from __future__ import annotations

import re
import subprocess

import pytest

from tests.compat.installed import installed
from tests.compat.stories import tell, tell_while_leaders_die
from tests.support import ROOT
from tests.support.clusters import Cluster

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.system]


def test_a_lock_excludes_other_coordinators(raftkv_or_etcd: Cluster, prefix: str) -> None:
    """A second coordinator can neither take nor release a held lock, but it can break the lock.

    Three coordinators at different members then each add 1 to a counter five times under the lock, which gives 15.
    """
    tell("tooz", "locks", prefix, raftkv_or_etcd.endpoints)


def test_members_join_and_leave_a_group(raftkv_or_etcd: Cluster, prefix: str) -> None:
    """One member sees another join, change its capabilities and leave.

    Joining a missing group, creating a group twice and deleting a group with members each raise tooz's own error.
    """
    tell("tooz", "groups", prefix, raftkv_or_etcd.endpoints)


def test_a_standby_leads_once_the_leaders_heartbeats_end(raftkv_or_etcd: Cluster, prefix: str) -> None:
    """The holder of a lock leads, and stops its heartbeats. The standby gets the lock, but not before the TTL of 4 s.

    The former leader also drops out of the group, and can join it again.
    """
    tell("tooz", "election", prefix, raftkv_or_etcd.endpoints)


def test_the_calls_of_etcd3gw_that_tooz_does_not_use(raftkv_or_etcd: Cluster, prefix: str) -> None:
    """etcd3gw is tooz's client for the gateway. It reads the status, the members, and the keys and TTL of a lease.

    Its watch gets a small value, a value of 500 kB, and the deletion when the lease is revoked.
    """
    tell("tooz", "etcd3gw_alone", prefix, raftkv_or_etcd.endpoints)


def test_tooz_while_the_leader_dies(killable_cluster: Cluster, prefix: str) -> None:
    """A coordinator sends heartbeats while the leader is killed and restarted, and keeps its lock and its membership.

    This is the story `kills`. A coordinator takes only one address, so the story gets those of the followers.
    """
    tell_while_leaders_die("tooz", prefix, killable_cluster, killable_cluster.followers(), times=1)


def test_the_example_of_the_manual(raftkv_or_etcd: Cluster) -> None:
    """The manual's program joins a group as worker-1, takes a lock, prints the group's members, and stops.

    It runs twice in a row, so it must also work when the group exists already.
    """
    [program] = re.findall(r"needs tooz -->\n```python\n(.*?)```", (ROOT / "docs/start/etcd.md").read_text(), re.DOTALL)
    program = program.replace("127.0.0.1:2379", raftkv_or_etcd.endpoints[0])
    out = subprocess.check_output([installed("tools") / "bin" / "python", "-c", program * 2], text=True, timeout=60)
    assert out == "leading {b'worker-1'}\n" * 2
