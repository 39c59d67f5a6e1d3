"""Real nodes enter each condition, its alert fires, and the remedy that `raftkv doctor` prints clears it.

The one exception is the warning about a client's expired certificate, which stays for an hour.

A *condition* is a named problem that a node reports, such as `no_leader`. A test with `@tries` runs once for each
`name` in that list, and has these steps:

1. It causes the condition. `fires(cause())` waits until a node reports `name`, and has promtool run the shipped alert
   rules on the nodes' real /metrics.
2. `operator.find(name)` runs doctor until it reports the condition, with a remedy.
3. The test follows that remedy. `operator.run(WORDS)` runs the remedy's command that begins with `raftkv WORDS`, and
   returns its output. `operator.is_told(TEXT)` asserts that the remedy has this text, for a step that is done by hand.
   Where the remedy is to wait, or to mend a disk or a network, the test removes its fault or lets the node heal itself.
4. `operator.sees_it_clear(*remaining)` waits until doctor no longer finds the condition, and no other problem but the
   `remaining` ones. In virtual time, it also tolerates `even_voters`, because some tests remove or add a member. There
   it checks that no data is lost, and returns the keys and values.

Most tests use `virtual`, a cluster of real nodes in virtual time, with a simulated network and disks in memory. A
member's `crash` kills its process, its `disk` can be swapped while it is down, and its `node` has the running parts,
into which a test patches faults. `network.cut(a, b, seconds)` drops the traffic from a to b. The tests with `Nodes` or
`nodes` run real processes, which quotas, certificates and open files need.

The remedies for a disk are followed on real file systems, in tests/integration/node/test_small_disks.py, and
`raftkv recover` in tests/integration/recovery/test_remedies.py.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import socket
import subprocess
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

import raftkv
from raftkv.cli.common import calls
from raftkv.common.conditions import CONDITIONS
from raftkv.local.certificates import Authority
from raftkv.raft.messages import Append
from raftkv.replica import scrub
from raftkv.replica.admission.check import AdmissionCheck
from raftkv.server.disk import growth
from tests.support.alerts import ALERT_OF, RULES_FILE
from tests.support.nodes import Nodes, http, metric, wait_voters
from tests.support.remedies import Operator
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.system, pytest.mark.failover]

LONG_S = 100_000
"""Longer than any test."""
KEPT = ("precious", b"written before the fault")
"""A key and a value that must survive each fault."""


def tries(*names):
    """Name the conditions that a test brings about. tests/unit/project checks that none is missing."""
    return pytest.mark.parametrize("name", names)


def check_rules(folder, scrapes, interval_s, expression, expected):
    """Have promtool evaluate the alert rules on a series of scrapes, and assert the final result of `expression`.

    The scrapes are `interval_s` apart. Each is {instance: page}, with "" for a node that is down.
    """
    series = {}
    for number, scrape in enumerate(scrapes):
        for instance, page in scrape.items():
            for line in [f"up {int(bool(page))}", *page.splitlines()]:
                if not line.startswith("#"):
                    sample, value = line.rsplit(" ", 1)
                    name, _, labels = sample.rstrip("}").partition("{")
                    key = f'{name}{{job="raftkv",instance="{instance}",{labels}}}'
                    series.setdefault(key, ["stale"] * len(scrapes))[number] = f"{float(value):f}"
    test = {
        "interval": f"{interval_s}s",
        "input_series": [{"series": key, "values": " ".join(values)} for key, values in series.items()],
        "promql_expr_test": [
            {"expr": expression, "eval_time": f"{interval_s * (len(scrapes) - 1)}s", "exp_samples": expected}
        ],
    }
    file = {"rule_files": [str(RULES_FILE)], "evaluation_interval": f"{interval_s}s", "tests": [test]}
    (folder / "test.yml").write_text(json.dumps(file))
    result = subprocess.run(
        ["promtool", "test", "rules", folder / "test.yml"], capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr


def assert_fires(folder, name, scrape):
    """Assert that the condition's alert fires if the nodes stay as in `scrape` for as long as the alert's delay."""
    assert any(f'raftkv_condition{{condition="{name}"}} 1' in page for page in scrape.values())
    interval_s = max(5, CONDITIONS[name].alert_delay_s // 2)
    firing = f'group(ALERTS{{alertname="{ALERT_OF[name]}", alertstate="firing"}})'
    check_rules(folder, [scrape] * 3, interval_s, firing, [{"labels": "{}", "value": 1}])


async def page_of(member):
    """Return the /metrics of a virtual member, or "" if it is down."""
    try:
        reader, writer = await asyncio.open_connection(member.config.listen_client.split(":")[0], 2379)
        writer.write(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        answer = await reader.read()
    except ConnectionError:
        return ""
    writer.close()
    return answer.decode().partition("\r\n\r\n")[2]


async def scrape_of(virtual):
    return {member.name: await page_of(member) for member in virtual.members}


@pytest.fixture
def fires(virtual, tmp_path, name):
    """Return a function that runs a coroutine, waits until a node reports the condition, and expects its alert."""

    async def reach(cause):
        await cause
        for _ in range(2000):
            nodes = [member.node for member in virtual.members if member.is_up and hasattr(member, "node")]
            if any(each.name == name for node in nodes for each in node.api.conditions()):
                return await scrape_of(virtual)
            await asyncio.sleep(0.02)
        raise AssertionError([node.api.conditions() for node in nodes])

    return lambda cause: assert_fires(tmp_path, name, virtual.run(reach(cause)))


class VirtualOperator(Operator):
    """Runs the real commands in virtual time."""

    def __init__(self, virtual):
        super().__init__([], self._wait_virtually)
        self._virtual = virtual

    def _wait_virtually(self, condition):
        for _ in range(60):
            if condition():
                return
            self._virtual.run(asyncio.sleep(1))
        raise AssertionError

    def ask(self, *words):
        """Use all running members as endpoints, the leader first."""
        members = sorted(self._virtual.members, key=lambda member: member not in self._virtual.leaders())
        self.endpoints = [member.config.listen_client for member in members if member.is_up]
        return super().ask(*words)

    def member(self):
        """Return the member that the finding is about."""
        (member,) = [each for each in self._virtual.members if each.name in self.finding["members"]]
        return member

    def restart(self, *members, new_disk=False):
        """Kill the members if they run, and start them. That also ends the faults that a test has put into them."""

        async def restart():
            for member in members:
                await member.crash()
                if new_disk:
                    member.disk = member.new_disk()
                member.start()
            await asyncio.sleep(5)

        self._virtual.run(restart())

    def start_the_others(self):
        self.restart(*(member for member in self._virtual.members if not member.is_up))

    def sees_it_clear(self, *remaining):
        """Also check that each running member takes a write, and has the same data with `KEPT`. Return that data."""
        super().sees_it_clear("even_voters", *remaining)

        async def contents():
            members = [member for member in self._virtual.members if member.is_up]
            for member in members:
                async with self._virtual.client(member, discover="none") as client:
                    await client.put("after", member.name)
            for member in members:
                async with self._virtual.client(member, discover="none") as client:
                    found.append({item.key.decode(): item.value for item in (await client.range("a", end="z")).items})

        found = []
        self._virtual.run(contents())
        for data in found:
            assert data == found[0]
            assert KEPT in data.items()
        return found[0]


@pytest.fixture
def operator(virtual, monkeypatch):
    """An operator whose commands run on the event loop of the virtual cluster."""
    monkeypatch.setattr(calls, "_runner", lambda: virtual)
    return VirtualOperator(virtual)


async def start(virtual, count=3, **settings):
    """Start a new cluster, write `KEPT`, and return the members with the leader first."""
    members = await virtual.start(count, **settings)
    async with virtual.client() as client:
        await client.put(*KEPT)
    await asyncio.sleep(1)
    return sorted(members, key=lambda member: member not in virtual.leaders())


async def write(virtual, *members, count=20):
    """Write the keys k0, k1 and so on through these members, or through any. By default, the last key is k19."""
    async with virtual.client(*members) as client:
        for number in range(count):
            await client.put(f"k{number}", "v")


def lose_entries(member):
    """Make a member drop all messages with log entries, as a path that loses large packets does.

    Heartbeats and votes still arrive. Deleting the attribute `raft.step` ends the fault.
    """
    step = member.node.raft.step
    member.node.raft.step = lambda sender, message, *rest: isinstance(message, Append) or step(sender, message, *rest)


def stall_disk(member):
    """Make the next write of the member's log take forever."""
    # In virtual time, the writer's `close` does the work of the log thread. The patch never does that work, and only
    # sets `busy_since`, the start of the running write, by which the node recognizes a stalled disk.
    writer = member.node.log_writer
    writer.close = lambda: setattr(writer, "busy_since", writer.busy_since or member.loop.time())


