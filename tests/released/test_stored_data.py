"""Data directories, backups, and the records of recipes and adapters that a release has written open whole today.

`version` and `release` are each released version and its code, and `release.run` runs a program with that code. `Nodes`
runs real node processes with its `command`, where `NODE` is today's. Three programs beside this file do the storing.
Their functions are also called here, with today's code, and the docstrings below say what the release has stored.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from raftkv import Client, Compacted, ConfigError, LockTimeout, PermissionDenied, QuotaExceeded, Unauthenticated
from raftkv.integrations import etcd3
from raftkv.recipes import blocking as recipes
from raftkv.state.commands import JUMP_SIZE
from tests.compat.installed import installed
from tests.released import program, program_with_adapters, program_with_torch
from tests.support.commands import NODE, call_raftkv
from tests.support.nodes import Nodes, facts, http
from tests.support.released import LAST, TODAY, VERSIONS, WITH_ADAPTERS, Release, as_params, unpack_once
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(300)]

# The filler gets the log compacted, and what follows it stays in the log.
FLAGS = ("--snapshot-entries=50", "--snapshot-catchup-entries=120")


def start(nodes: Nodes, command: Sequence[str]) -> None:
    nodes.command = command
    for name in nodes.names:
        nodes.start(name, *FLAGS)


def stop(nodes: Nodes) -> None:
    for name in list(nodes.processes):
        nodes.kill(name)


def connect(endpoints: Sequence[str], version: str) -> Client:
    return Client(endpoints, timeout=60, **(program.ROOT_LOGIN if program.has_services(version) else {}))


def write(nodes: Nodes, version: str, release: Release, backup: Path) -> dict[str, Any]:
    """Let the release store everything in its newest formats, and kill its nodes. Return what its SDK last read."""
    start(nodes, release.command)
    release.run(program.__file__, version, "prepare", ",".join(nodes.endpoints))
    starts_from_copies = 4 in VERSIONS[version]["formats"]["state"]
    # A start from copied directories makes the revision jump, which leads to state format 4.
    if starts_from_copies:
        stop(nodes)
        for name in nodes.names:
            shutil.copytree((nodes.directory / name).rename(nodes.directory / f"{name}.old"), nodes.directory / name)
        start(nodes, release.command)
    for endpoint in nodes.endpoints:
        with Client(endpoint, timeout=60) as client:
            # Copied nodes take no write before the cluster has recorded them.
            client.put("prepared", endpoint)
            # The read is answered once this node has caught up.
            client.get("prepared")
    # n3 misses the remaining entries, so today's code must apply them as the release has encoded them.
    nodes.kill("n3")
    stored = json.loads(release.run(program.__file__, version, "store", ",".join(nodes.endpoints[:2]), backup))
    stop(nodes)
    assert (stored["compacted"] > JUMP_SIZE) == starts_from_copies
    assert len(stored["keys"]) > 50
    return dict(stored)


def check_history(client: Client, stored: dict[str, Any]) -> None:
    """The key `changed` got the value "first" at the compact revision, and then "second" and "third"."""
    compacted = stored["compacted"]
    assert program.everything(client, compacted) == stored["earlier"]
    with pytest.raises(Compacted):
        client.get("changed", revision=compacted - 1)
    with client.watch("changed", start_revision=compacted + 1) as watch:
        events = iter(watch)
        assert [next(events).value for _ in range(2)] == [b"second", b"third"]


def check_recipes(client: Client) -> None:
    """Carry on with each recipe where the release has left off.

    The release has queued the jobs "first" and "second", and the alerts "urgent" (priority 1) and "later" (9). It has
    counted 41 visits, closed the barrier, and used the semaphore with 3 permits. It died while it held the lock, the
    registration, and a lease with the key `leased`.
    """
    jobs, alerts = recipes.Queue(client, "jobs"), recipes.PriorityQueue(client, "alerts")
    jobs.put("third")
    alerts.put("soon", priority=5)
    with jobs.take(timeout=30) as job:
        assert job.value == b"first"
    assert [jobs.get(timeout=30).value for _ in range(2)] == [b"second", b"third"]
    assert [alerts.get(timeout=30).value for _ in range(3)] == [b"urgent", b"soon", b"later"]
    assert recipes.Counter(client, "visits").add() == 42
    assert recipes.Barrier(client, "gate").is_closed()
    with pytest.raises(ConfigError, match="permits"), recipes.Semaphore(client, "database", 4).permit():
        pass
    with pytest.raises(LockTimeout), client.lock("held", timeout=0):
        pass
    (instance,) = recipes.Registry(client).instances("web")
    assert (instance.address, instance.metadata) == ("192.0.2.1:80", {"zone": "a"})
    lease = client.lease_info(program.LEASE, keys=True)
    assert (lease.granted_s, lease.keys) == (3600, (b"leased",))
    client.revoke_lease(program.LEASE)
    assert client.get("leased") is None


def check_services(client: Client, endpoints: Sequence[str]) -> None:
    """Carry on with the recipes, quotas and users that releases have had since 0.2.0.

    The release has logged the amounts 100, -30 and 5, with a snapshot of 70 after the second. Its functions returned
    "old": for the payment r1, for both steps of the saga `finished`, and for the first step of `stuck`. It has used up
    the rate limit and the quota of `limited/`, let ada read `filler/`, and turned authentication on.
    """
    log = recipes.EventLog(client, "account")
    assert log.append({"amount": 1}, expected_version=3) == 4
    assert [event.data["amount"] for event in log.read()] == [100, -30, 5, 1]
    # The initial value would show if the snapshot were not used.
    assert log.rebuild(lambda total, event: total + event.data["amount"], 1000, snapshots="balance").state == 76

    pay = recipes.once(client, key="request", name="payments", fingerprint="cents")(lambda request, cents: "new")
    assert (pay("r1", 900), pay("r2", 900)) == ("old", "new")

    saga = recipes.Saga(client, "orders", [recipes.Step(lambda _: "new", name=name) for name in ("pay", "ship")])
    assert {each.id: each.status for each in saga.states()} == {
        "finished": "completed",
        "stuck": "stuck",
        "pending": "pending",
    }
    saga.resolve("stuck", "retry")
    assert saga.run("finished").results == {"pay": "old", "ship": "old"}
    assert saga.run("stuck").results == {"pay": "old", "ship": "new"}
    assert saga.run("pending").results == {"pay": "new", "ship": "new"}

    assert not recipes.RateLimit(client, "mails", 2, per=86400).allow()

    with pytest.raises(QuotaExceeded):
        client.put("limited/2", "x")
    with Client(endpoints, timeout=60, user="ada", password="ada's secret") as ada:
        assert ada.get("filler/0") is not None
        with pytest.raises(PermissionDenied):
            ada.put("filler/0", "x")
    with Client(endpoints, timeout=60) as stranger, pytest.raises(Unauthenticated):
        stranger.get("filler/0")


def check_use(client: Client, endpoints: Sequence[str], version: str) -> None:
    check_recipes(client)
    if program.has_services(version):
        check_services(client, endpoints)


def check_scrub(nodes: Nodes) -> None:
    """Wait until the state's background check gives one digest on all nodes, and assert that none found damage."""

    def last_passes() -> set[tuple[int, str] | None]:
        passes = [facts(nodes, name, "scrub_finished") for name in nodes.names]
        return {(each[-1]["index"], each[-1]["digest"]) if each else None for each in passes}

    until(lambda: len(found := last_passes()) == 1 and None not in found, "equal results of the scrub")
    assert not [name for name in nodes.names if '"replica_d' in nodes.log(name)]


