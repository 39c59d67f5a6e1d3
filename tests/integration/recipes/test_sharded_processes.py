"""`ShardedTask` in real processes that are stopped, killed and frozen, on real nodes of raftkv and of etcd.

Each process, `shard_worker.py`, works on the task "feeds" with six shards. For each shard that it owns, it writes the
shard's fencing token to `out/<shard>` every 0.2 s, guarded by the shard's lock. When it is stopped, it writes the token
once more, followed by "end".
"""

import signal
import subprocess
import sys
import threading
from collections import Counter
from pathlib import Path

import pytest

from raftkv import Client, PermissionDenied
from raftkv.local import LocalCluster
from raftkv.recipes.blocking import ShardedTask
from tests.support.etcd_user import url
from tests.support.kinds import RECIPE_KINDS
from tests.support.waiting import until

pytestmark = pytest.mark.integration
STYLES = ("asyncio", "blocking")


def wait(shard, hold):
    hold.lost.wait()


class ShardWorkers:
    """Starts worker processes, and observes them through `client`."""

    def __init__(self, client, *arguments):
        self.client, self.arguments, self.processes = client, arguments, []

    def start(self, style, ttl):
        program = Path(__file__).with_name("shard_worker.py")
        self.processes.append(subprocess.Popen([sys.executable, program, style, *self.arguments, str(ttl)]))
        return self.processes[-1]

    def settle(self, *workers):
        """Wait until these processes own equal shares of the six shards, and every shard has been written since."""
        owners = ShardedTask(self.client, "feeds", 6, wait).owners
        counts = {each.pid: 6 / len(workers) for each in workers}
        until(lambda: Counter(int(each.rpartition(":")[2]) for each in owners().values()) == counts)
        revision = self.client.range("out/").revision
        until(lambda: sum(each.mod_revision > revision for each in self.client.scan("out/")) == 6)


@pytest.fixture(params=RECIPE_KINDS)
def team(request, cluster_of_kind, raftkv_namespace):
    address = url(cluster_of_kind(request.param))
    with Client(address, namespace=raftkv_namespace, timeout=60) as client:
        yield (team := ShardWorkers(client, address, raftkv_namespace))
        for process in team.processes:
            process.kill()
            process.wait()


def test_no_former_owner_writes_after_a_freeze_or_a_kill(team):
    """Two workers are frozen and wake up again, and then the third is killed. No shard's token ever decreases."""
    with team.client.watch("out/", prefix=True) as watch:
        first, *others = [team.start(style, ttl=3) for style in ("asyncio", *STYLES)]
        team.settle(first, *others)
        for number, awake in ((signal.SIGSTOP, []), (signal.SIGCONT, others)):
            for each in others:
                each.send_signal(number)
            team.settle(first, *awake)
        first.kill()
        team.settle(*others)
        fences = Counter()
        last = team.client.range("out/").revision
        for event in watch:
            fence = int(event.value.split()[0])
            assert fence >= fences[event.key]
            fences[event.key] = fence
            if event.revision > last:
                break


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("style", STYLES)
def test_a_signal_lets_the_functions_end_and_frees_the_shards(team, style, number):
    team.settle(worker := team.start(style, ttl=600))
    worker.send_signal(number)
    assert worker.wait(60) == -number
    assert [each.text.endswith("end") for each in team.client.scan("out/")] == [True] * 6
    assert not list(team.client.scan("feeds/"))


def test_a_user_needs_only_the_prefix_of_the_task():
    with LocalCluster(1, arguments=["--bcrypt-cost=4"]) as cluster:
        with Client(cluster.endpoints, timeout=60) as client:
            for user in ("root", "app"):
                client.auth.add_user(user, "secret")
                client.auth.add_role(user)
                client.auth.grant_role(user, user)
            client.auth.grant_permission("app", "readwrite", "feeds/", prefix=True)
            client.auth.enable()
        with Client(cluster.endpoints, user="app", password="secret", timeout=60) as client:
            with ShardedTask(client, "feeds", 4, wait) as one, ShardedTask(client, "feeds", 4, wait) as two:
                until(lambda: len(one.owned) == len(two.owned) == 2)
            with pytest.raises(PermissionDenied):
                ShardedTask(client, "other", 4, wait).run()


def test_a_thread_that_cleans_up_within_the_ttl_of_its_lost_shard_is_not_reported(raftkv_client, caplog):
    """The cleanup takes 1 s, which is well within the TTL."""
    has_cleaned_up = threading.Event()

    def work(_, hold):
        if has_cleaned_up.is_set():
            hold.lost.wait()
            return
        raftkv_client.delete("feeds/", prefix=True, guards=[])
        hold.lost.wait()
        has_cleaned_up.wait(1)
        has_cleaned_up.set()

    with ShardedTask(raftkv_client, "feeds", 1, work, ttl=60):
        until(has_cleaned_up.is_set, "the cleanup")
    assert "without its lock" not in caplog.text