@pytest.mark.timeout(400)
@pytest.mark.parametrize("ending", ["", "crash", "stop"])
def test_no_alert_on_a_healthy_cluster_or_through_a_failover(virtual, tmp_path, ending):
    """The nodes are scraped every 5 s, and no alert ever fires.

    With an `ending`, the leader crashes or stops in that way, and starts again after 30 s.
    """

    async def record():
        leader, *_ = await start(virtual)
        scrapes = []
        for step in range(30):
            await write(virtual, count=2)
            if ending and step == 3:
                await getattr(leader, ending)()
            if ending and step == 9:
                leader.start()
            scrapes.append(await scrape_of(virtual))
            await asyncio.sleep(5)
        return scrapes

    scrapes = virtual.run(record())
    assert all(scrapes[-1].values())
    ever_fired = 'count_over_time(ALERTS{alertstate="firing"}[2h])'
    check_rules(tmp_path, scrapes, 5, ever_fired, [])
    # The alerts with long delays stay silent too, if the last state lasts for two hours.
    check_rules(tmp_path, scrapes[-1:] * 31, 240, ever_fired, [])


@tries("starting", "stopping")
def test_a_node_hangs_as_it_starts_or_stops(virtual, fires, name, operator):
    """A follower hangs in the first step of its shutdown, or never starts its runtime. A restart clears that."""

    async def cause():
        *_, member = await start(virtual)
        if name == "stopping":
            member.node._hand_over_leadership = asyncio.Event().wait
            member._request_stop("SIGTERM")
        else:
            await member.crash()
            member.start()
            member.node.runtime.start = lambda: None
            # The cut keeps the leader's messages away from the half-started node.
            virtual.network.cut(virtual.leaders()[0].name, member.name, LONG_S)

    fires(cause())
    operator.find(name)
    operator.is_told("Wait. If this persists")
    virtual.network.heal()
    operator.restart(operator.member())
    operator.sees_it_clear()