def test_what_a_release_has_stored_opens_whole(version: str, release: Release, tmp_path: Path) -> None:
    """Today's nodes start on the release's directories, and today's code restores the release's backup.

    The last release also starts on the directories again, after today's nodes have used them.
    """
    with Nodes(tmp_path, 3) as nodes:
        stored = write(nodes, version, release, tmp_path / "backup")

        start(nodes, NODE)
        for endpoint in nodes.endpoints:
            until(lambda endpoint=endpoint: http(endpoint, "/health")[0] == 200, f"the health of {endpoint}")
            with connect([endpoint], version) as client:
                assert program.everything(client) == stored["keys"]
                check_history(client, stored)
        with connect(nodes.endpoints, version) as client:
            check_use(client, nodes.endpoints, version)
            latest = program.everything(client)
        check_scrub(nodes)
        stop(nodes)

        if version == LAST:
            start(nodes, release.command)
            with connect(nodes.endpoints, version) as client:
                assert program.everything(client) == latest

    (tmp_path / "restored").mkdir()
    with Nodes(tmp_path / "restored", 1) as nodes:
        where = ("--name=n1", f"--data-dir={nodes.directory / 'n1'}", f"--initial-cluster=n1={nodes.peer['n1']}")
        code, _, error = call_raftkv("snapshot", "restore", tmp_path / "backup", *where)
        assert (code, error) == (0, b"")
        nodes.start("n1")
        with connect(nodes.endpoints, version) as client:
            assert program.everything(client) == stored["keys"]
            check_use(client, nodes.endpoints, version)


@pytest.fixture(scope="module", params=as_params(WITH_ADAPTERS))
def release_with_adapters(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Release:
    return unpack_once(request.param, tmp_path_factory)


@pytest.fixture(scope="module")
def upgraded(release_with_adapters: Release, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Client, Any]]:
    """A client of today's node, on what the release's jobs and adapters have stored; and what the release last read."""
    with Nodes(tmp_path_factory.mktemp("adapters"), 1) as nodes:
        start(nodes, release_with_adapters.command)
        seen = json.loads(release_with_adapters.run(program_with_adapters.__file__, *nodes.endpoints))
        stop(nodes)
        start(nodes, NODE)
        with Client(nodes.endpoints, timeout=60) as client:
            yield client, seen