@tries("no_leader", "election_withheld")
def test_the_majority_is_lost(virtual, fires, name, operator):
    """Two of five members run, so there is no leader. Starting the others brings back all writes.

    `last` has missed committed entries, and learns that from the other survivor. So it also withholds its vote.
    """

    async def cause():
        leader, second, third, _, last = await start(virtual, 5)
        await last.crash()
        await write(virtual, leader)
        await asyncio.sleep(1)
        for member in (leader, second, third):
            await member.crash()
        last.start()
        await asyncio.sleep(10)

    fires(cause())
    operator.find(name)
    if name == "no_leader":
        operator.run("status")
    operator.is_told("the members that are")
    operator.start_the_others()
    assert "k19" in operator.sees_it_clear()


@tries("no_quorum")
def test_only_heartbeats_reach_the_followers_of_a_new_leader(virtual, fires, name, operator):
    """One follower wins the election, but cannot commit its first entry because the other drops it."""

    async def cause():
        leader, *followers = await start(virtual)
        for follower in followers:
            lose_entries(follower)
        await leader.crash()

    fires(cause())
    operator.find(name)
    operator.run("status")
    operator.is_told("start or reconnect the members")
    # This repairs the network.
    for member in virtual.members:
        vars(member.node.raft).pop("step", None)
    operator.start_the_others()
    operator.sees_it_clear()


@tries("writes_stopped")
def test_only_heartbeats_reach_the_followers_of_an_established_leader(virtual, fires, name, operator):
    """The leader stays in office, but a put cannot commit because both followers drop it."""

    async def cause():
        leader, *followers = await start(virtual)
        for follower in followers:
            lose_entries(follower)
        async with virtual.client(leader) as client:
            await asyncio.gather(client.put("key", "value", timeout=1), return_exceptions=True)

    fires(cause())
    operator.find(name)
    operator.run("status")
    operator.is_told("check the disks and network")
    # This repairs the network.
    for member in virtual.members:
        vars(member.node.raft).pop("step", None)
    operator.sees_it_clear()


@tries("not_catching_up", "follower_behind")
def test_only_heartbeats_reach_one_follower(virtual, fires, name, operator):
    """A follower misses 20 writes, where a lag of 5 is allowed. It catches up once entries arrive again."""

    async def cause():
        leader, _, follower = await start(virtual, apply_lag_max=5)
        lose_entries(follower)
        await write(virtual, leader)

    fires(cause())
    operator.find(name)
    operator.is_told("check its disk and network")
    del operator.member().node.raft.step
    assert "k19" in operator.sees_it_clear()


@tries("rejoined_after_damage")
def test_a_node_has_rejoined_after_damage(tmp_path, name):
    """n3 finds its log damaged, sets its files aside and rejoins. The condition lasts until they are moved away."""
    with Nodes(tmp_path, 3) as nodes:
        for each in nodes.names:
            nodes.start(each, "--rejoin")
        with raftkv.Client(nodes.client["n3"], timeout=60) as client:
            wait_voters(client, 3)
            nodes.kill("n3")
            (tmp_path / "n3" / "log" / "CURRENT").unlink()
            nodes.start("n3", "--rejoin")
            operator = Operator(nodes.endpoints)
            operator.find(name)
        assert_fires(tmp_path, name, {"n3": http(nodes.client["n3"], "/metrics")[1]})
        operator.is_told("move the preserved-")
        next((tmp_path / "n3").glob("preserved-*")).rename(tmp_path / "old")
        operator.sees_it_clear()


@tries("restoring")
def test_a_follower_stops_applying(virtual, fires, name, operator):
    """A follower stores 20 writes without applying them, where a lag of 2 is allowed. Then it resumes."""

    async def cause():
        leader, _, follower = await start(virtual, apply_lag_max=2)
        follower.node.runtime.driver.run = lambda **_: None
        await write(virtual, leader)

    fires(cause())
    operator.find(name)
    operator.is_told("Wait.")
    del operator.member().node.runtime.driver.run
    assert "k19" in operator.sees_it_clear()


@tries("disk_stalled")
def test_a_disk_stalls(virtual, fires, name, operator):
    """A follower's disk hangs while it writes the entries that it has missed. The member gets a new disk."""

    async def cause():
        leader, _, follower = await start(virtual)
        await follower.crash()
        await write(virtual, leader)
        follower.start()
        stall_disk(follower)

    fires(cause())
    operator.find(name)
    operator.is_told("give the node a new one")
    operator.restart(operator.member(), new_disk=True)
    operator.run("member replace")
    assert "k19" in operator.sees_it_clear()


@tries("leader_unreachable", "member_unreachable")
def test_a_link_works_in_one_direction(virtual, fires, name, operator):
    """A follower hears the leader, but the leader does not hear it. Each of them reports its own condition.

    The follower's remedy is to repair the network, and the leader's is to remove the member.
    """

    async def cause():
        leader, follower, _ = await start(virtual)
        virtual.network.cut(follower.name, leader.name, LONG_S)

    fires(cause())
    operator.find(name)
    if name == "leader_unreachable":
        operator.run("member list")
        virtual.network.heal()
    else:
        operator.run("member remove")
        virtual.run(operator.member().crash())
    operator.sees_it_clear()


@tries("no_state_yet", "learner")
def test_a_new_member_does_not_catch_up(virtual, fires, name, operator):
    """A fourth node joins. It is cut off before it gets any data, or it was added as a learner and stays one."""

    async def cause():
        leader, *_ = await start(virtual)
        joiner = virtual.add(4, join=leader.config.listen_client)
        if name == "learner":
            async with virtual.client(leader) as client:
                await client.cluster.add(f"http://{joiner.config.listen_peer}", learner=True)
        joiner.start()
        while not hasattr(joiner, "node"):  # noqa: ASYNC110 - in virtual time
            await asyncio.sleep(0.0001)
        if name == "no_state_yet":
            virtual.network.cut(leader.name, joiner.name, LONG_S)
        await asyncio.sleep(10)

    fires(cause())
    operator.find(name)
    if name == "learner":
        operator.run("member promote")
    else:
        operator.is_told("peer_unreachable")
        virtual.network.heal()
    operator.sees_it_clear()