def test_jobs_read_as_they_did(upgraded: tuple[Client, Any]) -> None:
    """The release has paused `report` after a success and a failure, and `indexer` has failed once.

    Histories list the newest run first. The other tests do not change these two jobs.
    """
    client, seen = upgraded
    assert {name: program_with_adapters.describe(client, name) for name in seen["jobs"]} == seen["jobs"]
    assert [(job["paused"], [run[0] for run in job["history"]]) for job in seen["jobs"].values()] == [
        (True, ["failed", "succeeded"]),
        (False, ["failed"]),
    ]


def test_a_scheduled_task_continues_after_its_last_time(upgraded: tuple[Client, Any]) -> None:
    """Both versions run the task `ticks` every second. No time is repeated, and the history has runs of both."""
    client, seen = upgraded
    times: list[datetime] = []
    program_with_adapters.run_ticks(client, times)
    assert min(times) > datetime.fromisoformat(seen["ticks"][-1])
    history = recipes.Jobs(client).get("ticks").history
    assert {seen["ticks"][0], times[0].isoformat()} <= {run.scheduled.isoformat() for run in history}


def test_a_job_group_has_its_states_controls_and_histories(upgraded: tuple[Client, Any]) -> None:
    """The release has given the job a/b the state "old" and a failed run, and has paused it and requested a run."""
    client, _ = upgraded
    with program_with_adapters.leading_group(client) as group:
        state = until(group.states)["a/b"]
        assert state.value == b"old"
        assert group.is_paused("a/b")
        assert until(group.requested) == ("a/b",)
        assert group.claim("a/b", state.mod_revision, "new")
        group.end(group.begin("a/b", program_with_adapters.LONG_AGO), "failed", "new")
        assert [run.error for run in program_with_adapters.wait_for_runs(client, "group/a%2Fb", 2)] == ["new", "old"]


def test_celery_beat_continues_from_its_last_runs(upgraded: tuple[Client, Any]) -> None:
    """The release has run `hourly` once on request. A second request adds to the history, and keeps the schedule."""
    client, seen = upgraded
    with program_with_adapters.beat(client) as scheduler:
        recipes.Jobs(client).run_now("beat/hourly")
        program_with_adapters.wait_for_runs(client, "beat/hourly", 2, scheduler.tick)
        assert program_with_adapters.last_run(scheduler) == seen["beat"]


def test_apscheduler_has_its_jobs_and_runs_them(upgraded: tuple[Client, Any]) -> None:
    """The release has stored three jobs and run `hourly` once. Today's scheduler sees them, and runs it again."""
    client, seen = upgraded
    with program_with_adapters.apscheduler(client) as scheduler:
        assert program_with_adapters.jobs_of(scheduler) == seen["apscheduler"]
        assert [job[0] for job in seen["apscheduler"]] == ["hourly", "one-off", "paused"]
        until(lambda: recipes.Jobs(client).get("aps/hourly").runner)  # the scheduler campaigns in the background
        recipes.Jobs(client).run_now("aps/hourly")
        runs = program_with_adapters.wait_for_runs(client, "aps/hourly", 2)
        assert [run.outcome for run in runs] == ["succeeded", "succeeded"]


async def test_the_middleware_answers_retries_of_old_requests(upgraded: tuple[Client, Any]) -> None:
    """The release's application answered "old" to the idempotency keys "anonymous", "of ada" and "large".

    Retries get those answers, but another user's request is new. Another body is refused with 422, and the large
    response, which was too big to store, gives 410.
    """
    client, _ = upgraded
    old = [201, {"x-version": "old", "idempotent-replayed": "true"}, b"old \xff"]
    async with program_with_adapters.shop(client.endpoints, "new") as post:
        assert await post("anonymous") == old
        assert await post("of ada", user="ada") == old
        assert await post("of ada", user="bob") == [201, {"x-version": "new"}, b"new \xff"]
        assert (await post("anonymous", body=b"another order"))[0] == 422
        assert (await post("large", path="/large"))[0] == 410


def test_a_lock_of_etcd3_is_still_held(upgraded: tuple[Client, Any]) -> None:
    """The release died while it held the lock. Only an object with the holder's uuid can release it."""
    client, seen = upgraded
    with etcd3.client(*client.endpoints[0].split(":")) as etcd:
        lock, holder = etcd.lock("held"), etcd.lock("held")
        assert not lock.acquire(timeout=0)
        holder.uuid = bytes.fromhex(seen["lock"])
        assert holder.release()
        assert lock.acquire(timeout=0)


@pytest.mark.full
@pytest.mark.system
def test_the_store_of_torch_has_its_keys(release_with_adapters: Release, tmp_path: Path) -> None:
    """The program appends its text to a key, adds 1 to a counter, and prints both and the number of keys."""

    def run(release: Release, text: str) -> Any:
        python = installed("torch") / "bin/python"
        return json.loads(release.run(program_with_torch.__file__, *nodes.endpoints, text, python=python))

    with Nodes(tmp_path, 1) as nodes:
        start(nodes, release_with_adapters.command)
        assert run(release_with_adapters, "old") == ["old", 1, 2]
        stop(nodes)
        start(nodes, NODE)
        assert run(TODAY, "new") == ["oldnew", 2, 2]