@tries("store_not_on_record")
def test_a_disk_is_replaced(virtual, fires, name, operator):
    """A member starts with an empty disk, which is not the data directory that the cluster has on record for it."""

    async def cause():
        *_, member = await start(virtual)
        await member.crash()
        member.disk = member.new_disk()
        member.start()
        await asyncio.sleep(10)

    fires(cause())
    operator.find(name)
    operator.run("member replace")
    operator.sees_it_clear()


@tries("not_a_member")
def test_a_removed_node_keeps_running(virtual, fires, name, operator):
    """A follower is removed while it runs. It becomes a member again by joining with an empty disk."""

    async def cause():
        leader, _, member = await start(virtual)
        async with virtual.client(leader) as client:
            await client.cluster.remove(member.node.api.node_id)

    fires(cause())
    operator.find(name)
    operator.is_told("empty its data directory and run `raftkv node` with --join")
    member = next(each for each in virtual.members if "not a member" in each.node.api.not_serving_reasons)
    member.config = replace(member.config, initial_cluster={}, join=virtual.leaders()[0].config.listen_client)
    operator.restart(member, new_disk=True)
    operator.sees_it_clear()


@tries("another_history")
def test_a_disk_of_an_earlier_cluster_returns(virtual, fires, name, operator):
    """All members form a new cluster on new disks. Then one of them starts with its disk of the old cluster."""

    async def cause():
        members = await start(virtual)
        await write(virtual)
        for member in members:
            await member.crash()
        earlier = members[0].disk
        for member in members:
            member.disk = member.new_disk()
            member.start()
        await write(virtual)
        async with virtual.client() as client:
            await client.put(*KEPT)
        await members[0].crash()
        members[0].disk = earlier
        members[0].start()
        await asyncio.sleep(10)

    fires(cause())
    operator.find(name)
    # The node then sets its old data aside by itself, so it needs no new disk.
    operator.run("member replace")
    assert "k19" in operator.sees_it_clear()


@tries("ahead_of_cluster", "lost_writes")
def test_a_disk_is_rolled_back(virtual, fires, name, operator):
    """Writes are committed on the leader and `second`, whose disk is then rolled back to before these writes.

    `second` and `third` go on without the writes. If the old leader returns, it is ahead of the cluster. The condition
    `lost_writes` is the alarm with which such a node reports the loss.
    """

    async def cause():
        leader, second, third = await start(virtual)
        await third.crash()
        # This is a copy of the disk as it is now, with everything that the node has written.
        earlier = second.node.storage.left_behind(keeps_state=True)
        await write(virtual, leader)
        await leader.crash()
        await second.crash()
        second.disk = earlier
        second.start()
        third.start()
        await write(virtual, second, third)
        if name == "lost_writes":
            # A member would raise the alarm from its preserved files, which a disk in memory does not have.
            [successor] = virtual.leaders()

            async def report():
                successor.node._admission_host.report_lost_writes(leader.node.api.node_id)

            async with virtual.client(successor) as client:
                await client.cluster.remove(leader.node.api.node_id)
            await successor.call(report())
        else:
            leader.start()

    fires(cause())
    operator.find(name)
    if name == "lost_writes":
        # The remedy's export needs files. It is in tests/integration/recovery/test_lost_writes.py.
        assert "LOST_WRITES" in operator.run("alarm list")
        operator.run("alarm disarm")
    else:
        operator.is_told("joins again")
    operator.sees_it_clear()


@tries("replica_differs", "corrupt")
def test_a_replica_diverges(virtual, fires, name, operator):
    """One bit of a follower's hash of its data is flipped. The majority outvotes it, and the node repairs itself."""

    async def cause():
        leader, _, member = await start(virtual)
        member.node.api.machine.rolling_hash ^= 1
        await write(virtual, leader)

    fires(cause())
    operator.find(name)
    if name == "corrupt":
        assert "CORRUPT" in operator.run("alarm list")
        operator.run("endpoint hashkv")
    else:
        operator.is_told("The node repairs itself")
    operator.sees_it_clear()


@tries("replicas_disagree")
def test_replicas_disagree_without_a_majority(virtual, fires, name, operator):
    """The hashes of the two running members differ, and only the third member can decide which is right."""

    async def cause():
        leader, member, third = await start(virtual)
        await third.crash()
        member.node.api.machine.rolling_hash ^= 1
        await write(virtual, leader)

    fires(cause())
    operator.find(name)
    operator.run("endpoint hashkv", codes=(0, 1))
    operator.is_told("Start the members that are down")
    operator.start_the_others()
    assert "k19" in operator.sees_it_clear()


@tries("replica_damaged")
def test_a_replica_loses_an_entry(virtual, fires, name, operator):
    """The database entry of `KEPT` is deleted from a stopped follower's disk. The node notices, and repairs itself."""

    async def cause():
        _, _, member = await start(virtual)
        await asyncio.sleep(1)
        await member.crash()
        # This deletes the entry. In the database, the current version of a key is stored under "c" and the key.
        member.disk.state.write((), [b"c" + KEPT[0].encode()])
        member.start()

    fires(cause())
    operator.find(name)
    operator.is_told("The node repairs itself")
    operator.sees_it_clear()


@tries("scrub_overdue")
def test_the_scrub_finds_no_room(virtual, fires, monkeypatch, name, operator):
    """A node postpones the check of its stored data, the *scrub*, while its disk is short of space."""

    async def cause():
        [member] = await start(virtual, 1)
        await write(virtual, member)
        # 100 MiB of 1 TiB are free, and a running scrub would keep 80 MiB of replaced data from being freed.
        member.node.storage.disk_space = lambda: (100 << 20, 1 << 40)
        member.node.storage.state.replaced_bytes = lambda: 80 << 20

    # The scrub takes many small steps, and is overdue after 30 s instead of three hours.
    monkeypatch.setattr(scrub, "STEP_COST", 1)
    monkeypatch.setattr(scrub, "OVERDUE_S", 30)
    fires(cause())
    operator.find(name)
    operator.is_told("free space on its disk")
    del operator.member().node.storage.disk_space
    operator.sees_it_clear("single_voter")


@tries("disk_low", "disk_full")
def test_a_disk_fills(virtual, fires, name):
    """On a disk of 1 TiB, 500 MiB of free space are low, and 100 MiB are less than the node's reserve of 128 MiB."""

    async def cause():
        [member] = await start(virtual, 1)
        member.node.storage.disk_space = lambda: ((500 if name == "disk_low" else 100) << 20, 1 << 40)

    fires(cause())


@tries("mixed_versions")
def test_one_member_is_not_upgraded(virtual, fires, monkeypatch, name, operator):
    """Each node greets its peers with the previous feature level, until it is "upgraded" and restarted.

    All nodes begin at that level, because a cluster that the current version has formed refuses older nodes.
    """

    def greeting(admission_check, *arguments, original=AdmissionCheck.greeting, **options):
        own = original(admission_check, *arguments, **options)
        return replace(own, level=own.level - 1) if own.address in outdated else own

    async def upgrade_two():
        await start(virtual)
        for member in virtual.members[:2]:
            await member.crash()
            outdated.remove(member.config.listen_peer)
            member.start()
            await asyncio.sleep(5)

    outdated = {f"127.0.0.{number}:2380" for number in (1, 2, 3)}
    monkeypatch.setattr(AdmissionCheck, "greeting", greeting)
    fires(upgrade_two())
    operator.find(name)
    operator.run("endpoint status")
    operator.is_told("Finish the upgrade")
    outdated.clear()
    operator.restart(virtual.members[2])
    operator.sees_it_clear()


@pytest.fixture
def nodes(tmp_path):
    """The addresses and the directory for one real node, n1. `nodes.running` starts it, and gives a client."""
    with Nodes(tmp_path, 1) as nodes:
        yield nodes


def assert_process_fires(nodes, name, address):
    """Wait until the real node at `address` reports the condition, and expect its alert."""
    until(lambda: metric(address, "raftkv_condition", condition=name), name)
    assert_fires(nodes.directory, name, {"n1": http(address, "/metrics")[1]})


@tries("quota_filling")
def test_the_data_keeps_growing(virtual, fires, operator, monkeypatch, name):
    """Steady growth makes the node forecast when the quota is full, and name the prefix that grows.

    A day lasts 10 s here, so the data grows by about 2 MB a day. After 3 MB, the rest of the 20 MB lasts about nine
    days. The virtual clock starts on 2027-01-15.
    """

    async def grow():
        await start(virtual, quota_backend_bytes=20_000_000)
        async with virtual.client() as client:
            for number in range(60):
                await client.put(f"orders/.saga/states/{number}", bytes(50_000))
                await asyncio.sleep(0.25)

    async def delete():
        async with virtual.client() as client:
            await client.delete("orders/", prefix=True)

    monkeypatch.setattr(growth, "DAY_S", 10.0)
    fires(grow())
    details = " ".join(operator.find(name)["details"])
    assert re.search(r"full in (8|9|10)\.\d days, at about 2027-01-15 .*Prefix orders/.saga/states/: .*keep=", details)
    operator.is_told("delete keys")
    virtual.run(delete())
    operator.sees_it_clear()


@tries("database_full", "nospace")
def test_the_quota_is_reached(nodes, name):
    """Values of 400 kB fill a quota of 20 MB. Deleting them, compacting and disarming the alarm allows writes again."""
    with nodes.running("n1", "--quota-backend-bytes=20000000") as client:
        client.put(*KEPT)
        with pytest.raises(raftkv.RaftkvError, match="space exceeded"):  # noqa: PT012 - any of the puts may fail
            for number in range(100):
                client.put(f"k{number}", bytes(400_000))
        if name == "nospace":
            # The alarm outlasts its cause.
            client.delete("k", prefix=True)
        assert_process_fires(nodes, name, nodes.client["n1"])
        status = json.loads(http(nodes.client["n1"], "/v3/maintenance/status", {})[1])
        assert name in [each["name"] for each in status["conditions"]]
        operator = Operator(nodes.endpoints)
        operator.find(name)
        operator.is_told("delete keys")
        client.delete("k", prefix=True)
        operator.compact()
        if name == "database_full":
            operator.sees_it_clear("nospace")
            operator.find("nospace")
        operator.run("alarm disarm")
        client.put("again", bytes(400_000))
        operator.sees_it_clear()
        assert client.get(KEPT[0]).value == KEPT[1]


@tries("certificate_expiring", "certificate_expired", "certificate_unusable")
def test_a_certificate_goes_bad(nodes, tmp_path, name):
    """The running node's certificate file is replaced by a bad one, and then by one that has 31 days left.

    An old certificate counts as expiring in its last 30 days. The first one here lasts only a week, but it is new.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name.from_rfc4514_string("CN=n1")
    pem = serialization.Encoding.PEM
    certificate = tmp_path / "cert.pem"
    address = nodes.client["n1"]
    (tmp_path / "key.pem").write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )

    def issue(age_days=365, **life):
        """Replace the node's certificate by one that is `age_days` old, and expires after the time `life`."""
        now = datetime.now(UTC)
        builder = x509.CertificateBuilder(
            subject, subject, key.public_key(), 1, now - timedelta(age_days), now + timedelta(**life)
        )
        (tmp_path / "new.pem").write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(pem))
        (tmp_path / "new.pem").replace(certificate)

    def holds(condition):
        return metric(address, "raftkv_condition", condition=condition)

    issue(age_days=0, days=7)
    files = {"cert": certificate, "key": tmp_path / "key.pem", "trusted-ca": tmp_path / "ca.pem"}
    files["trusted-ca"].write_bytes(certificate.read_bytes())
    with nodes.running("n1", *(f"--peer-{kind}-file={path}" for kind, path in files.items())):
        assert not holds(name)
        if name == "certificate_expiring":
            issue(days=29)
        elif name == "certificate_expired":
            # A node loads only a certificate that is still valid. So issue one with 4 s left, until one is loaded.
            until(lambda: holds("certificate_expiring") or holds(name) or issue(seconds=4))
        else:
            certificate.write_text("not a certificate")
        assert_process_fires(nodes, name, address)
        operator = Operator([address])
        operator.find(name)
        operator.is_told(" the file ")
        issue(days=31)
        operator.sees_it_clear()


@tries("client_certificate_expiring", "client_certificate_expired")
def test_the_certificate_of_a_client_ends(nodes, tmp_path, name):
    """A client connects with a certificate that has 29 days left or has expired, and then with one that has 31."""
    authority = Authority(tmp_path / "certificates")
    address = nodes.client["n1"]
    own = authority.issue("n1")

    def connect(**life):
        files = authority.issue("shop", valid_for=timedelta(**life))
        return raftkv.Client(address, tls=raftkv.TLS(ca=files.ca, cert=files.cert, key=files.key), timeout=30)

    flags = f"--cert-file={own.cert}", f"--key-file={own.key}", f"--trusted-ca-file={own.ca}", "--allow-plaintext"
    with nodes.running("n1", *flags):
        operator = Operator([address])
        if name.endswith("expired"):
            with connect(seconds=-5) as client, pytest.raises(raftkv.RaftkvError):
                client.put("k", "v", timeout=2)
        else:
            with connect(days=29) as client:
                client.put("k", "v")
        assert_process_fires(nodes, name, address)
        operator.find(name)
        operator.is_told("Renew it")
        with connect(days=31) as client:
            client.put("k", "v")
        if name.endswith("expired"):
            # The warning stays, because the node cannot tell that the refused client was this one.
            operator.find(name)
        else:
            operator.sees_it_clear()


@tries("connections_full")
def test_clients_use_up_the_open_files(nodes, name):
    """Idle connections use up a node's limit of 400 open files. Without that limit, it takes 400 connections.

    The metrics have a port of their own, so that they can be scraped while the client port is full.
    """
    unlimited_command = nodes.command
    nodes.command = ("sh", "-c", 'ulimit -n 400 && exec "$@"', "sh", *nodes.command)
    host, port = nodes.client["n1"].split(":")
    operator = Operator(nodes.endpoints)
    with nodes.running("n1", f"--listen-metrics={nodes.spare}") as client, contextlib.ExitStack() as stack:
        client.put(*KEPT)

        def connect_until_full():
            """Open eight more connections, and return the metrics if they show the condition."""
            for _ in range(8):
                stack.enter_context(socket.create_connection((host, int(port))))
            page = http(nodes.spare, "/metrics")[1]
            return f'condition="{name}"}} 1' in page and page

        assert_fires(nodes.directory, name, {"n1": until(connect_until_full)})
        # The node drops silent connections, so more are opened until doctor has seen the condition.
        until(lambda: connect_until_full() and name in operator.examine())
    # This does what `operator.find` would do, with the findings of that run of doctor.
    operator.finding = operator.findings[name]
    operator.is_told("Raise the hard limit")
    nodes.command = unlimited_command
    with nodes.running("n1") as client, contextlib.ExitStack() as stack:
        for _ in range(400):
            stack.enter_context(socket.create_connection((host, int(port))))
        operator.sees_it_clear()
        assert client.get(KEPT[0]).value == KEPT[1]


@tries("backup_overdue")
def test_backups_stop(nodes, name):
    """The node's last backup was in 2001, where one hour is allowed. The remedy's command takes a new one."""
    (nodes.directory / "n1").mkdir()
    (nodes.directory / "n1/last-backup").write_text("1000000000\n")
    operator = Operator(nodes.endpoints)
    with nodes.running("n1", "--backup-max-age=1h") as client:
        client.put(*KEPT)
        operator.find(name)
        assert_fires(nodes.directory, name, {"n1": http(nodes.client["n1"], "/metrics")[1]})
        operator.run("snapshot save", FILE=nodes.directory / "backup", ADDRESS=nodes.client["n1"])
        operator.sees_it_clear()
